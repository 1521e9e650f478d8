"""A snapshot continues where its transfer broke, and neither end keeps an interrupted one for ever."""

from collections.abc import Callable
from functools import partial

import msgspec
import pytest
from msgspec.structs import replace

from raftcache.errors import StorageFull, Unavailable
from raftcache.model.ids import CATALOG_SHARD, Index
from raftcache.raft.messages import SnapshotRequest
from raftcache.shard.rpc.messages import RECEIVED_BYTES
from raftcache.shard.state import interrupted_snapshots
from raftcache.statemachine.operations import WriteResult
from raftcache.storage.state import commit_stream
from raftcache.storage.state.commit_stream import SnapshotReader
from raftcache.storage.state.incoming_snapshot import IncomingSnapshotFile
from tests.framework.fakes.state import EngineProfile, PagedExport, simulated_state_store
from tests.framework.nodes import cluster
from tests.framework.nodes.cluster import SHARD, InProcessCluster
from tests.framework.nodes.replica_state import checkpoint, restart_without_state

PIECES = 50


class BrokenLink:
    """A cluster in which node 1 has sent nine tenths of a snapshot to node 3 when `fault` breaks the connection."""

    def __init__(
        self,
        patch: pytest.MonkeyPatch,
        fault: Callable[[InProcessCluster], None],
        **settings: int,
    ) -> None:
        patch.setattr(PagedExport, "pieces", PIECES)
        store = partial(simulated_state_store, profile=EngineProfile(sync_every_bytes=2_000))
        patch.setattr(cluster, "simulated_state_store", store)
        self.nodes = nodes = InProcessCluster(3, init=False, **settings)
        nodes.init(1)
        nodes.make_leader(nodes[1], CATALOG_SHARD)
        nodes.make_leader(nodes[1])
        nodes.away(nodes[3])
        for number in range(50):
            nodes.put(nodes[1], b"%d" % number, bytes(2_000))
        with patch.context() as shortage:
            shortage.setattr(nodes[1], "memory_free", 1_000)  # So no log is kept for the absent voter.
            checkpoint(nodes, nodes[1])
        self.sent_bytes = self.whole_size = 0
        chunk = SnapshotReader.chunk

        def breaking_chunk(reader: SnapshotReader) -> bytes:
            if not self.whole_size and reader.whole_size > 100_000 and reader.offset > reader.state_bytes * 0.9:
                nodes[3].run_alone()
                self.whole_size, self.sent_bytes = reader.whole_size, 0
                fault(nodes)
                raise Unavailable("the connection is lost")
            nodes[3].run_alone()
            data = chunk(reader)
            self.sent_bytes += len(data)
            return data

        patch.setattr(SnapshotReader, "chunk", breaking_chunk)
        nodes[3].start()
        nodes.until(lambda: self.whole_size > 0, "the fault")

    def finish(self) -> float:
        """Lets node 3 catch up, and returns the bytes that were sent since the fault, over those of the snapshot."""
        nodes = self.nodes
        nodes.heal()
        if nodes[3].server is None:
            nodes[3].start()
        nodes.until(nodes.caught_up, "the snapshot")
        nodes.tick(11)
        assert [] == nodes[3].observer.of("snapshot_refused")
        assert [] == [path for path in nodes[3].disk.paths() if "/snapshot-" in path or "partial" in path]
        assert not any(node.replica().state.state_copies.streams for node in nodes)
        return self.sent_bytes / self.whole_size


def cut(nodes: InProcessCluster) -> None:
    nodes.isolate(nodes[3])


def cut_power(nodes: InProcessCluster) -> None:
    # A dead process does nothing more with its transfer.
    nodes[3].replica().state.state_copies._incoming._open = False
    nodes[3].crash()


@pytest.mark.parametrize("fault", [cut, cut_power])
def test_snapshot_continues_where_it_broke(
    monkeypatch: pytest.MonkeyPatch, fault: Callable[[InProcessCluster], None]
) -> None:
    """The sender has taken newer checkpoints meanwhile, and sends the rest of the old one."""
    link = BrokenLink(monkeypatch, fault)
    for _ in range(3):
        link.nodes.put(link.nodes[1], b"0", b"newer")
        checkpoint(link.nodes, link.nodes[1])
    assert link.finish() < 0.2


