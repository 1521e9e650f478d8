"""A version of a record that only one replica has stored is computed again from another replica's log."""

import struct
from collections.abc import Callable, Sequence
from unittest.mock import Mock

import pytest

from raftcache.errors import StorageFull
from raftcache.model.ids import Index
from raftcache.shard.repair import record_recomputation
from raftcache.shard.repair.record_recomputation import Recomputation
from raftcache.shard.repair.record_repair import LOST_TICKS
from raftcache.statemachine.model.layout import DEFAULT_PREFIX
from raftcache.statemachine.operations import Append, Condition, ConditionKind, Increment, Operation, Put
from raftcache.statemachine.recompute import RESTARTS_MAX
from raftcache.storage.state import commit_repair
from raftcache.storage.state.commit_repair import CommitRepairs
from tests.framework.nodes.cluster import InProcessCluster, InProcessNode
from tests.framework.nodes.record_damage import KEYS, count, filled, read, value_of, wait_for_repair
from tests.framework.nodes.replica_state import checkpoint, damage_record, machine_of, restart_verifying

HOT_KEYS = [KEYS[20], KEYS[90], KEYS[160]]


def damaged_in_hot_keys(
    write: Callable[[bytes, bytes], Operation] = Put, keys: Sequence[bytes] = HOT_KEYS, **damage: int
) -> InProcessCluster:
    """Returns a restarted cluster in which each node has lost a third of the `keys`, in versions that no other node has stored.
    Node 3 has the newest checkpoint, and the log overwrites all these keys once more after it.
    """
    nodes = filled()
    for number in range(1, 5):
        for key in keys:
            nodes.ask(nodes[1], write(key, b"version %d" % number))
        nodes.tick(2)
        if number <= 3:
            checkpoint(nodes, nodes[number])
    for position, key in enumerate(keys):
        damage_record(nodes[1 + position % 3], key, **damage)
    for node in nodes:
        node.crash()
    for node in nodes:
        node.start()
    return nodes


def values_after_repair(nodes: InProcessCluster, keys: Sequence[bytes] = HOT_KEYS) -> set[object]:
    nodes.until(
        lambda: any(node.replica().is_leader and node.replica().machine for node in nodes), "a leader", ticks=300
    )
    wait_for_repair(nodes)
    return {read(nodes, node, key) for node in nodes for key in keys}


@pytest.mark.parametrize(
    "damage",
    [{"mask": 0xFF}, {"at": 0, "mask": 0xFF}, {"at": -1, "mask": 0xFF}, {"at": -1, "in_key": True}],
    ids=["value", "head", "checksum", "key"],
)
def test_versions_that_only_one_replica_has_stored_need_no_operator(damage: dict[str, int]) -> None:
    """The replica with the newest checkpoint gets its record, and sends the others a snapshot."""
    nodes = damaged_in_hot_keys(**damage)
    assert {b"version 4"} == values_after_repair(nodes)
    assert (1, 0) == (count(nodes, "record_repaired")[2], count(nodes, "snapshot_installed")[2])


def test_wrong_values_that_follow_from_a_damaged_record_are_never_used() -> None:
    """An append to the damaged value gives a wrong one, which matches no Merkle tree."""
    nodes = damaged_in_hot_keys(Append, mask=0xFF)
    suffix = b"version 1version 2version 3version 4"
    assert {b"the value of " + key + suffix for key in HOT_KEYS} == values_after_repair(nodes)


@pytest.mark.parametrize("damage", [{"at": -9, "mask": 0x40}, {"at": -9, "mask": 0xFF}, {"at": 1, "mask": 4}])
def test_counter_that_is_no_number_any_more_shifts_no_revisions(damage: dict[str, int]) -> None:
    """If its increments failed, the records of all other keys would get other revisions than they have had."""
    keys = [b"counter %d" % number for number in range(3)]
    nodes = damaged_in_hot_keys(lambda key, _: Increment(key, 1), keys, **damage)
    assert {b"4"} == values_after_repair(nodes, keys)


@pytest.mark.parametrize("damage", [{"at": -9, "mask": 0x40}, {"at": -1, "in_key": True}], ids=["value", "key"])
def test_write_that_depends_on_a_record_with_one_flipped_bit_gets_the_original(damage: dict[str, int]) -> None:
    """Each write here succeeds only if the key has exactly its previous value."""
    values = {key: value_of(key) for key in HOT_KEYS}

    def swap(key: bytes, value: bytes) -> Operation:
        expected, values[key] = values[key], value
        return Put(key, value, conditions=(Condition(key, ConditionKind.VALUE, value=expected),))

    assert {b"version 4"} == values_after_repair(damaged_in_hot_keys(swap, **damage))


@pytest.mark.slow
def test_many_damaged_keys_do_not_restart_the_computation() -> None:
    """Each replica has lost more keys than `RESTARTS_MAX`."""
    keys = KEYS[: 3 * (RESTARTS_MAX + 4)]
    assert {b"version 4"} == values_after_repair(damaged_in_hot_keys(keys=keys, mask=0xFF), keys)


def test_recomputation_is_repeated_after_a_shortage_of_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    """The replica that waits for it keeps its state meanwhile."""
    monkeypatch.setattr(CommitRepairs, "begin_recomputation", lambda *args: args[-1](StorageFull("no memory")))
    nodes = damaged_in_hot_keys()
    nodes.tick(3 * LOST_TICKS)
    monkeypatch.undo()
    assert {b"version 4"} == values_after_repair(nodes)


