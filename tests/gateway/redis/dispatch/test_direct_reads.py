"""The direct path answers point reads as the ordinary path would, and hands back whatever is unusual."""

import random
from dataclasses import replace
from unittest.mock import patch

import pytest

from raftcache.config.settings import RedisSection
from raftcache.errors import Corruption, NotCached, Unavailable, WrongShard
from raftcache.gateway.redis.dispatch.direct_reads import CALLBACK_BYTES, INPUT_BYTES_MAX
from raftcache.gateway.redis.dispatch.pipeline_limits import CHEAP_BYTES_MAX
from raftcache.gateway.redis.state.client_state import HUNG_UP_WAIT_NS, WRITE_BYTES_MAX
from raftcache.redis.execution.point_reads import STEP_BYTES_MAX
from raftcache.redis.execution.scheduler import TURN_BYTES_MAX
from raftcache.shard.request import Consistency
from raftcache.shard.routing.hot_keys import KeySampler
from raftcache.statemachine.model.slots import slot_of
from raftcache.statemachine.model.ttl import TtlKind
from raftcache.statemachine.operations import Put
from raftcache.storage.state.engine import StateLost
from tests.framework.auth import prefix_role
from tests.framework.gateway.redis_servers import (
    BOTH_KINDS,
    LIMITS,
    RedisServers,
    SecuredServers,
    Wire,
    Words,
    assert_nothing_is_held,
    opened,
    packed,
)
from tests.framework.nodes.cluster import SHARD, InProcessNode, administer, paused
from tests.framework.nodes.replica_state import checkpoint, cold_pages, damage_record, machine_of, make_cold
from tests.simulation.zoo import broken

DATA = ["SET k v", "SET t v PX 90500", "HSET h f old g 2", "RPUSH l 1"]
POINT_READS = ["GET k", "get none", "MGET k none t", "HGET h f", "HMGET h g x f", "EXISTS k h none", "TTL t", "PTTL k"]
REPLIES = [b"v", None, [b"v", None, b"v"], b"old", [b"2", None, b"old"], 2, 90, -1]
MIB = 1 << 20


def turn_leases_on(servers: RedisServers) -> None:
    nodes = servers.nodes
    administer(nodes, nodes[1].administration.change_setting("read-leases", "on"))
    nodes.until(lambda: all(node.engine.metadata.settings.read_leases for node in nodes), "all to know the setting")


def with_lease(**options: object) -> tuple[RedisServers, InProcessNode, Wire]:
    """Returns a cluster with `DATA`, its leader, which holds a lease, and a client of that."""
    servers = RedisServers(**options)
    turn_leases_on(servers)
    leader = servers.nodes.lead()
    wire = servers.connect(leader)
    wire.pipeline(*DATA)
    servers.nodes.tick(servers.nodes.settings.raft.heartbeat_ticks)
    return servers, leader, wire


def at_follower(**options: object) -> tuple[RedisServers, InProcessNode, Wire]:
    """Returns a cluster with `DATA` and without leases, a follower, and a client of that."""
    servers = RedisServers(**options)
    follower = next(node for node in servers.nodes if not node.leads())
    wire = servers.connect(follower)
    wire.pipeline(*DATA)
    servers.tick()
    return servers, follower, wire


def at_once(wire: Wire, *commands: Words) -> list[object]:
    """Sends the commands, and returns the replies that have come before any further callback of the event loop."""
    wire.send(*commands)
    replies = wire.unread.copy()
    wire.unread.clear()
    return replies


def readers_of(servers: RedisServers, node: InProcessNode, count: int) -> list[Wire]:
    """Returns clients of `node` that have read before, and so have had their rights checked."""
    wires = [servers.connect(node) for _ in range(count)]
    for wire in wires:
        wire.call("GET k")
    servers.tick()
    return wires


def waits_directly(wire: Wire) -> bool:
    return not wire.connection._direct.is_empty()


# --- Replies ------------------------------------------------------------------------------------------------------------


@BOTH_KINDS
def test_a_leader_with_a_lease_replies_within_the_callback(kind: str) -> None:
    """It schedules nothing either, so a lone client costs one iteration of the event loop per read."""
    servers, leader, wire = with_lease(kind=kind)
    assert REPLIES == at_once(wire, *POINT_READS)
    assert not leader.scheduler.step()
    assert_nothing_is_held(servers)


def test_clients_that_read_together_under_a_lease_are_answered_by_the_next_callback() -> None:
    """The first may be alone, for all that the node knows. The others share a turn, and submit no request."""
    servers, leader, _ = with_lease()
    wires = readers_of(servers, leader, 3)
    assert [[b"v"], [], []] == [at_once(wire, "GET k") for wire in wires]
    leader.scheduler.step()
    assert ([[], [b"v"], [b"v"]], False) == ([wire.unread for wire in wires], leader.scheduler.step())