@pytest.mark.slow
def test_snapshot_continues_after_a_power_cut_in_its_resumed_part(monkeypatch: pytest.MonkeyPatch) -> None:
    """The part from the first attempt still counts."""
    link = BrokenLink(monkeypatch, cut)
    nodes, chunk = link.nodes, SnapshotReader.chunk

    def breaking_chunk(reader: SnapshotReader) -> bytes:
        if reader.offset <= reader.state_bytes * 0.95:
            return chunk(reader)
        nodes[3].run_alone()
        cut_power(nodes)
        raise Unavailable("the connection is lost")

    with monkeypatch.context() as patch:
        patch.setattr(SnapshotReader, "chunk", breaking_chunk)
        nodes.heal()
        nodes.until(lambda: nodes[3].server is None, "the power cut")
    assert link.sent_bytes > 0
    assert link.finish() < 0.2


@pytest.mark.slow
def test_bytes_that_the_sender_has_forgotten_are_read_again(monkeypatch: pytest.MonkeyPatch) -> None:
    """The receiver has lost more than the sender keeps in memory, and still gets only the rest."""
    monkeypatch.setattr(commit_stream, "RECENT_BYTES_MAX", 0)
    link = BrokenLink(monkeypatch, cut)
    [reader] = link.nodes[1].replica().state.state_copies.streams
    reader.chunk()
    reader.chunk()
    first_export = reader._export
    assert link.finish() < 0.2
    assert reader._export is not first_export


@pytest.mark.slow
def test_power_cut_while_the_snapshot_is_verified_costs_no_transfer(monkeypatch: pytest.MonkeyPatch) -> None:
    """All bytes were durable by then."""
    link, finish = BrokenLink(monkeypatch, cut), IncomingSnapshotFile.finish
    nodes = link.nodes

    def finish_and_crash(file: IncomingSnapshotFile, on_done: Callable[[object], None]) -> None:
        monkeypatch.setattr(IncomingSnapshotFile, "finish", finish)
        with monkeypatch.context() as patch:
            patch.setattr(file._draft, "remove_description", lambda: None)
            finish(file, on_done)
        nodes[3].crash()

    monkeypatch.setattr(IncomingSnapshotFile, "finish", finish_and_crash)
    nodes.heal()
    nodes.until(lambda: nodes[3].server is None, "the power cut")
    link.sent_bytes = 0
    assert link.finish() < 0.01


@pytest.mark.slow
def test_receiver_that_has_lost_its_part_gets_a_new_snapshot(monkeypatch: pytest.MonkeyPatch) -> None:
    """A torn description counts as none."""
    link = BrokenLink(monkeypatch, cut_power)
    [path] = [each for each in link.nodes[3].disk.paths() if each.endswith("partial.json")]
    link.nodes[3].disk.flip_bit(path, 20, 1)
    assert 1 <= link.finish() < 1.1


@pytest.mark.slow
def test_question_about_another_snapshot_ends_no_transfer(monkeypatch: pytest.MonkeyPatch) -> None:
    """A deposed leader may still ask how much of its own snapshot has arrived."""

    def ask(nodes: InProcessCluster) -> None:
        transfers, replica = nodes[3].engine.storage.snapshots, nodes[3].replica()
        older = replace(nodes[1].replica().state.files.manifest.checkpoint, index=1)
        assert (0, [replica.replica_id]) == (
            transfers.received_bytes((replica.replica_id, older)),
            [*transfers.incoming()],
        )

    assert BrokenLink(monkeypatch, ask).finish() < 0.2


def test_new_leader_sends_its_own_snapshot(monkeypatch: pytest.MonkeyPatch) -> None:
    """The old leader releases its commit, and the receiver deletes its part."""
    link = BrokenLink(monkeypatch, cut)
    checkpoint(link.nodes, link.nodes[2])
    link.nodes.make_leader(link.nodes[2])
    assert link.finish() > 0.9


def test_snapshot_is_dropped_if_its_receiver_has_become_the_leader(monkeypatch: pytest.MonkeyPatch) -> None:
    """While the snapshot is being verified, the receiver catches up from another leader's log, and is then elected."""
    link, held = BrokenLink(monkeypatch, cut), []
    nodes = link.nodes
    with monkeypatch.context() as patch:
        patch.setattr(nodes[3].engine.storage.snapshots, "_on_received", lambda *outcome: held.append(outcome))
        nodes.heal()
        nodes.until(lambda: bool(held), "the verification")
        nodes.make_leader(nodes[2])
        nodes.until(nodes.caught_up, "the log")
        nodes.make_leader(nodes[3])
    nodes[3].engine.storage.snapshots._on_received(*held.pop())
    link.finish()
    assert (True, []) == (nodes[3].leads(), nodes[3].observer.of("snapshot_installed"))


