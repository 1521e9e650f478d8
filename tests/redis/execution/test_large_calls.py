"""A call of any size is atomic and runs once. The steps are tiny here, so that forty keys take many."""

from collections.abc import Callable
from dataclasses import replace
from unittest.mock import patch

import pytest

from raftcache.config.settings import LimitsSection
from raftcache.errors import StorageFull
from raftcache.gateway.redis.rpcs import LEADER_CALL
from raftcache.model.ids import Slot
from raftcache.node.replica_reader import ReplicaReader
from raftcache.redis.execution.batch import CallBatch
from raftcache.redis.execution.running_call import RunningCall
from raftcache.redis.runtime.batch_view import BatchView
from raftcache.redis.waiters.messages import UPDATE_WAITERS
from raftcache.redis.waiters.queues import ShardWaiters
from raftcache.shard.request import Consistency
from raftcache.shard.state.commit_space import CommitSize
from raftcache.shard.state.flusher import REMOVED_KEYS_MAX
from raftcache.shard.watch.history import CHUNK_BYTES
from raftcache.statemachine.machine import StateMachine
from raftcache.statemachine.model.collection_records import GARBAGE, PAGE_NAMESPACES, PAGES
from raftcache.statemachine.model.slots import pinned_slot
from raftcache.statemachine.operations import Scan, ScanResult
from tests.framework.auth import prefix_role
from tests.framework.gateway.blocked_clients import at_once, block, pass_ticks
from tests.framework.gateway.redis_servers import LONG_DEADLINE, RedisServers, SecuredServers, Wire, Words, script
from tests.framework.gateway.split_servers import SplitServers
from tests.framework.nodes.cluster import SHARD, InProcessNode
from tests.simulation.zoo import broken

TINY = LimitsSection(step_records=4, collection_page_bytes=64)
KEYS = [b"page:%02d" % number for number in range(40)]
COUNT_ALL = ["MULTI", *[[b"INCR", key] for key in KEYS], "EXEC"]


def tiny(count: int = 3, **limits: int) -> RedisServers:
    return RedisServers(count, kind="pinned", limits=replace(TINY, **limits), apply_bytes_per_turn=1)


def fill(wire: Wire, value: bytes = b"0") -> None:
    assert {b"OK"} == set(wire.pipeline(*[[b"SET", key, value] for key in KEYS]))


def machine_of(node: InProcessNode) -> StateMachine:
    machine = node.replica().machine
    assert machine is not None
    return machine


def place_of_keys(node: InProcessNode) -> tuple[int, Slot]:
    """Returns the number and the slot of the only namespace that holds keys."""
    usage = machine_of(node).table.usage
    (namespace,) = (number for number, used in usage.items() if used.keys and number not in PAGE_NAMESPACES)
    return namespace, pinned_slot(namespace)


def is_half_logged(machine: StateMachine) -> bool:
    return machine.keys_in(PAGES) >= 3 and not machine.mid_entry


def is_half_written(machine: StateMachine) -> bool:
    changes = [machine.table.get(key, namespace) for namespace in machine.table.usage for key in (KEYS[0], KEYS[-1])]
    return machine.mid_command and len({entry.value for entry in changes if entry is not None}) == 2


def interrupt(
    servers: RedisServers,
    wire: Wire,
    commands: list[Words],
    when: Callable[[StateMachine], bool],
    then: Callable[[InProcessNode], object],
) -> object:
    """Sends `commands`, calls `then` with the leader as soon as `when` holds there, and returns the last reply."""
    leader = servers.nodes.lead()
    machine, step = machine_of(leader), leader.scheduler.step
    with patch.object(leader.scheduler, "step", lambda: not when(machine) and step()):
        wire.send(*commands)
        servers.until(lambda: when(machine))
        then(leader)
    return wire.replies(len(commands))[-1]


def fill_disk(node: InProcessNode) -> None:
    node.disk_free = node.settings.storage.disk_free_bytes_min - 1
    node.engine.core.space_guard.tick()


