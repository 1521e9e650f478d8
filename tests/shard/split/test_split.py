"""Splits of a shard in a running cluster: what clients see, and how a split ends when something fails."""

import errno
from collections.abc import Callable
from dataclasses import replace

import pytest

from raftcache.catalog.jobs import JobState
from raftcache.catalog.metadata import with_setting
from raftcache.catalog.shard_change import ClosedShard, Split
from raftcache.config.settings import LimitsSection
from raftcache.errors import OutcomeUnknown, SessionExpired, Unavailable, WrongShard
from raftcache.model.ids import ShardId
from raftcache.shard.request import Consistency
from raftcache.shard.routing.forwarding import decode_requests
from raftcache.shard.rpc.messages import FETCH_RECORDS, FORWARD, PULL_METADATA, PUSH_METADATA
from raftcache.shard.settings import EngineSettings
from raftcache.shard.split import split_copy
from raftcache.shard.split.split_copy import LAST_STEP_BATCHES
from raftcache.statemachine.operations import (
    GetResult,
    ImportRecords,
    Increment,
    IncrementResult,
    OpenSession,
    OpenShard,
    Operation,
    Put,
    PutMany,
    Scan,
    SessionResult,
    SessionStamp,
    WriteResult,
)
from tests.framework.fakes.disk import SimulatedCrash
from tests.framework.nodes.cluster import (
    CATALOG,
    SHARD,
    ProcessEnded,
    RecordedRpc,
    administer,
    at_end_nothing_in_flight,
    join,
)
from tests.framework.nodes.replica_state import checkpoint, damage_record
from tests.framework.nodes.split_cluster import HIGH_KEY, LOW_KEY, LOWER, MIDDLE, UPPER, SplitCluster


def loaded(keys: int = 20, **options: object) -> SplitCluster:
    """Returns a cluster whose shard has `LOW_KEY`, `HIGH_KEY` and so many other keys."""
    nodes = SplitCluster(**options)
    names = [LOW_KEY, HIGH_KEY, *[b"k%d" % number for number in range(keys)]]
    nodes.ask(nodes[2], PutMany(names, [b"old"] * len(names)), shard=SHARD)
    return nodes


def set_setting(nodes: SplitCluster, name: str, value: str) -> None:
    nodes[1].engine.topology.replicated_metadata.update(
        lambda metadata: with_setting(metadata, name, value), lambda _: None
    )
    nodes.run()


def hold(nodes: SplitCluster, selects: Callable[[Operation], bool]) -> None:
    """Holds back the forwarded operations that `selects` chooses, and ticks until there is one."""

    def is_held(call: RecordedRpc) -> bool:
        return call.kind == FORWARD.number and any(
            selects(each.operation) for each in decode_requests(call.payload, 0)[1]
        )

    nodes.hold_calls = is_held
    nodes.until(lambda: bool(nodes.held), "the step of the split")


def release(nodes: SplitCluster, *, for_good: bool = True) -> None:
    if for_good:
        nodes.hold_calls = lambda call: False
    held, nodes.held = nodes.held, []
    for call in held:
        nodes.let_go(call)
    nodes.run()


def is_copy(operation: Operation) -> bool:
    return isinstance(operation, ImportRecords)


def is_last_copy(operation: Operation) -> bool:
    return isinstance(operation, ImportRecords) and operation.checksum is not None


def is_open(operation: Operation) -> bool:
    return isinstance(operation, OpenShard)


@pytest.mark.slow
def test_children_serve_all_keys_and_the_parent_is_removed_later() -> None:
    """After a split each key is served by the child of its slot. The parent's replicas go after `split.retention`."""
    nodes = loaded(1500)
    revision = nodes.machine(SHARD).revision
    with at_end_nothing_in_flight(nodes):
        assert (LOWER, UPPER) == nodes.split()
        assert 1502 == nodes.machine(LOWER).record_count + nodes.machine(UPPER).record_count
        for node in nodes:
            assert [b"old", b"old"] == [nodes.value(key, node) for key in (LOW_KEY, HIGH_KEY)]
        written = nodes.put(nodes[3], HIGH_KEY).reply
        assert (UPPER, WriteResult(revision + 1)) == (written.shard, written.result)
    assert isinstance(nodes[1].engine.metadata.shards[SHARD].change, ClosedShard)
    assert nodes.lead(LOWER) is not nodes.lead(UPPER)
    set_setting(nodes, "split.retention", "1s")
    nodes.until(lambda: not any(node.engine.local(SHARD) for node in nodes), "the parent's replicas to be deleted")
    assert (4, 5) == nodes.split(UPPER, 12_000)
    assert b"v" == nodes.value(HIGH_KEY)


