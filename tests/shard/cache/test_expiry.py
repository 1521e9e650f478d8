"""Keys with a TTL in a cluster: never early, never back, and on time whatever happens to leaders and wall clocks."""

import pytest

from raftcache.errors import StorageFull
from raftcache.shard.cache.expiry import REMOVALS_PER_TICK
from raftcache.shard.request import Consistency
from raftcache.shard.rpc.messages import READ_CLOCKS
from raftcache.statemachine.operations import Get, GetResult, Put, PutMany, TimeToLive, TtlKind
from tests.framework.nodes.cluster import SHARD, InProcessCluster, InProcessNode, PendingRequest

KEY = b"k"
HOUR_MS = 3_600_000
DAY_MS = 24 * HOUR_MS
WEEK_MS = 7 * DAY_MS


@pytest.fixture
def nodes() -> InProcessCluster:
    """A cluster that node 1 leads."""
    nodes = InProcessCluster(3)
    for node in nodes:
        node.clock.jump_wall_ms(1_800_000_000_000 - node.clock.wall_ms())
    nodes.make_leader(nodes[3])
    nodes.make_leader(nodes[1])
    return nodes


def put(nodes: InProcessCluster, ttl_ms: int, kind: TtlKind = TtlKind.FIXED) -> int:
    """Puts the key with this TTL, and returns the time of the put in milliseconds."""
    asked = nodes.ask(nodes.lead(), Put(KEY, b"v", ttl_ms=ttl_ms, ttl_kind=kind))
    nodes.until(lambda: bool(asked.replies), "the put")
    assert not isinstance(asked.result, Exception), asked.result
    return now_ms(nodes)


def now_ms(nodes: InProcessCluster) -> int:
    return nodes[1].clock.monotonic_ns() // 1_000_000


def advance(nodes: InProcessCluster, ms: int) -> None:
    """Advances the nodes' clocks without a tick."""
    for node in nodes:
        node.clock.advance_ms(ms)


def left_ms(nodes: InProcessCluster, asked: PendingRequest | None = None) -> int | None:
    asked = asked or nodes.ask(nodes.lead(), TimeToLive(KEY))
    nodes.until(lambda: bool(asked.replies), "the read")
    assert isinstance(asked.result, GetResult), asked.result
    return asked.result.entry and asked.result.entry.ttl_ms


def late_ms(nodes: InProcessCluster, ends_ms: int) -> int:
    """By how much the key will outlive `ends_ms`; negative: it expires early."""
    return (left_ms(nodes) or 0) + now_ms(nodes) - ends_ms


def records(node: InProcessNode) -> int:
    machine = node.replica().machine
    assert machine is not None
    return machine.record_count


def test_read_of_a_due_key_waits_for_the_log(nodes: InProcessCluster) -> None:
    """A key is reported as expired only once an entry with that time is committed, so that no later leader brings it
    back.
    """
    put(nodes, 50)
    nodes[1].clock.advance_ms(49)
    last = nodes[1].replica().raft.last_index
    assert (1, last) == (left_ms(nodes), nodes[1].replica().raft.last_index)
    nodes[1].clock.advance_ms(1)
    assert (None, last + 1) == (left_ms(nodes), nodes[1].replica().raft.last_index)
    nodes.make_leader(nodes[2])
    assert left_ms(nodes) is None


@pytest.mark.slow
def test_idle_shard_keeps_time_while_leaders_crash(nodes: InProcessCluster) -> None:
    """A TTL stays accurate on an idle shard while its leaders crash in turn and their wall clocks jump."""
    ends_ms = put(nodes, HOUR_MS) + HOUR_MS
    for _ in range(6):
        nodes.tick(45)
        leader = nodes.lead()
        leader.crash()
        leader.clock.jump_wall_ms(DAY_MS)
        leader.start()
        assert 0 <= late_ms(nodes, ends_ms) <= 100


def test_restarted_leader_takes_the_time_from_who_stayed(nodes: InProcessCluster) -> None:
    """A restarted leader takes the shard time from the replicas that kept running."""
    ends_ms = put(nodes, HOUR_MS) + HOUR_MS
    nodes.tick(50)
    nodes[2].crash()
    nodes[2].start()
    nodes.make_leader(nodes[2])
    assert 0 <= late_ms(nodes, ends_ms) <= 100


