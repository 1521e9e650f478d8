"""Costly log entries are applied over several turns, within a bounded amount of work and memory for each."""

from collections.abc import Iterator

import pytest

from raftcache.model.ids import ShardId
from raftcache.node import engine
from raftcache.raft.messages import InstallSnapshot
from raftcache.shard.replica.reads import READ_BYTES_PER_TURN
from raftcache.statemachine.machine import StateMachine
from raftcache.statemachine.model.slots import slot_of
from raftcache.statemachine.operations import Append, AppendResult, Operation, Scan, TimeToLive
from tests.framework.nodes.cluster import SHARD, InProcessCluster, InProcessNode, paused

VALUE = bytes(64 << 10)
TURN_BYTES = 1 << 20
HISTORY_BYTES = 512 << 10


def machine_of(node: InProcessNode) -> StateMachine:
    machine = node.replica().machine
    assert machine is not None
    return machine


def turns(node: InProcessNode) -> Iterator[int]:
    """Runs the node's event loop until it is idle, and yields the work of each callback."""
    while True:
        before = machine_of(node).table.work_bytes
        if not node.scheduler.step():
            return
        yield machine_of(node).table.work_bytes - before


def one_node(**settings: int) -> tuple[InProcessCluster, InProcessNode]:
    """A cluster of one node whose key `trail` has a large value."""
    nodes = InProcessCluster(1, segment_bytes=8 << 20, apply_bytes_per_turn=TURN_BYTES, **settings)  # type: ignore[arg-type]
    node = nodes.lead()
    nodes.put(node, b"trail", VALUE)
    return nodes, node


def follower_in_mid_entry() -> tuple[InProcessCluster, InProcessNode]:
    """A cluster with a follower that has applied a part of a costly entry, and has more of them waiting."""
    nodes = InProcessCluster(3, apply_bytes_per_turn=TURN_BYTES)
    leader = nodes.lead()
    follower = next(node for node in nodes if node is not leader)
    nodes.put(leader, b"trail", VALUE)
    nodes.isolate(follower)
    for _ in range(3):
        for _ in range(50):
            nodes.ask(leader, Append(b"trail", b"x"), run=False)
        nodes.run()
    nodes.heal()
    with paused(follower, lambda: machine_of(follower).mid_entry):
        nodes.until(lambda: machine_of(follower).mid_entry, "the follower to begin")
    assert 1 < len(follower.replica().unapplied)
    return nodes, follower


def test_appends_to_a_large_value_take_many_short_turns() -> None:
    """One entry of a hundred appends is answered in order, and no turn does much more than its share of the work."""
    nodes, node = one_node()
    asked = [nodes.ask(node, Append(b"trail", b"x"), run=False) for _ in range(100)]
    assert max(turns(node)) < 1.5 * TURN_BYTES
    assert 1 == len({each.reply.index for each in asked})
    lengths = [each.result.length for each in asked if isinstance(each.result, AppendResult)]
    assert list(range(len(VALUE) + 1, len(VALUE) + 101)) == lengths


@pytest.mark.slow
def test_replay_keeps_the_bounds_that_serving_kept() -> None:
    """After a crash, the watch history never holds more than its limit and the changes of one turn."""
    nodes, node = one_node(watch_history_bytes=HISTORY_BYTES)
    for _ in range(20):
        for _ in range(10):
            nodes.ask(node, Append(b"trail", b"x"), run=False)
        nodes.run()
    nodes.tick(20)
    state_hash = machine_of(node).state_hash
    node.kill()
    node.start()
    held = [0]
    histories = node.engine.core.watches.histories
    machine_of(node).subscribe(lambda *_: held.append(histories.held_bytes))
    nodes.until(lambda: machine_of(node).state_hash == state_hash, "the replay")
    assert HISTORY_BYTES < max(held) < HISTORY_BYTES + 1.5 * TURN_BYTES


@pytest.mark.slow
def test_follower_that_catches_up_applies_in_steps() -> None:
    """A follower that has missed costly entries reaches the leader's state with the same bound on each turn."""
    nodes = InProcessCluster(3, apply_bytes_per_turn=TURN_BYTES)
    leader = nodes.lead()
    follower = next(node for node in nodes if node is not leader)
    nodes.put(leader, b"trail", VALUE)
    nodes.isolate(follower)
    for _ in range(100):
        nodes.ask(leader, Append(b"trail", b"x"), run=False)
    nodes.run()
    step_bytes: list[int] = []
    machine_of(follower).subscribe(lambda _, changes: step_bytes.append(changes.data_bytes))
    nodes.heal()
    nodes.until(nodes.caught_up, "the follower to catch up")
    assert max(step_bytes) < TURN_BYTES < sum(step_bytes)


def test_costly_shard_does_not_hold_up_another() -> None:
    """A put to another shard is answered while the appends are still being applied."""
    nodes = InProcessCluster(1, shards=2, apply_bytes_per_turn=TURN_BYTES)
    node = nodes.lead()
    nodes.lead(ShardId(2))
    keys = {node.engine.owner(slot_of(b"%d" % n)): b"%d" % n for n in range(20)}
    nodes.put(node, keys[SHARD], VALUE)
    appends = [nodes.ask(node, Append(keys[SHARD], b"x"), run=False) for _ in range(100)]
    put = nodes.put(node, keys[ShardId(2)], run=False)
    next(_ for _ in turns(node) if put.replies)
    assert not appends[-1].replies


