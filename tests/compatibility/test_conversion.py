"""Three real nodes start on the data that an earlier release has written, and convert it by themselves.

`UPGRADE_KEYS` is the number of keys. It must be large enough that no shard counts as small.
"""

import hashlib
import math
import os
import signal
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from random import Random

import grpc
import pytest

import raftcache
from faults.system.disks import Loop
from raftcache import ops
from raftcache.config.quantities import MIB
from raftcache.formats.feature_level import BASE, NEWEST
from raftcache.recovery.verify import DataDirectoryCheck
from raftcache.storage.fs.disk import OsDisk
from raftcache.toolkit.exits import ExitCode
from tests.compatibility import older_release, power, sample_data, stored
from tests.compatibility.baselines import Baseline
from tests.compatibility.older_release import HARMFUL_EVENTS
from tests.framework.cli.shell import Shell
from tests.framework.processes.cluster import Cluster, Node, wait_until
from tests.framework.processes.operator import operate
from tests.framework.processes.ports import free_port

pytestmark = [pytest.mark.long, pytest.mark.timeout(3600)]

KEYS = int(os.environ.get("UPGRADE_KEYS", "24000"))
KEYS_PER_BATCH = 1000
VALUE_BYTES = 100
EXPIRING_KEYS = 1000
EXPIRY_SECONDS = 30
SHARDS = 2
PATIENT_SECONDS = 600.0
RESERVE_BYTES = 64 * MIB

ORIGINS = {"0.5.0": ("0.5.0", "0.5.0"), "0.6.0-level-1": ("0.5.0", "0.6.0"), "0.6.0-level-2": ("0.6.0", "0.6.0")}
"""The release that creates each cluster, which decides its level, and the release that writes its keys."""
at_level_1 = pytest.mark.parametrize("old", ["0.5.0", "0.6.0-level-1"], indirect=True)


class OldCluster:
    """A cluster that an earlier release fills, and what it must contain afterwards."""

    def __init__(self, cluster: Cluster, *, founder: Path, writer: Path) -> None:
        self.cluster = cluster
        self.founder = founder
        self.writer = writer
        self.level = 0
        self._writes = [0] * KEYS
        """How often each key has been written or deleted. Its value and its TTL follow from that."""
        self._samples: dict[str, Baseline] = {}

    def fill(self) -> None:
        """Starts the nodes, and writes data of which one part is in their checkpoints and the other only in their logs."""
        cluster = self.cluster
        for node in cluster.nodes:
            node.release, node.settings["listen.redis"] = self.founder, f"127.0.0.1:{free_port()}"
        cluster.start()
        self.level = cluster.info().feature_level
        sample_data.run(cluster.nodes[0], "cluster set balance.leaders off")
        sample_data.run(cluster.nodes[0], "namespace create expiring")
        if self.writer != self.founder:
            self.stop()
            self.start(self.writer)
        self.write("early", range(KEYS))
        self.stop()
        self.start(self.writer)
        self.write("late", range(0, KEYS, 10))
        with self._client("expiring") as client:
            client.batch([ops.put(str(number), b"", ttl=EXPIRY_SECONDS) for number in range(EXPIRING_KEYS)])
        assert self.level == cluster.info().feature_level

    def write(self, name: str, numbers: range) -> None:
        """Writes sample data called `name`, and changes the keys with these numbers."""
        sample_data.write(self.cluster, self.cluster.nodes[0], name)
        self._samples[name] = sample_data.read(self.cluster.nodes[0], name)
        for number in numbers:
            self._writes[number] += 1
        # Nodes apply a run of puts with the same TTL about three times as fast as mixed ones.
        by_ttl = sorted(numbers, key=lambda number: (self._expected(number) or (b"", 0))[1])
        with self._client() as client:
            for first in range(0, len(by_ttl), KEYS_PER_BATCH):
                client.batch([self._change(number) for number in by_ttl[first : first + KEYS_PER_BATCH]])

    def _change(self, number: int) -> raftcache.Operation[object]:
        if (expected := self._expected(number)) is None:
            return ops.delete(b"key:%d" % number)
        return ops.put(b"key:%d" % number, expected[0], ttl=None if expected[1] == math.inf else expected[1] * 86400)

    def _expected(self, number: int) -> tuple[bytes, float] | None:
        """Returns the key's value and its TTL in days, or None if it is deleted. Every third key has a TTL."""
        writes = self._writes[number]
        if writes == 2 and number % 7 == 0:
            return None
        days = 1 + number % 1000 if (number + writes) % 3 == 0 else math.inf
        return hashlib.shake_128(b"%d %d" % (number, writes)).digest(VALUE_BYTES), days

    def _client(self, namespace: str = "default") -> raftcache.Client:
        return raftcache.Client(self.cluster.endpoints, namespace=namespace, timeout=PATIENT_SECONDS)

    def stop(self, *, kill: bool = False) -> None:
        """Ends all nodes at once."""
        for node in self.cluster.nodes:
            node.send(signal.SIGKILL if kill else signal.SIGTERM)
        wait_until(lambda: not any(node.running for node in self.cluster.nodes), "the nodes to exit")
        assert kill or [0, 0, 0] == [node.exit_status for node in self.cluster.nodes]

    def start(self, release: Path | None = None) -> None:
        """Starts all nodes with `release`, by default this one."""
        for node in self.cluster.nodes:
            node.release = release
        self.cluster.restart(*self.cluster.nodes)

    def work(self) -> list[str]:
        """Returns the notices about the nodes' work after a start, or else why they are unknown."""
        try:
            info = self.cluster.info()
        except grpc.RpcError as error:
            return [repr(error)]
        silent = [node.name for node in info.nodes if not node.alive]
        return silent + [finding.text for finding in info.findings if finding.code == "recovering"]

    def wait_for_conversion(self) -> None:
        wait_until(lambda: self.cluster.caught_up() and not self.work(), "the indexes", 1200, poll_seconds=0.5)

    def compare(self) -> None:
        """Asserts that the leaders have every key with its value and TTL, no other key, and all sample data."""
        with self._client() as client:
            found = {entry.key: (entry.value, round(entry.ttl / 86400, 0)) for entry in client.scan(prefix="key:")}
        expected = {b"key:%d" % number: each for number in range(KEYS) if (each := self._expected(number))}
        assert [] == sorted({key for key, _ in found.items() ^ expected.items()})[:10]
        assert self._samples == {name: sample_data.read(self.cluster.nodes[0], name) for name in self._samples}

    def check(self) -> None:
        """Asserts that every node has all data, stored indexes and intact files, and that old keys expire. Stops the
        nodes.
        """
        cluster = self.cluster
        self.wait_for_conversion()
        for node in cluster.nodes:
            cluster.wait_preferred_leaders(node=cluster.node_id(node))
            self.compare()
        wait_until(
            lambda: not int(sample_data.run(cluster.nodes[0], "namespace show expiring")["keys"]),
            "the removal of the expired keys",
            poll_seconds=1,
        )
        self.stop()
        for node in cluster.nodes:
            assert [] == [event for event in node.history() if event.get("event") in HARMFUL_EVENTS]
            assert SHARDS == stored.converted_shards(node.data)
            Shell(node.directory)("debug", "verify", str(node.data))