@pytest.mark.slow
@pytest.mark.parametrize("damaged", ["leader", "all in different records"])
def test_record_that_is_damaged_during_a_split_moves_intact(damaged: str) -> None:
    """The copy waits for the repair. A follower of the parent may still be damaged when the children take over."""
    nodes = loaded(300)
    nodes.tick(3)
    for node in nodes:
        checkpoint(nodes, node)
    keys = {2: HIGH_KEY} if damaged == "leader" else {1: LOW_KEY, 2: HIGH_KEY, 3: b"k7"}
    for number, key in keys.items():
        damage_record(nodes[number], key)
    nodes.hold_calls = lambda call: call.kind == FETCH_RECORDS.number
    job = nodes.begin_split()
    nodes.until(lambda: bool(nodes.held), "the leader to ask for its record")
    nodes.tick(5)
    assert nodes.job(job).is_open
    release(nodes)
    assert JobState.DONE is nodes.end_of(job).state
    assert {b"old"} == {nodes.value(key, node) for key in keys.values() for node in nodes}
    assert (1, []) == (len(nodes[2].observer.of("record_repaired")), nodes[2].observer.of("state_lost"))


@pytest.mark.slow
def test_split_fails_if_a_record_has_no_intact_copy() -> None:
    """The parent keeps serving its other keys."""
    nodes = loaded()
    nodes.tick(3)
    for node in nodes:
        checkpoint(nodes, node)
        damage_record(node, HIGH_KEY)
    job = nodes.end_of(nodes.begin_split())
    assert (JobState.FAILED, True) == (job.state, "no intact copy" in job.note)
    assert b"old" == nodes.value(LOW_KEY)


@pytest.mark.slow
def test_child_opens_under_its_preferred_leader_although_another_was_elected() -> None:
    """A replica that wins a child's first election hands over before the copy, so clients are redirected only once."""
    nodes = loaded()
    job = nodes.begin_split()
    nodes.until(lambda: all(node.engine.local(UPPER) for node in nodes), "the children's replicas")
    preferred = nodes[nodes[1].engine.metadata.shards[UPPER].replicas[0].node]
    nodes.isolate(preferred)
    assert preferred is not nodes.lead(UPPER)
    nodes.heal()
    assert JobState.DONE is nodes.end_of(job).state
    assert preferred is nodes.lead(UPPER)


@pytest.mark.slow
def test_writes_during_the_copy_reach_the_children() -> None:
    """A key that changes after it was copied is copied again."""
    nodes = loaded()
    job = nodes.begin_split()
    hold(nodes, is_copy)
    assert isinstance(nodes.put(nodes[1], LOW_KEY, b"new").result, WriteResult)
    release(nodes)
    assert JobState.DONE is nodes.end_of(job).state
    assert b"new" == nodes.value(LOW_KEY)


@pytest.mark.slow
@pytest.mark.parametrize("step", [is_last_copy, is_open])
def test_requests_wait_for_the_children_and_need_no_tick(step: Callable[[Operation], bool]) -> None:
    """Requests that meet the end of a split get no error, and are served as soon as the children are open."""
    nodes = loaded()
    nodes.begin_split()
    hold(nodes, step)
    writes = [nodes.ask(node, Increment(b"{%b}n" % key)) for node in nodes for key in (LOW_KEY, HIGH_KEY)]
    reads = [nodes.get(node, key) for node in nodes for key in (LOW_KEY, HIGH_KEY)]
    reads += [nodes.get(node, key, consistency=Consistency.STALE) for node in nodes for key in (LOW_KEY, HIGH_KEY)]
    assert not all(write.request.replied for write in writes)
    release(nodes)
    assert [1, 1, 2, 2, 3, 3] == sorted(write.result.value for write in writes)  # type: ignore[attr-defined]
    assert all(isinstance(read.result, GetResult) and read.result.entry for read in reads)