@pytest.mark.slow
@pytest.mark.parametrize(
    ("set_ms", "late"),
    [
        ((0, 0, 0), 0),
        ((DAY_MS, 0, 0), 0),
        ((0, -DAY_MS, 0), 0),
        ((DAY_MS, DAY_MS, 0), -DAY_MS),
        ((-DAY_MS, -DAY_MS, 0), HOUR_MS),
    ],
    ids=["right", "one ahead", "one back", "majority ahead", "majority back"],
)
@pytest.mark.parametrize("end", [InProcessNode.crash, InProcessNode.stop])
def test_outage_of_all_counts_by_the_median_wall_clock(
    nodes: InProcessCluster, end, set_ms: tuple[int, ...], late: int
) -> None:  # type: ignore[no-untyped-def]
    """An outage of all nodes counts against TTLs by the median wall clock, as the table in docs/how-to/applications/eviction.md
    says.
    """
    ends_ms = put(nodes, WEEK_MS) + WEEK_MS
    for node, difference_ms in zip(nodes, set_ms, strict=True):
        end(node)
        node.clock.jump_wall_ms(difference_ms)
    advance(nodes, HOUR_MS)
    for node in nodes:
        node.start()
    assert late <= late_ms(nodes, ends_ms) <= late + 3_000


@pytest.mark.slow
@pytest.mark.parametrize("wrong_ms", [-DAY_MS, DAY_MS])
@pytest.mark.parametrize("two_before", [False, True])
def test_one_wrong_clock_of_two_expires_nothing_early(nodes: InProcessCluster, wrong_ms: int, two_before: bool) -> None:
    """No key expires early after an outage if only two wall clocks can be compared and one of them is wrong."""
    nodes[2].clock.jump_wall_ms(wrong_ms)
    if two_before:
        nodes[3].crash()
    nodes.make_leader(nodes[2])
    ends_ms = put(nodes, WEEK_MS) + WEEK_MS
    for node in list(nodes)[: 2 if two_before else 3]:
        node.crash()
    for node in list(nodes)[: 3 if two_before else 2]:
        node.start()
    assert 0 <= late_ms(nodes, ends_ms) <= 3_000


def test_time_of_day_is_the_majoritys(nodes: InProcessCluster) -> None:
    """An absolute expiry time is converted by the majority's wall clocks, not by the leader's."""
    nodes[2].clock.jump_wall_ms(DAY_MS)
    nodes.make_leader(nodes[2])
    ends_ms = now_ms(nodes) + HOUR_MS
    put(nodes, nodes[1].clock.wall_ms() + HOUR_MS, TtlKind.UNTIL)
    assert 0 <= late_ms(nodes, ends_ms) <= 100


def test_leader_asks_for_the_time_until_it_is_told(nodes: InProcessCluster) -> None:
    """A new leader holds writes and keeps asking for the time until its peers respond."""
    nodes.hold_calls = lambda call: call.kind == READ_CLOCKS.number
    asked = nodes.put(nodes.make_leader(nodes[2]), KEY)
    nodes.tick(3)
    assert not asked.replies
    nodes.hold_calls = lambda call: False
    nodes.until(lambda: bool(asked.replies), "the put", ticks=15)
    assert 0 == left_ms(nodes)


@pytest.mark.slow
@pytest.mark.parametrize("consistency", Consistency)
def test_reads_renew_a_sliding_ttl_by_one_entry(nodes: InProcessCluster, consistency: Consistency) -> None:
    """Reads renew a sliding TTL with one shared entry once less than 90 % is left, and the renewal survives a
    failover.
    """
    put(nodes, 5_000, TtlKind.SLIDING)
    raft = nodes[1].replica().raft
    nodes.tick(5)
    last = raft.last_index
    assert (4_500, last) == (left_ms(nodes, nodes.get(nodes[2], KEY, consistency=consistency)), raft.last_index)
    nodes.tick()
    assert (4_400, last) == (left_ms(nodes), raft.last_index)
    reads = [nodes.get(nodes[2], KEY, consistency=consistency, run=False) for _ in range(20)]
    nodes.run()
    ends_ms = now_ms(nodes) + 5_000
    assert ({5_000}, last + 1) == ({left_ms(nodes, read) for read in reads}, raft.last_index)
    nodes[1].crash()
    assert 0 <= late_ms(nodes, ends_ms) <= 100


