"""The scripts and transactions that wait for a slot commit together, and each still behaves as if it were alone."""

import random
from dataclasses import replace

import pytest

from raftcache.config.settings import LimitsSection, RedisSection
from raftcache.errors import OutcomeUnknown, StorageFull
from raftcache.gateway.redis.rpcs import LEADER_CALL
from raftcache.model.ids import Slot
from raftcache.node.replica_reader import ReplicaReader
from raftcache.redis.execution.batch import BATCH_CALLS_MAX, BATCH_KEYS, BATCH_NS, CallBatch, LeaderCallQueue
from raftcache.redis.execution.running_call import RunningCall
from raftcache.redis.runtime.leader_call import LeaderCall
from raftcache.shard.routing.hot_keys import KeySampler
from raftcache.statemachine.model.layout import data_prefix
from raftcache.statemachine.model.ttl import TtlKind
from raftcache.statemachine.operations import Put, SessionStamp, TimeToLive
from tests.framework.gateway.redis_servers import COUNT, LONG_DEADLINE, RedisServers, script
from tests.framework.nodes.cluster import SHARD

INCR = script(COUNT, "n")
SET = "redis.call('set', KEYS[1], %s) return 1"


@pytest.fixture
def servers() -> RedisServers:
    """A cluster whose default follower has a session for scripts."""
    servers = RedisServers()
    servers.connect().call(script(COUNT, "session"))
    return servers


def last_index(servers: RedisServers) -> int:
    return servers.nodes.lead().replica().raft.last_index


def namespace_of(servers: RedisServers) -> int:
    return servers.by_node[servers.nodes.lead()].env.gateway.routes.namespace("redis-0")


def test_the_scripts_of_one_key_share_a_log_entry_and_take_no_read_round(servers: RedisServers) -> None:
    """Each sees the writes of those before it."""
    before, rounds = last_index(servers), len(servers.nodes.lead().observer.confirmed_ns)
    assert list(range(1, 21)) == servers.together(*[[INCR]] * 20)
    assert (before + 1, rounds) == (last_index(servers), len(servers.nodes.lead().observer.confirmed_ns))


def test_the_scripts_of_different_slots_share_a_log_entry_or_a_read_round(servers: RedisServers) -> None:
    """Those that write take one entry together, and those that turn out to change nothing take one round."""
    before, rounds = last_index(servers), len(servers.nodes.lead().observer.confirmed_ns)
    assert [1] * 20 == servers.together(*[[script(COUNT, f"k{number}")] for number in range(20)])
    reads = [[script("return redis.call('get', KEYS[1])", f"k{number}")] for number in range(20)]
    assert [b"1"] * 20 == servers.together(*reads)
    assert (before + 1, rounds + 1) == (last_index(servers), len(servers.nodes.lead().observer.confirmed_ns))