@pytest.fixture(scope="module")
def trees(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Path]:
    """The sources of the earlier releases, by version."""
    root = tmp_path_factory.mktemp("releases")
    return {release: older_release.export(root / release, release) for release in ("0.5.0", "0.6.0")}


@pytest.fixture
def old(request: pytest.FixtureRequest, tmp_path: Path, trees: dict[str, Path]) -> Iterator[OldCluster]:
    """Three nodes that are not started yet, for the origin that is the fixture's parameter."""
    founder, writer = ORIGINS[request.param]
    settings = {"storage.disk_free_bytes_min": f"{RESERVE_BYTES // MIB}MiB"}
    with closing(Cluster(tmp_path, shards=SHARDS, settings=settings)) as cluster:
        yield OldCluster(cluster, founder=trees[founder], writer=trees[writer])


def assert_does_not_start(node: Node, release: Path) -> None:
    node.release = release
    node.start(wait=False)
    wait_until(lambda: not node.running, "the older release to exit")
    assert (ExitCode.USAGE, True) == (node.exit_status, "feature level" in node.tail(5))


@pytest.mark.parametrize("kill", [False, True], ids=["stopped", "killed"])
@pytest.mark.parametrize("old", ORIGINS, indirect=True)
def test_nodes_convert_the_data_of_an_earlier_release(old: OldCluster, trees: dict[str, Path], kill: bool) -> None:
    """No command is needed. Afterwards 0.5.0 refuses the data, and `cluster upgrade` raises the level."""
    cluster = old.cluster
    old.fill()
    old.stop(kill=kill)
    for node in cluster.nodes:
        assert old.level >= BASE or 0 == stored.converted_shards(node.data)
        assert not kill or any(
            1 < each.checkpoint < each.log_end for each in DataDirectoryCheck(str(node.data)).replicas
        )
    old.start()
    old.write("new", range(0, KEYS, 15))
    assert old.level == cluster.info().feature_level
    old.check()
    assert_does_not_start(cluster.nodes[0], trees["0.5.0"])

    old.start()
    operate(cluster, "cluster", "upgrade")
    wait_until(lambda: NEWEST == cluster.info().feature_level, "the newest level")
    old.compare()
    old.stop()
    assert_does_not_start(cluster.nodes[0], trees["0.6.0"])


