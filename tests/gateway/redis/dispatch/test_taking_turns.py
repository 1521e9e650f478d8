"""The slow or large commands of one database delay no other, and a long read delays only the writes of its keys."""

from dataclasses import replace
from types import SimpleNamespace

import pytest

from raftcache.gateway.redis.dispatch import call_transfer
from raftcache.redis.execution.batch import CallBatch
from raftcache.shard.reconcile.change_queue import user_author
from raftcache.shard.replica.postponed_writes import PostponedWrites
from raftcache.shard.request import SHARE_BYTES, CallbackSink, Latch, Request
from raftcache.statemachine.model.slots import pinned_slot
from raftcache.statemachine.operations import Operation, OptimisticCommit, Put, PutMany
from tests.framework.gateway.redis_servers import (
    COUNT,
    LIMITS,
    LONG_DEADLINE,
    RedisServers,
    SecuredServers,
    SlowScripts,
    Wire,
    Words,
    script,
)
from tests.simulation.zoo import broken

PAUSING = replace(LONG_DEADLINE, turn_us=0)
LONG_READ = ["MULTI", "GET n", "HGET h f", *[f"GET none{number}" for number in range(100)], "EXEC"]


def client_of(servers: RedisServers, database: int) -> Wire:
    """Returns a client whose sessions are open, at a follower if there is one."""
    wire = servers.connect(next((node for node in servers.nodes if not node.leads()), servers.nodes[1]))
    wire.pipeline(f"SELECT {database}", "SET n 0")
    wire.call("HSET h f 0")
    return wire


def submit(servers: RedisServers, operation: Operation, **options: object) -> Request:
    """Submits a write to database 0 at its leader."""
    leader = servers.nodes.lead()
    operation.namespace = servers.by_node[leader].env.gateway.routes.namespace("redis-0")
    request = Request(None, operation, pinned_slot(operation.namespace), 1 << 62, local_only=True, **options)
    leader.server.submit([request], CallbackSink(lambda _: None))
    servers.nodes.run()
    return request


def acquire(servers: RedisServers, latch: Latch) -> None:
    namespace = servers.by_node[servers.nodes.lead()].env.gateway.routes.namespace("redis-0")
    assert submit(servers, OptimisticCommit(pinned_slot(namespace), [], [], []), latch=latch).replied


def replies_at_once(wire: Wire, command: str) -> list[object]:
    """Returns the replies that come before any time passes."""
    wire.send(command)
    wire.servers.nodes.run()
    replies, wire._replies = wire._replies, []
    return replies


def pause_read(servers: RedisServers, *, is_latched: bool) -> CallBatch:
    """Runs the only node until a call has looked at some keys, or has begun under a latch. Takes its turn away."""
    node = servers.nodes[1]
    executor = servers.by_node[node]._executor
    while not any(
        batch.view and is_latched == bool(batch.latch) and (is_latched or len(batch.unfinished[0].replies) > 9)
        for batch in executor._scheduler.due
    ):
        assert node.scheduler.step()
    return executor._scheduler.due.pop()


def latched_read(servers: RedisServers, commands: list[str], write: Words) -> CallBatch:
    """Returns the paused second run of a read, whose first run `write` has spoiled."""
    reader, writer = client_of(servers, 0), client_of(servers, 0)
    reader.send(*commands)
    paused = pause_read(servers, is_latched=False)
    assert b"OK" == writer.call(write)
    servers.by_node[servers.nodes[1]]._executor._scheduler.make_due(paused)
    return pause_read(servers, is_latched=True)


@pytest.mark.slow
@pytest.mark.interpreted
def test_waiting_scripts_hold_up_no_write_of_another_database() -> None:
    """Their arguments fill the window of their own queue."""
    servers = RedisServers(kind="pinned")
    quiet, heavy = client_of(servers, 1), [client_of(servers, 0) for _ in range(6)]
    SlowScripts(servers)
    for wire in heavy:
        wire.send([*script(COUNT, "n"), bytes(1 << 20)])
    servers.nodes.run()
    assert [1] == replies_at_once(quiet, "HINCRBY h f 1")


