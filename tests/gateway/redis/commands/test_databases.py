"""Databases, flushes, swaps and scans."""

import random
from collections.abc import Callable
from itertools import count
from unittest.mock import Mock

import pytest

from raftcache.auth.table import AuthTable
from raftcache.catalog.namespaces import NamespaceChange
from raftcache.config.settings import RedisSection
from raftcache.errors import NamespaceNotFound, OutcomeUnknown
from raftcache.gateway.redis.rpcs import LEADER_CALL
from raftcache.gateway.redis.state.pubsub.notifications import QUEUED_BYTES_MAX
from raftcache.model.ids import ShardId
from raftcache.shard.rpc.messages import FORWARD, NAMESPACE_USAGE, ChangeAuthor
from raftcache.shard.watch.watcher import WatchFilter
from raftcache.statemachine.model.ttl import FOREVER
from raftcache.statemachine.tables.keys import KeyTable
from raftcache.statemachine.tables.quotas import over_quota
from tests.framework.gateway.redis_servers import BOTH_KINDS, RedisServers, SlowScripts, Wire, script
from tests.framework.nodes.cluster import administer


def fill(wire: Wire, count: int, prefix: str = "k") -> list[bytes]:
    keys = sorted(f"{prefix}{number}".encode() for number in range(count))
    assert b"OK" == wire.call([b"MSET", *[word for key in keys for word in (key, b"v")]])
    return keys


def tables(servers: RedisServers) -> list[KeyTable]:
    replicas = [each for node in servers.nodes for each in node.server.engine.replicas.values()]
    return [each.machine.table for each in replicas if each.shard]


@pytest.mark.slow
@BOTH_KINDS
def test_databases_are_separate_and_a_flush_frees_their_space(kind: str) -> None:
    """No key remains under the old namespace numbers."""
    servers = RedisServers(shards=2, kind=kind)
    wire = servers.connect()
    fill(wire, 20)
    assert [0, None] == wire.pipeline("SELECT 3", "DBSIZE", "RANDOMKEY")[1:]
    assert b"a" == wire.pipeline("SET a 1 EX 900", "RANDOMKEY")[1]
    assert [b"db0:keys=20,expires=0,avg_ttl=0", b"db3:keys=1,expires=1,avg_ttl=0"] == wire.call(
        "INFO keyspace"
    ).split()[2:]
    assert [b"OK", 0, b"OK", 20, b"OK", 0] == wire.pipeline(
        "FLUSHDB", "DBSIZE", "SELECT 0", "DBSIZE", "FLUSHALL", "DBSIZE"
    )
    servers.until(lambda: not any(table.usage for table in tables(servers)))


@pytest.mark.slow
def test_no_database_is_created_or_flushed_during_a_restore() -> None:
    """Either would give a namespace another kind or slot than it has in the backup."""
    servers = RedisServers(settings=RedisSection(deadline_ms=500))
    wire, node = servers.connect(), servers.nodes.lead()
    wire.call("GET k")
    administer(servers.nodes, node.administration.backups.begin_restore(1, revision=1, saved_ms=0, auth=AuthTable()))
    before = node.engine.metadata.namespaces
    assert wire.times_out("FLUSHDB")
    wire = servers.connect()
    wire.call("SELECT 3")
    assert wire.times_out("GET k")
    assert before == node.engine.metadata.namespaces


@pytest.mark.slow
@BOTH_KINDS
def test_config_set_gives_the_selected_database_a_quota_and_a_policy(kind: str) -> None:
    """Each change holds for the next command. A new database has neither, and is created if it is missing."""
    wire = RedisServers(shards=2, kind=kind).connect()
    assert [b"maxmemory", b"0", b"maxmemory-policy", b"noeviction"] == wire.call("CONFIG GET maxmemory*")
    assert [b"OK", b"OK"] == wire.pipeline("SELECT 5", "CONFIG SET maxmemory 10kb")
    writes = [f"SET {number} {'v' * 1000}" for number in range(20)]
    replies = wire.pipeline(*writes)
    assert (b"OK", "OOM", True) == (replies[0], replies[-1].split()[0], "CONFIG SET maxmemory" in replies[-1])
    assert [b"OK"] * 21 == wire.pipeline("CONFIG SET maxmemory-policy allkeys-random", *writes)
    wire.servers.until(lambda: wire.call("DBSIZE") < 10)
    assert {b"maxmemory:10240", b"maxmemory_policy:allkeys-lfu"} <= set(wire.call("INFO memory").split())
    assert [b"OK"] * 21 == wire.pipeline("CONFIG SET maxmemory 0 maxmemory-policy volatile-lru", *writes)
    assert [20, [b"maxmemory-policy", b"volatile-lru"]] == wire.pipeline("DBSIZE", "CONFIG GET maxmemory-policy")
    assert [b"maxmemory-policy", b"noeviction"] == wire.pipeline("SELECT 0", "CONFIG GET maxmemory-policy")[1]


