"""A damaged record is fetched from a replica that has the same version, and costs a snapshot only if none has."""

import errno
from ast import literal_eval
from collections.abc import Callable, Iterator
from contextlib import suppress
from unittest.mock import Mock, patch

import pytest

from raftcache.errors import Corruption, KeyLost, RaftCacheError, Unavailable
from raftcache.model.ids import CATALOG_SHARD, Index
from raftcache.node import engine
from raftcache.shard.repair.record_repair import LOST_TICKS, RETRY_TICKS, RecordRepair
from raftcache.shard.replica.replica import Replica
from raftcache.shard.rpc.messages import (
    FETCH_RECORDS,
    FetchedRecords,
    FetchRecordsRequest,
    MakeBackupCopyRequest,
    ReadBackupCopyRequest,
)
from raftcache.statemachine.merkle import known_damage
from raftcache.statemachine.merkle.node import entry_of
from raftcache.statemachine.model.collection_records import PAGES
from raftcache.statemachine.model.layout import DEFAULT_PREFIX, FIRST_NAMED_NAMESPACE, data_prefix, is_sealed, seal
from raftcache.statemachine.operations import Put, WriteResult
from raftcache.storage.backup.stream import END, blocks_of
from raftcache.storage.state.engine import RecordPage
from raftcache.storage.state.record_repair import MissingRecords
from tests.framework.fakes.state import PagedEditor, PagedEngine
from tests.framework.nodes.cluster import SHARD, InProcessCluster, administer
from tests.framework.nodes.record_damage import (
    DAMAGED,
    KEYS,
    count,
    filled,
    is_checkpoint_intact,
    outcome,
    read,
    value_of,
    wait_for_repair,
)
from tests.framework.nodes.replica_state import checkpoint, damage_record, machine_of


class PowerCut(BaseException):
    """Ends a node in the middle of a disk operation."""


def hold_fetches(nodes: InProcessCluster) -> Callable[[], None]:
    """Holds back the requests for records, and returns a function that lets them and all later ones go."""
    nodes.hold_calls = lambda call: call.kind == FETCH_RECORDS.number

    def release() -> None:
        nodes.hold_calls = lambda call: False
        while nodes.held:
            nodes.let_go(nodes.held.pop())

    return release


@pytest.mark.parametrize("number", [1, 2], ids=["leader", "follower"])
@pytest.mark.parametrize("place", ["value", "checksum", "key"])
def test_read_waits_for_the_repair_of_its_record(number: int, place: str) -> None:
    """Other keys are read and written meanwhile, and the replica neither restarts nor gets a snapshot."""
    nodes = filled()
    node, replica, release = nodes[number], nodes[number].replica(), hold_fetches(nodes)
    damage_record(node, DAMAGED, at=30 if place == "value" else -1, in_key=place == "key")
    waiting = nodes.get(node, DAMAGED)
    nodes.tick(3)
    assert value_of(KEYS[49]) == nodes.get(node, KEYS[49]).result.entry.value
    assert isinstance(nodes.put(node, KEYS[150], b"new").result, WriteResult)
    assert ([], 1) == (waiting.replies, len(nodes.held))
    release()
    assert value_of(DAMAGED) == outcome(nodes, waiting)
    assert is_checkpoint_intact(node)
    assert (replica, [0, 0, 0]) == (node.replica(), count(nodes, "snapshot_installed"))
    assert any("check its disk" in each for each in administer(nodes, node.administration.cluster()).notices)


@pytest.mark.parametrize("finder", ["reads", "start"])
def test_different_damage_on_each_replica_needs_no_snapshot(finder: str) -> None:
    """Each replica has ten damaged values, some of them in the same leaf of its Merkle tree."""
    nodes = filled()
    for position, key in enumerate(KEYS[::5][:30]):
        damage_record(nodes[1 + position % 3], key)
    if finder == "start":
        for node in nodes:
            node.crash()
            node.start()
        nodes.lead()
    for key in KEYS[::5]:
        assert [value_of(key)] * 3 == [read(nodes, node, key) for node in nodes]
    wait_for_repair(nodes)
    assert [0, 0, 0] == count(nodes, "state_lost") == count(nodes, "snapshot_installed")