@pytest.mark.slow
@pytest.mark.interpreted
def test_waiting_scripts_leave_rpcs_to_others(monkeypatch: pytest.MonkeyPatch) -> None:
    """Those beyond their share wait at their own node."""
    monkeypatch.setattr(call_transfer, "CALLS_PER_NODE_MAX", 8)
    servers = RedisServers(kind="pinned")
    quiet, heavy = client_of(servers, 1), [client_of(servers, 0) for _ in range(10)]
    scripts = SlowScripts(servers)
    for wire in heavy:
        wire.send(script(COUNT, "n"))
    assert [1] == replies_at_once(quiet, "HINCRBY h f 1")
    assert 7 == len(servers.by_node[servers.nodes.lead()]._executor._stamped)
    scripts.finish()
    assert list(range(1, 11)) == sorted(wire.replies(1)[0] for wire in heavy)


@pytest.mark.slow
def test_a_latched_write_holds_up_no_other_database() -> None:
    """Both writes leave their node in the same turn, and the latched one first."""
    servers, latch = RedisServers(kind="pinned"), Latch({b"n"})
    latched, quiet = client_of(servers, 0), client_of(servers, 1)
    acquire(servers, latch)
    latched.send("INCR n")
    assert ([1], []) == (replies_at_once(quiet, "INCR n"), latched._replies)
    latch.is_released = True
    assert [1] == latched.replies(1)


def test_an_ordered_write_stays_behind_a_latched_one() -> None:
    """Its own key is not latched, so a write that is not ordered passes."""
    servers, latch = RedisServers(1, kind="pinned"), Latch({b"a"}, covers_slot=False)
    acquire(servers, latch)
    writes = [submit(servers, Put(key, b""), ordered=key != b"c") for key in (b"a", b"b", b"c")]
    writes += [submit(servers, PutMany([b"d", key], [b"", b""])) for key in (b"a", b"c")]
    assert [False, False, True, False, True] == [write.replied for write in writes]
    latch.is_released = True
    servers.until(lambda: all(write.replied for write in writes))


@pytest.mark.interpreted
def test_an_ordered_write_that_passes_is_noticed() -> None:
    """This is the canary of the test above."""
    with broken("ordered_write_passes_latched"), pytest.raises(AssertionError):
        test_an_ordered_write_stays_behind_a_latched_one()


@pytest.mark.slow
@pytest.mark.parametrize("name", [b"SET", b"RPUSH"])
def test_a_small_write_passes_the_large_ones_of_another_database(name: bytes) -> None:
    """Twelve are queued at the leader while its disk is busy. It is applied before most of them."""
    servers = RedisServers(1, kind="pinned", sync_inline_below_us=-1)
    node, heavy = servers.nodes[1], [client_of(servers, 0) for _ in range(12)]
    quiet, node.scheduler.hold = client_of(servers, 1), True
    for number, wire in enumerate(heavy):
        wire.send([name, b"job%d" % number, bytes(SHARE_BYTES)])
        servers.nodes.run()
    quiet.send("INCR n")
    servers.nodes.run()
    node.scheduler.hold = False
    while not quiet._replies:
        assert node.scheduler.step()
    assert sum(bool(wire._replies) for wire in heavy) <= 2
    assert {b"OK" if name == b"SET" else 1} == {wire.replies(1)[0] for wire in heavy}


@pytest.mark.interpreted
def test_the_proposals_of_an_earlier_term_fill_no_share() -> None:
    """They may never get a reply from the log."""
    postponed = PostponedWrites(SimpleNamespace(now=0), SimpleNamespace(), 1)
    other, lost, later = (Request(None, Put(b"k", b"", namespace=each), 0, 0) for each in (16, 17, 17))
    for write in (other, lost, later):
        postponed.on_queued(write)
    lost.started, lost.cost_bytes = True, SHARE_BYTES
    postponed.on_proposed(lost, 0)
    assert (True, False) == (postponed.maybe_add(later), postponed.is_due())
    postponed.forget_proposals()
    assert postponed.is_due()