def test_other_reads_under_a_lease_submit_no_request_either() -> None:
    """LRANGE takes the ordinary path."""
    _, leader, wire = with_lease()
    with paused(leader, lambda: len(leader.engine.pending) > 0):
        assert [b"1"] == wire.call("LRANGE l 0 -1")


@BOTH_KINDS
def test_without_a_lease_the_reads_wait_for_a_read_index_and_start_no_command(kind: str) -> None:
    """With two shards, a sharded database needs the read index of each."""
    servers, follower, wire = at_follower(kind=kind, shards=2)
    assert 2 == len({follower.engine.owner(slot_of(key)) for key in (b"k", b"t", b"h", b"none")})
    assert ([], True) == (at_once(wire, *POINT_READS), waits_directly(wire))
    with paused(follower, lambda: not wire.connection.client.is_idle()):
        assert REPLIES == wire.replies(len(REPLIES))
    assert_nothing_is_held(servers)


@pytest.mark.slow
@BOTH_KINDS
@pytest.mark.parametrize("protocol", [2, 3])
def test_point_reads_reply_as_the_general_implementations_do(kind: str, protocol: int) -> None:
    """Those run in a transaction. Each command meets each type of key, and both count the same hits and misses."""
    servers, leader, wire = with_lease(kind=kind)
    wire.pipeline(f"HELLO {protocol}", "SETBIT bitmap 9000000 1", "HSET ttls f 1 g 2", "HEXPIRE ttls 99 FIELDS 1 f")
    wire.pipeline(["HSET", "large", *(f"{word}{number}" for number in range(999) for word in "fv")], "HSET large f 1")
    keys, stats = ["k", "t", "h", "l", "bitmap", "ttls", "large", "none", "x" * 600], servers.by_node[leader].env.stats
    forms = ["GET @", "MGET @ @", "EXISTS @ @", "TTL @", "PTTL @", "HGET @ f", "hget @ x", "HMGET @ f x f7", "Get @"]
    for command in [form.replace("@", key) for form in forms for key in keys]:
        stats.hits = stats.misses = 0
        direct = wire.call(command), stats.hits, stats.misses
        stats.hits = stats.misses = 0
        general = wire.pipeline("MULTI", command, command, "EXEC")[-1][0], stats.hits // 2, stats.misses // 2
        assert general == direct, command


def test_an_unusual_read_is_answered_in_its_place() -> None:
    """The reads before it are answered directly, and those after it on the ordinary path."""
    _, _, wire = with_lease()
    assert [b"v"] == at_once(wire, "GET k", "GET l", "HGET h f")
    assert ["WRONGTYPE", b"old"] == [reply[:9] for reply in wire.replies(2)]
    assert [b"v"] == at_once(wire, "GET k")


def test_a_protocol_error_follows_the_replies_of_the_reads_before_it() -> None:
    """It has been parsed together with them."""
    _, _, wire = at_follower()
    wire.connection.data_received(packed("GET k") + b"*1\r\n+bad\r\n" + packed("SET k later"))
    assert [b"v", "ERR Protocol error"] == [reply[:18] for reply in wire.replies(2)]
    assert (True, b"v") == (wire.closed, wire.servers.connect().call("GET k"))


def test_a_read_that_arrives_in_pieces_is_answered() -> None:
    """Each piece but the last leaves a part of a command in the parser."""
    _, _, wire = with_lease()
    data = packed("GET k", "HGET h f")
    for at in range(0, len(data), 7):
        wire.connection.data_received(data[at : at + 7])
    assert [b"v", b"old"] == wire.replies(2)


def test_a_pipeline_with_a_write_takes_no_read_index_first() -> None:
    """It travels to the leader as one call, also if the write arrives while the reads wait."""
    _, follower, wire = at_follower(kind="pinned")
    served = follower.engine.pending.read_counts.by_follower
    assert [b"v", b"OK", b"new"] == wire.pipeline("GET k", "SET k new", "GET k")
    assert served == follower.engine.pending.read_counts.by_follower
    wire.send("GET k")
    wire.send("SET k newer", "GET k")
    assert (False, [b"new", b"OK", b"newer"]) == (waits_directly(wire), wire.replies(3))


@pytest.mark.parametrize("setup", ["MULTI", "CLIENT REPLY OFF", "CLIENT REPLY SKIP", "SUBSCRIBE c"])
def test_the_state_of_a_connection_applies_to_its_reads(setup: str) -> None:
    """After each of these commands, a GET does not simply get its value."""
    servers, _, wire = with_lease()
    wire.send(setup)
    servers.tick()
    wire.send("GET k")
    servers.tick()
    assert b"v" not in wire.unread


