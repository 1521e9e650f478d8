"""The address book: which address is dialed, what is saved, and how a node that is still starting responds."""

from collections.abc import Callable
from dataclasses import dataclass, field
from random import Random
from types import SimpleNamespace
from typing import NoReturn

import pytest

from raftcache.catalog.metadata import ClusterMetadata, NodeMetadata
from raftcache.clock import SystemClock
from raftcache.errors import IdentityMismatch, RaftCacheError, Unavailable
from raftcache.model.ids import ClusterId, Index, NodeId, ReplicaId, ShardId, Term
from raftcache.raft.messages import Configuration, InstallSnapshot, SnapshotMeta
from raftcache.server.address_book import SAVE_EVERY_NS, SYNC_EVERY_NS
from raftcache.server.peer_handler import ESTABLISHED_NS, STARTUP_GRACE_NS, NodePeerHandler
from raftcache.storage.data_directory import ADDRESSES, DataDirectory
from raftcache.storage.fs.disk import exit_process
from raftcache.storage.peer_progress import PEER_PROGRESS, PeerProgressFile
from tests.framework.fakes.background import run_inline
from tests.framework.fakes.clock import ManualClock
from tests.framework.fakes.disk import SimulatedDisk

TWO = NodeId(2)
MOVED = ("10.0.0.2", 7401)


@dataclass
class FakeNetwork:
    """Says who is connected."""

    up: set[NodeId] = field(default_factory=set)

    def connected(self, node: NodeId) -> bool:
        return node in self.up


def handler(
    disk: SimulatedDisk | None = None,
    *,
    listed: str = "10.0.0.9:7401",
    clock: ManualClock | None = None,
    fatal: Callable[[str], NoReturn] = exit_process,
) -> tuple[NodePeerHandler, FakeNetwork]:
    disk = disk or SimulatedDisk(Random(1))
    data = DataDirectory.open(disk, "data", process_id=1, new_node_id=lambda: NodeId(1))
    made = NodePeerHandler(data, clock=clock or SystemClock(), run_blocking=run_inline, fatal=fatal)
    network = FakeNetwork()
    entry = NodeMetadata(TWO, "n2", listed, listed, listed)
    engine = SimpleNamespace(metadata=ClusterMetadata(ClusterId(5), 1, {TWO: entry}))
    made.node = SimpleNamespace(engine=engine, network=network, node=NodeId(1), address_changed=False)  # type: ignore[assignment]
    return made, network


def test_unknown_node_has_no_address() -> None:
    """A node that is not in the address book is never dialed."""
    made, _ = handler()
    assert None is made.address_of(NodeId(7))


def test_listed_address_serves_until_the_node_says_another() -> None:
    """The listed address is used until the node itself reports another, which is usually newer."""
    made, _ = handler()
    assert ("10.0.0.9", 7401) == made.address_of(TWO)
    made.on_connected(TWO, MOVED)
    assert MOVED == made.address_of(TWO)


def test_node_that_moved_unnoticed_is_found_by_the_cluster_metadata() -> None:
    """The remembered and the listed address are dialed alternately until one works, and then only that one."""
    made, network = handler()
    made.on_connected(TWO, MOVED)
    dialed = [made.address_of(TWO) for _ in range(4)]
    assert [MOVED, ("10.0.0.9", 7401), MOVED, ("10.0.0.9", 7401)] == dialed
    network.up.add(TWO)
    assert [MOVED, MOVED] == [made.address_of(TWO) for _ in range(2)]


def test_ipv6_addresses_come_back_as_they_were() -> None:
    """An IPv6 address survives the handshake, the address book, a restart and the next dial."""
    disk = SimulatedDisk(Random(1))
    made, _ = handler(disk, listed="[fd00::9]:7401")
    assert ("fd00::9", 7401) == made.address_of(TWO)
    made.on_connected(TWO, ("fd00::2", 7401))
    assert ("fd00::2", 7401) == made.address_of(TWO)
    disk.crash(Random(1), power_cut=True)
    again, _ = handler(disk)
    assert ("fd00::2", 7401) == again.address_of(TWO)


def test_newest_incarnation_of_a_node_survives_a_restart() -> None:
    """A peer that was restored from an older copy is recognised, even by a node that has restarted since."""
    disk = SimulatedDisk(Random(1))
    made, _ = handler(disk)
    made.book.incarnations[TWO] = 12
    made.on_connected(TWO, MOVED)
    disk.crash(Random(1), power_cut=True)
    again, _ = handler(disk)
    assert {TWO: 12} == again.book.incarnations