@pytest.mark.slow
@pytest.mark.interpreted
def test_databases_take_turns_at_the_executor() -> None:
    """A write that is due behind ten long reads of another database waits for one step of them."""
    servers = RedisServers(1, kind="pinned", settings=PAUSING)
    quiet, heavy = client_of(servers, 1), [client_of(servers, 0) for _ in range(10)]
    executor = servers.by_node[servers.nodes[1]]._executor
    executor.turn = lambda: None
    for wire in heavy:
        wire.send(*LONG_READ)
    servers.nodes.run()
    assert ([], 11) == (replies_at_once(quiet, "HINCRBY h f 1"), len(executor._scheduler.due))
    (write,) = [batch for batch in executor._scheduler.due if batch.holds_slot]
    del executor.turn
    executor.turn()
    executor.turn()
    assert write.view is not None


@pytest.mark.slow
def test_a_long_read_holds_up_only_the_writes_of_its_keys() -> None:
    """A write has made it begin again. The next ones of its keys wait for it, so that it ends."""
    servers = RedisServers(1, kind="pinned", settings=PAUSING)
    reader, same, plain, other = (client_of(servers, 0) for _ in range(4))
    executor = servers.by_node[servers.nodes[1]]._executor
    reader.send(*LONG_READ)
    paused = pause_read(servers, is_latched=False)
    assert [1] == replies_at_once(plain, "INCR n")
    executor._scheduler.make_due(paused)
    paused = pause_read(servers, is_latched=True)
    assert [] == replies_at_once(same, "HINCRBY h f 1") + replies_at_once(plain, "INCR n")
    assert [1, b"OK"] == replies_at_once(other, "HSET another f 1") + replies_at_once(other, "SET k 1")
    executor._scheduler.make_due(paused)
    assert ([b"1", b"0"], [1], [2]) == (reader.replies(len(LONG_READ))[-1][:2], same.replies(1), plain.replies(1))


@pytest.mark.slow
@pytest.mark.interpreted
def test_a_large_reply_counts_until_its_link_has_caught_up(monkeypatch: pytest.MonkeyPatch) -> None:
    """So further large calls wait for memory, and their replies do not pile up until the link drops them."""
    servers, waiting, value = RedisServers(kind="pinned"), [1 << 30], bytes(600_000)
    wire, leader = client_of(servers, 0), servers.nodes.lead()
    wire.call([b"SET", b"big", value])
    monkeypatch.setattr(leader.engine.network, "response_bytes_waiting", lambda node: waiting[0])
    assert [value, value, 1] == wire.pipeline("MULTI", "GET big", "GET big", "INCR n", "EXEC")[-1]
    in_flight = servers.by_node[leader].env.gateway.in_flight
    assert in_flight.total > 2 * len(value)
    waiting[0] = 0
    servers.until(lambda: not in_flight.total)


@pytest.mark.slow
def test_a_read_begins_again_if_content_that_it_left_out_has_changed() -> None:
    """TYPE has found a list, and LLEN would take the string for its root."""
    servers = RedisServers(1, kind="pinned", settings=PAUSING, limits=replace(LIMITS, step_records=1))
    reader, writer = client_of(servers, 0), client_of(servers, 0)
    writer.call([b"RPUSH", b"k", bytes(servers.limits.step_bytes)])
    reader.send("MULTI", "TYPE k", *LONG_READ[1:20], "LLEN k", "EXEC")
    paused = pause_read(servers, is_latched=False)
    writer.call("SET k text")
    servers.by_node[servers.nodes[1]]._executor._scheduler.make_due(paused)
    first, *_, last = reader.replies(23)[-1]
    assert (b"string", "WRONGTYPE") == (first, last.split()[0])


@pytest.mark.slow
def test_a_read_gives_up_its_latch_to_wait_for_memory() -> None:
    """The write that waits for the latch holds the memory."""
    servers = RedisServers(1, kind="pinned", settings=PAUSING, limits=replace(LIMITS, in_flight_bytes_max=400_000))
    writer, value = client_of(servers, 0), bytes(300_000)
    paused = latched_read(servers, [*LONG_READ[:9], "GET big", *LONG_READ[9:]], [b"SET", b"big", value])
    writer.send([b"HSET", b"h", b"g", value])
    servers.nodes.run()
    servers.by_node[servers.nodes[1]]._executor._scheduler.make_due(paused)
    assert [1] == writer.replies(1)
    servers.until(lambda: not servers.by_node[servers.nodes[1]].env.gateway.in_flight.total)