def test_a_monitor_sees_point_reads() -> None:
    """They take the ordinary path meanwhile."""
    servers, leader, wire = with_lease()
    monitor = servers.connect(leader)
    monitor.call("MONITOR")
    servers.tick()
    assert b"v" == wire.call("GET k")
    assert monitor.replies(1)[0].endswith(b'"GET" "k"')


def test_the_cluster_port_redirects_point_reads() -> None:
    """Only the leader's node answers them."""
    servers, leader, _ = with_lease()
    at_leader, elsewhere = opened(servers, leader, next(node for node in servers.nodes if node is not leader))
    assert [b"v"] == at_once(at_leader, "GET k")
    assert elsewhere.call("GET k").startswith("MOVED")


def test_strict_order_reads_one_command_at_a_time() -> None:
    """Reads of different shards that run together could seem to have been reordered."""
    _, _, wire = with_lease(settings=RedisSection(strict_order=True))
    assert ([b"v"], []) == (at_once(wire, "GET k"), at_once(wire, "GET k", "GET t"))
    assert [b"v", b"v"] == wire.replies(2)


def test_a_changed_page_under_the_same_root_is_read_again() -> None:
    """The new value has the size of the old one, so the hash's root record keeps its bytes."""
    servers, leader, wire = with_lease(kind="pinned", limits=replace(LIMITS, collection_page_bytes=128))
    wire.call(["HSET", "large", *(word for number in range(999) for word in (f"f{number}", "old"))])
    table, namespace = machine_of(leader).table, servers.by_node[leader].services.databases.number_of("redis-0")
    root = table.get(b"large", namespace).root
    assert [b"old"] == at_once(wire, "HGET large f7")
    wire.call("HSET large f7 new")
    assert ([b"new"], root) == (at_once(wire, "HGET large f7"), table.get(b"large", namespace).root)


def test_reads_of_two_hashes_share_no_decoded_hash() -> None:
    """They are in one batch."""
    _, _, wire = with_lease(kind="pinned")
    wire.call("HSET other f different")
    assert [b"old", b"different", b"old"] == at_once(wire, "HGET h f", "HGET other f", "HGET h f")


# --- Linearizability ----------------------------------------------------------------------------------------------------


def test_a_later_batch_gets_a_read_index_of_its_own() -> None:
    """It does not wait for the connection's earlier batch to do so."""
    servers, follower, wire = at_follower()
    nodes, leader = servers.nodes, servers.nodes.lead()
    wire.send("GET k")
    follower.run_alone()
    nodes.deliver_mail()
    leader.run_alone()
    delayed = list(nodes.mail)
    nodes.mail.clear()
    nodes.cut(leader, follower)
    assert b"OK" == servers.connect(leader).call("SET k new")
    nodes.heal()
    wire.send("GET k")
    follower.run_alone()
    assert 2 == len(follower.engine.pending)
    nodes.mail.extendleft(delayed)
    assert [b"v", b"new"] == wire.replies(2)


def test_a_read_sees_a_write_that_followed_its_connections_last_read() -> None:
    """The follower has not heard of the write."""
    servers, follower, wire = at_follower()
    assert b"v" == wire.call("GET k")
    servers.nodes.isolate(follower)
    servers.connect(servers.nodes.lead()).call("SET k new")
    servers.nodes.heal()
    assert b"new" == wire.call("GET k")


def test_an_open_reader_does_not_serve_a_later_read_index() -> None:
    """Reads of several read indexes run in one turn, and the replica may have applied only the earlier ones."""
    servers, follower, _ = at_follower()
    readers, applied = servers.by_node[follower].dispatcher.local_reads.readers, machine_of(follower).applied_index
    earlier, later = (follower.engine.router.begin_read(SHARD, Consistency.LINEARIZABLE) for _ in range(2))
    earlier.confirm(applied, 1)
    later.confirm(applied + 1, 1)
    readers.at(earlier)
    with pytest.raises(Unavailable, match="lags behind"):
        readers.at(later)


def test_a_reader_rejects_the_key_of_another_shard() -> None:
    """It would otherwise report the key as absent."""
    servers = RedisServers(kind="sharded", shards=2)
    node = servers.nodes.lead()
    server, read_index = servers.by_node[node], node.engine.router.begin_read(SHARD, Consistency.LINEARIZABLE)
    read_index.confirm(machine_of(node).applied_index, 0)
    reader = server.dispatcher.local_reads.readers.at(read_index)
    key = next(key for key in (b"bar", b"foo") if node.engine.owner(slot_of(key)) != SHARD)
    with pytest.raises(WrongShard):
        reader.entry(key, server.services.databases.number_of("redis-0"), counts_as_use=True)