@pytest.mark.slow
def test_a_database_evicts_also_after_a_flush() -> None:
    """No write is refused."""
    servers = RedisServers(settings=RedisSection(database_bytes_max=10_000))
    wire = servers.connect()
    wire.call("FLUSHDB")
    assert [b"OK"] * 30 == [wire.call(f"SET {number} {'v' * 1000}") for number in range(30)]
    servers.until(lambda: 0 < wire.call("DBSIZE") < 10)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("command", "reply"), [("GET k1", None), ("STRLEN k1", 0), ("MSET a 1 b 1", b"OK"), ("KEYS *", [])]
)
def test_a_node_that_missed_a_flush_serves_the_new_database(command: str, reply: object) -> None:
    """The node was cut off, and still has the old namespace number."""
    servers = RedisServers(4)
    late = next(node for node in servers.nodes if 0 not in node.server.engine.replicas)
    wire = servers.connect(next(node for node in servers.nodes if node is not late))
    fill(wire, 5)
    servers.nodes.isolate(late)
    assert b"OK" == wire.call("FLUSHDB")
    assert servers.by_node[late].services.databases.existing() != wire.connection.client.services.databases.existing()
    servers.nodes.heal()
    assert reply == servers.connect(late).call(command)
    assert (2 if reply == b"OK" else 0) == wire.call("DBSIZE")


@pytest.mark.slow
def test_a_flush_that_has_not_reached_the_shards_gets_no_reply() -> None:
    """A change of the cluster metadata alone is not enough for the reply OK."""
    servers = RedisServers(shards=3, settings=RedisSection(deadline_ms=4_000))
    assert len({servers.nodes.lead(ShardId(shard)) for shard in range(4)}) > 1
    servers.nodes.lose_answers = lambda call: call.kind == NAMESPACE_USAGE.number
    for node in servers.nodes:
        node.engine.topology.namespace_sync._update_leaders = lambda replicas: None
    assert servers.connect().times_out("FLUSHDB")


@pytest.mark.slow
def test_without_a_majority_a_flush_times_out_and_info_works() -> None:
    """The flush does not happen later."""
    servers = RedisServers(settings=RedisSection(deadline_ms=4_000))
    node = servers.nodes.lead()
    wire = servers.connect(node)
    fill(wire, 1)
    servers.nodes.isolate(node)
    assert b"loading:0" in wire.call("INFO")
    assert wire.times_out("FLUSHDB")
    servers.nodes.heal()
    for _ in range(30):
        servers.tick()
    assert 1 == servers.connect().call("DBSIZE")


@pytest.mark.slow
@BOTH_KINDS
def test_a_scan_survives_other_nodes_writes_and_a_dead_leader(kind: str) -> None:
    """Each key that stays comes exactly once. A shard has more keys than one read collects."""
    servers = RedisServers(shards=2, kind=kind)
    leader = servers.nodes.lead()
    wires = [servers.connect(node) for node in servers.nodes if node is not leader]
    keys = fill(wires[0], 2200) + fill(wires[0], 200, "k{tag}")
    assert sorted(keys) == sorted(wires[0].call("KEYS k*"))
    cursor, found = b"0", []
    for turn in range(100):
        wire = wires[turn % 2]
        cursor, page = wire.call([b"SCAN", cursor, b"MATCH", b"k*", b"COUNT", b"90"])
        found += page
        assert int(cursor) < 2**53
        if cursor == b"0":
            break
        wire.pipeline(f"SET other{turn} v", f"DEL other{turn - 1}", [b"DEL", page[0]])
        if turn == 1:
            leader.crash()
    assert sorted(keys) == sorted(found)
    assert [0, 0] == [wire.connection.client.held_bytes for wire in wires]