@pytest.mark.slow
def test_a_write_may_meet_the_keys_of_a_read_that_has_lost_its_latch() -> None:
    """The write begins during the read's second run, in which a key expires."""
    servers = RedisServers(1, kind="pinned", settings=PAUSING)
    writer, executor = client_of(servers, 0), servers.by_node[servers.nodes[1]]._executor
    read = latched_read(servers, LONG_READ, "SET n 1 PX 50")
    writer.send("MULTI", *[f"INCR other{number}" for number in range(100)], "HSET h g 1", "EXEC")
    write = pause_read(servers, is_latched=False)
    servers.tick()
    executor._scheduler.make_due(read)
    servers.until(lambda: read.overlap.has_ended)
    executor._scheduler.make_due(write)
    assert [1] * 101 == writer.replies(103)[-1]


def test_a_write_gives_up_its_first_latch_when_it_takes_a_second() -> None:
    """Its list expires during the latched run, so no commit releases that latch."""
    servers = RedisServers(1, kind="pinned", settings=PAUSING, limits=replace(LIMITS, collection_page_bytes=64))
    wire, other = client_of(servers, 0), client_of(servers, 0)
    scheduler = servers.by_node[servers.nodes[1]]._executor._scheduler
    other.pipeline("RPUSH list" + " element" * 100, "PEXPIRE list 50")
    wire.send("MULTI", "LLEN list", *LONG_READ[1:20], "LINDEX list 50", "INCR n", "EXEC")
    write = pause_read(servers, is_latched=False)
    other.call("INCR n")
    scheduler.make_due(write)
    while not (write.latch and write.unfinished[0].replies):
        assert servers.nodes[1].scheduler.step()
    scheduler.due.pop()
    servers.tick()
    scheduler.make_due(write)
    assert (2, 2, 3) == (wire.replies(24)[-1][-1], write.conflicts, other.call("INCR n"))


@pytest.mark.slow
def test_long_command_continues_in_short_turns() -> None:
    """A short call needs about ten turns, and would otherwise wait for a whole time budget in each."""
    servers = RedisServers(1, settings=PAUSING)
    wire, node = client_of(servers, 0), servers.nodes[1]
    executor, budgets = servers.by_node[node]._executor, []
    wire.send([b"SADD", b"members", *[b"%d" % number for number in range(5_000)]])
    while node.scheduler.step():
        budgets.append(executor._budget.time)
    assert [5_000] == wire.replies(1)
    assert budgets.count(executor._budget.short) > len(budgets) // 4
    assert (b"PONG", executor._budget.whole) == (wire.call("PING"), executor._budget.time)


def test_a_flush_passes_the_queued_flushes_of_another_user() -> None:
    """Those that are still queued when their user loses its rights have no effect."""
    servers = SecuredServers()
    heavy, quiet = [servers.signed_in("ada", "readwrite") for _ in range(20)], servers.signed_in("bob", "readwrite")
    for wire in [*heavy, quiet]:
        wire.send("FLUSHDB")
    while not quiet.unread:
        assert servers.nodes[1].scheduler.step()
    servers.auth.set_roles("ada", "readonly")
    assert [b"OK"] == quiet.unread
    assert sum("NOPERM" in str(wire.replies(1)) for wire in heavy) > 10


def test_queued_event_flags_need_the_right_when_their_turn_comes() -> None:
    """The revocation has overtaken the CONFIG SET."""
    servers = SecuredServers()
    wire = servers.signed_in("ada", "admin")
    servers.nodes[1].engine.topology.replicated_metadata._queue.add((9, 9), user_author("ada"), lambda _: None)
    wire.send("CONFIG SET notify-keyspace-events KEA")
    servers.tick()
    servers.auth.set_roles("ada", "readonly")
    assert "NOPERM" in str(wire.replies(1))
    assert 0 == servers.nodes[1].engine.metadata.settings.keyspace_events