def test_a_lease_ends_by_the_clock() -> None:
    """The leader has been paused, so it has not ticked, and has not heard of any election."""
    servers, leader, wire = with_lease()
    servers.nodes.isolate(leader)
    assert [b"v"] == at_once(wire, "GET k")
    leader.clock.advance_ns(servers.nodes.settings.raft.election_timeout_ns)
    assert [] == at_once(wire, "GET k")


@pytest.mark.interpreted
@pytest.mark.parametrize(
    ("bug", "test"),
    [
        ("direct_read_keeps_index", test_a_read_sees_a_write_that_followed_its_connections_last_read),
        ("direct_read_by_expired_lease", test_a_lease_ends_by_the_clock),
    ],
)
def test_a_build_that_reads_old_values_directly_is_caught(bug: str, test: object) -> None:
    """Each of the two tests above fails for its broken build."""
    with broken(bug), pytest.raises(AssertionError, match="b'v'"):
        test()


def test_a_lease_ends_when_the_leader_asks_another_to_campaign() -> None:
    """The successor may be elected immediately, although the voters have promised to wait."""
    servers, leader, wire = with_lease()
    successor = next(node for node in servers.nodes if node is not leader)
    assert [b"v"] == at_once(wire, "GET k")
    leader.replica().raft.transfer_leadership(successor.replica().replica_id)
    leader.engine.ready_queue.add(leader.replica())
    leader.run_alone()
    assert (True, []) == (leader.leads(), at_once(wire, "GET k"))
    assert [b"v"] == wire.replies(1)
    assert (True, []) == (successor.leads(), at_once(wire, "GET k"))


def test_a_lease_ends_with_its_term() -> None:
    """The lease's time is not over, and the old leader has not heard of its successor's write."""
    servers, leader, wire = with_lease()
    successor = next(node for node in servers.nodes if node is not leader)
    wire.call("PERSIST t")  # With any TTL, a follower could not reply because it lacks the shard time.
    writer, began_ns = servers.connect(successor), leader.clock.monotonic_ns()
    assert [b"v"] == at_once(wire, "GET k")
    servers.nodes.make_leader(successor)
    servers.nodes.isolate(leader)
    assert b"OK" == writer.call("SET k new")
    assert leader.clock.monotonic_ns() - began_ns < leader.replica().raft.config.lease_ns // 2
    assert [] == at_once(wire, "GET k")
    servers.nodes.heal()
    assert [b"new"] == wire.replies(1)


def test_a_leader_that_has_not_applied_its_commits_does_not_reply_at_once() -> None:
    """A follower may already have served the committed write. The read waits for it to be applied."""
    servers, leader, wire = with_lease()
    raft = leader.replica().raft
    wire.call("SET k old")  # It opens the session.
    leader.replica().space.awaits_checkpoint = True
    servers.connect(leader).send("SET k new")
    servers.nodes.run()
    assert (True, [], True) == (raft.applied < raft.commit, at_once(wire, "GET k"), waits_directly(wire))
    leader.replica().space.awaits_checkpoint = False
    assert [b"new"] == wire.replies(1)


def test_a_lease_serves_no_read_during_a_restore() -> None:
    """The shard holds only a part of the backup."""
    _, leader, wire = with_lease()
    leader.engine.registry.restoring = True
    assert [] == at_once(wire, "GET k")
    leader.engine.registry.restoring = False
    assert [b"v"] == wire.replies(1)


@pytest.mark.slow
def test_a_read_under_a_lease_sees_no_half_applied_command() -> None:
    """An MSET is applied in many steps, and an MGET arrives after each."""
    servers, leader, _ = with_lease(kind="pinned", limits=replace(LIMITS, step_records=2), apply_bytes_per_turn=1)
    keys, writer, machine = [f"m{number}" for number in range(40)], servers.connect(leader), machine_of(leader)
    writer.send(["MSET", *(word for key in keys for word in (key, "new"))])
    readers = []
    while not writer.unread:
        for node in servers.nodes:
            node.scheduler.step()
        servers.nodes.deliver_mail()
        if machine.mid_command:
            readers.append(servers.connect(leader))
            readers[-1].connection.client.refresh_access()
            readers[-1].send("MGET m0 m39")
    assert {(b"new", b"new")} == {tuple(each.replies(1)[0]) for each in readers}


