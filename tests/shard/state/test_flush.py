"""Flushing the memtable to the stored state: memory is bounded, work is sliced, and checkpoints are consistent."""

import pytest

from raftcache.errors import Corruption
from raftcache.model.ids import ShardId
from raftcache.shard.replica.replica import Replica
from raftcache.shard.request import Request
from raftcache.shard.state.flusher import REMOVED_KEYS_MAX
from raftcache.statemachine.machine import StateMachine
from raftcache.statemachine.model.slots import SHARD_WIDE, slot_of
from raftcache.statemachine.operations import Delete, GetResult, PutMany
from raftcache.statemachine.write_back import STORE_RECORDS, WriteBack
from raftcache.storage.state.database import StateDatabase
from raftcache.storage.state.page_usage import PageUsage
from tests.framework.nodes.cluster import SHARD, InProcessCluster, InProcessNode, PendingRequest

MEMTABLE_BYTES = 100_000


def put_many(nodes: InProcessCluster, node: InProcessNode, first: int, count: int, value: bytes) -> None:
    """Puts of numbered keys as one command."""
    puts = PutMany([b"k%06d" % number for number in range(first, first + count)], [value] * count)
    asked = PendingRequest(Request(None, puts, SHARD_WIDE, node.clock.monotonic_ns() + 10**10, shard=SHARD))
    node.engine.submit([asked.request], asked)
    nodes.run()
    assert asked.replies


def machine_of(replica: Replica) -> StateMachine:
    assert replica.machine is not None
    return replica.machine