def test_stale_read_goes_by_shard_time(nodes: InProcessCluster) -> None:
    """An isolated replica expires keys for stale reads by its estimate of the shard time, not by its wall clock."""
    put(nodes, 1_000)
    nodes.tick(3)
    nodes.isolate(nodes[3])
    nodes[3].clock.jump_wall_ms(DAY_MS)
    assert 700 == left_ms(nodes, nodes.get(nodes[3], KEY, consistency=Consistency.STALE))
    nodes.tick(7)
    assert left_ms(nodes, nodes.get(nodes[3], KEY, consistency=Consistency.STALE)) is None


def test_replica_that_is_too_old_leaves_the_read_to_the_leader(nodes: InProcessCluster) -> None:
    """A replica serves a stale read within `max_age_ms` itself, and forwards a stricter one to the leader."""
    nodes.tick(3)
    nodes.isolate(nodes[3])
    put(nodes, HOUR_MS)
    nodes.tick(5)
    nodes.heal()
    old, new = (nodes.ask(nodes[3], Get(KEY, max_age_ms=ms), consistency=Consistency.STALE) for ms in (2_000, 300))
    assert left_ms(nodes, old) is None
    assert left_ms(nodes, new) is not None


@pytest.mark.slow
def test_keys_that_expire_together_are_removed_at_a_bounded_rate(nodes: InProcessCluster) -> None:
    """A restarted leader rebuilds its expiry index, and removes keys that expire together at a bounded rate."""
    keys = [b"%d" % number for number in range(4 * REMOVALS_PER_TICK)]
    nodes.ask(nodes[1], PutMany(keys, keys, 5_000), shard=SHARD)
    nodes.tick(3)
    nodes[2].stop()
    nodes[2].start()
    nodes.make_leader(nodes[2])
    nodes.until(lambda: records(nodes[2]) < len(keys), "the first removals")
    assert len(keys) - REMOVALS_PER_TICK == records(nodes[2])
    nodes.until(lambda: not any(map(records, nodes)), "all to be removed", ticks=8)


@pytest.mark.slow
def test_removal_keeps_up_with_clients(nodes: InProcessCluster) -> None:
    """Expired keys are removed as fast as clients create them, even above the base rate."""
    for round_ in range(6):
        keys = [b"%d.%d" % (round_, number) for number in range(2 * REMOVALS_PER_TICK)]
        nodes.ask(nodes[1], PutMany(keys, keys, 1), shard=SHARD)
        nodes.tick()
    assert 0 == records(nodes[1])


def test_read_that_needs_an_entry_is_refused_where_the_log_has_no_space(nodes: InProcessCluster) -> None:
    """A read that needs a log entry fails with `StorageFull` when the log's last space is reserved for elections."""
    put(nodes, 5)
    space_guard = nodes[1].engine.core.space_guard
    space_guard.write_refusal, space_guard.refuses_deletes = "full", True
    advance(nodes, 5)
    assert isinstance(nodes.get(nodes[1], KEY).result, StorageFull)


def test_first_leader_sets_the_shard_time_by_the_wall_clocks() -> None:
    """The time of a new shard begins at the time of day."""
    nodes = InProcessCluster(3)
    leader = nodes.lead()
    assert 0 == late_ms(nodes, put(nodes, HOUR_MS) + HOUR_MS)
    machine = nodes.lead().replica().machine
    assert machine is not None
    assert abs(machine.clock_ms - leader.clock.wall_ms()) <= 100


@pytest.mark.slow
@pytest.mark.parametrize("survivor", [1, 3], ids=["a term behind", "an entry behind"])
@pytest.mark.parametrize("set_ms", [0, DAY_MS])
def test_outage_of_a_majority_counts_though_the_survivor_lags(
    nodes: InProcessCluster, survivor: int, set_ms: int
) -> None:
    """An outage of the majority counts against TTLs, even if the surviving replica then catches up on old entries."""
    put(nodes, WEEK_MS)
    nodes.isolate(nodes[survivor])
    nodes.tick(40)
    ends_ms = put(nodes, WEEK_MS) + WEEK_MS
    majority = [node for node in nodes if node is not nodes[survivor]]
    for node in majority:
        node.crash()
        node.clock.jump_wall_ms(set_ms)
    advance(nodes, HOUR_MS)
    nodes.heal()
    for node in majority:
        node.start()
    assert 0 <= late_ms(nodes, ends_ms) <= 100