@pytest.mark.slow
@pytest.mark.interpreted
def test_a_read_with_an_earlier_read_index_sees_no_half_applied_command() -> None:
    """The MGET is confirmed before the MSET begins, but gets its turn only when the first key has been written."""
    servers, leader, wire = with_lease(kind="pinned", limits=replace(LIMITS, step_records=2), apply_bytes_per_turn=1)
    writer, machine, queue = servers.connect(leader), machine_of(leader), wire.connection._direct
    namespace = servers.by_node[leader].services.databases.number_of("redis-0")
    with patch.object(queue, "make_ready"):
        wire.send("MGET m0 m39")
    writer.send(["MSET", *(word for number in range(40) for word in (f"m{number}", "new"))])
    while machine.table.stored(b"m0", namespace) is None:
        for node in servers.nodes:
            node.scheduler.step()
        servers.nodes.deliver_mail()
    assert (True, True) == (machine.mid_command, waits_directly(wire))
    queue.make_ready()
    servers.by_node[leader]._connections.direct_reads.turn()
    assert [[b"new", b"new"]] == wire.replies(1)


@pytest.mark.parametrize("read", ["GET k", "EXISTS k", "HGET h f"])
def test_an_expiry_is_logged_before_a_read_under_a_lease_sees_it(read: str) -> None:
    """Otherwise the next leader, whose clock may be behind, could bring the key or the field back."""
    _, leader, wire = with_lease()
    wire.pipeline("PEXPIRE k 20", "HPEXPIRE h 20 FIELDS 1 f")
    logged_ms = machine_of(leader).clock_ms
    leader.clock.advance_ns(30_000_000)
    assert [] == at_once(wire, read)
    assert (False, True) == (bool(wire.replies(1)[0]), machine_of(leader).clock_ms >= logged_ms + 20)


def test_a_read_under_a_lease_renews_a_sliding_ttl() -> None:
    """That needs a log entry. TTL and EXISTS renew nothing, and are answered immediately."""
    servers, leader, wire = with_lease()
    namespace = servers.by_node[leader].services.databases.number_of("redis-0")
    servers.nodes.ask(leader, Put(b"s", b"v", ttl_ms=1000, ttl_kind=TtlKind.SLIDING, namespace=namespace))
    servers.nodes.tick(5)
    assert [1, 500] == at_once(wire, "EXISTS s", "PTTL s")
    assert [b"v", 1000] == [wire.call("GET s"), wire.call("PTTL s")]


@pytest.mark.slow
@BOTH_KINDS
@pytest.mark.parametrize("command", ["FLUSHDB", "SWAPDB 0 1"])
def test_a_read_sees_a_flush_or_swap_of_which_its_node_has_not_heard(kind: str, command: str) -> None:
    """The node looks up the old namespace, and its replica refuses that."""
    servers, leader, wire = with_lease(kind=kind)
    other, registry = servers.connect(), leader.engine.registry
    other.pipeline("SELECT 1", "SET x 1", "SELECT 0")
    old = registry.metadata
    assert b"OK" == other.call(command)
    new, registry.metadata = registry.metadata, old
    assert [] == at_once(wire, "GET k")
    registry.metadata = new
    assert [None] == wire.replies(1)


# --- Rights, statistics and load ----------------------------------------------------------------------------------------


def test_each_key_needs_its_right_and_a_refusal_is_audited_once() -> None:
    """Reads that the user may do still take the direct path."""
    servers = SecuredServers(3)
    wire = servers.signed_in("bob", prefix_role(b"m:"))
    wire.call("SET m:a 1")
    assert ([], True, [b"1"]) == (at_once(wire, "GET m:a"), waits_directly(wire), wire.replies(1))
    assert wire.call("MGET m:a secret").startswith("NOPERM")
    assert [("bob", "redis.mget")] == [line[:2] for line in servers.audited("refusal")]
    assert servers.anonymous().call("GET m:a").startswith("NOAUTH")


def test_a_right_that_is_lost_while_the_read_waits_is_respected() -> None:
    """The read starts again on the ordinary path."""
    servers = SecuredServers(3)
    wire = servers.signed_in("bob", prefix_role(b"m:"))
    wire.call("SET m:a 1")
    wire.send("GET m:a")
    assert waits_directly(wire)
    servers.auth.set_roles("bob")
    assert wire.replies(1)[0].startswith("NOPERM")


def test_a_read_that_has_arrived_during_a_pause_waits_for_the_missed_revocation() -> None:
    """No turn comes before the read that could notice the pause."""
    servers = SecuredServers()
    turn_leases_on(servers)
    wire = servers.signed_in("bob", prefix_role(b"m:"))
    wire.call("SET m:a 1")
    servers.nodes.tick(servers.nodes.settings.raft.heartbeat_ticks)
    assert [b"1"] == at_once(wire, "GET m:a")
    servers.authorizer.hold_from(1)
    assert [] == at_once(wire, "GET m:a")
    servers.auth.set_roles("bob")
    servers.authorizer.hold_from(0)
    assert wire.replies(1)[0].startswith("NOPERM")