def wait_until_no_garbage(servers: RedisServers) -> None:
    servers.until(lambda: not any(machine_of(node).keys_in(GARBAGE) for node in servers.nodes))
    servers.until(lambda: len({machine_of(node).state_hash for node in servers.nodes}) == 1)


@pytest.mark.slow
@pytest.mark.parametrize("when", [is_half_logged, is_half_written])
def test_a_leader_that_dies_in_the_middle_loses_nothing(when: Callable[[StateMachine], bool]) -> None:
    """The transaction runs once, and the parts of all its attempts are deleted."""
    servers = tiny()
    wire, leader = servers.connect(), servers.nodes.lead()
    fill(wire)
    assert [1] * len(KEYS) == interrupt(servers, wire, COUNT_ALL, when, InProcessNode.kill)
    leader.start()
    assert [b"1"] * len(KEYS) == wire.call([b"MGET", *KEYS])
    wait_until_no_garbage(servers)
    assert 0 == machine_of(leader).keys_in(PAGES)


@pytest.mark.slow
@pytest.mark.interpreted
def test_a_split_between_the_parts_loses_nothing() -> None:
    """The transaction runs once, in a child, and the parts that the split has copied there are deleted."""
    servers = SplitServers(kind="pinned", limits=TINY)
    wire, leader = servers.connect(), servers.nodes.lead()
    fill(wire)
    machine, executor = machine_of(leader), servers.by_node[leader]._executor
    submit = executor.submit
    with patch.object(executor, "submit", lambda: is_half_logged(machine) or submit()):
        wire.send(*COUNT_ALL)
        servers.until(lambda: is_half_logged(machine))
        servers.split()
        assert (False, True) == (machine.is_open, is_half_logged(machine))
    servers.by_node[leader].env.schedule()
    assert [1] * len(KEYS) == wire.replies(len(COUNT_ALL))[-1]
    children = [leader.replica(shard).machine for shard in leader.engine.registry.owners]
    servers.until(lambda: sum(child.record_count for child in children) == len(KEYS))


@pytest.mark.slow
def test_no_read_sees_a_part_of_a_commit() -> None:
    """A read that needs no read index waits for the end of the commit, and a transaction's reads prove nothing."""
    servers, asked = tiny(), []

    def read(leader: InProcessNode) -> None:
        namespace, slot = place_of_keys(leader)
        scan = Scan(b"", None, namespace=namespace)
        asked.append(servers.nodes.ask(leader, scan, consistency=Consistency.STALE, shard=SHARD, run=False))
        reader = ReplicaReader(leader.engine, SHARD, leader.clock.monotonic_ns())
        assert (True, False) == (reader.get(KEYS[-1], namespace, slot) is not None, reader.is_snapshot)

    wire = servers.connect()
    fill(wire)
    interrupt(servers, wire, COUNT_ALL, is_half_written, read)
    assert isinstance(asked[0].result, ScanResult)
    assert {b"1"} == {entry.value for entry in asked[0].result.entries}


def test_a_collection_is_not_read_between_its_pages_and_its_root() -> None:
    """The old root with some new pages would look like a damaged collection."""
    servers = tiny(1)
    wire, leader = servers.connect(servers.nodes.lead()), servers.nodes.lead()
    wire.call([b"RPUSH", b"list", *KEYS])
    namespace, slot = place_of_keys(leader)

    def read(leader: InProcessNode) -> None:
        reader = ReplicaReader(leader.engine, SHARD, leader.clock.monotonic_ns())
        entry = reader.get(b"list", namespace, slot)
        assert entry is not None
        assert reader.page(entry, namespace, machine_of(leader).first_keys(PAGES, 1)[0]) is None

    assert 80 == interrupt(servers, wire, [[b"RPUSH", b"list", *KEYS]], lambda machine: machine.mid_command, read)