@pytest.mark.slow
def test_an_outage_is_never_reported_as_negative(nodes: InProcessCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """An outage counts as 0 if the only voter that has kept the time has counted less than the log shows."""
    put(nodes, WEEK_MS)
    nodes.isolate(nodes[3])
    nodes[1].clock.advance_ms(60_000)
    put(nodes, WEEK_MS)
    monkeypatch.setattr(nodes[3], "take", lambda *_: None)
    for node in (nodes[1], nodes[2]):
        node.crash()
        node.start()
    nodes.heal()
    assert left_ms(nodes)
    leader = nodes.lead()
    assert (
        0 < nodes[3].replica().clock.leader_time_ms(nodes[3].clock.monotonic_ns()) < leader.replica().machine.clock_ms
    )
    assert {"shard": SHARD, "passed_ms": 0} in leader.observer.of("shard_time_resumed")


def test_stale_read_renews_a_sliding_ttl_that_its_replica_got_late(nodes: InProcessCluster) -> None:
    """A stale read renews a sliding TTL although its replica got the key late and thinks that the TTL is nearly
    full.
    """
    nodes.isolate(nodes[3])
    put(nodes, 9_000, TtlKind.SLIDING)
    nodes.tick(50)
    nodes.heal()
    nodes.until(nodes.caught_up, "node 3 to catch up")
    assert left_ms(nodes, nodes.get(nodes[3], KEY, consistency=Consistency.STALE))
    assert 9_000 == left_ms(nodes)


def test_shards_without_due_keys_leave_the_removal_rate_to_the_others() -> None:
    """A shard with expired keys gets the node's whole removal rate if the other shards have none."""
    nodes = InProcessCluster(1, shards=4)
    nodes.tick(30)
    for number in range(20):
        nodes.ask(nodes[1], Put(b"%d" % number, b"", ttl_ms=HOUR_MS))
    lasting = records(nodes[1])
    keys = [b"{b}%d" % number for number in range(REMOVALS_PER_TICK)]
    nodes.ask(nodes[1], PutMany(keys, keys, 300), shard=SHARD)
    nodes.tick(2)
    assert lasting + len(keys) == records(nodes[1])
    nodes.tick()
    assert lasting == records(nodes[1])


def test_large_values_are_removed_a_few_at_a_time() -> None:
    """Expired large values are removed a few per entry, because each replica verifies an entry's records in one
    step.
    """
    nodes = InProcessCluster(1)
    raft = nodes.lead().replica().raft
    for number in range(4):
        nodes.ask(nodes[1], Put(b"%d" % number, bytes(600_000), ttl_ms=1))
    last = raft.last_index
    nodes.tick()
    assert (0, last + 4) == (records(nodes[1]), raft.last_index)


@pytest.mark.slow
def test_follower_whose_clock_ran_fast_begins_anew_with_each_entry(nodes: InProcessCluster) -> None:
    """Time that a follower's fast clock gained before a put does not count against the key once the follower leads."""
    put(nodes, HOUR_MS)
    nodes[2].clock.advance_ms(500)
    ends_ms = put(nodes, HOUR_MS) + HOUR_MS
    nodes.make_leader(nodes[2])
    assert 0 <= late_ms(nodes, ends_ms) <= 100


@pytest.mark.slow
@pytest.mark.interpreted
@pytest.mark.parametrize("set_ms", [0, DAY_MS])
def test_estimate_of_a_voter_that_lacks_entries_does_not_count(
    nodes: InProcessCluster, monkeypatch: pytest.MonkeyPatch, set_ms: int
) -> None:
    """A new leader ignores the time estimate of a voter that lacks entries, and the wall clocks while any voter kept
    the time.
    """
    put(nodes, HOUR_MS)
    nodes[3].clock.advance_ms(5_000)
    monkeypatch.setattr(nodes[3].engine, "on_messages", lambda *_: None)
    ends_ms = put(nodes, HOUR_MS) + HOUR_MS
    for node in nodes:
        node.clock.jump_wall_ms(set_ms)
    nodes[2].crash()
    nodes[2].start()
    nodes.make_leader(nodes[2])
    assert 0 <= late_ms(nodes, ends_ms) <= 100


def test_old_entries_do_not_tell_a_restarted_replica_the_time(nodes: InProcessCluster) -> None:
    """An outage of all nodes counts against TTLs, even if a restarted replica then catches up on old entries."""
    nodes[3].crash()
    ends_ms = put(nodes, WEEK_MS) + WEEK_MS
    nodes[1].crash()
    nodes[2].crash()
    advance(nodes, HOUR_MS)
    nodes[2].start()
    nodes[3].start()
    assert 0 <= late_ms(nodes, ends_ms) <= 100


def test_restarted_replica_goes_on_from_the_entries_that_it_applies_again(nodes: InProcessCluster) -> None:
    """A restarted replica resumes the shard time from the entries that it replays, and its stale reads count from
    there.
    """
    put(nodes, HOUR_MS)
    nodes[3].crash()
    nodes[3].start()
    nodes.until(nodes.caught_up, "node 3 to apply its log")
    nodes.tick(5)
    assert HOUR_MS - 500 == left_ms(nodes, nodes.get(nodes[3], KEY, consistency=Consistency.STALE))


@pytest.mark.slow
def test_clocks_that_were_set_long_before_an_outage_expire_nothing(nodes: InProcessCluster) -> None:
    """Wall clocks that were changed 20 s before an outage expire no key, because the new time of day is in the log by
    then.
    """
    nodes.tick(200)  # Until leaders are balanced: a new one would ask for the time anyway.
    ends_ms = put(nodes, HOUR_MS) + HOUR_MS
    for node in nodes:
        node.clock.jump_wall_ms(DAY_MS)
    nodes.tick(201)
    for node in nodes:
        node.crash()
        node.start()
    assert 0 <= late_ms(nodes, ends_ms) <= 100


def test_read_waits_until_the_leader_knows_the_time(nodes: InProcessCluster) -> None:
    """After an outage, a read waits until the leader knows the time, and so misses a key that expired meanwhile."""
    put(nodes, HOUR_MS)
    for node in nodes:
        node.crash()
        node.clock.advance_ms(DAY_MS)
        node.start()
    nodes.hold_calls = lambda call: call.kind == READ_CLOCKS.number
    asked = nodes.get(nodes.lead(), KEY)
    nodes.hold_calls = lambda call: False
    assert left_ms(nodes, asked) is None


def test_puts_of_one_entry_keep_their_own_ttls(nodes: InProcessCluster) -> None:
    """Puts with different TTLs that share one entry each keep their own TTL."""
    ttls_ms = {b"a": 0, b"b": 50, b"c": 50, b"d": 0}
    for key, ttl_ms in ttls_ms.items():
        nodes.ask(nodes[1], Put(key, b"", ttl_ms=ttl_ms), run=False)
    nodes.run()
    assert ttls_ms == {key: left_ms(nodes, nodes.get(nodes[1], key)) for key in ttls_ms}


def test_nothing_is_removed_where_the_log_has_no_space(nodes: InProcessCluster) -> None:
    """Expired keys are not removed when the log's last space is reserved for elections."""
    put(nodes, 5)
    space_guard = nodes[1].engine.core.space_guard
    space_guard.write_refusal, space_guard.refuses_deletes = "full", True
    advance(nodes, 5)
    nodes[1].engine.caching.expiry.tick()
    nodes.run()
    assert 1 == records(nodes[1])


def test_put_in_the_millisecond_of_expiry_makes_a_new_key(nodes: InProcessCluster) -> None:
    """A put in the millisecond in which a key expires creates a new key with version 1."""
    put(nodes, 5)
    advance(nodes, 5)
    put(nodes, 5)
    result = nodes.get(nodes[1], KEY).result
    assert isinstance(result, GetResult)
    assert 1 == (result.entry and result.entry.version)