def test_record_that_is_damaged_on_two_replicas_comes_from_the_third() -> None:
    """The damaged follower is asked first, and has nothing to offer."""
    nodes = filled()
    damage_record(nodes[1], DAMAGED)
    damage_record(nodes[2], DAMAGED)
    assert [value_of(DAMAGED)] * 2 == [read(nodes, nodes[1]), read(nodes, nodes[2])]
    assert [1, 1, 0] == count(nodes, "record_repaired")


@pytest.mark.slow
def test_only_intact_copy_is_awaited_while_its_node_is_down() -> None:
    """Requests for the key fail meanwhile, and succeed again afterwards."""
    nodes = filled()
    damage_record(nodes[1], DAMAGED)
    damage_record(nodes[2], DAMAGED)
    nodes[3].crash()
    assert isinstance(read(nodes, nodes[1]), Corruption)
    nodes[3].start()
    nodes.until(lambda: bool(nodes[1].observer.of("record_repaired")), "the repair")
    assert value_of(DAMAGED) == read(nodes, nodes[1])


@pytest.mark.parametrize("replicas", [3, pytest.param(1, marks=pytest.mark.slow)])
@pytest.mark.parametrize("restarts", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_record_without_any_intact_copy_is_named_and_all_other_keys_are_served(replicas: int, restarts: bool) -> None:
    """A write to it is rejected, because no replica could apply that."""
    nodes = filled(replicas)
    for node in nodes:
        damage_record(node, DAMAGED)
    for node in nodes if restarts else ():
        node.crash()
        node.start()
    leader = nodes.lead()
    for failure in (read(nodes, leader), outcome(nodes, nodes.put(leader, DAMAGED))):
        assert isinstance(failure, KeyLost)
        assert f"the key {DAMAGED!r} of namespace default" in failure.message
    assert isinstance(outcome(nodes, nodes.put(leader, KEYS[51], b"new")), WriteResult)
    assert (value_of(KEYS[49]), b"new") == (read(nodes, leader, KEYS[49]), read(nodes, leader, KEYS[51]))
    nodes.tick(100)
    assert any(
        "damaged at the key <hidden> of namespace default" in each
        for each in administer(nodes, leader.administration.cluster()).problems
    )
    assert [0] * replicas == count(nodes, "state_lost")


@pytest.mark.parametrize(("number", "text"), [(PAGES, "collection"), (FIRST_NAMED_NAMESPACE, "of a dropped namespace")])
def test_record_outside_the_listed_namespaces_is_described_in_words(number: int, text: str) -> None:
    """The number of a namespace and the stored key of a page mean nothing to an operator."""
    repairs = Mock(**{"_registry.metadata.namespaces.by_name": {}})
    assert RecordRepair._describe(repairs, data_prefix(number) + b"k").endswith(text)


@pytest.mark.slow
def test_entry_that_needs_a_record_without_a_copy_stops_only_its_shard() -> None:
    """The write is committed before anybody knows of the damage. The node's other replicas still take checkpoints."""
    nodes = filled()
    for node in nodes:
        damage_record(node, DAMAGED)
    nodes.put(nodes[1], DAMAGED)
    nodes.until(lambda: all(node.replica().has_lost_state for node in nodes), "all replicas to give up", ticks=400)
    assert repr(DEFAULT_PREFIX + DAMAGED) in nodes[1].observer.of("state_lost")[-1]["reason"]
    assert not any(node.engine.storage.checkpointer.running for node in nodes)


@pytest.mark.parametrize("wrong", ["other value", "damaged", "other key"])
def test_wrong_record_from_a_peer_is_not_used(wrong: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """The next peer is asked instead. Even a valid checksum does not help a version that the tree does not list."""
    nodes = filled()
    key = DEFAULT_PREFIX + DAMAGED
    right = machine_of(nodes[1]).table.records.get(key)
    copies = {
        "other value": {key: seal(key, right[:-9] + b"!")},
        "damaged": {key: right[:30] + b"!" + right[31:]},
        "other key": {key + b"x": right},
    }[wrong]
    monkeypatch.setattr(nodes[1].replica().state.repairs, "find_copies", lambda *args: args[-1]((copies, False)))
    damage_record(nodes[2], DAMAGED)
    assert value_of(DAMAGED) == read(nodes, nodes[2])
    assert ([len(right)], True) == (
        [each["fetched_bytes"] for each in nodes[2].observer.of("record_repaired")],
        is_checkpoint_intact(nodes[2]),
    )


@pytest.mark.parametrize("is_known", [False, True], ids=["found by the entry", "found before"])
def test_record_that_is_overwritten_comes_from_a_peers_checkpoint(is_known: bool) -> None:
    """The follower needs the old version to apply the write. It restarts only if the entry is the first to notice."""
    nodes = filled()
    damage_record(nodes[2], DAMAGED)
    release = hold_fetches(nodes)
    waiting = nodes.get(nodes[2], DAMAGED) if is_known else None
    nodes.put(nodes[1], DAMAGED, b"new")
    nodes[1].engine.storage.flusher.flush(nodes[1].replica(), lambda: None)
    nodes.tick(3)
    release()
    wait_for_repair(nodes)
    assert waiting is None or outcome(nodes, waiting) in (value_of(DAMAGED), b"new")
    assert (b"new", [0, 0, 0]) == (read(nodes, nodes[2]), count(nodes, "snapshot_installed"))
    assert [0, int(not is_known), 0] == count(nodes, "state_lost")


@pytest.mark.interpreted
@pytest.mark.slow
@pytest.mark.parametrize("has_copy", [True, False])
def test_entry_that_reads_a_damaged_record_unannounced_restarts_its_replica_once(
    has_copy: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Some operations read records that their `lookups` leave out, such as fences. A replay cannot wait before those."""
    nodes = filled()
    monkeypatch.setattr(Put, "lookups", lambda self, table: [])
    damage_record(nodes[2], DAMAGED)
    release = hold_fetches(nodes)
    nodes.put(nodes[1], DAMAGED, b"new")
    for node in () if has_copy else (nodes[1], nodes[3]):
        checkpoint(nodes, node)
    nodes.tick(RETRY_TICKS + 5)
    assert [0, 1, 0] == count(nodes, "state_lost")
    release()
    wait_for_repair(nodes)
    assert (b"new", [0, int(not has_copy), 0]) == (read(nodes, nodes[2]), count(nodes, "snapshot_installed"))


@pytest.mark.parametrize("change", ["overwritten", pytest.param("expired", marks=pytest.mark.slow)])
def test_version_that_no_peer_has_any_more_costs_a_snapshot(change: str) -> None:
    """The newer version is never mixed into the older state."""
    nodes = filled()
    if change == "expired":
        nodes.ask(nodes[1], Put(DAMAGED, value_of(DAMAGED), ttl_ms=2_000))
        nodes.tick(2)
        checkpoint(nodes, nodes[2])
    damage_record(nodes[2], DAMAGED)
    release = hold_fetches(nodes)
    if change == "overwritten":
        nodes.put(nodes[1], DAMAGED, b"new")
    nodes.tick(25 if change == "expired" else 2)
    for node in (nodes[1], nodes[3]):
        checkpoint(nodes, node)
    release()
    wait_for_repair(nodes)
    assert [0, 1, 0] == count(nodes, "snapshot_installed")
    assert (b"new" if change == "overwritten" else None) == read(nodes, nodes[2])


@pytest.mark.slow
def test_leader_repairs_an_expired_record_before_it_has_it_removed() -> None:
    """So it keeps its leadership."""
    nodes = filled()
    nodes.ask(nodes[1], Put(DAMAGED, value_of(DAMAGED), ttl_ms=2_000))
    checkpoint(nodes, nodes[1])
    nodes.tick(2)
    damage_record(nodes[1], DAMAGED)
    nodes.until(lambda: machine_of(nodes[1]).key_count == len(KEYS) - 1, "the removal")
    assert ([1, 0, 0], [0, 0, 0]) == (count(nodes, "record_repaired"), count(nodes, "state_lost"))


def with_damaged_old_version() -> InProcessCluster:
    """Returns a cluster that has overwritten `DAMAGED`. Only node 2 still stores the old version, which is damaged."""
    nodes = filled()
    nodes.put(nodes[1], DAMAGED, b"new")
    nodes.tick(2)
    checkpoint(nodes, nodes[1])
    checkpoint(nodes, nodes[3])
    damage_record(nodes[2], DAMAGED)
    return nodes


def test_damaged_version_that_only_the_checkpoint_has_is_replaced_by_a_new_checkpoint() -> None:
    """No replica has that version any more, and none is needed."""
    nodes = with_damaged_old_version()
    nodes[2].replica().state.verification.request()
    wait_for_repair(nodes)
    assert ([0, 0, 0], b"new") == (count(nodes, "state_lost"), read(nodes, nodes[2]))


@pytest.mark.slow
def test_damaged_checkpoint_is_replaced_if_the_live_state_is_intact() -> None:
    """The live state has already stored a newer version, and no peer has the old one."""
    nodes = with_damaged_old_version()
    nodes[2].engine.storage.flusher.flush(nodes[2].replica(), lambda: None)
    nodes.run()
    assert not is_checkpoint_intact(nodes[2])
    nodes[2].replica().state.verification.request()
    wait_for_repair(nodes)
    assert [0, 0, 0] == count(nodes, "state_lost") == count(nodes, "record_repaired")


def fetch_other_version(nodes: InProcessCluster, index: int) -> object:
    """Returns the response of node 3 to a replica at `index` that has lost a version of `DAMAGED` which nobody has."""
    key = DEFAULT_PREFIX + DAMAGED
    other_version = seal(key, machine_of(nodes[1]).table.records.get(key)[:-9] + b"!")
    missing = MissingRecords(key, key + b"\0", [entry_of(key, other_version)], key)
    request = FetchRecordsRequest(SHARD, Index(index), Index(index), missing)
    responses: list[object] = []
    nodes[2].server.env.rpc.call(nodes[3].node, FETCH_RECORDS, request, responses.append)
    nodes.run()
    (response,) = responses
    return response


@pytest.mark.parametrize(("lag", "is_superseded"), [(0, True), (1, False)])
def test_peer_that_is_behind_does_not_call_a_record_overwritten(lag: int, is_superseded: bool) -> None:
    """It may not have got that version yet, and its answer would make the asking replica give up its state."""
    nodes = filled()
    response = fetch_other_version(nodes, nodes[3].replica().state.checkpoints.index + lag)
    assert FetchedRecords({}, is_superseded, is_behind=not is_superseded) == response


@pytest.mark.slow
def test_peer_without_a_state_or_the_entries_is_not_waited_for() -> None:
    """It will never have that version."""
    nodes = filled()
    nodes.cut(nodes[1], nodes[3])
    nodes[3].engine.lifecycle.give_up_state(nodes[3].replica(), "a test")
    nodes.run()
    response = fetch_other_version(nodes, nodes[3].replica().log.last_index() + 1)
    assert FetchedRecords({}, is_superseded=False, is_behind=False) == response


def test_intact_peer_that_has_yet_to_apply_an_entry_recomputes_nothing() -> None:
    """It gets there by itself."""
    nodes = filled()
    nodes.put(nodes[1], KEYS[0])
    assert fetch_other_version(nodes, nodes[3].replica().log.last_index()).is_behind
    assert [0, 0, 0] == count(nodes, "records_recomputed")


@pytest.mark.slow
def test_peer_that_has_overwritten_a_record_takes_a_checkpoint_to_prove_it() -> None:
    """Only then may the asking replica give up its state for a snapshot."""
    nodes = filled()
    nodes.put(nodes[1], DAMAGED, b"new")
    nodes.tick(2)
    index = machine_of(nodes[3]).applied_index
    assert not fetch_other_version(nodes, index).is_superseded
    nodes.tick(2)
    assert fetch_other_version(nodes, index).is_superseded


@pytest.mark.slow
def test_unannounced_read_of_a_lost_record_costs_no_state_while_a_peer_is_silent() -> None:
    """The replica restarts, and waits for that peer's copy."""
    nodes = filled()
    damage_record(nodes[1], DAMAGED)
    damage_record(nodes[2], DAMAGED)
    nodes[3].crash()
    assert isinstance(read(nodes, nodes[2]), KeyLost)
    replica = nodes[2].replica()
    nodes[2].engine.lifecycle.on_error(replica, replica.state.known_damage.records[DEFAULT_PREFIX + DAMAGED].error)
    nodes.tick(RETRY_TICKS)
    assert not nodes[2].replica().has_lost_state


@pytest.mark.slow
def test_damage_to_an_overwritten_version_does_not_hold_up_writes() -> None:
    """They need only the newer version in the memtable."""
    nodes = filled()
    nodes.put(nodes[1], DAMAGED, b"new")
    damage_record(nodes[1], DAMAGED)
    release = hold_fetches(nodes)
    nodes[1].replica().state.verification.request()
    nodes.until(lambda: bool(nodes.held), "the repair to begin")
    assert isinstance(outcome(nodes, nodes.put(nodes[1], DAMAGED, b"newer")), WriteResult)
    release()


@pytest.mark.slow
@pytest.mark.parametrize("is_known", [False, True], ids=["found by the entries", "found before"])
def test_entries_that_wait_on_all_replicas_outlast_a_long_partition(is_known: bool) -> None:
    """No replica gives up its state while the others, which have its record, do not respond."""
    nodes, keys = filled(), [KEYS[20], KEYS[90], KEYS[160]]
    release = hold_fetches(nodes)
    for node, key in zip(nodes, keys, strict=True):
        damage_record(node, key)
        if is_known and node is not nodes[1]:
            nodes.get(node, key)
    for key in keys:
        nodes.put(nodes[1], key, b"new", run=False)
    nodes.tick(2)
    for node in nodes:
        nodes.isolate(node)
    release()
    nodes.tick(4 * LOST_TICKS)
    nodes.heal()
    nodes.lead()
    wait_for_repair(nodes)
    assert [b"new"] * 3 == [read(nodes, nodes[1], key) for key in keys]


@pytest.mark.slow
def test_leader_proposes_no_write_of_a_record_that_a_follower_has_found_lost() -> None:
    """The follower's request makes it look at its own record. Until that counts as lost, the write may be retried."""
    nodes = filled()
    for node in nodes:
        damage_record(node, DAMAGED)
    nodes.get(nodes[2], DAMAGED)
    nodes.tick(2)
    assert isinstance(outcome(nodes, nodes.put(nodes[1], DAMAGED)), Unavailable)
    nodes.tick(LOST_TICKS + RETRY_TICKS)
    assert isinstance(outcome(nodes, nodes.put(nodes[1], DAMAGED)), KeyLost)
    assert [0, 0, 0] == count(nodes, "state_lost")


@pytest.mark.slow
def test_asking_for_a_lost_record_makes_no_peer_take_checkpoints() -> None:
    """A checkpoint helps only if the peer has overwritten the record."""
    nodes = filled()
    for node in nodes:
        damage_record(node, DAMAGED)
    read(nodes, nodes[1])
    before = [node.engine.storage.checkpointer.checkpoints for node in nodes]
    for _ in range(20):
        nodes.put(nodes[1], KEYS[0])
        nodes.tick(RETRY_TICKS)
    assert before == [node.engine.storage.checkpointer.checkpoints for node in nodes]


def test_waiting_entry_outlasts_a_short_loss_of_the_peers() -> None:
    """The first two attempts reach nobody, which is no reason for a snapshot."""
    nodes = filled()
    damage_record(nodes[2], DAMAGED)
    release = hold_fetches(nodes)
    nodes.get(nodes[2], DAMAGED)
    nodes.put(nodes[1], DAMAGED, b"new")
    nodes.tick(2)
    assert machine_of(nodes[2]).waits_for_pages
    for _ in range(RETRY_TICKS + 2):
        while nodes.held:
            nodes.held.pop().answer(Unavailable("the connection is lost"))
            nodes.run()
        nodes.tick()
    release()
    wait_for_repair(nodes)
    assert ([0, 0, 0], b"new") == (count(nodes, "state_lost"), read(nodes, nodes[2]))


@pytest.mark.interpreted
def test_other_replicas_do_not_poll_an_entry_that_waits_for_a_repair() -> None:
    """They take no further entries while the waiting ones fill the node's memory for unapplied entries."""
    nodes = filled()
    damage_record(nodes[2], DAMAGED)
    release = hold_fetches(nodes)
    nodes.get(nodes[2], DAMAGED)
    for key in (DAMAGED, b"large"):
        nodes.put(nodes[1], key, bytes(10_000), run=False)
    nodes.tick(2)
    node, unpark, wakeups = nodes[2].engine, nodes[2].engine._unpark, iter(range(100))

    def unpark_seldom(replica: Replica) -> None:
        assert next(wakeups, None) is not None, "the node does not come to rest"
        unpark(replica)

    with patch.object(engine, "UNAPPLIED_BYTES_MAX", 10_000), patch.object(node, "_unpark", unpark_seldom):
        nodes.make_leader(nodes[1] if nodes.lead(CATALOG_SHARD) is nodes[3] else nodes[3], CATALOG_SHARD)  # An entry.
        nodes.tick(2)
        assert 2 == len(node.ready_queue.parked)
    release()
    wait_for_repair(nodes)
    assert not node.ready_queue.parked


@pytest.mark.slow
def test_replica_whose_entry_waits_for_long_closes_its_state_until_its_peers_return() -> None:
    """An open state would hold up the checkpoints of the node's other replicas."""
    nodes = filled()
    damage_record(nodes[2], DAMAGED)
    release = hold_fetches(nodes)
    nodes.get(nodes[2], DAMAGED)
    nodes.put(nodes[1], DAMAGED, b"new")
    nodes.tick(2)
    assert machine_of(nodes[2]).waits_for_pages
    nodes.isolate(nodes[2])
    release()
    nodes.until(lambda: nodes[2].replica().machine is None, "the state to be closed")
    nodes.tick(2 * LOST_TICKS)
    assert (None, False) == (nodes[2].replica().machine, nodes[2].replica().has_lost_state)
    nodes.heal()
    wait_for_repair(nodes)
    assert ([0, 0, 0], b"new") == (count(nodes, "snapshot_installed"), read(nodes, nodes[2]))


@pytest.fixture
def unreadable_page(monkeypatch: pytest.MonkeyPatch) -> None:
    """Makes damage to the record of `DAMAGED` look like a page that cannot be read."""
    readable_pages, key = PagedEditor.pages, DEFAULT_PREFIX + DAMAGED

    def pages(editor: PagedEditor, lo: bytes, hi: bytes) -> Iterator[RecordPage]:
        if lo <= key < hi and not is_sealed(key, editor.records.get(key)):
            return iter([RecordPage(0, lo, hi, None)])
        return readable_pages(editor, lo, hi)

    monkeypatch.setattr(PagedEditor, "pages", pages)


@pytest.mark.slow
@pytest.mark.usefixtures("unreadable_page")
def test_page_that_is_unreadable_on_all_replicas_is_reported_with_its_range_of_keys() -> None:
    """The range includes the damaged key, but not all others."""
    nodes = filled()
    for node in nodes:
        damage_record(node, DAMAGED)
        node.replica().state.verification.request()
    nodes.until(lambda: all(node.replica().has_lost_state for node in nodes), "all replicas to give up", ticks=400)
    reason = str(nodes[1].observer.of("state_lost")[-1]["reason"])
    lo, hi = literal_eval(reason.partition("no replica has all records in [")[2].partition(")")[0])
    named = [key for key in KEYS if lo <= DEFAULT_PREFIX + key < hi]
    assert (True, True) == (DAMAGED in named, len(named) < len(KEYS))


@pytest.mark.slow
@pytest.mark.usefixtures("unreadable_page")
def test_replica_with_an_unreadable_page_stays_closed_until_its_peers_return() -> None:
    """The storage engine must not meet that page, and silent peers are no reason for a snapshot."""
    nodes = filled()
    damage_record(nodes[2], DAMAGED)
    nodes.isolate(nodes[2])
    nodes[2].replica().state.verification.request()
    nodes.until(lambda: nodes[2].replica().machine is None, "the state to be closed")
    nodes.tick(2 * LOST_TICKS)
    assert (None, False) == (nodes[2].replica().machine, nodes[2].replica().has_lost_state)
    nodes.heal()
    wait_for_repair(nodes)
    assert ([0, 1, 0], [0, 0, 0]) == (count(nodes, "record_repaired"), count(nodes, "snapshot_installed"))


def test_repair_that_cannot_be_written_is_tried_again() -> None:
    """The error says nothing about the state, so the replica keeps it."""
    nodes = filled()
    damage_record(nodes[2], DAMAGED)
    nodes[2].disk.inject("pwrite", errno.EIO, path_part=nodes[2].replica().state.files.data_path, times=2)
    assert value_of(DAMAGED) == read(nodes, nodes[2])
    assert ([0, 1, 0], [0, 0, 0]) == (count(nodes, "record_repaired"), count(nodes, "state_lost"))


def test_repair_that_cannot_be_synced_ends_the_process() -> None:
    """The page cache may hide from now on that the disk still has the damage."""
    nodes = filled()
    damage_record(nodes[2], DAMAGED)
    nodes[2].disk.inject("fdatasync", errno.EIO, path_part=nodes[2].replica().state.files.data_path)
    nodes.get(nodes[2], DAMAGED)
    nodes.tick(2)
    assert nodes[2].server is None
    assert f"the state of shard {SHARD}" in nodes[2].fatal_reason


def test_only_replica_rebuilds_a_record_that_its_log_still_has() -> None:
    """The record was stored after the checkpoint, so the replica returns to that."""
    nodes = filled(1)
    nodes.put(nodes[1], DAMAGED, b"a new value of some length")
    nodes[1].engine.storage.flusher.flush(nodes[1].replica(), lambda: None)
    nodes.run()
    damage_record(nodes[1], DAMAGED)
    read(nodes, nodes[1])
    assert b"a new value of some length" == read(nodes, nodes.lead())


@pytest.mark.slow
def test_power_cut_at_each_step_of_a_repair_is_survived() -> None:
    """The restarted replica finds the damage again, or none."""
    for steps in range(100):
        nodes = filled()
        damage_record(nodes[2], DAMAGED)
        nodes.get(nodes[2], DAMAGED)
        nodes[2].disk.crash_at, nodes[2].disk.crash_error = nodes[2].disk.operations + steps, PowerCut
        with suppress(PowerCut):
            nodes.tick(2)
        is_repaired = bool(nodes[2].observer.of("record_repaired"))
        nodes[2].crash()
        nodes[2].start()
        wait_for_repair(nodes)
        assert (value_of(DAMAGED), []) == (read(nodes, nodes[2]), nodes[2].observer.of("snapshot_installed"))
        if is_repaired:
            assert steps > 0
            return
    raise AssertionError("the repair never ends")


@pytest.mark.interpreted
@pytest.mark.slow
def test_repair_that_cannot_be_written_ends_in_a_snapshot(monkeypatch: pytest.MonkeyPatch) -> None:
    """The disk rejects every write to the damaged page."""
    nodes = filled()
    monkeypatch.setattr(PagedEngine, "overwrite", Mock(side_effect=OSError(errno.EIO, "Input/output error")))
    damage_record(nodes[2], DAMAGED)
    nodes.get(nodes[2], DAMAGED)
    nodes.until(lambda: count(nodes, "snapshot_installed") == [0, 1, 0], "the snapshot", ticks=200)
    assert value_of(DAMAGED) == read(nodes, nodes[2])


@pytest.mark.interpreted
@pytest.mark.slow
def test_verification_ends_if_more_records_are_lost_than_a_replica_remembers(monkeypatch: pytest.MonkeyPatch) -> None:
    """The replica then has no state, and `debug recover` takes over."""
    monkeypatch.setattr(known_damage, "RECORDS_MAX", 1)
    nodes = filled(1)
    for key in (KEYS[0], KEYS[-1]):
        damage_record(nodes[1], key)
    nodes[1].crash()
    nodes[1].start()
    nodes.until(lambda: nodes[1].replica().has_lost_state, "the replica to give up", ticks=200)


def test_backup_continues_after_the_repair() -> None:
    """The copy is damaged where the live state is not any more, and the client notices only a pause."""
    nodes = filled()
    damage_record(nodes[2], DAMAGED)
    backups, request = nodes[2].engine.storage.backups, MakeBackupCopyRequest(7, SHARD, 0)
    nodes.until(lambda: backups.on_make(request).copy > 0, "the copy")
    copy, stream = backups.on_make(request).copy, b""
    nodes.put(nodes[1], KEYS[51], b"new")
    nodes.tick()
    checkpoint(nodes, nodes[2])
    for _ in range(RETRY_TICKS):
        stream += backups.on_read(ReadBackupCopyRequest(7, SHARD, copy, len(stream)))[0]
        nodes.tick()
    saved = {
        key: record
        for block in blocks_of([stream])
        if block.records
        for key, record in zip(*block.columns(), strict=True)
    }
    assert (True, len(KEYS)) == (stream.endswith(END), len(saved))
    assert value_of(DAMAGED) in saved[DEFAULT_PREFIX + DAMAGED]
    assert [0, 0, 0] == count(nodes, "state_lost")


@pytest.mark.slow
def test_backup_fails_with_the_name_of_a_record_without_a_copy() -> None:
    """It does not wait for longer than a client does."""
    nodes = filled(1)
    damage_record(nodes[1], DAMAGED)
    backups, request = nodes[1].engine.storage.backups, MakeBackupCopyRequest(7, SHARD, 0)
    nodes.until(lambda: backups.on_make(request).copy > 0, "the copy")
    reading = ReadBackupCopyRequest(7, SHARD, backups.on_make(request).copy, 0)
    assert b"" == backups.on_read(reading)[0]
    nodes.tick(LOST_TICKS + 10 * RETRY_TICKS)
    with pytest.raises(RaftCacheError, match=DAMAGED.decode()):
        backups.on_read(reading)


def test_sender_of_a_snapshot_repairs_its_record_and_keeps_leading() -> None:
    """The follower gets an intact state."""
    nodes = filled()
    nodes.away(nodes[3])
    nodes.put(nodes[1], KEYS[0], b"new")
    checkpoint(nodes, nodes[1])
    damage_record(nodes[1], DAMAGED)
    replica = nodes[1].replica()
    nodes[3].start()
    nodes.until(lambda: bool(nodes[3].observer.of("snapshot_installed")), "the snapshot")
    assert (replica, True, value_of(DAMAGED)) == (nodes[1].replica(), replica.is_leader, read(nodes, nodes[3]))
    assert [1, 0, 0] == count(nodes, "record_repaired")


@pytest.mark.slow
def test_damage_in_memory_is_not_taken_for_a_repaired_record() -> None:
    """No page can be repaired, so the replica restarts at once, and the leader serves the read."""
    nodes = filled()
    nodes.put(nodes[1], DAMAGED, b"new")
    nodes.tick(2)
    active = machine_of(nodes[2]).table.records.active
    active[DEFAULT_PREFIX + DAMAGED] = active[DEFAULT_PREFIX + DAMAGED].replace(b"new", b"now")
    assert b"new" == read(nodes, nodes[2])
    assert (b"new", [0, 1, 0]) == (read(nodes, nodes[2]), count(nodes, "state_lost"))