def test_a_client_that_only_reads_is_not_idle() -> None:
    """CLIENT LIST shows the time since its last read."""
    servers, leader, wire = with_lease()
    servers.nodes.tick(20)
    assert [b"v"] == at_once(wire, "GET k")
    assert b" idle=0 " in servers.connect(leader).call(f"CLIENT LIST ID {wire.connection.client.id}")


@BOTH_KINDS
def test_reads_under_a_lease_count_everywhere(kind: str) -> None:
    """INFO, the slow log, the metrics, the hot keys and the load of the replica and of its slots see them."""
    servers, leader, wire = with_lease(kind=kind)
    env, replica, ended = servers.by_node[leader].env, leader.replica(), []
    wire.call("CONFIG SET slowlog-log-slower-than 0")
    sampler = KeySampler(env.gateway.node, random.Random(1))
    env.gateway, env.limiter.on_ended = replace(env.gateway, key_sampler=sampler), lambda *call: ended.append(call)
    counts = leader.engine.pending.read_counts
    before = replica.requests_received, replica.reads.from_own_clients, counts.by_leader
    for _ in range(50):
        assert 3 == len(at_once(wire, "GET k", "GET k", "MGET t none"))
    after = replica.requests_received, replica.reads.from_own_clients, counts.by_leader
    assert [200] * 3 == [now - earlier for earlier, now in zip(before, after, strict=True)]
    assert {b"k": 100, b"t": 50, b"none": 50} == {key: count for (_, key), count in sampler.end_window()[1].items()}
    assert (kind == "sharded") == bool({slot_of(b"none"), slot_of(b"k")} & set(replica.slot_sampler.samples()))
    assert [("redis.get", "OK", 0, 2), ("redis.mget", "OK", 0, 1)] * 50 == ended
    assert (150, 50, 50) == (env.stats.hits, env.stats.misses, env.stats.commands["redis.mget"].calls)
    assert b"cmd=mget" in servers.connect(leader).call(f"CLIENT LIST ID {wire.connection.client.id}")
    assert [b"MGET", b"t", b"none"] in [entry[3] for entry in wire.call("SLOWLOG GET 3")]


@pytest.mark.slow
def test_reads_under_a_lease_keep_their_group_active() -> None:
    """A quiesced group sends no heartbeats that could renew the lease."""
    servers, leader, wire = with_lease()
    wire.call("PERSIST t")
    for _ in range(3 * servers.nodes.settings.raft.quiesce_after_ticks):
        servers.tick()
        assert [b"v"] == at_once(wire, "GET k")
    servers.nodes.until(lambda: leader.replica().is_quiesced, "the group to quiesce without reads")


@pytest.mark.slow
def test_a_read_under_a_lease_saves_its_key_from_eviction() -> None:
    """EXISTS is no use of a key."""
    servers, _, wire = with_lease(kind="pinned")
    wire.pipeline("DEL k t h l", "CONFIG SET maxmemory 1mb maxmemory-policy allkeys-lru")
    servers.nodes.tick(30)
    for number in range(40):
        wire.call([b"SET", b"k%02d" % number, bytes(50_000)])
    oldest, second = sorted(wire.call("KEYS *"))[:2]
    assert [bytes(50_000), 1] == at_once(wire, [b"GET", oldest], [b"EXISTS", second])
    wire.pipeline(*[[b"SET", b"new%d" % number, bytes(50_000)] for number in range(4)])
    assert [1, 0] == wire.pipeline([b"EXISTS", oldest], [b"EXISTS", second])


# --- Limits -------------------------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_a_little_input_produces_a_bounded_amount_of_replies_at_once() -> None:
    """The budget holds across connections, and the rest follows in later turns."""
    servers, leader, wire = with_lease()
    wire.call([b"SET", b"large", bytes(MIB)])
    wires = readers_of(servers, leader, 4)
    for each in wires:
        each.send(*["GET large"] * 10)
    assert TURN_BYTES_MAX // MIB == sum(len(each.unread) for each in wires)
    assert [[bytes(MIB)] * 10] * 4 == [each.replies(10) for each in wires]
    assert_nothing_is_held(servers)


@pytest.mark.slow
@pytest.mark.parametrize("command", ["MGET", "EXISTS", "HMGET large-hash"])
def test_one_command_reads_a_bounded_amount_at_once(command: str) -> None:
    """Each lookup verifies a large record, even if the reply does not contain it."""
    _, leader, wire = with_lease(kind="pinned")
    wire.pipeline([b"SET", b"large", bytes(MIB)], [b"HSET", b"large-hash", b"large", bytes(MIB), b"a", b"1"])
    table = machine_of(leader).table
    before = table.work_bytes
    assert [] == at_once(wire, command + " large" * 12)
    assert table.work_bytes - before < STEP_BYTES_MAX + 2 * MIB
    assert wire.replies(1)[0] in (12, [bytes(MIB)] * 12)


