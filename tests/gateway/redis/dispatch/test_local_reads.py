"""Read-only commands run at the replica of the client's node, and are still linearizable."""

import random
from collections import deque
from collections.abc import Callable
from dataclasses import replace

import pytest

from raftcache.config.settings import RedisSection
from raftcache.gateway.redis.rpcs import LEADER_CALL
from raftcache.redis.execution.scheduler import TURN_BYTES_MAX
from raftcache.redis.runtime.pacing import COMMANDS_PER_CLOCK_READ
from raftcache.shard.request import Consistency
from raftcache.shard.routing.hot_keys import KeySampler
from raftcache.shard.rpc.messages import FORWARD
from raftcache.statemachine.model.slots import slot_of
from raftcache.statemachine.model.ttl import TtlKind
from raftcache.statemachine.operations import Put
from tests.framework.gateway.redis_servers import BOTH_KINDS, RedisServers, SecuredServers, Wire, Words, opened, script
from tests.framework.gateway.tracking import CachingWire
from tests.framework.nodes.cluster import InProcessNode, paused
from tests.framework.nodes.replica_state import cold_pages
from tests.simulation.zoo import broken

FIELDS = " ".join(f"f{number}" for number in range(600))
READS: list[list[Words]] = [
    ["GET k", "TTL k", "EXISTS k none", "STRLEN k", "GET h", "HGET k f", "GETRANGE k x y"],
    ["HGET h f", "HGETALL h", "TYPE h", "MEMORY USAGE h", "LRANGE l 0 -1", "SORT_RO l", "XREAD STREAMS none 0"],
    ["MGET k h none", f"MGET {FIELDS}", f"HMGET h {FIELDS}"],
    ["MULTI", "HLEN h", "HGET h f", "EXEC"],
    ["WATCH k", "UNWATCH"],
    [script("return redis.call('hget', KEYS[1], 'f')", "h", command="EVAL_RO")],
]


def at_follower(**options: object) -> tuple[RedisServers, InProcessNode, Wire]:
    """Returns a cluster with a few keys, a follower, and a client of it."""
    servers = RedisServers(**options)
    follower = next(node for node in servers.nodes if not node.leads())
    wire = servers.connect(follower)
    wire.pipeline("SET k v", "HSET h f old", "RPUSH l 2 1")
    return servers, follower, wire


def requests_to_leader(servers: RedisServers) -> list[object]:
    """Returns a list that collects the commands and operations that nodes send to each other from now on."""
    calls: list[object] = []
    servers.nodes.hold_calls = lambda call: (
        call.kind in (LEADER_CALL.number, FORWARD.number) and bool(calls.append(call))
    )
    return calls


@pytest.mark.slow
@BOTH_KINDS
@pytest.mark.parametrize("turn_us", [0, 10_000])
def test_a_follower_replies_as_the_leader_does_and_sends_it_no_command(kind: str, turn_us: int) -> None:
    """That includes errors, long reads and scripts, also if the time budget ends after every step."""
    servers, _, wire = at_follower(kind=kind, settings=RedisSection(turn_us=turn_us))
    calls = requests_to_leader(servers)
    replies = [wire.pipeline(*commands) for commands in READS]
    assert ([], 0) == (calls, wire.connection.client.env.gateway.in_flight.total)
    servers.forward_all_reads()
    assert [wire.pipeline(*commands) for commands in READS] == replies
    assert calls