@pytest.mark.slow
@pytest.mark.interpreted
def test_a_consumer_that_registers_during_a_large_commit_is_woken_after_it() -> None:
    """Its stream cannot be read meanwhile, and the commit of another group adds no entry that would wake it."""
    servers = tiny()
    nodes, other = servers.nodes, servers.connect(servers.nodes.lead())
    other.pipeline(*[[b"XADD", b"s", b"*", b"f", key] for key in KEYS], "XGROUP CREATE s a $", "XGROUP CREATE s b 0")
    other.call("XGROUP CREATECONSUMER s b c")  # A new consumer's event would wake the waiters.
    nodes.hold_calls = lambda call: call.kind == UPDATE_WAITERS.number and b"\x01s" in call.payload
    consumer = block(servers.connect(), "XREADGROUP GROUP a c BLOCK 0 STREAMS s >")
    servers.until(lambda: bool(nodes.held))
    entry_id = other.call("XADD s * f new")

    def register(leader: InProcessNode) -> None:
        nodes.hold_calls = lambda call: False
        nodes.let_go(nodes.held.pop())
        nodes.deliver_mail()
        assert servers.by_node[leader]._waiters._shards[SHARD].queues

    def is_changing_stream(machine: StateMachine) -> bool:
        return machine.mid_command and bool(machine.table.written_collections)

    with patch.object(ShardWaiters, "sweep"):  # With many waited keys, it comes only after seconds.
        interrupt(servers, other, ["XREADGROUP GROUP b c STREAMS s >"], is_changing_stream, register)
        pass_ticks(servers, 2)
        assert [[b"s", [[entry_id, [b"f", b"new"]]]]] == at_once(consumer)


@pytest.mark.slow
def test_a_write_between_the_parts_makes_the_call_run_again() -> None:
    """Other writes do not wait for the parts. The key that is changed here is a condition in the first part."""
    servers = tiny()
    wire, other = servers.connect(), servers.connect(servers.nodes.lead())
    fill(wire)
    replies = interrupt(servers, wire, COUNT_ALL, is_half_logged, lambda _: other.send([b"SET", KEYS[0], b"10"]))
    assert [11, *[1] * (len(KEYS) - 1)] == replies
    wait_until_no_garbage(servers)


@pytest.mark.slow
@pytest.mark.interpreted
def test_a_commit_that_checks_only_its_last_part_is_caught() -> None:
    """The test above fails for such a build."""
    with broken("commit_parts_unchecked"), pytest.raises(AssertionError):
        test_a_write_between_the_parts_makes_the_call_run_again()


def test_a_key_that_is_created_between_the_parts_is_counted() -> None:
    """The call does not name that key."""
    servers = tiny(1)
    wire, other = servers.connect(servers.nodes[1]), servers.connect(servers.nodes[1])
    fill(other)
    commands = ["MULTI", "DBSIZE", *COUNT_ALL[1:]]
    assert len(KEYS) + 1 == interrupt(servers, wire, commands, is_half_logged, lambda _: other.send("SET new 1"))[0]


def test_the_parts_of_a_running_call_are_no_garbage() -> None:
    """The leader looks for garbage at each tick."""
    servers = tiny(1)
    wire = servers.connect(servers.nodes.lead())

    def collect(leader: InProcessNode) -> None:
        assert leader.engine.caching.page_gc._next_removal(leader.replica(), machine_of(leader)) is None

    assert [1] * len(KEYS) == interrupt(servers, wire, COUNT_ALL, is_half_logged, collect)
    wait_until_no_garbage(servers)


@pytest.mark.slow
def test_a_disk_that_fills_between_the_parts_refuses_all() -> None:
    """A second attempt logs no part, and a delete of as many keys still commits."""
    servers = tiny(1)
    wire, node = servers.connect(servers.nodes.lead()), servers.nodes.lead()
    fill(wire)
    assert interrupt(servers, wire, COUNT_ALL, is_half_logged, fill_disk).startswith("OOM")
    wait_until_no_garbage(servers)
    logged = machine_of(node).applied_index
    assert (True, logged) == (wire.pipeline(*COUNT_ALL)[-1].startswith("OOM"), machine_of(node).applied_index)
    assert ([b"0"] * len(KEYS), len(KEYS)) == (wire.call([b"MGET", *KEYS]), wire.call([b"DEL", *KEYS]))
    wait_until_no_garbage(servers)
    assert 0 == machine_of(node).record_count


