"""What remains of feature level 1: the stored number, and the refusal of older releases while a cluster has it.

The data directory is the fixture of 0.5.0. `test_conversion` repeats most of this with the real releases.
"""

import json
from dataclasses import replace
from itertools import count
from pathlib import Path
from random import Random

import pytest

from raftcache.catalog.metadata import ClusterMetadata, with_feature_level, with_setting
from raftcache.catalog.node_identity import NodeIdentity
from raftcache.catalog.patch import apply_patch, patch_between
from raftcache.errors import PreconditionFailed, StorageFull, UnsupportedVersion
from raftcache.formats.feature_level import BASE, LEVEL_1_ADVICE, NEWEST
from raftcache.model.ids import ClusterId, NodeId
from raftcache.node.admin.findings import Finding
from raftcache.server.node_files import METADATA_FILE, read_metadata
from raftcache.statemachine.operations import WriteResult
from raftcache.storage.data_directory import IDENTITY, DataDirectory, DataDirectoryIdentity, read_identity
from raftcache.storage.fs.disk import Disk, OsDisk, make_durable_directory, write_file_atomically
from raftcache.storage.fs.mirrored import read_mirrored
from raftcache.telemetry.events import redact_keys
from raftcache.transport import handshake
from raftcache.transport.handshake import ConnectionPurpose, Hello, HelloRefusal, HelloReply, PeerIdentity
from tests.compatibility import sample_data, stored
from tests.compatibility.baselines import FOLDER, breaks, load
from tests.framework.cli.shell import Shell
from tests.framework.fakes.disk import SimulatedCrash, SimulatedDisk
from tests.framework.nodes.cluster import InProcessCluster, administer
from tests.framework.processes.cluster import wait_until
from tests.framework.processes.operator import operate

RELEASE = FOLDER / "0.5.0"


@pytest.fixture
def data(tmp_path: Path) -> Path:
    """A data directory at level 1."""
    return stored.unpack(RELEASE, tmp_path / "data")


def required_level(disk: Disk, path: str) -> int:
    """Returns the level that 0.5.0 finds in the identity."""
    return max(copy.feature_level for copy in read_mirrored(disk, f"{path}/{IDENTITY}", DataDirectoryIdentity)[0])


def simulated_copy(data: Path) -> SimulatedDisk:
    """Returns a disk whose directory `data` has the small files of a data directory."""
    disk = SimulatedDisk(Random(0))
    make_durable_directory(disk, "data")
    for path in filter(Path.is_file, data.iterdir()):
        write_file_atomically(disk, f"data/{path.name}", path.read_bytes())
    return disk


def open_directory(disk: Disk) -> DataDirectory:
    return DataDirectory.open(disk, "data", process_id=1, new_node_id=lambda: NodeId(1), start_over=True)


def test_start_locks_the_old_release_out_before_it_opens_the_data(data: Path) -> None:
    """The log and the replicas are opened through the data directory. A crash at any step keeps the node's identity."""
    before = read_identity(OsDisk(), str(data))
    assert 1 == required_level(OsDisk(), str(data))
    for step in count():
        disk = simulated_copy(data)
        disk.crash_at = disk.operations + step
        try:
            open_directory(disk)
        except SimulatedCrash:
            disk.crash(Random(step))
            assert (before.node, before.cluster) == ((after := open_directory(disk).identity).node, after.cluster)
        else:
            break
    disk.crash(Random(0), power_cut=True)
    assert (True, BASE) == (step > 0, required_level(disk, "data"))


def test_start_without_space_for_the_identity_leaves_the_level(data: Path) -> None:
    """Either release can then start once there is space."""
    disk = simulated_copy(data)
    disk.capacity_bytes = disk.used_bytes() + 64
    with pytest.raises(StorageFull):
        open_directory(disk)
    assert 1 == required_level(disk, "data")


def test_metadata_keeps_its_level_until_that_is_raised(data: Path) -> None:
    """So an epoch has the same content in every release, whether a node gets it whole or as patches."""
    old = read_metadata(OsDisk(), str(data))
    document = json.loads((data / METADATA_FILE).read_bytes().partition(b"\n")[2])
    assert (1, 1) == (document["format"], json.loads(old.encode())["format"])
    changed = with_setting(old, "heal", "off")
    for level in (1, BASE, NEWEST):
        new = with_feature_level(changed, level, promised=set(old.nodes))
        patched = apply_patch(old, patch_between(old, new), old.epoch + 1)
        assert (level, patched) == (patched.feature_level, ClusterMetadata.decode(new.encode(), old.epoch + 1))