@pytest.mark.slow
@pytest.mark.interpreted
def test_a_script_runs_once_however_many_keys_it_has_not_declared(
    servers: RedisServers, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each absent key is read from the state once."""
    source = "local n = 0 for i = 1, 100 do n = n + redis.call('exists', KEYS[1] .. i) end return n"
    wire, get, found = servers.connect(), ReplicaReader.get, []
    wire.call("MSET {q} 1 {q}7 1 {q}99 1")
    monkeypatch.setattr(ReplicaReader, "get", lambda *args, **kwargs: found.append(get(*args, **kwargs)) or found[-1])
    assert (2, 98) == (wire.call(script(source, "{q}")), found.count(None))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("source", "said"),
    [
        ("while true do end", "script_cpu_ms"),
        ("while true do pcall(coroutine.wrap(function() while true do end end)) end", "script_cpu_ms"),
        ("local s = 'x' while true do s = s .. s end", "bytes of memory"),
        ("redis.call('get', 'elsewhere')", "CROSSSLOT"),
    ],
    ids=["loop", "loop that evades hooks", "memory", "refusal"],
)
def test_a_script_that_is_stopped_harms_no_other_of_its_batch(source: str, said: str) -> None:
    """The scripts before and behind it count once, and see nothing of what it wrote."""
    servers = RedisServers(
        settings=replace(LONG_DEADLINE, script_cpu_ms=50, script_memory_bytes=16 << 20), kind="sharded"
    )
    servers.connect().call(script(COUNT, "session"))
    bad = script(f"redis.call('set', KEYS[1], 100) redis.call('set', '{{n}}trace', 1) {source}", "n", "{n}trace")
    first, second, stopped, third = servers.together([INCR], [INCR], [bad], [INCR])
    assert (1, 2, True, 3) == (first, second, said in stopped, third)
    assert [b"3", None] == servers.connect().call("MGET n {n}trace")


def test_slow_scripts_do_not_delay_the_commit_of_those_before_them() -> None:
    """The time of the batch runs out inside a transaction, which begins again in the next batch and counts once."""
    servers = RedisServers(settings=replace(LONG_DEADLINE, turn_us=0))
    servers.connect().call(script(COUNT, "session"))
    leader, slow = servers.nodes.lead(), script("redis.call('ping') " + COUNT, "n")
    interpreter = servers.by_node[leader]._interpreter
    wires = servers.send_together([INCR], ["MULTI", slow, slow, "EXEC"], run=False)
    while not any(
        scripts[0].request[1] == b"named" for user in interpreter._users.values() for scripts in user.by_sender.values()
    ):
        assert leader.scheduler.step()
    leader.clock.advance_ns(BATCH_NS)
    assert (1, [2, 3]) == (wires[0].replies(1)[-1], wires[1].replies(4)[-1])
    assert 2 == servers.nodes.lead().replica().machine.table.get(b"n", namespace_of(servers)).version


@pytest.mark.slow
@pytest.mark.parametrize(
    ("calls", "value"), [(BATCH_CALLS_MAX + 1, "1"), (4, "('x'):rep(400000)")], ids=["calls", "bytes"]
)
def test_a_batch_is_bounded(servers: RedisServers, calls: int, value: str) -> None:
    """One call too many makes a second commit, which the key's version counts."""
    assert [1] * calls == servers.together(*[[script(SET % value, "k")]] * calls)
    assert 2 == servers.nodes.lead().replica().machine.table.get(b"k", namespace_of(servers)).version


@pytest.mark.slow
def test_watch_sees_the_earlier_calls_of_its_batch(servers: RedisServers) -> None:
    """Of two transactions that watch one key, present or absent, only the first commits."""
    for _ in range(2):
        wires = [servers.connect() for _ in range(2)]
        assert [b"OK"] * 2 == [wire.call("WATCH n") for wire in wires]
        first, second = servers.together(*[["MULTI", "INCR n", "EXEC"]] * 2, wires=wires)
        assert (list, None) == (type(first), second)
    assert b"2" == wires[0].call("GET n")


@pytest.mark.slow
def test_watch_notices_a_key_that_two_waiting_scripts_create_and_delete(servers: RedisServers) -> None:
    """Their net effect would be none, so they do not share a commit."""
    wire = servers.connect()
    wire.call("WATCH k")
    assert [1, 1] == servers.together([script(SET % 1, "k")], [script("return redis.call('del', KEYS[1])", "k")])
    assert wire.pipeline("MULTI", "SET k 1", "EXEC")[-1] is None


def test_a_call_sees_the_ttl_that_an_earlier_one_has_set(servers: RedisServers) -> None:
    """The later write keeps it, and the commit stores it."""
    expire, left = "return redis.call('expire', KEYS[1], 60)", "return redis.call('ttl', KEYS[1])"
    assert [1, 1, 2, 60] == servers.together([INCR], [script(expire, "n")], [INCR], [script(left, "n")])
    assert [b"2", 60] == servers.connect().pipeline("GET n", "TTL n")


@pytest.mark.slow
@pytest.mark.parametrize("command", ["EVAL", "EVAL_RO"])
def test_a_key_that_a_script_found_expired_is_expired_in_the_log(servers: RedisServers, command: str) -> None:
    """Otherwise a leader with a slower clock would bring it back."""
    wire, leader = servers.connect(), servers.nodes.lead()
    wire.call("SET k v PX 20")
    leader.clock.advance_ns(30_000_000)
    assert 0 == wire.call(script("return redis.call('exists', KEYS[1])", "k", command=command))
    entry = leader.replica().machine.table.stored(b"k", namespace_of(servers))
    assert entry is None or entry.expiry_ms <= leader.replica().machine.clock_ms


@pytest.mark.slow
@pytest.mark.parametrize("command", ["EVAL", "EVAL_RO"])
def test_a_script_that_reads_a_key_renews_its_sliding_ttl(servers: RedisServers, command: str) -> None:
    """It sees the renewed TTL, too."""
    leader, namespace = servers.nodes.lead(), namespace_of(servers)
    servers.nodes.ask(leader, Put(b"k", b"v", ttl_ms=1000, ttl_kind=TtlKind.SLIDING, namespace=namespace))
    servers.nodes.tick(5)
    assert 1000 == servers.connect().call(script("return redis.call('pttl', KEYS[1])", "k", command=command))
    assert 1000 == servers.nodes.ask(leader, TimeToLive(b"k", namespace)).result.entry.ttl_ms


def test_a_full_shard_refuses_only_the_calls_of_a_batch_that_add_data(servers: RedisServers) -> None:
    """The batch is refused as a whole, and its calls then run one by one."""
    servers.connect().call("SET {t}old 1")
    servers.nodes.lead().replica().space.local_refusal = "the state is full"
    calls = [script(COUNT, "{t}new")], [script("return redis.call('del', KEYS[1])", "{t}old")]
    assert ["OOM the state is full", 1] == servers.together(*calls)


def test_a_delete_does_not_take_an_overwrite_of_its_batch_onto_a_full_shard(servers: RedisServers) -> None:
    """The hash keeps its size, so only the command tells that the commit may add data."""
    servers.connect().pipeline("HSET {t}h f 1", "HSET {t}old f 1")
    servers.nodes.lead().replica().space.local_refusal = "the state is full"
    assert ["OOM the state is full", 1] == servers.together(["HSET {t}h f 2"], ["HDEL {t}old f"])


@pytest.mark.slow
def test_a_quota_refuses_only_the_call_that_exceeds_it() -> None:
    """The calls around it commit, and see nothing of it."""
    servers = RedisServers(settings=replace(LONG_DEADLINE, database_bytes_max=100_000))
    servers.connect().call(script(COUNT, "session"))
    large = script("redis.call('incr', KEYS[1]) redis.call('set', '{n}large', ('x'):rep(200000))", "n")
    first, refused, second = servers.together([INCR], [large], [INCR])
    assert (1, "OOM", 2) == (first, refused.split()[0], second)


@pytest.mark.slow
def test_calls_that_fit_the_limits_alone_succeed_together() -> None:
    """Their common commit would exceed `limits.transaction_bytes_max`."""
    servers = RedisServers(limits=LimitsSection(transaction_bytes_max=50_000))
    servers.connect().call(script(COUNT, "session"))
    assert [1, 1] == servers.together(*[[script(SET % "('x'):rep(30000)", key)] for key in ("{t}a", "{t}b")])


def test_a_key_that_an_earlier_call_has_read_counts_against_the_limits_of_a_later_one() -> None:
    """So a call is refused in a batch exactly if it is refused alone."""
    servers = RedisServers(limits=LimitsSection(redis_call_bytes_max=100_000))
    servers.connect().pipeline([b"SET", b"{t}a", bytes(60_000)], [b"SET", b"{t}b", bytes(60_000)], INCR)
    source = "for _, key in ipairs(KEYS) do redis.call('strlen', key) end return 1"
    alone, refused = servers.together([script(source, "{t}a")], [script(source, "{t}a", "{t}b")])
    assert (1, True) == (alone, "limits.redis_call_bytes_max" in refused)


@pytest.mark.slow
def test_the_calls_of_a_batch_count_once_when_its_leader_dies(servers: RedisServers) -> None:
    """No response leaves the leader, and the next one has the reply of each call."""
    leader = servers.nodes.lead()
    servers.nodes.lose_answers = lambda call: call.target == leader.node
    wires = servers.send_together(*[[INCR]] * 5)
    leader.crash()
    assert [1, 2, 3, 4, 5] == [wire.replies(1)[0] for wire in wires]
    assert b"5" == wires[0].call("GET n")


@pytest.mark.slow
def test_a_late_first_attempt_does_not_spoil_the_batch_that_it_joins(servers: RedisServers) -> None:
    """Its retry has committed long ago, so the others must not see its write."""
    nodes, wire = servers.nodes, servers.connect()
    nodes.hold_calls = lambda call: call.kind == LEADER_CALL.number and not nodes.held
    assert 1 == wire.call(INCR)
    wires = servers.send_together([INCR], [INCR], late=[nodes.held[0]])
    assert [2, 3] == [each.replies(1)[0] for each in wires]


@pytest.mark.slow
@pytest.mark.parametrize("command", ["EVAL", "EVAL_RO"])
def test_a_deposed_leader_answers_no_script_from_its_own_state(command: str) -> None:
    """It still takes itself for the leader, and the script changes nothing."""
    servers = RedisServers(settings=RedisSection(deadline_ms=500))
    old = servers.nodes.lead()
    wire = servers.connect(old)
    read = script("return redis.call('get', KEYS[1])", "k", command=command)
    assert (b"OK", b"old") == (wire.call("SET k old"), wire.call(read))
    servers.nodes.isolate(old)
    assert wire.times_out(read)


@pytest.mark.slow
def test_damage_that_a_script_reads_starts_a_rebuild(servers: RedisServers) -> None:
    """The script gets the true value from the next leader."""
    wire, leader = servers.connect(), servers.nodes.lead()
    wire.call("SET n 41")
    damaged = leader.replica().machine
    (key,) = [key for key in damaged.table.records.active if key == data_prefix(namespace_of(servers)) + b"n"]
    damaged.table.records.active[key] = damaged.table.records.active[key].replace(b"41", b"77")
    assert 42 == wire.call(INCR)
    assert leader.replica().machine is not damaged


def test_the_hot_keys_count_each_script_of_a_batch_and_calls_that_only_read(servers: RedisServers) -> None:
    """Neither reaches the node as one request for each key."""
    executor = servers.by_node[servers.nodes.lead()]._executor
    sampler = KeySampler(executor._env.submitter, random.Random(1))
    executor._env.submitter = sampler
    servers.forward_all_reads()
    servers.together(*[[INCR]] * 5, *[["STRLEN read"]] * 3)
    assert {b"n": 5, b"read": 3} == {key: count for (_, key), count in sampler.end_window()[1].items()}


def test_a_call_sees_the_default_ttl_of_a_key_that_an_earlier_one_has_created(servers: RedisServers) -> None:
    """The commit would give the key that TTL only later."""
    for node in servers.nodes:
        node.replica().machine.namespaces.default_ttls_ms[namespace_of(servers)] = 9000
    assert [1, 9] == servers.together([INCR], [script("return redis.call('ttl', KEYS[1])", "n")])


def batch_of(servers: RedisServers, *retries: bool) -> CallBatch:
    """Returns an empty batch whose queue has one call for each of `retries`, which says whether that call is a retry."""
    env = servers.by_node[servers.nodes.lead()].env
    call = LeaderCall(SHARD, Slot(0), 0, 0, 2, False, SessionStamp(1, 1, 1), [], [], 0)
    queue = LeaderCallQueue(call)
    queue.calls.extend(RunningCall(env, replace(call, is_retry=each), lambda _: None) for each in retries)
    return CallBatch(queue)


def test_a_retry_shares_its_batch_with_no_call_before_or_behind_it(servers: RedisServers) -> None:
    """Only the log knows whether its earlier attempt has committed, so no other call may see its writes."""
    batch, sizes = batch_of(servers, False, False, True, False), []
    while batch.queue.calls:
        batch.take_calls()
        sizes.append(len(batch.unfinished))
        batch.unfinished.clear()
    assert [2, 1, 1] == sizes


def test_the_retry_of_a_woken_client_stays_out_of_the_batch_that_woke_it(servers: RedisServers) -> None:
    """Its earlier attempt may have popped an element already."""
    batch = batch_of(servers, True, False)
    retry, fresh = batch.queue.calls
    retry.call.waiter, fresh.call.waiter = 1, 2
    batch.handoff.woken = {(0, 1): False, (0, 2): False}
    batch.take_attempts()
    assert ([fresh], [retry]) == (list(batch.unfinished), list(batch.queue.calls))


def test_a_batch_whose_commit_may_have_taken_effect_is_not_run_call_by_call(servers: RedisServers) -> None:
    """Its calls would not count as retries, and so could reply from a state that has their own writes."""
    batch, reruns = batch_of(servers, False, False), servers.by_node[servers.nodes.lead()]._executor._reruns
    batch.take_calls()
    errors = OutcomeUnknown("the commit is overdue"), StorageFull("the state is full")
    assert [False, True] == [reruns.maybe_rerun_alone(batch, error) for error in errors]


def test_postponed_calls_keep_their_order(servers: RedisServers) -> None:
    """They return to the queue before the calls that the batch has not taken."""
    batch = batch_of(servers, False, False, True)
    arrived = list(batch.queue.calls)
    batch.take_calls()
    batch.postpone_unfinished()
    assert arrived == list(batch.queue.calls)


@pytest.mark.slow
def test_keys_that_are_only_read_fill_a_batch_too(servers: RedisServers) -> None:
    """Every replica compares them in one step, so the call behind them gets a commit of its own."""
    many = " ".join(f"{{n}}{number}" for number in range(BATCH_KEYS))
    assert [[0, 1], 2] == servers.together(["MULTI", f"EXISTS {many}", "INCR n", "EXEC"], [INCR])
    assert 2 == servers.nodes.lead().replica().machine.table.get(b"n", namespace_of(servers)).version