def test_a_call_is_rejected_if_its_parts_together_exceed_the_disk() -> None:
    """It changes nothing and releases its reservation, so smaller calls succeed."""
    servers = tiny(1)
    wire, node = servers.connect(servers.nodes.lead()), servers.nodes.lead()
    words = [word for key in KEYS for word in (key, bytes(10_000))]
    node.disk_free = node.settings.storage.disk_free_bytes_min + 400_000
    reply = wire.call([b"MSET", *words])
    assert (True, True, 0) == (reply.startswith("OOM"), "smaller commands" in reply, wire.call("DBSIZE"))
    assert b"OK" == wire.call([b"MSET", *words[:20]])
    assert {} == node.server.env.open_commits


def test_values_that_do_not_fit_are_rejected_before_the_first_part() -> None:
    """Otherwise each attempt would fill the remaining space with useless parts."""
    servers = tiny(1)
    wire, node = servers.connect(servers.nodes[1]), servers.nodes[1]
    fill(wire)
    wait_until_no_garbage(servers)
    node.disk_free = node.engine.core.env.settings.storage.disk_free_bytes_min + 30_000 * len(KEYS)
    logged = node.engine.log.wal.stats.bytes
    assert "too full" in wire.call([b"MSET", *[word for key in KEYS for word in (key, bytes(30_000))]])
    assert node.engine.log.wal.stats.bytes - logged < 1000
    assert b"OK" == wire.call([b"MSET", *[word for key in KEYS for word in (key, bytes(9_000))]])


def test_a_full_disk_refuses_whatever_makes_a_collection_grow() -> None:
    """SMOVE lacks the flag `denyoom`."""
    servers = tiny(1)
    wire = servers.connect(servers.nodes[1])
    wire.call("SADD old a b")
    fill_disk(servers.nodes[1])
    assert wire.call("SMOVE old new a").startswith("OOM")


@pytest.mark.slow
def test_a_quota_counts_all_parts_together() -> None:
    """Each part alone would fit."""
    wire = tiny().connect()
    assert b"OK" == wire.call("CONFIG SET maxmemory 1mb")
    wire.servers.until(lambda: bool(machine_of(wire.servers.nodes.lead()).namespaces.limited))
    assert wire.call([b"MSET", *[word for key in KEYS for word in (key, bytes(30_000))]]).startswith("OOM")
    assert 0 == wire.call("DBSIZE")


def test_a_collection_that_moves_between_parts_keeps_its_pages() -> None:
    """Its old key is deleted in another step than the one that writes its new key, which is not the last."""
    servers = tiny(1)
    wire = servers.connect(servers.nodes.lead())
    wire.call([b"RPUSH", b"old", *KEYS])
    wire.pipeline("MULTI", "EXPIRE old 100", *COUNT_ALL[1:21], "RENAME old new", *COUNT_ALL[21:])
    wait_until_no_garbage(servers)
    assert KEYS == wire.call("LRANGE new 0 -1")


@pytest.mark.slow
@pytest.mark.parametrize("command", [b"DEL", b"UNLINK", b"EXISTS", b"TOUCH"])
def test_the_size_of_the_values_is_no_limit(command: bytes) -> None:
    """The values are together larger than what a call may read."""
    servers = tiny(1, redis_call_bytes_max=100_000)
    wire = servers.connect(servers.nodes.lead())
    fill(wire, bytes(10_000))
    assert "limits.redis_call_bytes_max" in wire.pipeline("MULTI", *[[b"STRLEN", key] for key in KEYS], "EXEC")[-1]
    assert [1] * len(KEYS) == wire.pipeline("MULTI", *[[b"EXPIRE", key, b"99"] for key in KEYS], "EXEC")[-1]
    assert len(KEYS) == wire.call([command, *KEYS])


