"""How many nodes a host runs, and what each of them gets."""

import os
from pathlib import Path

import pytest

from raftcache.config.load import as_environment, load
from raftcache.config.ports import advertised
from raftcache.config.processes import hosted_nodes
from raftcache.config.quantities import GIB, MIB
from raftcache.config.settings import Config
from raftcache.config.validation import check
from raftcache.errors import ConfigError, DataDirectoryInUse
from raftcache.model.ids import ClusterId, NodeId
from raftcache.server.system.process_count import plan_host, usable_cores
from raftcache.storage.data_directory import DataDirectory, lock_host
from raftcache.storage.fs.disk import OsDisk


def planned(data: Path, processes: object, *, cores: int = 8, memory_bytes: int = 64 * GIB, **listen: str) -> Config:
    flags = {"node.processes": processes, "node.data_dir": str(data), "node.name": "h"}
    flags |= {f"listen.{name}": address for name, address in listen.items()}
    return plan_host(load(flags=flags), cores=cores, memory_bytes=memory_bytes)


def test_nodes_get_their_own_paths_and_ports_and_a_share_of_the_limits(tmp_path: Path) -> None:
    """The first node keeps the data directory and peer address of a single node, and represents the others."""
    host = planned(tmp_path, 2, advertise="peer=h:9001, client=[::1]:9000")
    first, second = (hosted.config() for hosted in hosted_nodes(host))
    assert ("h.1", str(tmp_path), "h:9001") == (first.node.name, first.node.data_dir, advertised(first.listen, "peer"))
    assert ("h", f"{tmp_path}/nodes/2", "[::1]:9020") == (
        second.node.host,
        second.node.data_dir,
        advertised(second.listen, "client"),
    )
    assert [["h:9021"], []] == [list(hosted.siblings().values()) for hosted in hosted_nodes(host)]
    assert 32 * GIB == second.limits.memory_bytes_max
    assert 512 * MIB == second.storage.log_bytes_max == second.storage.disk_free_bytes_min
    assert host == load(environ=as_environment(host))
    check(hosted_nodes(planned(tmp_path, 256))[-1].config())


@pytest.mark.parametrize(
    ("processes", "listen", "why"),
    [
        (0, {}, "1 to 256"),
        ("many", {}, "not a whole number; write 4 or auto"),
        (9, {}, "9 nodes need 2304MiB"),
        (2, {"client": "127.0.0.1:0"}, "listen.client of the host has the bad port"),
        ("auto", {"admin": "127.0.0.1:65500"}, "listen.admin of node 4 has the bad port"),
        (2, {"redis": "127.0.0.1:7421"}, "both listen.redis of the host and listen.peer of node 2"),
    ],
)
def test_an_impossible_layout_is_refused(tmp_path: Path, processes: object, listen: dict[str, str], why: str) -> None:
    """A layout that cannot work is refused before any process starts."""
    with pytest.raises(ConfigError, match=why):
        planned(tmp_path, processes, memory_bytes=2 * GIB, **listen)


def test_auto_leaves_memory_for_large_memtables(tmp_path: Path) -> None:
    """`auto` never chooses a count that would be refused for lack of memory, and an explicit count gets the reason."""
    flags = {"node.data_dir": str(tmp_path), "storage.memtable_bytes": "512MiB"}
    assert (
        "8" == plan_host(load(flags=flags | {"node.processes": "auto"}), cores=16, memory_bytes=16 * GIB).node.processes
    )
    with pytest.raises(ConfigError, match=r"9 nodes need 18GiB of memory with this storage\.memtable_bytes"):
        plan_host(load(flags=flags | {"node.processes": 9}), cores=16, memory_bytes=16 * GIB)


def test_a_member_is_never_left_out(tmp_path: Path) -> None:
    """`auto` follows cores and memory only down to the last node that has joined."""
    assert "8" == planned(tmp_path, "auto").node.processes
    (tmp_path / "nodes").mkdir()
    data = DataDirectory.open(OsDisk(), f"{tmp_path}/nodes/3", process_id=1, new_node_id=lambda: NodeId(1))
    assert "2" == planned(tmp_path, "auto", memory_bytes=GIB).node.processes
    data.set_cluster(ClusterId(1))
    data.close()
    assert "3" == planned(tmp_path, "auto", cores=1).node.processes
    with pytest.raises(ConfigError, match=r"start with --processes 3.*nodes/3"):
        planned(tmp_path, 2)


def test_a_host_label_is_kept(tmp_path: Path) -> None:
    """Two supervisors on one machine have two names, and must not hold two replicas of a shard."""
    flags = {"node.processes": 2, "node.data_dir": str(tmp_path), "node.name": "h", "node.host": "machine"}
    host = plan_host(load(flags=flags), cores=8, memory_bytes=64 * GIB)
    assert ["machine"] * 2 == [hosted.config().node.host for hosted in hosted_nodes(host)]


def test_a_log_without_identity_counts_as_a_member(tmp_path: Path) -> None:
    """A node with a log but no identity file counts as a member, so that damage does not drop it silently."""
    (tmp_path / "nodes/2/log").mkdir(parents=True)
    assert "2" == planned(tmp_path, "auto", cores=1).node.processes


def test_a_directory_of_somebody_else_is_refused(tmp_path: Path) -> None:
    """A directory of another supervisor or another program is refused."""
    lock = lock_host(OsDisk(), f"{tmp_path}/data", 7)
    with pytest.raises(DataDirectoryInUse, match="id 7"):
        lock_host(OsDisk(), f"{tmp_path}/data", 8)
    lock.close()
    with pytest.raises(ConfigError, match="not a raftcache data directory"):
        lock_host(OsDisk(), str(tmp_path), 8)


@pytest.mark.parametrize(
    ("files", "cores"),
    [
        ({"2/pod/cpu.max": "max 100000"}, 64),
        ({"2/pod/cpu.max": "800000 100000", "2/cpu.max": "250000 100000"}, 2),
        ({"2/pod/cpu.max": "50000 100000"}, 1),
        ({"1/pod/cpu.cfs_quota_us": "-1", "1/pod/cpu.cfs_period_us": "100000"}, 64),
        ({"1/pod/cpu.cfs_quota_us": "200000", "1/pod/cpu.cfs_period_us": "50000"}, 4),
    ],
)
def test_cores_follow_the_quota(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, files: dict[str, str], cores: int
) -> None:
    """The core count follows the CPU quota of the cgroup and its ancestors, in cgroup v1 and v2."""
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: set(range(64)))
    mounts = f"1 1 0:1 / {tmp_path}/1 rw - cgroup cgroup rw,cpu,cpuacct\n2 1 0:2 / {tmp_path}/2 rw - cgroup2 cgroup2 rw"
    for name, text in (files | {"cgroup": "3:cpu,cpuacct:/pod\n0::/pod", "mountinfo": mounts}).items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(f"{text}\n")
    assert cores == usable_cores(tmp_path)