@pytest.mark.parametrize(
    ("level", "supported", "fits"), [(1, 1, False), (1, 2, False), (1, NEWEST, True), (2, 1, False), (2, 2, True)]
)
def test_older_releases_are_refused_at_level_1(data: Path, level: int, supported: int, fits: bool) -> None:
    """That holds for both sides of the handshake, which give the way out, and for a join. `status` adds no other advice."""
    mine = PeerIdentity(ClusterId(7), NodeId(1), 1, ("host", 1), 1 << 20, NEWEST)
    theirs = replace(mine, node=NodeId(2), feature_level=supported)
    verdict = handshake.check_hello(Hello(theirs, mine.node, ConnectionPurpose.LINK), mine, 0, level=level)
    reply = HelloReply(theirs, handshake.PROTOCOL_VERSION_MAX)
    error = handshake.check_hello_reply(reply, mine, theirs.node, 0, level=level)
    metadata = replace(read_metadata(OsDisk(), str(data)), feature_level=level)
    joining = NodeIdentity("host:1", next(iter(metadata.nodes.values())), None, supported, "")
    if fits:
        assert (HelloReply, None) == (type(verdict), error)
        joining.check_can_join(metadata)
        return
    assert isinstance(verdict, HelloRefusal)
    assert isinstance(error, UnsupportedVersion)
    received = handshake.decode_refusal(handshake.encode_refusal(verdict))
    assert [level == 1] * 2 == [LEVEL_1_ADVICE in text for text in (received.explanation, error.message)]
    assert (level == 1) == (not Finding("node_refused", redact_keys(received.explanation)).advice)
    with pytest.raises(PreconditionFailed, match="start a newer release"):
        joining.check_can_join(metadata)


def test_cluster_at_level_1_takes_writes_and_goes_to_the_newest_level() -> None:
    """It skips level 2."""
    nodes = InProcessCluster(3, init=False)
    nodes.init(1, feature_level=1)
    assert isinstance(nodes.put(nodes.lead(), b"k").result, WriteResult)
    assert f"level {NEWEST} now" in administer(nodes, nodes[1].administration.raise_feature_level())
    nodes.until(lambda: {NEWEST} == {node.engine.feature_level for node in nodes}, "all to know the level")


@pytest.mark.slow
def test_node_converts_the_data_directory_and_then_raises_the_level(tmp_path: Path) -> None:
    """The conversion needs no command, and survives a kill."""
    with stored.one_node(tmp_path) as cluster:
        (node,) = cluster.nodes
        assert 0 == stored.converted_shards(stored.unpack(RELEASE, node.data))
        node.start()
        node.kill()
        assert BASE == required_level(OsDisk(), str(node.data))
        node.start()

        def is_converted() -> bool:
            assert [] == breaks(load(RELEASE, "contents"), stored.contents(node))
            assert 0 == node.stop()  # A small state takes no checkpoint for its indexes alone.
            converted = stored.converted_shards(node.data)
            node.start()
            return converted > 0

        wait_until(is_converted, "the stored indexes", 60)
        assert f"feature level {NEWEST} now" in operate(cluster, "cluster", "upgrade", "--force")
        assert [] == breaks(load(RELEASE, "contents"), stored.contents(node))


@pytest.mark.slow
def test_offline_tools_leave_the_data_directory_as_it_is(data: Path, tmp_path: Path) -> None:
    """So 0.5.0 still starts on it. The backup that `debug recover` makes of it is complete."""

    def files() -> dict[Path, bytes]:
        return {path: path.read_bytes() for path in data.rglob("*") if path.is_file()}

    before, shell = files(), Shell(tmp_path)
    shell("debug", "verify", str(data))
    shell("debug", "recover", str(data), "--to", str(tmp_path / "rescued"), "--yes")
    assert before == files()
    with stored.one_node(tmp_path) as cluster:
        cluster.start()
        sample_data.run(cluster.nodes[0], f"backup restore {tmp_path}/rescued")
        assert [] == breaks(load(RELEASE, "contents"), stored.contents(cluster.nodes[0]))