def test_immediate_replies_take_at_most_half_of_an_iteration() -> None:
    """Each write to a socket takes a millisecond, so another client is alone only after a pause of that length."""
    servers, leader, wire = with_lease()
    others = readers_of(servers, leader, 2)
    for each in (wire, *others):
        each.write = lambda data, write=each.write: (write(data), leader.clock.advance_ns(1_000_000))
    assert [b"v"] == at_once(wire, "GET k")
    leader.clock.advance_ns(1_000_000)
    assert [b"v"] == at_once(others[0], "GET k")
    leader.clock.advance_ns(900_000)
    assert ([], [b"v"]) == (at_once(others[1], "GET k"), others[1].replies(1))
    assert_nothing_is_held(servers)


@pytest.mark.slow
def test_the_callbacks_of_one_iteration_parse_a_bounded_amount() -> None:
    """The other connections wait for their turns, and the next iteration has room again."""
    servers, follower, _ = at_follower()
    wires, reads = readers_of(servers, follower, 80), [["GET", "x" * 900]] * 4
    for each in wires:
        each.send(*reads)
    assert INPUT_BYTES_MAX // (len(packed(*reads)) + CALLBACK_BYTES) == sum(map(waits_directly, wires))
    assert [[None] * 4] * 80 == [each.replies(4) for each in wires]
    assert ([], True) == (at_once(wires[-1], *reads), waits_directly(wires[-1]))