@pytest.mark.slow
@BOTH_KINDS
def test_the_reads_of_a_turn_share_one_request_and_each_counts(kind: str) -> None:
    """Hot keys, the load of the replica and of its slots, and hits and misses see every read."""
    servers, follower, _ = at_follower(kind=kind)
    server, replica, counts = servers.by_node[follower], follower.replica(), follower.engine.pending.read_counts
    sampler = KeySampler(server.env.gateway.node, random.Random(1))
    server.env.gateway = replace(server.env.gateway, node=sampler)
    received, served = replica.requests_received, counts.by_follower
    for _ in range(60):
        servers.connect(follower).send("GET k", "HGET h f", "GET none")
    follower.run_alone()
    assert 1 == len(follower.engine.pending)
    servers.nodes.run()
    assert {b"k": 60, b"h": 60, b"none": 60} == {key: count for (_, key), count in sampler.end_window()[1].items()}
    assert (180, 180) == (replica.requests_received - received, counts.by_follower - served)
    assert (120, 60) == (server.env.stats.hits, server.env.stats.misses)
    assert (kind == "sharded") == bool({slot_of(b"h"), slot_of(b"none")} & set(replica.slot_sampler.samples()))


def test_a_read_joins_no_read_index_that_was_requested_before_it() -> None:
    """The response for the first read is on its way while a write is acknowledged and a second read arrives."""
    servers, follower, first = at_follower()
    nodes, leader, second = servers.nodes, servers.nodes.lead(), servers.connect(follower)
    servers.tick()
    first.send("HGET h f")
    follower.run_alone()
    nodes.deliver_mail()
    leader.run_alone()
    delayed = list(nodes.mail)
    nodes.mail.clear()
    nodes.cut(leader, follower)
    assert 0 == servers.connect(leader).call("HSET h f new")
    nodes.heal()
    second.send("HGET h f")
    follower.run_alone()
    nodes.mail.extendleft(delayed)
    assert [b"old", b"new"] == first.replies(1) + second.replies(1)


@pytest.mark.interpreted
def test_a_build_that_reuses_a_read_index_is_caught() -> None:
    """The simulator seldom delays a response for long enough."""
    with broken("local_read_reuses_index"), pytest.raises(AssertionError, match="new"):
        test_a_read_joins_no_read_index_that_was_requested_before_it()