@pytest.mark.slow
@pytest.mark.interpreted
@pytest.mark.parametrize("command", [b"DEL", b"EXISTS"])
def test_a_call_outruns_the_expiry_of_its_keys(command: bytes) -> None:
    """One of them expires during each run. The reply is right for the time at which it is sent."""
    servers = RedisServers(1, kind="pinned", settings=replace(LONG_DEADLINE, turn_us=0))
    node = servers.nodes.lead()
    wire, executor = servers.connect(node), servers.by_node[node]._executor
    wire.pipeline(*[[b"SET", key, b"", b"PX", b"%d" % (400 * at)] for at, key in enumerate(KEYS, 1)])
    start_ns, run_call = node.clock.monotonic_ns(), executor._run_call

    def run_slowly(batch: CallBatch, view: BatchView, run: RunningCall) -> bool:
        if has_ended := run_call(batch, view, run):
            node.clock.advance_ms(500)
            view.reader.is_snapshot = False
        return has_ended

    with patch.object(executor, "_run_call", run_slowly):
        count = wire.call([command, *KEYS * 20]) // (20 if command == b"EXISTS" else 1)
    assert len(KEYS) // 2 < count == len(KEYS) - (node.clock.monotonic_ns() - start_ns) // 400_000_000


def test_a_value_that_was_left_out_is_read_when_a_command_needs_it() -> None:
    """It keeps the TTL that the call has given it meanwhile."""
    servers, value = tiny(1), bytes(10_000)
    wire = servers.connect(servers.nodes.lead())
    wire.pipeline([b"SET", b"text", value], [b"RPUSH", b"list", *KEYS])
    commands = ["EXPIRE text 99", "GET text", "TTL text", "TYPE list", "RPUSH list x", "APPEND text !", "TTL text"]
    assert [1, value, 99, b"list", 41, 10_001, 99] == wire.pipeline("MULTI", *commands, "EXEC")[-1]


@pytest.mark.slow
def test_a_read_of_many_keys_is_compared_in_steps() -> None:
    """The shard applies another write while the read runs, so that its keys must be compared afterwards."""
    servers = tiny()
    wire, other = servers.connect(), servers.connect()
    fill(wire)
    read = script("return redis.call('mget', unpack(KEYS))", *[key.decode() for key in KEYS])
    wire.send(read)
    other.send("SET other 1")
    assert [[b"0"] * len(KEYS)] == wire.replies(1)
    wait_until_no_garbage(servers)


@pytest.mark.slow
def test_a_retry_of_a_call_whose_reply_was_not_kept_is_uncertain() -> None:
    """The reply is too large for the log, and the first response is lost. The call does not run again."""
    servers, lost = tiny(value_bytes_max=1000, transaction_bytes_max=5000), []
    wire = servers.connect()
    fill(wire, bytes(1000))
    transaction = ["MULTI", [b"MGET", *KEYS], "INCR runs", "EXEC"]
    assert [[bytes(1000)] * len(KEYS), 1] == wire.pipeline(*transaction)[-1]
    servers.nodes.lose_answers = lambda call: call.kind == LEADER_CALL.number and not (lost or lost.append(call))
    assert wire.pipeline(*transaction)[-1].startswith("UNCERTAIN")
    assert b"2" == wire.call("GET runs")


@pytest.mark.slow
def test_each_command_counts_its_own_keys() -> None:
    """Keys that are absent, expired or named twice do not count, and collections and long keys are deleted too."""
    servers = tiny(1)
    wire, long_key = servers.connect(servers.nodes.lead()), b"k" * 2000
    fill(wire)
    wire.pipeline([b"RPUSH", b"list", *[bytes(100)] * 100], [b"SET", long_key, b"v"], "SET old v PX 1", "SET kept v")
    servers.tick()
    first, second = [b"DEL", *KEYS[:30] * 9, b"absent", b"old"], [b"UNLINK", *KEYS[20:], b"list", long_key]
    assert [30, 12, 0] == wire.pipeline("MULTI", first, second, "DEL list", "EXEC")[-1]
    assert [b"kept"] == wire.call("KEYS *")