@pytest.mark.slow
def test_a_lone_client_never_runs_out_of_immediate_replies() -> None:
    """No turn comes between its reads, which add up to more input than one iteration may parse."""
    _, _, wire = with_lease()
    assert all([None] == at_once(wire, ["GET", "x" * 4000]) for _ in range(2 * INPUT_BYTES_MAX // 4000))


@pytest.mark.slow
def test_reads_pause_while_their_client_does_not_read() -> None:
    """The socket is full after the first write."""
    servers, _, wire = at_follower()
    wire.call([b"SET", b"large", bytes(100_000)])
    write = wire.write
    wire.write = lambda data: (write(data), wire.connection.pause_writing())
    wire.send(*["GET large"] * 100)
    servers.tick()
    assert WRITE_BYTES_MAX // 100_000 + 1 == len(wire.unread)
    wire.write = write
    wire.connection.resume_writing()
    assert [bytes(100_000)] * 100 == wire.replies(100)


@pytest.mark.slow
def test_the_time_in_which_a_client_does_not_read_is_no_wait_for_a_reply() -> None:
    """Otherwise its reads would fill the slow log, and its later write would be dropped because it has half-closed."""
    servers, follower, wire = at_follower()
    wire.call([b"SET", b"large", bytes(100_000)])
    write = wire.write
    wire.write = lambda data: (write(data), wire.connection.pause_writing())
    wire.send(*["GET large"] * 20)
    servers.nodes.run()
    wire.send("SET done 1")
    wire.connection.eof_received()
    resumes_ns = follower.clock.monotonic_ns() + HUNG_UP_WAIT_NS
    servers.until(lambda: follower.clock.monotonic_ns() > resumes_ns)
    wire.write = write
    wire.connection.resume_writing()
    assert (b"OK", 0) == (wire.replies(21)[-1], servers.connect(follower).call("SLOWLOG LEN"))


def test_a_large_reply_needs_its_users_memory() -> None:
    """Without it, the read takes the ordinary path, on which it waits in line."""
    servers, leader, wire = with_lease()
    wire.call([b"SET", b"large", bytes(MIB)])
    limiter, buffers = servers.by_node[leader].env.limiter, wire.connection.user.buffers
    others = buffers.allowance(limiter.limits.in_flight_bytes_max) // 4 - MIB // 2
    buffers.add(others)
    assert [b"v"] == at_once(wire, "GET k", "GET large")
    buffers.add(-others)
    assert [bytes(MIB)] == wire.replies(1)


@pytest.mark.slow
def test_the_memory_of_a_large_reply_is_released_once_it_is_written() -> None:
    """The client sends nothing more that would give its connection a turn."""
    servers, _, wire = with_lease()
    wire.call([b"SET", b"large", bytes(100_000)])
    assert [bytes(100_000)] == at_once(wire, "GET large")
    servers.nodes.run()
    assert_nothing_is_held(servers)


@pytest.mark.slow
def test_waiting_reads_are_counted_and_bounded() -> None:
    """The follower gets no read index for now, and leaves the rest of a long pipeline unparsed."""
    servers, follower, wire = at_follower()
    wire.send(*["GET k"] * 9_000)
    follower.run_alone()
    client = wire.connection.client
    assert (True, True) == (waits_directly(wire), CHEAP_BYTES_MAX <= client.held_bytes < 1.2 * CHEAP_BYTES_MAX)
    assert 3_000 < wire.connection.user.calls.held < 4_000
    assert [b"v"] * 9_000 == wire.replies(9_000)
    assert_nothing_is_held(servers)


@pytest.mark.slow
def test_the_wait_for_a_read_index_counts_towards_the_deadline() -> None:
    """The read is handed back after most of its time, and does not get that time again."""
    servers, follower, wire = at_follower(settings=RedisSection(deadline_ms=6_000))
    servers.nodes.isolate(follower)
    began_ns = follower.clock.monotonic_ns()
    assert wire.times_out("GET k")
    assert 6 <= (follower.clock.monotonic_ns() - began_ns) / 1e9 < 6.5


# --- Disks --------------------------------------------------------------------------------------------------------------


@pytest.mark.slow
@BOTH_KINDS
def test_cold_reads_wait_for_the_disk_together_and_keep_their_read_index(kind: str) -> None:
    """The event loop waits for no page."""
    servers, follower, wire = at_follower(kind=kind)
    keys = [f"cold{number}" for number in range(200)]
    wire.pipeline(*[["SET", key, "x" * 3000] for key in keys])
    with cold_pages(servers.nodes):
        waits, received = follower.page_cache.waits, follower.replica().requests_received
        assert [b"x" * 3000] * 100 == wire.pipeline(*[f"GET {key}" for key in keys[:100]])
        assert [b"x" * 3000] * 100 == wire.call(["MGET", *keys[100:]])
        assert (True, 200) == (follower.page_cache.waits - waits < 20, follower.replica().requests_received - received)


@pytest.mark.slow
@pytest.mark.interpreted
def test_a_read_whose_page_keeps_being_evicted_is_handed_back() -> None:
    """The direct path has no deadline for the disk, so it must limit how often a read begins again."""
    _, follower, wire = at_follower()
    with patch.object(machine_of(follower), "look_up", side_effect=[NotCached("the page was evicted")] * 50):
        assert b"v" == wire.call("GET k")


@pytest.mark.slow
def test_a_damaged_record_is_repaired_before_it_is_served() -> None:
    """The read has a lease, and still verifies the checksum."""
    servers, leader, wire = with_lease()
    wire.call(["SET", "k", "v" * 100])
    make_cold(servers.nodes, known=False)
    checkpoint(servers.nodes, leader)
    damage_record(leader, b"k", at=60, namespace=servers.by_node[leader].services.databases.number_of("redis-0"))
    assert ([], [b"v" * 100]) == (at_once(wire, "GET k"), wire.replies(1))


@pytest.mark.slow
@pytest.mark.interpreted
@pytest.mark.parametrize("error", [StateLost, Corruption])
def test_a_lost_state_stops_the_replica_and_another_serves_the_read(error: type[Exception]) -> None:
    """The error reaches the replica's supervisor, and not the client."""
    _, leader, wire = with_lease()
    replica = leader.replica()
    with patch.object(type(machine_of(leader).table.records), "get", side_effect=error("the file is unusable")):
        assert [] == at_once(wire, "GET k")
    assert (True, [b"v"]) == (replica.rebuilding, wire.replies(1))


# --- The end of a connection --------------------------------------------------------------------------------------------


@pytest.mark.parametrize("end", ["drain", "eof"])
def test_a_connection_closes_only_after_its_waiting_reads(end: str) -> None:
    """They count as input that has arrived."""
    servers, follower, wire = at_follower()
    wire.send("GET k", "HGET h f")
    wire.connection.eof_received() if end == "eof" else wire.connection.close_gracefully(follower.clock.monotonic_ns())
    follower.run_alone()
    assert (True, False) == (waits_directly(wire), wire.closed)
    assert ([b"v", b"old"], True) == (wire.replies(2), wire.closed)
    assert_nothing_is_held(servers)


@pytest.mark.parametrize("end", ["close", "abort"])
def test_a_lost_connection_leaves_nothing_behind(end: str) -> None:
    """Its read index arrives afterwards."""
    servers, _, wire = at_follower()
    wire.send("GET k", "HGET h f")
    wire.close() if end == "close" else wire.connection.abort()
    servers.tick()
    assert ([], True) == (wire.unread, wire.connection.lost)
    assert_nothing_is_held(servers)