def fill_disks_and_start(old: OldCluster, disks: list[Loop]) -> None:
    """Kills the nodes, takes half of each disk's reserve, and starts this release."""
    old.stop(kill=True)
    for disk in disks:
        disk.fill(leaving=RESERVE_BYTES // 2)
    old.start()
    wait_until(
        lambda: 3 == sum("Merkle tree" in text for text in old.work()), "a notice of each node", poll_seconds=0.5
    )


@at_level_1
def test_nodes_start_on_full_disks_and_convert_when_there_is_room(disks: list[Loop], old: OldCluster) -> None:
    """They serve all data in the meantime."""
    old.fill()
    fill_disks_and_start(old, disks)
    old.compare()
    assert [] == [event for node in old.cluster.nodes for event in node.events("state_converted")]
    for disk in disks:
        disk.free()
    old.check()


@at_level_1
def test_power_cuts_during_the_conversion_lose_nothing(disks: list[Loop], old: OldCluster) -> None:
    """Full disks hold the conversion back. One node after the other gets room, and all lose power when it has stored its
    first tree.
    """
    nodes, random, interrupted = old.cluster.nodes, Random(1), 0
    old.fill()
    fill_disks_and_start(old, disks)
    for converting, its_disk in zip(nodes, disks, strict=True):
        its_disk.free()
        OsDisk().fsync_directory(str(its_disk.path))  # Otherwise the power cut would fill the disk again.
        wait_until(lambda node=converting: bool(node.events("state_converted")), "a stored tree", PATIENT_SECONDS)
        power.cut(nodes, disks, random)
        interrupted += stored.converted_shards(converting.data) < SHARDS
        old.start()
    assert interrupted
    old.check()


# --- One node is upgraded although the cluster is at level 1 ----------------------------------------------------------


def upgrade_one_node(old: OldCluster) -> Node:
    """Upgrades the last node against the advice of `cluster upgrade`, and returns it. The others go on without it."""
    cluster, node = old.cluster, old.cluster.nodes[-1]
    old.fill()
    refusal = Shell(cluster.root).run("cluster", "upgrade", "--endpoints", cluster.endpoints)
    assert (ExitCode.PRECONDITION, True) == (refusal.exit_code, "stop all nodes" in refusal.stderr)
    assert 0 == node.stop()
    node.release = None
    node.start()
    for each in cluster.nodes:
        wait_until(lambda log=each.log: "stop all nodes that run an older release" in log.read_text(), "the advice")
    old.write("without", range(0, KEYS, 15))
    old.compare()
    wait_until(lambda: SHARDS == len(node.events("state_converted")), "the conversion", PATIENT_SECONDS)
    assert [node.name] == [each.name for each in cluster.info().nodes if not each.alive]
    return node


@at_level_1
def test_single_new_node_is_refused_until_the_others_follow(old: OldCluster) -> None:
    """Every node's log gives that advice."""
    upgrade_one_node(old)
    others = old.cluster.nodes[:-1]
    for node in others:
        assert 0 == node.stop()
        node.release = None
    old.cluster.restart(*others)
    old.check()


@pytest.mark.parametrize("old", ["0.6.0-level-1"], indirect=True)
def test_single_new_node_goes_back_to_finish_the_earlier_upgrade(old: OldCluster) -> None:
    """That is the advice that avoids an outage: 0.6.0 opens the converted data, and raises the level."""
    cluster, node = old.cluster, upgrade_one_node(old)
    assert 0 == node.stop()
    node.release = old.writer
    cluster.restart(node)
    older_release.run(old.writer, "cluster", "upgrade", "--endpoints", cluster.endpoints)
    wait_until(lambda: BASE == cluster.info().feature_level, "level 2")
    operate(cluster, "cluster", "upgrade", install=lambda each: setattr(each, "release", None))
    wait_until(lambda: NEWEST == cluster.info().feature_level, "the newest level")
    old.check()


def test_new_backup_is_restored_by_the_previous_release(tmp_path: Path, trees: dict[str, Path]) -> None:
    """It comes from a cluster at the newest level, which has no key with an exact expiry."""
    with stored.one_node(tmp_path / "new") as cluster:
        cluster.start()
        sample_data.write(cluster, cluster.nodes[0], "new")
        written = sample_data.read(cluster.nodes[0], "new")
        sample_data.run(cluster.nodes[0], f"backup save {tmp_path}/backups")
    with stored.one_node(tmp_path / "old") as cluster:
        (node,) = cluster.nodes
        node.release = trees["0.6.0"]
        cluster.start()
        older_release.run(node.release, "backup", "restore", f"{tmp_path}/backups", "--endpoints", node.address)
        assert written == sample_data.read(node, "new")