@pytest.mark.slow
def test_a_costly_pattern_gets_small_pages() -> None:
    """Matching a full page of long keys would take most of a second."""
    wire = RedisServers().connect()
    fill(wire, 300)
    assert [b"0", []] == wire.call("SCAN 0 COUNT 1000 MATCH *x*")
    assert b"0" != wire.call(f"SCAN 0 COUNT 1000 MATCH *{'[ab]' * 250}*")[0]


def two_databases(servers: RedisServers) -> tuple[Wire, Wire]:
    """Returns clients of the databases 0 and 1, in which `k` is `zero` and `one`."""
    zero, one = servers.connect(), servers.connect(servers.nodes.lead())
    assert [b"OK"] * 3 == [zero.call("SET k zero"), *one.pipeline("SELECT 1", "SET k one")]
    return zero, one


@pytest.mark.slow
@BOTH_KINDS
def test_swapdb_exchanges_the_keys_for_all_clients(kind: str) -> None:
    """It wakes blocked clients, aborts a WATCH and invalidates tracked keys. The settings stay."""
    servers = RedisServers(shards=2, kind=kind)
    zero, one = two_databases(servers)
    blocked, watching, tracking = servers.connect(), servers.connect(), servers.connect(servers.nodes.lead())
    one.pipeline("RPUSH jobs a", "CONFIG SET maxmemory 1mb")
    blocked.send("BLPOP jobs 0")
    watching.pipeline("WATCH k", "MULTI", "DEL k")
    tracking.pipeline("HELLO 3", "CLIENT TRACKING ON", "GET k")
    tracking.received.clear()
    assert [b"OK", b"one"] == zero.pipeline("SWAPDB 0 1", "GET k")
    assert [b"zero", [b"maxmemory", b"1048576"]] == one.pipeline("GET k", "CONFIG GET maxmemory")
    assert ([[b"jobs", b"a"]], None) == (blocked.replies(1), watching.call("EXEC"))
    servers.until(lambda: b"invalidate" in tracking.received)
    assert [b"OK", b"OK", 0] == zero.pipeline("SWAPDB 0 0", "SWAPDB 9 0", "DBSIZE")


def test_a_swap_does_not_wait_twice_behind_its_authors_changes() -> None:
    """They always take 7 s, which is longer than the suspension of the databases lasts."""
    servers = RedisServers(1)
    wire, queue = servers.connect(servers.nodes[1]), servers.nodes[1].engine.topology.replicated_metadata._queue
    numbers = count()
    for tick in range(120):
        while len(queue._waiting) < 7:
            queue.add((9, next(numbers)), ChangeAuthor("namespace redis-0"), lambda _: None)
        if not tick:
            wire.send("SWAPDB 0 1")
        servers.tick()
    assert [b"OK"] == wire.unread


def test_swapdb_move_and_copy_say_what_they_cannot_do() -> None:
    """COPY may name the selected database, also in a script and after a queued SELECT."""
    servers = RedisServers(kind="pinned")
    wire, _ = two_databases(servers)
    administer(servers.nodes, servers.nodes.lead().administration.namespaces.create("redis-2", NamespaceChange()))
    in_script = b"return redis.call('copy', 'k', 'b', 'DB', ARGV[1])"
    assert [1, 1] == wire.pipeline("COPY k a DB 0", [b"EVAL", in_script, b"0", b"0"])
    assert [b"OK", 1, b"OK"] == wire.pipeline("MULTI", "SELECT 1", "COPY k a DB 1", "SELECT 0", "EXEC")[-1]
    for command, words in [
        *[(each, "Use DUMP here") for each in ("MOVE k 1", "COPY k c DB 1", [b"EVAL", in_script, b"0", b"1"])],
        *[(each, "DB index is out of range") for each in ("COPY k c DB 16", "SWAPDB 0 16")],
        ("SWAPDB 16 x", "invalid second DB index"),
        ("SWAPDB 0 2", "ERR one database is pinned"),
    ]:
        assert words in wire.call(command)
    assert b"zero" == wire.call("GET k")