def test_replica_keeps_its_state_while_a_slow_recomputation_runs(monkeypatch: pytest.MonkeyPatch) -> None:
    """Without an answer, it would give up the only state from which the shard can recover."""
    begin, held = CommitRepairs.begin_recomputation, []
    monkeypatch.setattr(CommitRepairs, "begin_recomputation", lambda *arguments: held.append(arguments))
    nodes = damaged_in_hot_keys()
    nodes.tick(3 * LOST_TICKS)
    assert [True, True, False] == [node.replica().has_lost_state for node in nodes]
    monkeypatch.undo()
    for arguments in held:
        begin(*arguments)
    assert {b"version 4"} == values_after_repair(nodes)


def test_recomputation_ends_if_the_node_has_no_spare_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    """It must not get a node killed that still serves its other shards."""
    monkeypatch.setattr(commit_repair, "MEMORY_CHECK_BYTES", 1)
    nodes = filled()
    nodes.put(nodes[1], KEYS[0])
    replica, outcomes = nodes[1].replica(), []
    monkeypatch.setattr(replica.state.repairs, "_has_spare_memory", lambda: False)
    entries = replica.log.entries(replica.state.checkpoints.index + 1, replica.log.last_index() + 1, 1 << 20)
    replica.state.repairs.begin_recomputation(entries, outcomes.append)
    nodes.run()
    assert [StorageFull] == [type(each) for each in outcomes]


def test_log_is_read_in_parts_and_the_result_is_dropped_later(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each part is one entry here."""
    monkeypatch.setattr(record_recomputation, "READ_BYTES", 1)
    nodes = damaged_in_hot_keys()
    assert {b"version 4"} == values_after_repair(nodes)
    nodes.tick(record_recomputation.KEEP_TICKS + 2)
    assert [{}] * 3 == [node.engine.repair.record_repair._recomputations._by_target for node in nodes]


def test_replica_keeps_its_state_while_its_peers_have_yet_to_find_their_damage() -> None:
    """They are still checking their checkpoints, so they can neither offer the record nor recompute it."""
    nodes = damaged_in_hot_keys()
    for node in (nodes[1], nodes[2]):
        restart_verifying(node)
    nodes.tick(3 * LOST_TICKS)
    assert not nodes[3].replica().has_lost_state
    for node in nodes:
        node.disk.clear_faults()
    assert {b"version 4"} == values_after_repair(nodes)


def with_log() -> InProcessCluster:
    """Returns a cluster whose log has a write of each hot key after the checkpoints, and an election after the first."""
    nodes = filled()
    for key in HOT_KEYS:
        nodes.put(nodes[1], key, b"new")
        nodes.make_leader(nodes[2])
    nodes.tick(2)
    return nodes


def request(node: InProcessNode, offset: int = 0) -> Recomputation | None:
    """Requests the node's state at the end of its log, or `offset` entries from there."""
    replica = node.replica()
    return node.engine.repair.record_repair._recomputations.request(replica, Index(replica.log.last_index() + offset))


def test_recomputation_covers_an_election_and_the_last_entry(monkeypatch: pytest.MonkeyPatch) -> None:
    """Its records equal the live ones, although the log is read one entry at a time."""
    monkeypatch.setattr(record_recomputation, "READ_BYTES", 1)
    nodes, keys = with_log(), [DEFAULT_PREFIX + key for key in HOT_KEYS]
    request(nodes[1])
    nodes.run()
    computed, live = request(nodes[1]).records, machine_of(nodes[1]).table.records
    assert list(map(live.get, keys)) == list(map(computed.get, keys))


def test_node_runs_one_recomputation_at_a_time() -> None:
    """The second request starts its work only when it is repeated."""
    nodes = with_log()
    for finished in (1, 2):
        request(nodes[1], -1)
        assert not request(nodes[1]).is_final
        nodes.run()
        assert [finished, 0, 0] == count(nodes, "records_recomputed")


def test_log_that_is_incomplete_or_too_long_is_not_applied(monkeypatch: pytest.MonkeyPatch) -> None:
    """The replica does not promise a result either."""
    nodes = with_log()
    assert request(nodes[1], 1) is None
    monkeypatch.setattr(record_recomputation, "LOG_BYTES_MAX", 1)
    assert request(nodes[1]) is None


def test_recomputation_may_be_repeated_if_its_replica_changes_while_the_log_is_read(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The entries that were read do not follow the new checkpoint."""
    monkeypatch.setattr(record_recomputation, "READ_BYTES", 1)
    nodes, later = with_log(), []
    with monkeypatch.context() as patch:
        patch.setattr(nodes[1].server.env.scheduler, "call_soon", later.append)
        request(nodes[1])
    checkpoint(nodes, nodes[1])
    later.pop()()
    nodes.run()
    assert (False, None) == (request(nodes[1]).is_final, request(nodes[1]).records)


@pytest.mark.parametrize("error", [AssertionError, struct.error])
def test_unusable_substitute_ends_the_recomputation_for_good(monkeypatch: pytest.MonkeyPatch, error: type) -> None:
    """It may violate an assertion, or fail to parse. The replica keeps running, and the one that has asked need not wait
    any longer.
    """
    monkeypatch.setattr(commit_repair, "recompute", Mock(side_effect=error))
    nodes = with_log()
    request(nodes[1])
    nodes.run()
    assert (True, None) == (request(nodes[1]).is_final, request(nodes[1]).records)


@pytest.mark.interpreted
def test_recomputation_starts_again_after_an_unannounced_read_of_a_damaged_record(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Some operations read records that their `lookups` leave out, so they cannot pause for a substitute."""
    nodes, key = with_log(), DEFAULT_PREFIX + HOT_KEYS[1]
    monkeypatch.setattr(Put, "lookups", lambda self, table: [])
    damage_record(nodes[1], HOT_KEYS[1])
    request(nodes[1])
    nodes.run()
    assert machine_of(nodes[2]).table.records.get(key) == request(nodes[1]).records.get(key)
