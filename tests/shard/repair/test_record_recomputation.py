"""A version of a record that only one replica has stored is computed again from another replica's log."""

from collections.abc import Callable, Sequence
from dataclasses import replace

import pytest

from raftcache.errors import Corruption, StorageFull
from raftcache.shard.repair import record_recomputation
from raftcache.shard.repair.record_repair import LOST_TICKS
from raftcache.statemachine.model.lease_records import decode_claims
from raftcache.statemachine.operations import Append, Condition, ConditionKind, Increment, Operation, Put
from raftcache.statemachine.recompute import RESTARTS_MAX
from raftcache.storage.state import commit_repair
from raftcache.storage.state.store import StateStore
from tests.framework.nodes.cluster import InProcessCluster
from tests.framework.nodes.record_damage import KEYS, count, filled, read, value_of, wait_for_repair
from tests.framework.nodes.replica_state import checkpoint, damage_record, restart_verifying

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
        return Put(key, value, conditions=[Condition(key, ConditionKind.VALUE, value=expected)])

    assert {b"version 4"} == values_after_repair(damaged_in_hot_keys(swap, **damage))


@pytest.mark.slow
def test_many_damaged_keys_do_not_restart_the_computation() -> None:
    """Each replica has lost more keys than `RESTARTS_MAX`."""
    keys = KEYS[: 3 * (RESTARTS_MAX + 4)]
    assert {b"version 4"} == values_after_repair(damaged_in_hot_keys(keys=keys, mask=0xFF), keys)


def test_recomputation_is_repeated_after_a_shortage_of_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    """The replica that waits for it keeps its state meanwhile."""
    monkeypatch.setattr(StateStore, "begin_recomputation", lambda *args: args[-1](StorageFull("no memory")))
    nodes = damaged_in_hot_keys()
    nodes.tick(3 * LOST_TICKS)
    monkeypatch.undo()
    assert {b"version 4"} == values_after_repair(nodes)


def test_replica_keeps_its_state_while_a_slow_recomputation_runs(monkeypatch: pytest.MonkeyPatch) -> None:
    """Without an answer, it would give up the only state from which the shard can recover."""
    begin, held = StateStore.begin_recomputation, []
    monkeypatch.setattr(StateStore, "begin_recomputation", lambda *arguments: held.append(arguments))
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
    monkeypatch.setattr(replica.state, "_config", replace(replica.state._config, has_spare_memory=lambda: False))
    entries = replica.log.entries(replica.state.checkpoint_index + 1, replica.log.last_index() + 1, 1 << 20)
    replica.state.begin_recomputation(entries, outcomes.append)
    nodes.run()
    assert [StorageFull] == [type(each) for each in outcomes]


def test_log_is_read_in_parts_and_the_result_is_dropped_later(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each part is one entry here."""
    monkeypatch.setattr(record_recomputation, "READ_BYTES", 1)
    nodes = damaged_in_hot_keys()
    assert {b"version 4"} == values_after_repair(nodes)
    nodes.tick(record_recomputation.KEEP_TICKS + 2)
    assert [{}] * 3 == [node.engine.record_repair._recomputations._by_target for node in nodes]


def test_intact_replica_recomputes_nothing() -> None:
    """It reaches the other replica's checkpoint by itself."""
    nodes = filled()
    nodes.isolate(nodes[3])
    nodes.put(nodes[1], KEYS[0], b"new")
    checkpoint(nodes, nodes[1])
    damage_record(nodes[1], KEYS[0])
    nodes.heal()
    assert not isinstance(read(nodes, nodes[1], KEYS[0]), Corruption)
    assert [0, 0, 0] == count(nodes, "records_recomputed")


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


def test_substitute_that_cannot_be_parsed_ends_the_recomputation(monkeypatch: pytest.MonkeyPatch) -> None:
    """For example, the list of a lock's waiters may get a wrong length. Without an outcome, the node would never begin
    another recomputation.
    """
    monkeypatch.setattr(commit_repair, "recompute", lambda *_: decode_claims(b"0"))
    nodes, outcomes = filled(1), []
    nodes[1].replica().state.begin_recomputation([], outcomes.append)
    nodes.run()
    assert [Corruption] == [type(each) for each in outcomes]