@pytest.mark.slow
def test_a_swap_is_refused_while_an_idempotency_key_may_be_retried() -> None:
    """The retry would reach the other namespace, which lacks that key. The databases serve again at once."""
    servers = RedisServers()
    wire, _ = two_databases(servers)
    number = wire.connection.client.services.databases.number_of("redis-1")
    for table in tables(servers):
        table.namespaces.stats[number].retryable_until_ms = table.clock.time_ms + 60_000
    assert "may still retry a write" in wire.call("SWAPDB 0 1")
    assert (set(), b"zero") == (servers.nodes.lead().engine.metadata.namespaces.suspensions(), wire.call("GET k"))


@pytest.mark.slow
def test_a_watch_tells_apart_equal_revisions_of_swapped_databases() -> None:
    """The databases lie in two shards, and their keys have the same revision."""
    servers = RedisServers(shards=2, kind="pinned")
    wire, _ = two_databases(servers)
    numbers = [each.number for each in wire.connection.client.services.databases.existing().values()]
    assert 2 == len({min(servers.nodes[1].engine.topology.namespace_sync.shards_of(number)) for number in numbers})
    assert None is wire.pipeline("WATCH k", "SWAPDB 0 1", "MULTI", "DEL k", "EXEC")[-1]


@pytest.mark.slow
def test_a_key_that_was_read_between_two_swaps_is_invalidated() -> None:
    """The reader's node has not looked at the names in between, and finds the database under its old number again."""
    servers = RedisServers(kind="pinned")
    _, swapping = two_databases(servers)
    tracking = servers.connect()
    tracking.pipeline("HELLO 3", "CLIENT TRACKING ON", "GET other")
    now_ns = servers.nodes[1].clock.monotonic_ns()
    assert (b"OK", b"one", b"OK") == (swapping.call("SWAPDB 0 1"), tracking.call("GET k"), swapping.call("SWAPDB 0 1"))
    assert (now_ns, False) == (servers.nodes[1].clock.monotonic_ns(), b"invalidate" in tracking.received)
    servers.until(lambda: b"invalidate" in tracking.received)


@pytest.mark.slow
@pytest.mark.parametrize("command", ["GET k", "GETRANGE k 0 -1", "GETSET k new"])
def test_a_node_that_missed_a_swap_serves_the_new_database(command: str) -> None:
    """The node was cut off, and still has the old names."""
    servers = RedisServers(4, shards=2)
    late = next(node for node in servers.nodes if 0 not in node.server.engine.replicas)
    two_databases(servers)
    stale = servers.connect(late)
    assert b"zero" == stale.call("GET k")
    servers.nodes.isolate(late)
    assert b"OK" == servers.connect(next(node for node in servers.nodes if node is not late)).call("SWAPDB 0 1")
    servers.nodes.heal()
    assert b"one" == stale.call(command)


@pytest.mark.slow
@pytest.mark.parametrize("command", ["INCR n", "HINCRBY n f 1"])
@pytest.mark.parametrize("has_arrived", [True, False])
def test_a_write_in_doubt_applies_once_across_a_swap(command: str, has_arrived: bool) -> None:
    """Its request or its response is lost, and it is sent again after the swap."""
    servers = RedisServers()
    wire, other = two_databases(servers)
    wire.pipeline(command, "DEL n")
    fault = "lose_answers" if has_arrived else "hold_calls"
    setattr(servers.nodes, fault, lambda call: call.kind in (LEADER_CALL.number, FORWARD.number))
    wire.send(command)
    servers.nodes.run()
    setattr(servers.nodes, fault, lambda call: False)
    assert b"OK" == other.call("SWAPDB 0 1")
    assert ([1], not has_arrived, has_arrived) == (wire.replies(1), wire.call("EXISTS n"), other.call("EXISTS n"))