def test_book_is_written_only_for_news() -> None:
    """Only a new address or boot id is saved, not every connection."""
    disk = SimulatedDisk(Random(1))
    made, _ = handler(disk)
    made.book.incarnations[TWO] = 1
    made.on_connected(TWO, MOVED)
    before = disk.operations
    for _ in range(5):
        made.on_connected(TWO, MOVED)
    assert before == disk.operations
    made.book.incarnations[TWO] = 2
    made.on_connected(TWO, MOVED)
    assert before < disk.operations


def test_nodes_that_left_are_forgotten_but_not_their_incarnations() -> None:
    """The book is bounded by the cluster; a restored copy of a node that left is refused all the same."""
    made, _ = handler()
    made.book.incarnations[NodeId(8)] = 3
    made.on_connected(NodeId(8), MOVED)
    made.on_connected(TWO, MOVED)
    assert None is made.address_of(NodeId(8))
    assert 3 == made.book.incarnations[NodeId(8)]


def test_full_disk_costs_no_more_than_the_hint() -> None:
    """On a full disk the address book is not saved, but the connection stays."""
    disk = SimulatedDisk(Random(1))
    made, _ = handler(disk)
    disk.capacity_bytes = disk.used_bytes()
    made.on_connected(TWO, MOVED)
    assert MOVED == made.address_of(TWO)


def test_node_that_is_not_built_yet_responds_and_takes_no_snapshot() -> None:
    """An RPC that arrives during the start is refused at once, not left to time out."""
    made, _ = handler()
    made.node = None
    responses: list[bytes] = []
    made.on_request(TWO, 1, b"anything", responses.append)
    assert [Unavailable] == [type(response) for response in responses]
    made.on_messages(TWO, [])
    made.on_disconnected(TWO)
    meta = SnapshotMeta(Index(1), Term(1), Configuration())
    message = InstallSnapshot(ReplicaId(1), ReplicaId(2), Term(1), meta)
    with pytest.raises(Unavailable):
        made.on_snapshot(TWO, ShardId(1), message, size=1)
    assert issubclass(Unavailable, RaftCacheError)


def test_last_boot_id_of_a_peer_survives_a_restart() -> None:
    """A peer's last boot id is saved, or a stale copy would be accepted once all other nodes had restarted."""
    disk = SimulatedDisk(Random(1))
    made, _ = handler(disk)
    made.book.last_seen[TWO] = (77, 5, 6)
    made.on_connected(TWO, MOVED)
    disk.crash(Random(1), power_cut=True)
    again, _ = handler(disk)
    assert {TWO: (77, 5, 6)} == again.book.last_seen


def advanced(disk: SimulatedDisk, clock: ManualClock) -> NodePeerHandler:
    """A node that has met another one at (77, 5, 6), and has heard since that it is at (77, 9, 9)."""
    made, _ = handler(disk, clock=clock)
    made.book.last_seen[TWO] = (77, 5, 6)
    made.on_connected(TWO, MOVED)
    made.book.last_seen[TWO] = (77, 9, 9)
    made.on_durable_position(TWO)
    return made


def test_progress_of_another_disk_survives_a_kill_at_once() -> None:
    """A peer's progress survives a kill without any delay or sync, so even a very recent copy is refused."""
    disk = SimulatedDisk(Random(1))
    advanced(disk, ManualClock())
    disk.kill()
    assert {TWO: (77, 9, 9)} == handler(disk)[0].book.last_seen


def test_progress_of_another_disk_survives_a_power_cut_soon() -> None:
    """The last progress is synced though no further one follows, and an idle node syncs nothing."""
    disk, clock = SimulatedDisk(Random(1)), ManualClock()
    made = advanced(disk, clock)
    clock.advance_ns(SYNC_EVERY_NS)
    made.on_housekeeping()
    operations = disk.operations
    clock.advance_ns(SAVE_EVERY_NS)
    made.on_housekeeping()
    assert operations == disk.operations
    disk.crash(Random(1), power_cut=True)
    assert {TWO: (77, 9, 9)} == handler(disk)[0].book.last_seen


def test_progress_of_an_earlier_boot_does_not_replace_the_newer_boot() -> None:
    """Boot ids are random, so the earlier one may have the higher number."""
    disk = SimulatedDisk(Random(1))
    made = advanced(disk, ManualClock())
    made.book.last_seen[TWO] = (33, 10, 9)
    made.on_connected(TWO, MOVED)
    disk.kill()
    assert {TWO: (33, 10, 9)} == handler(disk)[0].book.last_seen


def test_each_node_keeps_its_own_record_of_progress_over_restarts() -> None:
    """The nodes advance in another order after each start, and none overwrites the record of another."""
    disk = SimulatedDisk(Random(1))
    handler(disk)
    for start, nodes in enumerate([(2, 3), (3,), (4,)]):
        file = PeerProgressFile(disk, "data")
        for node in nodes:
            file.write(NodeId(node), (77, start, node))
        file.close()
    assert {2: (77, 0, 2), 3: (77, 1, 3), 4: (77, 2, 4)} == PeerProgressFile(disk, "data").found