@pytest.mark.slow
def test_waiting_requests_cannot_keep_the_children_from_opening() -> None:
    """The commands of a split pass although the writes that wait for it have used up their share of the requests."""
    nodes = loaded(in_flight_requests_max=8)
    nodes.begin_split()
    hold(nodes, is_open)
    child, key = (UPPER, HIGH_KEY) if nodes.machine(LOWER).is_open else (LOWER, LOW_KEY)
    writes = [nodes.put(nodes.lead(child), key) for _ in range(7)]
    release(nodes)
    assert {WriteResult} == {type(write.result) for write in writes}


@pytest.mark.slow
def test_request_waits_for_a_filling_shard_no_longer_than_for_a_leader() -> None:
    """A write whose session id names a filling shard is refused after the leader timeout, and not at its deadline."""
    nodes = loaded()
    nodes.begin_split()
    hold(nodes, is_copy)
    forged = nodes.put(nodes.lead(LOWER), LOW_KEY, stamp=SessionStamp(LOWER, 1, 1))
    nodes.tick(nodes.settings.limits.leader_timeout_ns // nodes.settings.raft.tick_ns + 1)
    assert isinstance(forged.result, Unavailable)


@pytest.mark.slow
def test_batches_keep_to_the_size_of_a_log_entry() -> None:
    """No command of the copy exceeds `raft.entry_bytes_max` by more than one record, so each fits into a frame."""
    nodes = loaded(0, entry_bytes_max=8_000, append_bytes_max=8_000)
    keys = [b"{%b}%d" % (key, number) for key in (LOW_KEY, HIGH_KEY) for number in range(4)]
    write, sizes = PutMany(keys, [bytes(5_000)] * len(keys)), []

    def note_size(operation: Operation) -> bool:
        if isinstance(operation, ImportRecords):
            sizes.append(sum(map(len, operation.records)))
        return is_last_copy(operation)

    nodes.ask(nodes[2], write, shard=SHARD)
    nodes.begin_split()
    hold(nodes, note_size)
    nodes.ask(nodes[2], write, shard=SHARD)
    nodes.tick(2)
    release(nodes, for_good=False)
    hold(nodes, note_size)
    assert max(sizes) < 13_000


@pytest.mark.slow
def test_new_rate_limit_takes_effect_at_once() -> None:
    """A copy does not sit out the wait that an earlier, lower `jobs.bytes-per-second` has asked for."""
    nodes = loaded(split_batch_bytes=16 << 10)
    set_setting(nodes, "jobs.bytes-per-second", "1B")
    job = nodes.begin_split()
    hold(nodes, is_copy)
    release(nodes)
    set_setting(nodes, "jobs.bytes-per-second", "0")
    assert JobState.DONE is nodes.end_of(job, ticks=5).state


@pytest.mark.slow
def test_writes_are_slowed_for_slow_children_but_not_for_silent_ones() -> None:
    """Writes that outrun the copy wait for a batch that takes as long as the last one, but not for much longer."""
    nodes = loaded(0, split_batch_bytes=4 << 10)
    nodes.begin_split()
    hold(nodes, is_copy)
    keys = [b"{%b}%d" % (key, number) for number in range(40) for key in (LOW_KEY, HIGH_KEY)]
    nodes.ask(nodes[2], PutMany(keys[:20], keys[:20]), shard=SHARD)
    nodes.tick(3)
    release(nodes, for_good=False)
    nodes.ask(nodes[2], PutMany(keys, keys), shard=SHARD)
    write = nodes.put(nodes[2], LOW_KEY)
    nodes.tick(4)
    assert not write.request.replied
    nodes.tick(4)
    assert isinstance(write.result, WriteResult)


@pytest.mark.interpreted
def test_full_node_does_not_keep_the_closed_parent(monkeypatch: pytest.MonkeyPatch) -> None:
    """The parent is removed before `split.retention` is over if one of its nodes refuses writes for lack of space."""
    monkeypatch.setattr("raftcache.controller.job_runner.SHORT_RETENTION_MS", 100)
    nodes = loaded()
    nodes.split()
    for node in nodes:
        node.disk_free = nodes.settings.storage.disk_free_bytes_min // 3
    nodes.until(lambda: not any(node.engine.local(SHARD) for node in nodes), "the parent to be deleted", 40)


@pytest.mark.slow
def test_slow_last_step_is_put_off() -> None:
    """Writes go on after at most three ticks if a child does not respond in the last step. The split ends later."""
    nodes = loaded()
    job = nodes.begin_split()
    hold(nodes, is_last_copy)
    write = nodes.put(nodes[1], LOW_KEY, b"new")
    assert not write.request.replied
    nodes.tick(2)
    assert SHARD == write.reply.shard
    release(nodes)
    assert JobState.DONE is nodes.end_of(job).state
    assert b"new" == nodes.value(LOW_KEY)


@pytest.mark.slow
def test_last_step_gets_more_time_if_a_child_is_always_slow(monkeypatch: pytest.MonkeyPatch) -> None:
    """The split ends although each response of a child takes longer than writes may wait at first."""
    monkeypatch.setattr(split_copy, "PAUSE_AGAIN_NS", 0)
    nodes = loaded()
    job = nodes.begin_split()
    hold(nodes, is_last_copy)
    for _ in range(split_copy.SHORT_PAUSES + 3):
        nodes.tick(2 * split_copy.PAUSE_NS // nodes.settings.raft.tick_ns)
        release(nodes, for_good=False)
    assert JobState.DONE is nodes.job(job).state


@pytest.mark.slow
def test_large_write_in_flight_is_copied_before_the_checksums_are_compared() -> None:
    """The last step takes several batches if a write that was in the log before the pause changes many records."""
    nodes = SplitCluster(split_batch_bytes=4096)
    nodes.ask(nodes[2], PutMany([LOW_KEY, HIGH_KEY], [b"old"] * 2), shard=SHARD)
    job = nodes.begin_split()
    hold(nodes, is_copy)
    responses: list[Callable[[], None]] = []
    for call in nodes.held:
        call.on_reply = lambda outcome, deliver=call.on_reply: responses.append(lambda: deliver(outcome))
    release(nodes)
    write = nodes.ask(nodes[2], PutMany([b"k%d" % number for number in range(50)], [b"v"] * 50), shard=SHARD, run=False)
    while nodes[2].scheduler.step():
        pass
    assert not write.request.replied
    for respond in responses:
        respond()
    assert JobState.DONE is nodes.end_of(job).state
    assert 52 == nodes.machine(LOWER).record_count + nodes.machine(UPPER).record_count


@pytest.mark.slow
@pytest.mark.parametrize("step", [is_copy, is_open])
def test_command_for_a_child_is_repeated_until_it_succeeds(step: Callable[[Operation], bool]) -> None:
    """While the commands for one child get lost, the split is neither recorded as done nor begun again."""
    nodes = loaded()
    job = nodes.begin_split()
    hold(nodes, step)
    unlucky = nodes.held[0].target
    for _ in range(4):
        for call in [call for call in nodes.held if call.target == unlucky]:
            nodes.held.remove(call)
            call.answer(OutcomeUnknown("the connection broke"))
        release(nodes, for_good=False)
        nodes.tick()
    assert nodes.job(job).is_open
    release(nodes)
    ended = nodes.end_of(job, ticks=10)
    assert (JobState.DONE, 0) == (ended.state, ended.retries)
    assert [b"old", b"old"] == [nodes.value(key) for key in (LOW_KEY, HIGH_KEY)]


@pytest.mark.slow
def test_child_that_takes_no_records_ends_the_attempt(monkeypatch: pytest.MonkeyPatch) -> None:
    """A copy that makes no progress is aborted although all nodes are up. Requests for its children are refused."""
    nodes = loaded()
    job = nodes.begin_split()
    hold(nodes, is_copy)
    kept = nodes.ask(nodes.lead(LOWER), Scan(b""), shard=LOWER)
    monkeypatch.setattr(split_copy, "STALL_NS", nodes.settings.raft.tick_ns)
    nodes.until(lambda: kept.request.replied, "the attempt to end", 10)
    assert (1, WrongShard) == (nodes.job(job).retries, type(kept.result))


@pytest.mark.slow
def test_children_open_on_full_disks() -> None:
    """The slots of a closed shard can be read again although the nodes refuse even deletes."""
    nodes = loaded()
    nodes.begin_split()
    hold(nodes, is_open)
    for node in nodes:
        node.engine.core.space_guard.write_refusal, node.engine.core.space_guard.refuses_deletes = (
            "the disk is full",
            True,
        )
    release(nodes)
    assert [GetResult] * 2 == [type(nodes.get(nodes[1], key).result) for key in (LOW_KEY, HIGH_KEY)]


@pytest.mark.slow
def test_closed_parent_answers_retries_and_proves_the_others_had_no_effect() -> None:
    """A write in a session of the parent gets its saved reply, or `WrongShard`. Once the parent is gone, its session
    has expired.
    """
    nodes = loaded()
    opened = nodes.ask(nodes[1], OpenSession(), shard=SHARD).result
    assert isinstance(opened, SessionResult)
    applied, new = SessionStamp(opened.session, 1, 1), SessionStamp(opened.session, 2, 1)
    first = nodes.ask(nodes[1], Increment(b"n"), stamp=applied).result
    assert isinstance(first, IncrementResult)
    nodes.split()
    for node in nodes:
        assert first == nodes.ask(node, Increment(b"n"), stamp=applied).result
        assert isinstance(nodes.ask(node, Increment(b"n"), stamp=new).result, WrongShard)
        assert isinstance(nodes.ask(node, Scan(b""), shard=SHARD).result, WrongShard)
    set_setting(nodes, "split.retention", "1s")
    nodes.until(lambda: all(SHARD not in node.engine.metadata.shards for node in nodes), "the parent to be removed")
    for node in nodes:
        assert isinstance(nodes.ask(node, Increment(b"n"), stamp=applied).result, SessionExpired)
        assert isinstance(nodes.ask(node, Increment(b"n"), stamp=applied, shard=SHARD).result, SessionExpired)
        assert isinstance(nodes.ask(node, Scan(b""), shard=SHARD).result, WrongShard)
    assert b"1" == nodes.value(b"n")


@pytest.mark.slow
def test_write_in_a_session_of_an_unknown_shard_waits_for_the_metadata() -> None:
    """A node that has missed a split keeps a write in a child's session until it has learned of that child. A session
    of a shard that never appears counts as expired.
    """
    nodes = SplitCluster(leader_timeout_ms=LimitsSection().leader_timeout_ms)
    join(nodes, nodes.add(), nodes[1])
    set_setting(nodes, "balance", "off")
    set_setting(nodes, "split.retention", "1s")
    nodes.value(LOW_KEY, nodes[4])  # Now it knows the parent's leader, and would forward the write there at once.
    nodes.isolate(nodes[4])
    nodes.begin_split()
    nodes.until(lambda: SHARD not in nodes[2].engine.metadata.shards, "the parent to be split and removed")
    opened = nodes.ask(nodes[1], OpenSession(), shard=LOWER).result
    assert isinstance(opened, SessionResult)
    assert LOWER not in nodes[4].engine.metadata.shards
    nodes.hold_calls = lambda call: call.kind in (PULL_METADATA.number, PUSH_METADATA.number)
    nodes.heal()
    known = nodes.ask(nodes[4], Put(LOW_KEY, b"new"), stamp=SessionStamp(opened.session, 1, 1))
    foreign = nodes.ask(nodes[4], Put(LOW_KEY, b"no"), stamp=SessionStamp(opened.session + 50, 1, 1))
    nodes.tick(2)
    assert LOWER not in nodes[4].engine.metadata.shards
    nodes.hold_calls = lambda call: False
    for call in nodes.held:
        nodes.let_go(call)
    nodes.until(lambda: known.request.replied and foreign.request.replied, "both replies")
    assert isinstance(foreign.result, SessionExpired)
    assert b"new" == nodes.value(LOW_KEY), known.result


def test_dead_node_ends_the_attempt_as_soon_as_it_is_to_be_healed() -> None:
    """A split does not keep its shard from being healed if `heal.after` is shorter than a minute."""
    nodes = loaded()
    set_setting(nodes, "heal.after", "1s")
    job = nodes.begin_split()
    hold(nodes, is_last_copy)
    nodes[3].crash()
    nodes.until(lambda: "is down" in nodes.job(job).note, "the attempt to end", 20)


def test_failed_sync_of_a_new_child_ends_the_process() -> None:
    """A sync that fails while a node creates a child's state ends the process, and raises nothing into the engine."""
    nodes = loaded()
    nodes[3].disk.inject("fsync_directory", errno.EIO, path_part="/replicas/")
    engine = nodes[3].engine
    nodes.begin_split()
    nodes.until(lambda: nodes[3].server is None, "the process to end")
    assert "sync" in nodes[3].fatal_reason
    assert LOWER in engine.metadata.shards
    assert engine.local(LOWER) is None


@pytest.mark.slow
def test_new_leader_begins_again_with_new_children() -> None:
    """If the parent loses its leader during the copy, its children are deleted, and the job succeeds with others."""
    nodes = loaded()
    job = nodes.begin_split()
    hold(nodes, is_last_copy)
    nodes.held.clear()
    nodes.hold_calls = lambda call: False
    nodes[2].crash()
    nodes.tick(30)
    nodes[2].start()
    ended = nodes.end_of(job)
    assert (JobState.DONE, 1) == (ended.state, ended.retries)
    assert [4, 5] == list(nodes[1].engine.registry.owners)
    nodes.until(lambda: not any(node.engine.local(LOWER) for node in nodes), "the first children to be deleted")
    assert b"old" == nodes.value(HIGH_KEY)


@pytest.mark.slow
def test_new_leader_opens_the_children_of_a_closed_parent() -> None:
    """If the parent loses its leader after it has closed, the next one finishes the split."""
    nodes = loaded()
    job = nodes.begin_split()
    hold(nodes, is_open)
    nodes.held.clear()
    nodes.hold_calls = lambda call: False
    nodes[2].crash()
    ended = nodes.end_of(job)
    assert (JobState.DONE, 0) == (ended.state, ended.retries)
    assert [b"old", b"old"] == [nodes.value(key) for key in (LOW_KEY, HIGH_KEY)]


@pytest.mark.slow
@pytest.mark.parametrize(("step", "state"), [(is_copy, JobState.CANCELLED), (is_open, JobState.DONE)])
def test_cancel_counts_until_the_parent_closes(step: Callable[[Operation], bool], state: JobState) -> None:
    """A cancelled split leaves the parent as it was, unless the parent has closed already."""
    nodes = loaded()
    job = nodes.begin_split()
    hold(nodes, step)
    administer(nodes, nodes[1].administration.jobs.cancel(job))
    nodes.tick(2)
    release(nodes)
    ended = nodes.end_of(job)
    assert (state, state is JobState.DONE) == (ended.state, "too late" in ended.note)
    assert ([SHARD] if state is JobState.CANCELLED else [LOWER, UPPER]) == list(nodes[1].engine.registry.owners)
    assert isinstance(nodes.put(nodes[1], LOW_KEY).result, WriteResult)


@pytest.mark.slow
def test_lost_change_costs_the_split_and_no_data() -> None:
    """If a changed record is not copied again, the checksums differ, the job fails, and the parent goes on serving."""
    nodes = loaded()
    job = nodes.begin_split()
    hold(nodes, is_copy)
    nodes.put(nodes[1], LOW_KEY, b"new")
    tracker = nodes.machine(SHARD).table.split_copy_tracker
    assert tracker is not None
    for key in tracker.oldest_changed(LAST_STEP_BATCHES * nodes[2].engine.core.env.settings.split_batch_bytes):
        tracker.on_copied(key)
    release(nodes)
    ended = nodes.end_of(job)
    assert (JobState.FAILED, True) == (ended.state, "differs from the original" in ended.note)
    assert {CATALOG, SHARD} == set(nodes[1].engine.metadata.shards)
    assert b"new" == nodes.value(LOW_KEY)


@pytest.mark.slow
def test_writes_that_outrun_the_copy_are_slowed() -> None:
    """The split ends although a client always changes more than a batch of the copy carries."""
    nodes = loaded()
    job = nodes.begin_split()
    hold(nodes, is_copy)
    writes, keys, value = [], iter(range(10**6)), bytes(100_000)
    for _ in range(200):
        if not nodes.job(job).is_open:
            break
        if all(write.request.replied for write in writes):
            writes += [nodes.ask(nodes[2], Put(b"{bar}%d" % (next(keys) % 200), value), run=False) for _ in range(15)]
            nodes.run()
        if not nodes.held:
            nodes.tick()
        release(nodes, for_good=False)
    assert JobState.DONE is nodes.job(job).state
    release(nodes)
    assert {WriteResult} == {type(write.result) for write in writes}


@pytest.mark.slow
@pytest.mark.parametrize("rate", ["0", "1KiB"])
def test_ascending_keys_cannot_outrun_the_copy(rate: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """The split ends although a client always adds more keys ahead of the copy's cursor than a batch carries, also if
    `jobs.bytes-per-second` is below the client's rate.
    """
    monkeypatch.setattr("raftcache.shard.split.split_copy.SLOW_WRITES_BATCHES", 4)
    nodes = loaded(settings=replace(EngineSettings(), split_batch_bytes=8 << 10))
    set_setting(nodes, "jobs.bytes-per-second", rate)
    job = nodes.begin_split()
    hold(nodes, is_copy)
    writes = []
    for _ in range(100):
        if not nodes.job(job).is_open:
            break
        if all(write.request.replied for write in writes):
            keys = [b"{bar}%06d" % (len(writes) + number) for number in range(20)]
            writes += [nodes.ask(nodes[2], Put(key, bytes(100)), run=False) for key in keys]
            nodes.run()
        if not nodes.held:
            nodes.tick()
        release(nodes, for_good=False)
    assert JobState.DONE is nodes.job(job).state


@pytest.mark.slow
def test_slots_are_served_while_the_catalog_has_no_leader() -> None:
    """A node without a replica routes to the children although the catalog cannot record the split."""
    nodes = loaded()
    outside = nodes.add()
    join(nodes, outside, nodes[1])
    set_setting(nodes, "balance", "off")
    job = nodes.begin_split()
    hold(nodes, is_last_copy)
    for number in (1, 2, 3):
        nodes[number].engine.lifecycle.stop(nodes[number].replica(CATALOG), RuntimeError("stopped by the test"))
    release(nodes)
    assert b"old" == nodes.value(HIGH_KEY, outside)
    assert UPPER == nodes.put(outside, HIGH_KEY).reply.shard
    assert isinstance(outside.engine.metadata.shards[SHARD].change, Split)
    assert nodes.job(job).is_open


@pytest.mark.slow
def test_children_continue_a_shard_time_that_is_behind_the_wall_clocks() -> None:
    """Keys keep their TTL through a split although the wall clocks were set an hour ahead."""
    nodes = loaded()
    nodes.ask(nodes[2], replace(Put(LOW_KEY, b"brief"), ttl_ms=20_000))
    for node in nodes:
        node.clock.jump_wall_ms(3_600_000)
    nodes.split()
    lower = nodes.lead(LOWER)
    nodes.make_leader(next(node for node in nodes if node is not lower), LOWER)
    assert b"brief" == nodes.value(LOW_KEY)
    nodes.tick(200)
    assert None is nodes.value(LOW_KEY)


@pytest.mark.slow
@pytest.mark.parametrize("victim", [1, 2, 3])
def test_power_cut_at_any_disk_operation_loses_nothing(victim: int) -> None:
    """Whichever disk operation of a split a node loses its power at, the job ends well and all keys are there."""
    crashes = 0
    for step in range(victim, 2_000, 11):
        nodes = loaded()
        job, node = nodes.begin_split(), nodes[victim]
        node.disk.crash_at = node.disk.operations + step
        try:
            nodes.end_of(job)
        except (SimulatedCrash, ProcessEnded):
            crashes += 1
        else:
            if node.server is not None:
                break
        node.crash()
        node.start()
        assert JobState.DONE is nodes.end_of(job).state, step
        children = [nodes[1].engine.owner(slot) for slot in (MIDDLE - 1, MIDDLE)]
        assert 22 == sum(nodes.machine(ShardId(child)).record_count for child in children), step
    assert crashes > 5