@pytest.mark.interpreted
def test_replicas_take_entries_from_the_log_only_while_few_wait(monkeypatch: pytest.MonkeyPatch) -> None:
    """After a start, the replicas of many shards do not all read their backlog at once."""
    monkeypatch.setattr(engine, "UNAPPLIED_BYTES_MAX", 2 * len(VALUE))
    nodes = InProcessCluster(1, shards=8, segment_bytes=8 << 20, apply_bytes_per_turn=1)
    node = nodes.lead()
    nodes.tick(30)
    for number in range(8):
        for _ in range(2):
            nodes.ask(node, Append(b"%d" % number, VALUE[: len(VALUE) // 2]), run=False)
    waiting = [sum(replica.unapplied_bytes for replica in node.engine.replicas.values()) for _ in turns(node)]
    assert 0 < max(waiting) < 4 * len(VALUE)
    assert 0 == len(node.engine.pending)


@pytest.mark.slow
def test_flush_waits_for_the_end_of_an_entry() -> None:
    """A flush that is asked for in the middle of an entry stores the state at that entry's end."""
    nodes, node = one_node(memtable_bytes=1)
    asked = [nodes.ask(node, Append(b"trail", b"x"), run=False) for _ in range(200)]
    next(_ for _ in turns(node) if machine_of(node).mid_entry)
    flushed = []
    node.engine.storage.flusher.flush(node.replica(), lambda: flushed.append(machine_of(node).write_back.flushed))
    nodes.run()
    assert [asked[0].reply.index] == [each and each.index for each in flushed]


@pytest.mark.slow
def test_flush_does_not_wait_for_the_entries_behind_the_current_one() -> None:
    """A flush starts at the end of the current entry, even if more costly entries are waiting."""
    nodes, follower = follower_in_mid_entry()
    machine, flushed = machine_of(follower), []
    current = machine.applied_index + 1
    follower.engine.storage.flusher.flush(follower.replica(), lambda: flushed.append(machine.write_back.flushed))
    nodes.run()
    assert [current] == [each and each.index for each in flushed]


@pytest.mark.slow
def test_stop_in_the_middle_of_an_entry_loses_nothing() -> None:
    """Half an entry is not taken for a clean state: the next start applies the entry exactly once."""
    nodes, node = one_node()
    for _ in range(100):
        nodes.ask(node, Append(b"trail", b"x"), run=False)
    next(_ for _ in turns(node) if machine_of(node).mid_entry)
    node.stop()
    node.start()
    nodes.lead()
    assert AppendResult(102, len(VALUE) + 100) == nodes.ask(node, Append(b"trail", b"")).result  # type: ignore[arg-type]


@pytest.mark.slow
def test_snapshot_in_the_middle_of_an_entry_replaces_the_rest_of_it() -> None:
    """The snapshot includes the entries that waited, so none of them is applied to its state."""
    nodes, follower = follower_in_mid_entry()
    leader, replaced = nodes.lead(), machine_of(follower)
    source = leader.replica()
    with paused(follower, lambda: True):
        nodes.isolate(follower)
        nodes.put(leader, b"missed")
        leader.engine.storage.checkpointer.begin(source)
        nodes.run()
        nodes.heal()
        meta = source.log.snapshot()
        assert meta is not None
        message = InstallSnapshot(follower.replica().replica_id, source.replica_id, source.raft.term, meta)
        leader.engine.storage.snapshots.send(source, message)
        nodes.run()
    follower.scheduler.wait()
    nodes.run()
    assert replaced.mid_entry
    assert (meta.index, False) == (machine_of(follower).applied_index, bool(follower.replica().stopped))
    nodes.until(nodes.caught_up, "the follower to catch up")


def test_work_counts_towards_the_next_checkpoint() -> None:
    """Small entries that are costly to replay bring the next checkpoint nearer than their size would."""
    nodes, node = one_node()
    before = node.replica().checkpoint_log_bytes
    nodes.ask(node, Append(b"trail", b"x"))
    assert node.replica().checkpoint_log_bytes - before > 1000


@pytest.mark.slow
@pytest.mark.parametrize("read", [TimeToLive(b"trail"), Scan(b"", None, 1, count_only=True)], ids=["ttl", "count"])
def test_reads_that_return_little_count_with_what_they_read(read: Operation) -> None:
    """A read that verifies a large value and does not return it uses up the turn as a get of that value does."""
    nodes, node = one_node()
    asked = [nodes.ask(node, read, shard=SHARD if isinstance(read, Scan) else None, run=False) for _ in range(200)]
    assert READ_BYTES_PER_TURN <= max(turns(node)) < READ_BYTES_PER_TURN + 2 * len(VALUE)
    assert all(each.replies for each in asked)