@pytest.fixture
def stored(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """How much each slice stored."""
    slices: list[int] = []
    original = WriteBack.store_some

    def store_some(self: WriteBack, *limits: int) -> int:
        slices.append(original(self, *limits))
        return slices[-1]

    monkeypatch.setattr(WriteBack, "store_some", store_some)
    return slices


@pytest.mark.slow
@pytest.mark.interpreted
def test_memory_for_recent_writes_is_bounded(stored: list[int]) -> None:
    """The memtable stays bounded under new keys, overwrites, large values and all of them together."""
    nodes = InProcessCluster(1, memtable_bytes=MEMTABLE_BYTES)
    node = nodes.lead()
    machine = machine_of(node.replica())
    most = 0
    for first, count, value in (
        [(0, 50, b"v")] * 30 + [(n * 20, 20, bytes(100)) for n in range(100)] + [(0, 4, bytes(20_000))] * 10
    ):
        put_many(nodes, node, first, count, value)
        most = max(most, machine.write_back.unstored_bytes)
    assert MEMTABLE_BYTES / 4 < most < MEMTABLE_BYTES * 2.5, "one apply may bring 80,000 bytes more"
    assert len(stored) > 5
    found = nodes.get(node, b"k001000").result
    assert isinstance(found, GetResult)
    assert found.entry is not None
    assert bytes(100) == found.entry.value


@pytest.mark.slow
def test_memory_is_bounded_while_writes_never_pause() -> None:
    """The memtable stays bounded under uninterrupted writes that each exceed one slice of storing."""
    nodes = InProcessCluster(1, memtable_bytes=10 * MEMTABLE_BYTES)
    node = nodes.lead()
    machine = machine_of(node.replica())
    most = 0
    for first in range(0, 60_000, 2_000):
        puts = PutMany([b"%06d" % number for number in range(first, first + 2_000)], [b"v"] * 2_000)
        asked = PendingRequest(Request(None, puts, SHARD_WIDE, 10**15, shard=SHARD))
        node.engine.submit([asked.request], asked)
        while not asked.replies:
            assert node.scheduler.step()
        most = max(most, machine.write_back.unstored_bytes)
    assert 10 * MEMTABLE_BYTES < most < 20 * MEMTABLE_BYTES


@pytest.mark.slow
@pytest.mark.interpreted
def test_what_came_while_the_disk_was_full_is_stored_in_slices(stored: list[int]) -> None:
    """Writes that accumulated in memory on a full disk are stored in slices, at most one per event-loop callback."""
    nodes = InProcessCluster(1, memtable_bytes=MEMTABLE_BYTES)
    node = nodes.lead()
    node.disk_free = 0
    stored.clear()
    for first in range(0, 3_000, 100):
        put_many(nodes, node, first, 100, bytes(100))
    nodes.tick()
    assert [] == stored
    assert 5 * MEMTABLE_BYTES < machine_of(node.replica()).write_back.unstored_bytes
    node.disk_free = 1 << 40
    node.engine.storage.checkpointer.begin(node.replica())
    node.engine.tick()
    slices = 0
    while node.scheduler.step():
        assert len(stored) <= 1
        slices += len(stored)
        stored.clear()
    assert slices > 3_000 / STORE_RECORDS


@pytest.mark.slow
def test_states_of_many_shards_share_the_memory() -> None:
    """The largest memtable is stored first, so that small ones stay where they are."""
    nodes = InProcessCluster(1, shards=2, memtable_bytes=MEMTABLE_BYTES)
    node = nodes.lead()
    nodes.lead(ShardId(2))
    by_shard: dict[int, list[bytes]] = {1: [], 2: []}
    for key in [b"%d" % number for number in range(2_000)]:
        by_shard[node.engine.owner(slot_of(key))].append(key)
    nodes.put(node, by_shard[2][0])
    small, large = machine_of(node.replica(ShardId(2))), machine_of(node.replica())
    before = small.write_back.unstored_bytes
    for key in by_shard[1]:
        nodes.put(node, key, bytes(100))
        assert large.write_back.unstored_bytes <= MEMTABLE_BYTES
    assert 0 < before == small.write_back.unstored_bytes
    assert MEMTABLE_BYTES < 200 * len(by_shard[1])


def test_memory_that_was_stored_is_free_at_once() -> None:
    """Memory that a flush has freed is available to the next writes before the next tick."""
    nodes = InProcessCluster(1, memtable_bytes=MEMTABLE_BYTES)
    node = nodes.lead()
    machine = machine_of(node.replica())
    put_many(nodes, node, 0, 2, bytes(MEMTABLE_BYTES // 2))
    assert 0 == machine.write_back.unstored_bytes
    put_many(nodes, node, 2, 1, b"v")
    assert 0 < machine.write_back.unstored_bytes


def test_memory_of_a_quiesced_shard_counts() -> None:
    """The memtable of a quiesced shard counts against the node's memory limit."""
    nodes = InProcessCluster(1, shards=2, memtable_bytes=MEMTABLE_BYTES, quiesce_after_ticks=3)
    node = nodes.lead()
    nodes.lead(ShardId(2))
    replicas = [node.replica(), node.replica(ShardId(2))]
    keys = {node.engine.owner(slot_of(key)): key for key in [b"%d" % number for number in range(20)]}
    for replica in replicas:
        nodes.until(lambda: all(each.is_quiesced for each in replicas), "both shards to sleep")
        nodes.tick()
        nodes.put(node, keys[replica.shard], bytes(MEMTABLE_BYTES * 2 // 3))
    assert sum(machine_of(replica).write_back.unstored_bytes for replica in replicas) < MEMTABLE_BYTES


@pytest.mark.slow
def test_little_waits_where_the_state_has_little_space(monkeypatch: pytest.MonkeyPatch) -> None:
    """The memtable stays small when the LMDB map has little space left, so that storing it cannot lose the state."""
    monkeypatch.setattr(PageUsage, "space", lambda self: (0, MEMTABLE_BYTES))
    nodes = InProcessCluster(1)
    node = nodes.lead()
    for first in range(0, 1_000, 10):
        put_many(nodes, node, first, 10, b"v")
        assert machine_of(node.replica()).write_back.unstored_bytes < MEMTABLE_BYTES / 4


@pytest.mark.slow
def test_removed_keys_are_stored_soon() -> None:
    """At most `REMOVED_KEYS_MAX` adjacent deletions wait in memory, because scans must skip each of them."""
    nodes = InProcessCluster(1)
    node = nodes.lead()
    machine = machine_of(node.replica())
    put_many(nodes, node, 0, 2 * REMOVED_KEYS_MAX, b"v")
    most = 0
    for number in range(2 * REMOVED_KEYS_MAX):
        nodes.ask(node, Delete(b"k%06d" % number))
        most = max(most, machine.write_back.unstored_removals)
    assert REMOVED_KEYS_MAX / 2 < most <= REMOVED_KEYS_MAX


@pytest.mark.slow
def test_scattered_removals_wait_in_memory() -> None:
    """Scattered deletions stay in memory beyond `REMOVED_KEYS_MAX`, because scans find live keys between them."""
    nodes = InProcessCluster(1)
    node = nodes.lead()
    put_many(nodes, node, 0, 3 * REMOVED_KEYS_MAX, b"v")
    for number in range(0, 3 * REMOVED_KEYS_MAX, 2):
        nodes.ask(node, Delete(b"k%06d" % number), run=False)
    nodes.run()
    assert 3 * REMOVED_KEYS_MAX // 2 == machine_of(node.replica()).write_back.unstored_removals


@pytest.mark.interpreted
@pytest.mark.parametrize("part", ["begin_storing", "begin_flush"])
def test_a_state_that_cannot_be_stored_is_the_one_that_is_rebuilt(monkeypatch: pytest.MonkeyPatch, part: str) -> None:
    """A failure to store a state rebuilds that replica, and not the one whose writes or checkpoint triggered it."""
    nodes = InProcessCluster(1, shards=2, memtable_bytes=MEMTABLE_BYTES)
    node = nodes.lead()
    nodes.lead(ShardId(2))
    put_many(nodes, node, 0, 1, b"v")
    replica, other = node.replica(), node.replica(ShardId(2))
    broken, original = machine_of(replica), getattr(WriteBack, part)

    def begin(self: WriteBack, *arguments: object) -> None:
        if self is broken.write_back:
            raise Corruption("found while it begins")
        original(self, *arguments)

    monkeypatch.setattr(WriteBack, part, begin)
    if part == "begin_flush":
        node.engine.storage.checkpointer.begin(replica)
    else:
        monkeypatch.setattr(
            WriteBack, "unstored_bytes", property(lambda self: MEMTABLE_BYTES * (1 + (self is broken.write_back)))
        )
        node.engine.storage.flusher.tick()
        node.engine.storage.flusher.on_applied(other, 0, cold_reads=0)
        monkeypatch.undo()
    nodes.run()
    assert [SHARD] == [lost["shard"] for lost in node.observer.of("state_lost")]
    assert not node.engine.storage.checkpointer.running
    assert not other.stopped
    assert replica is not node.replica()


@pytest.mark.slow
def test_a_stop_in_the_middle_of_a_slice_is_clean() -> None:
    """A shutdown between two slices stores the whole state, so the next start has nothing to replay."""
    nodes = InProcessCluster(1)
    node = nodes.lead()
    put_many(nodes, node, 0, 4 * STORE_RECORDS, b"v")
    node.engine.storage.checkpointer.begin(node.replica())
    node.scheduler.step()
    events = len(node.observer.events)
    applied = node.replica().raft.applied
    node.stop()
    while node.scheduler.step():
        pass
    assert [] == node.observer.events[events:]
    node.start()
    assert applied == node.replica().raft.applied


@pytest.mark.slow
def test_a_checkpoint_is_of_one_state_though_writes_go_on(monkeypatch: pytest.MonkeyPatch) -> None:
    """A checkpoint holds exactly the state at its start, although entries are applied between its slices."""
    nodes = InProcessCluster(1)
    node = nodes.lead()
    replica = node.replica()
    put_many(nodes, node, 0, 4 * STORE_RECORDS, b"before")
    original, written = StateDatabase.flush, [0]

    def flush(self: StateDatabase) -> None:
        original(self)
        if replica.state.database is self and written[0] < 3:
            written[0] += 1
            asked = PendingRequest(
                Request(None, PutMany([b"k%06d" % written[0]], [b"meanwhile"]), SHARD_WIDE, 10**15, shard=SHARD)
            )
            node.engine.submit([asked.request], asked)

    monkeypatch.setattr(StateDatabase, "flush", flush)
    began_at = machine_of(replica).applied_index
    node.engine.storage.checkpointer.begin(replica)
    nodes.run()
    assert 3 == written[0]
    (taken,) = node.observer.of("checkpoint_taken")[-1:]
    assert began_at == taken["index"] < machine_of(replica).applied_index
    assert replica.checkpoint_log_bytes == replica.log.bytes_between(began_at, replica.raft.applied) > 0
    node.crash()
    node.start()
    nodes.lead()
    for key, value in ((b"k000000", b"before"), (b"k000003", b"meanwhile")):
        found = nodes.get(node, key).result
        assert isinstance(found, GetResult)
        assert found.entry is not None
        assert value == found.entry.value


def test_replica_that_leaves_while_it_is_stored_is_forgotten() -> None:
    """Destroying a replica while its state is being stored cancels its checkpoint without an error."""
    nodes = InProcessCluster(3)
    leader = nodes.lead()
    put_many(nodes, leader, 0, 4 * STORE_RECORDS, b"v")
    nodes.tick(5)
    node = next(node for node in nodes if node is not leader)
    node.engine.storage.checkpointer.begin(node.replica())
    node.scheduler.step()
    node.engine.lifecycle._destroy(node.replica().replica_id)
    while node.scheduler.step():
        pass
    assert not node.engine.storage.checkpointer.running
    assert [] == node.observer.of("replica_stopped")


def test_replica_that_stops_while_it_is_stored_holds_nobody_up(monkeypatch: pytest.MonkeyPatch) -> None:
    """A replica that stops while its state is being stored gives up its checkpoint and is rebuilt, and the next one is
    taken.
    """
    nodes = InProcessCluster(1)
    node = nodes.lead()
    put_many(nodes, node, 0, 4 * STORE_RECORDS, b"v")
    replica = node.replica()
    original = StateDatabase.flush

    def flush(self: StateDatabase) -> None:
        monkeypatch.setattr(StateDatabase, "flush", original)
        node.engine.lifecycle.rebuild(replica, "a test wants it")

    monkeypatch.setattr(StateDatabase, "flush", flush)
    node.engine.storage.checkpointer.begin(replica)
    nodes.run()
    assert not node.engine.storage.checkpointer.running
    nodes.lead()
    assert replica is not node.replica()
    node.engine.storage.checkpointer.begin(node.replica())
    nodes.run()
    assert node.observer.of("checkpoint_taken")