@pytest.mark.parametrize("is_flushed", [False, True])
def test_a_swap_whose_response_is_lost_applies_once(is_flushed: bool) -> None:
    """After a flush the retry cannot tell, and reports no refusal. New fencing tokens lie above the old ones."""
    servers = RedisServers(1)
    node = servers.nodes[1]
    wire, other, document = servers.connect(node), servers.connect(node), node.engine.topology.replicated_metadata
    other.pipeline("SET k zero", "SELECT 1", "SET k one")
    write, revision, callbacks = document._write, node.replica().machine.revision, []

    def lose_second(old: object, new: object, done: Callable[[object], None]) -> None:
        callbacks.append(done)
        write(old, new, done if len(callbacks) != 2 else lambda _: None)

    document._write = lose_second
    wire.send("SWAPDB 0 1")
    servers.until(lambda: len(callbacks) == 2)
    if is_flushed:
        other.send("FLUSHDB")
        servers.until(lambda: len(callbacks) == 3)
    callbacks[1](OutcomeUnknown("the response was lost"))
    (reply,) = wire.replies(1)
    assert reply.startswith("UNCERTAIN" if is_flushed else b"OK")
    assert (b"one", True) == (wire.call("GET k"), node.engine.metadata.namespaces.token_floor >= revision)


@pytest.mark.slow
@pytest.mark.parametrize("seed", [0, *[pytest.param(seed, marks=pytest.mark.long) for seed in range(1, 30)]])
def test_each_acknowledged_swap_counts_once(seed: int) -> None:
    """Clients of two nodes swap at the same time, while the catalog's responses get lost."""
    servers, draw = RedisServers(shards=2), random.Random(seed)
    zero, _ = two_databases(servers)
    wires, value = [servers.connect(node) for node in servers.nodes], b"zero"
    for _ in range(4):
        servers.nodes.lose_answers = lambda call: call.kind == FORWARD.number and draw.random() < 0.2
        swapping = draw.sample(wires, draw.choice([1, 2]))
        for wire in swapping:
            wire.send("SWAPDB 0 1")
        replies = [wire.replies(1)[0] for wire in swapping]
        servers.nodes.lose_answers = lambda call: False
        before, value = value, zero.call("GET k")
        if replies == [b"OK"] * len(replies):
            assert (len(replies) == 2) == (before == value)
        else:
            assert [b"OK"] == [reply for reply in replies if not str(reply).startswith("UNCERTAIN")]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("command", "source"),
    [("EVAL_RO", "return redis.call('get', 'k')"), ("EVAL", "redis.call('object', redis.call('get', 'k'))")],
)
@pytest.mark.interpreted
def test_a_script_that_outlasts_a_swap_reads_nothing_of_the_other_database(command: str, source: str) -> None:
    """Neither its reply nor its refusal is followed by a commit, which would notice the swap."""
    servers = RedisServers()
    zero, one = two_databases(servers)
    servers.forward_all_reads()
    slow = SlowScripts(servers)
    zero.send(script(source, "k", command=command))
    servers.until(lambda: bool(slow.runs))
    assert [b"OK", b"OK"] == one.pipeline("SWAPDB 0 1", "SET k secret")
    slow.finish()
    zero.replies(1)
    assert (True, False) == (b"one" in zero.received, b"secret" in zero.received)


@pytest.mark.slow
@pytest.mark.parametrize("has_replica", [True, False])
def test_late_keyspace_events_name_the_database_of_their_time(has_replica: bool) -> None:
    """The subscriber's node gets them only after a swap and a flush."""
    servers = RedisServers(3 if has_replica else 4)
    _, one = two_databases(servers)
    node = next(each for each in servers.nodes if (1 in each.engine.replicas) == has_replica and not each.leads())
    subscriber, notifier = servers.connect(node), servers.by_node[node].services.notifier
    subscriber.pipeline("CONFIG SET notify-keyspace-events K$", "PSUBSCRIBE *")
    notifier._queued_bytes += QUEUED_BYTES_MAX
    one.pipeline("SET swapped 1", "SWAPDB 0 1", "SET flushed 1", "FLUSHDB")
    notifier._on_delivered(QUEUED_BYTES_MAX, None)
    assert [b"__keyspace@1__:swapped", b"__keyspace@1__:flushed"] == [each[2] for each in subscriber.replies(2)]