@pytest.mark.slow
def test_a_follower_goes_on_serving_when_a_round_trip_is_longer_than_a_tick() -> None:
    """A round trip takes a tick and a half, so every other read waits through two ticks."""
    servers, follower, wire = at_follower()
    nodes, in_transit, sent = servers.nodes, [[], []], 0
    for step in range(1, 120):
        if len(wire._replies) == sent:
            wire.send("HGET h f")
            sent += 1
        for node in nodes:
            node.run_alone()
            node.clock.advance_ns(nodes.settings.raft.tick_ns // 4)
            if step % 4 == 0:
                node.engine.tick()
        in_transit.append(list(nodes.mail))
        nodes.mail = deque(in_transit.pop(0))
        nodes.deliver_mail()
    assert (0, [b"old"] * 15) == (follower.engine.pending.read_counts.redirected, wire._replies[:15])


def test_a_follower_that_has_not_applied_the_read_index_does_not_serve() -> None:
    """It gets no entries, and so the leader responds to its request in its place."""
    servers, follower, wire = at_follower()
    servers.tick()
    follower.take = lambda *_: None
    assert 0 == servers.connect(servers.nodes.lead()).call("HSET h f new")
    assert (b"new", 1) == (wire.call("HGET h f"), follower.engine.pending.read_counts.redirected)


@pytest.mark.interpreted
def test_a_build_that_reads_ahead_of_apply_is_caught() -> None:
    """The simulator needs several long seeds for it."""
    with broken("local_read_ahead_of_apply"), pytest.raises(AssertionError, match="old"):
        test_a_follower_that_has_not_applied_the_read_index_does_not_serve()


@pytest.mark.slow
@pytest.mark.parametrize("read", ["GET k", "HGET h f", f"HMGET h f {FIELDS}"], ids=lambda read: read[:5])
def test_expiry_follows_the_leaders_clock_and_is_logged_before_it_is_seen(read: str) -> None:
    """The follower's clock does not matter, and no later leader can bring the key back."""
    servers, follower, wire = at_follower()
    wire.pipeline("PEXPIRE k 50", "PEXPIRE h 50")
    leader, alive, calls = servers.nodes.lead(), wire.call(read), requests_to_leader(servers)
    follower.clock.advance_ns(60_000_000)
    assert (alive, []) == (wire.call(read), calls)
    wire.pipeline("PEXPIRE k 50", "PEXPIRE h 50")
    logged_ms = leader.replica().machine.clock_ms
    leader.clock.advance_ns(60_000_000)
    assert alive != wire.call(read)
    assert leader.replica().machine.clock_ms >= logged_ms + 50


@pytest.mark.slow
@pytest.mark.parametrize(("read", "renews"), [("GET s", True), ("STRLEN s", True), ("EXISTS s", False)])
def test_a_read_at_a_follower_renews_a_sliding_ttl(read: str, renews: bool) -> None:
    """Only the leader can log the renewal."""
    servers, follower, wire = at_follower()
    namespace = servers.by_node[follower].services.databases.number_of("redis-0")
    put = Put(b"s", b"v", ttl_ms=1000, ttl_kind=TtlKind.SLIDING, namespace=namespace)
    servers.nodes.ask(follower, put)
    servers.nodes.run()
    servers.nodes.tick(5)
    assert wire.call(read)
    assert (1000 if renews else 500) == wire.call("PTTL s")


def test_the_time_of_day_is_the_leaders() -> None:
    """A follower has not compared its clock with the others."""
    servers, _, wire = at_follower()
    wire.call("EXPIREAT k 1800000000")
    assert [b"v", 1_800_000_000, b"old"] == wire.pipeline("GET k", "EXPIRETIME k", "HGET h f")
    now = script("return redis.call('time')[1]", "k", command="EVAL_RO")
    assert servers.connect(servers.nodes.lead()).call(now) == wire.call(now)


def test_clients_that_share_a_view_keep_their_protocols() -> None:
    """One speaks RESP2 and one RESP3."""
    servers, follower, old = at_follower()
    new = servers.connect(follower)
    new.call("HELLO 3")
    for wire in (old, new):
        wire.send("HGETALL h")
    assert [[b"f", b"old"], {b"f": b"old"}] == old.replies(1) + new.replies(1)


@pytest.mark.slow
@pytest.mark.parametrize("last", ["GET k", "GETRANGE k 0 -1"], ids=["direct", "ordinary"])
def test_a_turn_produces_a_bounded_amount_of_replies(last: str) -> None:
    """A pipeline of large values is served in parts, in order, and behind one read index. Its last command decides
    which path it takes.
    """
    servers, follower, wire = at_follower(kind="pinned")
    value, stats = bytes(1 << 20), servers.by_node[follower].env.stats
    wire.call([b"SET", b"large", value])
    received, most = follower.replica().requests_received, 0
    wire.send(*["GET large"] * 40, last)
    for _ in range(1000):
        before = stats.hits
        for node in servers.nodes:
            node.scheduler.step()
        servers.nodes.deliver_mail()
        most = max(most, stats.hits - before)
    assert (TURN_BYTES_MAX // len(value), [value] * 40 + [b"v"]) == (most, wire.replies(41))
    assert 41 == follower.replica().requests_received - received


@pytest.mark.slow
def test_cold_reads_of_a_merged_request_wait_for_the_disk_together() -> None:
    """STRLEN keeps the pipeline off the direct path."""
    servers, follower, wire = at_follower(kind="pinned")
    keys = [f"cold{number}" for number in range(100)]
    wire.pipeline(*[["SET", key, "x" * 3000] for key in keys])
    with cold_pages(servers.nodes):
        waits = follower.page_cache.waits
        assert [b"x" * 3000] * 100 + [1] == wire.pipeline(*[f"GET {key}" for key in keys], "STRLEN k")
        assert follower.page_cache.waits - waits < 20


@pytest.mark.slow
def test_readonly_alone_keeps_reads_linearizable() -> None:
    """A follower serves them, and sends the client elsewhere once it is cut off."""
    servers, follower, _ = at_follower()
    wire, writer, *_ = opened(servers, follower, servers.nodes.lead())
    wire.call("READONLY")
    writer.call("HSET h f new")
    assert [b"new", "ERR syntax error"] == wire.pipeline("HGET h f", "READONLY x")
    servers.nodes.isolate(follower)
    servers.until(servers.by_node[follower].services.topology.is_down)
    assert wire.call("GET k").startswith("CLUSTERDOWN")


@pytest.mark.slow
def test_after_readonly_stale_a_replica_serves_collections_without_its_leader() -> None:
    """The reply is stale."""
    servers, follower, _ = at_follower()
    (wire,) = opened(servers, follower)
    assert [b"old", b"OK"] == wire.pipeline("HGET h f", "READONLY STALE")
    servers.nodes.isolate(follower)
    servers.connect(servers.nodes.lead()).call("HSET h f new")
    assert [b"old", b"v", None] == wire.pipeline("HGET h f", "GET k", "GET none")
    follower.replica().staleness.caught_up_ns = None
    assert (b"v", True) == (wire.call("GET k"), wire.times_out("GET none"))


@pytest.mark.slow
def test_after_readonly_stale_a_transaction_under_watch_reads_the_current_state() -> None:
    """The follower has not heard that the last write is committed."""
    servers, follower, _ = at_follower()
    (wire,), writer = opened(servers, follower), servers.connect(servers.nodes.lead())
    wire.call("READONLY STALE")
    writer.call("HSET h f new")
    replies = wire.pipeline("HGET h f", "WATCH h", "HGET h f", "MULTI", "HLEN h", "EXEC")
    assert (b"old", b"new", [1]) == (replies[0], replies[2], replies[-1])


@pytest.mark.slow
@pytest.mark.parametrize("read", [["GET"], ["EVAL_RO", "return #redis.call('get', KEYS[1])", "1"]], ids=lambda r: r[0])
def test_a_read_at_a_follower_saves_its_key_from_the_next_eviction(read: list[str]) -> None:
    """The leader hears of the read although no tick passes."""
    servers = RedisServers(kind="pinned")
    wire, writer = servers.connect(), servers.connect(servers.nodes.lead())
    writer.call("CONFIG SET maxmemory 1mb maxmemory-policy allkeys-lru")
    servers.nodes.tick(30)
    for number in range(40):
        writer.call([b"SET", b"k%02d" % number, bytes(50_000)])
    oldest, second = sorted(writer.call("KEYS *"))[:2]
    assert wire.call([*map(str.encode, read), oldest])
    writer.pipeline(*[[b"SET", b"new%d" % number, bytes(50_000)] for number in range(4)])
    assert [1, 0] == writer.pipeline([b"EXISTS", oldest], [b"EXISTS", second])


@pytest.mark.slow
def test_a_new_read_does_not_get_the_read_index_of_its_pipeline() -> None:
    """A write is acknowledged, and the read arrives, while the pipeline is half served."""
    servers, follower, wire = at_follower(kind="pinned", settings=RedisSection(turn_us=0))
    nodes, writer = servers.nodes, servers.connect(servers.nodes.lead())
    wire.send(*["HGETALL h"] * 7)
    with paused(follower, lambda: bool(wire._replies)):
        nodes.run()
        nodes.isolate(follower)
        assert (0, [[b"f", b"old"]]) == (writer.call("HSET h f new"), wire._replies)
    nodes.heal()
    wire.send("HGET h f")
    assert b"new" == wire.replies(8)[-1]


@pytest.mark.slow
def test_a_turn_without_time_serves_few_small_reads() -> None:
    """The clock is read only now and then, but often enough."""
    servers, follower, wire = at_follower(kind="pinned", settings=RedisSection(turn_us=0))
    stats, most = servers.by_node[follower].env.stats, 0
    wire.send(*["GET k"] * 50)
    follower.run_alone()
    for _ in range(100):
        before = stats.hits
        for node in servers.nodes:
            node.scheduler.step()
        servers.nodes.deliver_mail()
        most = max(most, stats.hits - before)
    assert (COMMANDS_PER_CLOCK_READ, 50) == (most, stats.hits)


@pytest.mark.slow
@pytest.mark.interpreted
@pytest.mark.parametrize(
    ("bug", "test", "failure"),
    [
        ("pipeline_shares_old_index", test_a_new_read_does_not_get_the_read_index_of_its_pipeline, "b'new' == b'old'"),
        ("cheap_reads_ignore_time", test_a_turn_without_time_serves_few_small_reads, f"{COMMANDS_PER_CLOCK_READ} != "),
    ],
)
def test_a_build_that_hurries_a_pipeline_is_caught(bug: str, test: Callable[[], None], failure: str) -> None:
    """Each of the two tests above fails for its broken build."""
    with broken(bug), pytest.raises(AssertionError, match=failure):
        test()


@pytest.mark.slow
def test_a_stale_read_makes_no_other_read_of_its_turn_stale() -> None:
    """The follower has not heard that the last write is committed."""
    servers, follower, fresh = at_follower()
    (stale,) = opened(servers, follower)
    stale.call("READONLY STALE")
    servers.connect(servers.nodes.lead()).call("HSET h f new")
    for wire in (stale, fresh):
        wire.send("HGET h f")
    assert [b"old", b"new"] == stale.replies(1) + fresh.replies(1)


@pytest.mark.slow
@BOTH_KINDS
def test_reads_of_two_databases_share_no_view(kind: str) -> None:
    """They name the same key in the same turn."""
    servers, follower, first = at_follower(kind=kind)
    second = servers.connect(follower)
    second.pipeline("SELECT 1", "HSET h f other")
    for wire in (first, second):
        wire.send("HGET h f", "HVALS h")
    assert [b"old", [b"old"], b"other", [b"other"]] == first.replies(2) + second.replies(2)


def test_clients_that_share_a_view_keep_their_rights() -> None:
    """A key that one user has just read is still refused to another, also in a pipeline and in a script."""
    servers = SecuredServers(3)
    ada, bob = servers.signed_in("ada", "admin"), servers.signed_in("bob")
    ada.pipeline("SET k v", "HSET h f v")
    for wire in (ada, bob):
        wire.send("GET k", "GET k", "HGET h f", *READS[-1])
    assert ([b"v"] * 4, ["NOPERM"] * 4) == (ada.replies(4), [reply[:6] for reply in bob.replies(4)])


@pytest.mark.slow
def test_a_tracking_client_gets_the_ttl_of_its_own_key() -> None:
    """Another client has read a key with a shorter TTL in the same turn."""
    servers, follower, other = at_follower(kind="pinned")
    other.call("PEXPIRE l 900")
    reader = CachingWire(servers.connect(follower))
    reader.call("GET k")
    other.send("LLEN l")
    assert (b"old", [2], []) == (reader.call("HGET h f"), other.replies(1), reader.take(12))


@pytest.mark.slow
@BOTH_KINDS
def test_reads_wait_while_their_client_is_far_behind_with_reading(kind: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise the replies of a pipeline of large values would pile up until the node closes the connection."""
    servers, follower, wire = at_follower(kind=kind)
    with monkeypatch.context() as patch:
        patch.setattr(wire, "get_write_buffer_size", lambda: servers.limits.in_flight_bytes_max // 4)
        wire.received.clear()
        wire.send("GET k", "HLEN h")
        assert (b"v", b"") == (servers.connect(follower).call("GET k"), wire.received)
    assert [b"v", 1] == wire.replies(2)


@pytest.mark.parametrize("command", ["READONLY", "READWRITE"])
def test_stale_reads_end_with_the_next_choice(command: str) -> None:
    """Otherwise a follower or a deposed leader would continue to serve old values."""
    servers = RedisServers(1)
    (wire,) = opened(servers, servers.nodes[1])
    assert [b"OK"] * 2 == wire.pipeline("READONLY STALE", command)
    assert Consistency.LINEARIZABLE is wire.connection.client.consistency