def test_second_snapshot_is_deleted_while_the_first_waits_for_the_log() -> None:
    """A request for a snapshot has crossed the first one's confirmation, and the receiver's log is stuck in a sync."""
    nodes = InProcessCluster(3)
    leader, receiver = nodes.make_leader(nodes[1]), nodes[3]
    nodes.put(leader, b"key")
    checkpoint(nodes, leader)
    restart_without_state(receiver)
    receiver.engine.log.syncing = True
    nodes.until(lambda: bool(receiver.observer.of("snapshot_installed")), "the first snapshot")
    raft = receiver.replica().raft
    leader.engine.on_messages(receiver.node, [(SHARD, SnapshotRequest(raft.leader, raft.id, raft.term, Index(0)))])
    nodes.run()
    assert (2, True) == (receiver.engine.storage.snapshots.received, raft.log.restoring)
    receiver.engine.log.syncing = False
    nodes.tick(30)
    assert (True, []) == (nodes.caught_up(), [path for path in receiver.disk.paths() if "/snapshot-" in path])


@pytest.mark.slow
def test_both_ends_give_up_after_a_while(monkeypatch: pytest.MonkeyPatch) -> None:
    """Until then the commit and the received part stay."""
    monkeypatch.setattr(interrupted_snapshots, "KEEP_TICKS", 40)
    link = BrokenLink(monkeypatch, cut)
    sender, receiver = (link.nodes[number].replica().state.state_copies for number in (1, 3))
    link.nodes.tick(25)
    assert (1, True) == (len(sender.streams), receiver.draft_bytes() > 90_000)
    link.nodes.tick(40)
    assert ([], 0) == (sender.streams, receiver.draft_bytes())
    assert link.finish() > 0.9


@pytest.mark.slow
def test_attempts_without_progress_do_not_prolong_the_wait(monkeypatch: pytest.MonkeyPatch) -> None:
    """The follower is reachable again, but never says how much it has received."""
    monkeypatch.setattr(interrupted_snapshots, "KEEP_TICKS", 40)
    nodes = BrokenLink(monkeypatch, cut).nodes
    [reader] = nodes[1].replica().state.state_copies.streams
    nodes.hold_calls = lambda call: call.kind == RECEIVED_BYTES.number
    nodes.heal()
    attempts = 0
    for _ in range(60):
        while nodes.held:
            nodes.held.pop().answer(Unavailable("the connection is lost"))
            attempts += 1
        nodes.tick()
    assert (True, False) == (attempts > 1, reader.is_open)


@pytest.mark.slow
def test_log_after_an_interrupted_snapshot_is_kept_while_there_is_room(monkeypatch: pytest.MonkeyPatch) -> None:
    """The commit is released together with that log, because the follower could not continue from it."""
    nodes = BrokenLink(monkeypatch, cut, trailing_log_bytes=1).nodes
    [reader] = nodes[1].replica().state.state_copies.streams
    nodes.tick(2 * nodes.settings.raft.election_timeout_ticks + 2)
    for _ in range(3):
        nodes.put(nodes[1], b"0", b"newer")
    checkpoint(nodes, nodes[1])
    nodes.tick(11)
    assert (True, True) == (nodes[1].replica().log.start_index <= reader.meta.index, reader.is_open)
    nodes[1].engine.storage.snapshots._note_failure(CATALOG_SHARD, "receive", StorageFull("the snapshot does not fit"))
    nodes.until(lambda: not reader.is_open, "the release of the commit", ticks=30)
    assert nodes[1].leads()


def test_part_of_another_checkpoint_at_the_same_index_does_not_count(monkeypatch: pytest.MonkeyPatch) -> None:
    """Two replicas lay out the same state differently."""
    receiver = BrokenLink(monkeypatch, cut).nodes[3]
    replica_id, part = receiver.replica().replica_id, receiver.replica().state.state_copies.partial
    checkpoints = [part.checkpoint, msgspec.structs.replace(part.checkpoint, root=b"another commit")]
    received = [receiver.engine.storage.snapshots.received_bytes((replica_id, each)) for each in checkpoints]
    assert [part.received_bytes, 0] == received


@pytest.mark.slow
def test_absent_receiver_slows_no_write_and_loses_its_commit_when_space_is_short(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Each write is answered without a tick in between."""
    link = BrokenLink(monkeypatch, cut)
    nodes, copies = link.nodes, link.nodes[1].replica().state.state_copies
    nodes[1].disk_free = nodes.settings.storage.disk_free_bytes_min + 100_000
    nodes[1].measure_disk_free = lambda: nodes[1].disk_free
    for _ in range(100):
        assert isinstance(nodes.put(nodes[1], b"0", bytes(200_000)).result, WriteResult)
        nodes[1].engine.storage.flusher.flush(nodes[1].replica(), lambda: None)
        nodes.tick()
        assert [] == nodes[1].engine.storage.write_pacer.notices()
        if not copies.streams:
            break
    assert [] == copies.streams
    link.finish()