@pytest.mark.slow
def test_a_watcher_ends_before_the_first_change_of_the_other_database() -> None:
    """The change comes before the periodic check of the namespaces' names."""
    servers = RedisServers()
    zero, one = two_databases(servers)
    sink = Mock(
        accepts_events=lambda: True, **{f"{name}.return_value": None for name in ("created", "changed", "ended")}
    )
    number = zero.connection.client.services.databases.number_of("redis-0")
    servers.nodes.lead().engine.core.watches.open(WatchFilter(b"", None, number), sink)
    servers.until(lambda: sink.created.called)
    one.pipeline("SWAPDB 0 1", "SET k secret")
    servers.until(lambda: sink.ended.called)
    assert (False, NamespaceNotFound) == (sink.changed.called, type(sink.ended.call_args.args[0]))


def test_every_volatile_policy_of_redis_is_accepted() -> None:
    """Each name stands for the closest policy."""
    servers = RedisServers(1)
    wire = servers.connect(servers.nodes[1])
    changes = [f"CONFIG SET maxmemory-policy volatile-{name}" for name in ("lru", "lfu", "random", "ttl")]
    policies = [wire.pipeline(change, "CONFIG GET maxmemory-policy")[1][1] for change in changes]
    assert [b"volatile-lru", b"volatile-lfu", b"volatile-lfu", b"volatile-ttl"] == policies


@pytest.mark.slow
def test_a_database_replies_oom_if_eviction_cannot_make_room() -> None:
    """That holds for each way to write. Commands that fit one by one succeed, although they arrive together."""
    servers = RedisServers(1, kind="pinned")
    wire, value = servers.connect(servers.nodes[1]), "v" * 1500
    wire.call("CONFIG SET maxmemory 10kb maxmemory-policy volatile-lru")
    assert [None] * 9 == wire.pipeline(*[f"SET {number} {value} EX 30 GET" for number in range(9)])
    assert "OOM" == wire.pipeline(*[f"RPUSH jobs {value[:500]}"] * 20)[-1].split()[0]
    many = " ".join(f"k{number} v" for number in range(60))
    writes = [f"SET lock {value} NX EX 30", f"SET k {value} EX 30", f"HSET h f {value}", f"MSET {many}"]
    assert ["OOM"] * 4 == [reply.split()[0] for reply in wire.pipeline(*writes)]
    assert b"OK" == wire.pipeline("LPOP jobs 8", writes[0])[1]


@pytest.mark.parametrize("policy", ["noeviction", "volatile-lru"])
def test_oom_suggests_a_policy_only_to_a_database_without_one(policy: str) -> None:
    """That holds for single and grouped puts, for commands that run at the leader, and for transactions."""
    servers = RedisServers(1, kind="pinned")
    wire, value = servers.connect(servers.nodes[1]), "v" * 1500
    wire.pipeline(f"CONFIG SET maxmemory 2kb maxmemory-policy {policy}", f"SET kept {value}")
    replies = [wire.call(f"SET k {value}"), wire.call(f"HSET h f {value}")]
    replies += wire.pipeline(*[f"SET {number} {value}" for number in range(3)])
    replies += wire.pipeline("MULTI", f"SET k {value}", "EXEC")[-1:]
    assert {("OOM", policy == "noeviction")} == {(each.split()[0], "without a policy" in each) for each in replies}


def test_the_write_limit_covers_a_hash_whose_fields_all_expire() -> None:
    """Replicas count such a hash as evictable, as in release 0.6, although no leader chooses it."""
    servers = RedisServers(1, kind="pinned")
    wire, (table,) = servers.connect(servers.nodes[1]), tables(servers)
    wire.pipeline("CONFIG SET maxmemory-policy volatile-lru", "HSET kept f v", "HSETEX expiring EX 30 FIELDS 1 f v")
    (number,) = table.namespaces.evicting
    table.namespaces.set_write_limits({number: 1})
    roots = [table.get(key, number).root for key in (b"kept", b"expiring")]
    refusals = [over_quota(table, {b"copy": root}, {b"copy": FOREVER}, number, {b"copy"}) for root in roots]
    assert [False, True] == [each is not None for each in refusals]