def test_one_forbidden_key_refuses_all() -> None:
    """The rights are checked for every key, as for a short DEL."""
    wire = SecuredServers(kind="pinned").signed_in("ada", prefix_role(b"page:"))
    fill(wire)
    assert wire.call([b"DEL", *KEYS * 10, b"foreign"]).startswith("NOPERM")
    assert len(KEYS) == wire.call([b"DEL", *KEYS * 10])


@pytest.mark.slow
def test_a_waiting_checkpoint_does_not_hold_back_the_removals() -> None:
    """If they piled up until the command ends, one turn of the event loop would store them all."""
    servers = RedisServers(1, kind="pinned", apply_bytes_per_turn=256 << 10)
    leader = servers.nodes.lead()
    wire, machine = servers.connect(leader), machine_of(leader)
    keys = [b"%04d" % number for number in range(3 * REMOVED_KEYS_MAX)]
    wire.call([b"MSET", *[part for key in keys for part in (key, b"")]])
    wait_until_no_garbage(servers)
    leader.engine.storage.flusher.flush(leader.replica(), lambda: None)
    servers.nodes.run()
    flushed, step = [], leader.scheduler.step

    def measured_step() -> bool:
        if machine.mid_command and not flushed:
            flushed.append(None)
            leader.engine.storage.flusher.flush(leader.replica(), lambda: flushed.append(machine.write_back.flushed))
        assert machine.write_back.unstored_removals < 2 * REMOVED_KEYS_MAX
        return step()

    with patch.object(leader.scheduler, "step", measured_step):
        assert len(keys) == wire.call([b"DEL", *keys])
    assert [False, True] == [each is not None for each in flushed]


@pytest.mark.slow
def test_a_large_commit_does_not_displace_the_watch_history() -> None:
    """It gets the room of large values, so a watcher that was away can still resume."""
    servers = RedisServers(1, kind="pinned", limits=TINY, apply_bytes_per_turn=1, watch_history_bytes=CHUNK_BYTES)
    pairs = [word for number in range(1_000) for word in (b"key:%d" % number, b"v")]
    assert b"OK" == servers.connect(servers.nodes.lead()).call([b"MSET", *pairs])
    history = servers.nodes.lead().engine.core.watches.histories.of(SHARD)
    assert history is not None
    assert (0, True) == (history.floor, history.held_bytes > 2 * CHUNK_BYTES)


def test_a_large_call_needs_room_for_the_ttls_that_it_adds() -> None:
    """Each of them may split a page. Renewing the same keys needs no room."""
    servers = RedisServers(1, kind="pinned", limits=TINY)
    wire, node = servers.connect(servers.nodes[1]), servers.nodes[1]
    wire.call([b"MSET", *[word for key in KEYS for word in (key, b"0")]])
    expire_all = script("for _, key in ipairs(KEYS) do redis.call('expire', key, 600) end", *map(bytes.decode, KEYS))
    with patch.object(
        node.engine.storage.commit_space, "reserve", wraps=node.engine.storage.commit_space.reserve
    ) as reserve:
        wire.call(expire_all)
        first = reserve.call_args.args[2]
        wire.call(expire_all)
        assert (len(KEYS), 0) == (first.new_ttls, reserve.call_args.args[2].new_ttls)
    node.replica().space.state_bytes, node.disk_free = 1 << 30, node.settings.storage.disk_free_bytes_min
    node.engine.storage.commit_space.reserve(node.replica(), b"id", CommitSize(8 << 20), grows=False)
    with pytest.raises(StorageFull):
        node.engine.storage.commit_space.reserve(
            node.replica(), b"id", CommitSize(8 << 20, new_ttls=100_000), grows=False
        )