def test_progress_waits_for_a_sync_that_hangs() -> None:
    """The event loop does not touch the file meanwhile, and writes the newest progress afterwards."""
    disk, clock = SimulatedDisk(Random(1)), ManualClock()
    made = advanced(disk, clock)
    hanging: list[Callable[[], None]] = []
    made.book._run_blocking = lambda work, done: hanging.append(done)
    clock.advance_ns(SYNC_EVERY_NS)
    made.on_housekeeping()
    operations = disk.operations
    made.book.last_seen[TWO] = (77, 12, 9)
    made.on_durable_position(TWO)
    assert operations == disk.operations
    hanging[0]()
    disk.kill()
    assert {TWO: (77, 12, 9)} == handler(disk)[0].book.last_seen


@pytest.mark.parametrize(("lost", "known"), [(PEER_PROGRESS, {TWO: (77, 5, 6)}), (ADDRESSES, {})])
def test_damaged_progress_accuses_nobody(lost: str, known: dict[NodeId, tuple[int, int, int]]) -> None:
    """A damaged record is ignored, and so are all records without the address book, which operators delete to forget them."""
    disk = SimulatedDisk(Random(1))
    advanced(disk, ManualClock())
    disk.kill()
    disk.flip_bit(f"data/{lost}", 20, 0)
    assert known == handler(disk)[0].book.last_seen


def test_node_on_a_copy_ends_and_does_not_start_again() -> None:
    """A node that a peer identifies as a stale copy records that durably, exits, and does not start again."""
    disk, ended = SimulatedDisk(Random(1)), []

    def fatal(reason: str) -> NoReturn:
        ended.append(reason)
        raise SystemExit

    made, _ = handler(disk, fatal=fatal)
    nodes = made.node.engine.metadata.nodes  # type: ignore[union-attr]
    nodes[NodeId(1)] = nodes[TWO]
    with pytest.raises(SystemExit):
        made.on_stale_copy("an old copy", TWO, 7)
    assert ["an old copy"] == ended
    disk.crash(Random(1), power_cut=True)
    with pytest.raises(IdentityMismatch, match="an old copy"):
        handler(disk)


def test_node_that_works_with_a_majority_is_not_ended_by_a_newcomer() -> None:
    """A node in contact with a majority is not stopped by a copy that ran elsewhere and takes it for stale."""
    disk, clock, ended = SimulatedDisk(Random(1)), ManualClock(), []

    def fatal(reason: str) -> NoReturn:
        ended.append(reason)
        raise SystemExit

    def start() -> NodePeerHandler:
        made, network = handler(disk, clock=clock, fatal=fatal)
        made._data.boot_ids.begin(1, 1)
        network.up.add(TWO)
        engine = made.node.engine  # type: ignore[union-attr]
        engine.metadata.nodes.update({NodeId(node): engine.metadata.nodes[TWO] for node in (1, 3)})
        made.on_connected(TWO, MOVED)
        return made

    made = start()
    clock.advance_ns(ESTABLISHED_NS)
    made.on_stale_copy("an old copy", NodeId(3), 7)
    assert [] == ended
    # It is known for what it is after a restart, too.
    made._data.close()
    again = start()
    again.on_stale_copy("an old copy", NodeId(3), 7)
    with pytest.raises(SystemExit):
        again.on_stale_copy("an old copy", NodeId(3), 8)


def test_address_at_which_a_node_was_found_is_dialed_next() -> None:
    """An address that an operator gives for a node is dialed next, unless that node is connected."""
    made, network = handler()
    made.on_connected(TWO, ("10.0.0.3", 7401))
    made.on_address_learned(TWO, MOVED)
    assert MOVED == made.address_of(TWO)
    network.up.add(TWO)
    made.on_address_learned(TWO, ("10.0.0.4", 7401))
    assert MOVED == made.address_of(TWO)


def test_known_node_at_a_new_address_waits_where_all_are_starting() -> None:
    """While all nodes start, a node at a new address waits briefly, as it may be a copy, unless this node has moved too."""
    clock = ManualClock()
    made, _ = handler(clock=clock)
    assert made.node is not None
    assert made.must_wait_for_original(TWO, MOVED)
    assert not made.must_wait_for_original(TWO, ("10.0.0.9", 7401))
    assert not made.must_wait_for_original(NodeId(9), MOVED), "a node that nobody knows has just joined"
    made.node.address_changed = True
    assert not made.must_wait_for_original(TWO, MOVED)
    made.node.address_changed = False
    clock.advance_ns(STARTUP_GRACE_NS)
    assert not made.must_wait_for_original(TWO, MOVED)
