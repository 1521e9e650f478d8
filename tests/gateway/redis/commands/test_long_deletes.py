"""A pinned database deletes any list of keys that fits into one request, and does so atomically."""

from collections.abc import Callable
from itertools import accumulate
from unittest.mock import patch

import pytest

from raftcache.config.settings import LimitsSection
from raftcache.gateway.redis.dispatch import senders
from raftcache.gateway.redis.dispatch.multi_slot import PIECE_OVERHEAD_BYTES
from raftcache.gateway.redis.execution.limits import CALL_KEYS_MAX
from raftcache.ids import Slot
from raftcache.node.replica_reader import ReplicaReader
from raftcache.shard.request import Consistency, Request
from raftcache.shard.state.flusher import REMOVED_KEYS_MAX
from raftcache.statemachine.machine import StateMachine
from raftcache.statemachine.model.slots import pinned_slot
from raftcache.statemachine.operations import DeleteKeys, Scan, ScanResult
from raftcache.statemachine.operations.ranges.delete_keys import pack_key
from tests.framework.auth import prefix_role
from tests.framework.gateway.redis_servers import RedisServers, SecuredServers, Wire
from tests.framework.nodes.cluster import SHARD, InProcessNode, PendingRequest

KEYS = [b"page:%02d" % number for number in range(40)]


def fill(wire: Wire, value: bytes = b"v") -> None:
    assert {b"OK"} == {wire.call([b"SET", key, value]) for key in KEYS}


def machine_of(node: InProcessNode) -> StateMachine:
    machine = node.replica().machine
    assert machine is not None
    return machine


def place_of_keys(node: InProcessNode) -> tuple[int, Slot]:
    """Returns the number and the slot of the only namespace that holds keys."""
    (namespace,) = (number for number, used in machine_of(node).table.usage.items() if used.keys)
    return namespace, pinned_slot(namespace)


def half_deleted(then: Callable[[RedisServers, InProcessNode], None]) -> tuple[RedisServers, Wire]:
    """Sends a DEL of all `KEYS`, and calls `then` with the leader while that has deleted only some of them."""
    servers = RedisServers(kind="pinned", apply_bytes_per_turn=1)
    wire, leader = servers.connect(), servers.nodes.lead()
    fill(wire)
    machine, step = machine_of(leader), leader.scheduler.step
    with patch.object(leader.scheduler, "step", lambda: not machine.mid_command and step()):
        wire.send([b"DEL", *KEYS])
        servers.until(lambda: machine.mid_command)
        assert 0 < machine.table.usage[place_of_keys(leader)[0]].keys < len(KEYS)
        then(servers, leader)
    return servers, wire


def test_each_command_counts_its_own_keys() -> None:
    """Keys that are absent, expired or named twice do not count, and collections and long keys are deleted too."""
    servers = RedisServers(1, kind="pinned")
    wire, long_key = servers.connect(servers.nodes.lead()), b"k" * 2000
    fill(wire)
    wire.pipeline([b"RPUSH", b"list", *[bytes(100)] * 100], [b"SET", long_key, b"v"], "SET old v PX 1", "SET kept v")
    servers.tick()
    first, second = [b"DEL", *KEYS[:30], b"absent", b"old", KEYS[0]], [b"UNLINK", *KEYS[20:], b"list", long_key]
    assert [30, 12, 0] == wire.pipeline("MULTI", first, second, "DEL list", "EXEC")[-1]
    assert [b"kept"] == wire.call("KEYS *")


@pytest.mark.slow
def test_other_commands_and_watched_keys_still_take_part() -> None:
    """A transaction that does more than delete runs all its commands, and one whose watched key has changed runs none."""
    servers = RedisServers(kind="pinned")
    wire = servers.connect()
    fill(wire)
    wire.call("WATCH guard")
    servers.connect().call("SET guard 1")
    assert wire.pipeline("MULTI", [b"DEL", *KEYS], "EXEC")[-1] is None
    assert [len(KEYS), 2] == wire.pipeline("MULTI", [b"DEL", *KEYS], "INCR guard", "EXEC")[-1]


def test_the_size_of_the_values_is_no_limit() -> None:
    """The values are together larger than what a transaction may read."""
    servers = RedisServers(1, kind="pinned", limits=LimitsSection(batch_reply_bytes_max=100_000))
    wire = servers.connect(servers.nodes.lead())
    fill(wire, bytes(10_000))
    assert "batch_reply_bytes_max" in wire.pipeline("MULTI", [b"DEL", *KEYS], "GET other", "EXEC")[-1]
    assert len(KEYS) == wire.call([b"DEL", *KEYS])


@pytest.mark.slow
def test_more_keys_than_a_transaction_may_use_are_deleted() -> None:
    """Django's `delete_pattern` sends one MULTI for all matching keys, and Spring's `clear` one DEL."""
    servers = RedisServers(1, kind="pinned")
    wire = servers.connect(servers.nodes.lead())
    fill(wire)
    assert len(KEYS) == wire.call([b"DEL", *(b"%d" % number for number in range(CALL_KEYS_MAX)), *KEYS])


def test_keys_that_exceed_one_request_are_refused() -> None:
    """The error names the setting, and nothing is deleted."""
    servers = RedisServers(1, kind="pinned")
    wire = servers.connect(servers.nodes.lead())
    fill(wire)
    assert "limits.transaction_bytes_max" in wire.call([b"DEL", *KEYS, *[bytes(60_000)] * 80])
    assert len(KEYS) == wire.call("DBSIZE")


def test_one_forbidden_key_refuses_all() -> None:
    """The rights are checked for every key, as for a short DEL."""
    wire = SecuredServers(kind="pinned").signed_in("ada", prefix_role(b"page:"))
    fill(wire)
    assert wire.call([b"DEL", *KEYS, b"foreign"]).startswith("NOPERM")
    assert len(KEYS) == wire.call([b"DEL", *KEYS])


def test_no_read_sees_a_part_of_the_keys() -> None:
    """A read that needs no read index waits for the end of the command, and a transaction's reads prove nothing."""
    asked = []

    def read(servers: RedisServers, leader: InProcessNode) -> None:
        namespace, slot = place_of_keys(leader)
        scan = Scan(b"", None, namespace=namespace)
        asked.append(servers.nodes.ask(leader, scan, consistency=Consistency.STALE, shard=SHARD, run=False))
        reader = ReplicaReader(leader.engine, SHARD, leader.clock.monotonic_ns())
        assert reader.get(KEYS[-1], namespace, slot) is not None
        assert not reader.is_snapshot

    _, wire = half_deleted(read)
    assert [len(KEYS)] == wire.replies(1)
    assert isinstance(asked[0].result, ScanResult)
    assert [] == asked[0].result.entries


@pytest.mark.slow
def test_a_leader_that_dies_in_the_middle_loses_nothing() -> None:
    """The retry gets the count of the first attempt, and the restarted leader deletes the remaining keys too."""
    killed = []

    def kill(servers: RedisServers, leader: InProcessNode) -> None:
        leader.kill()
        killed.append(leader)

    servers, wire = half_deleted(kill)
    assert [len(KEYS)] == wire.replies(1)
    killed[0].start()
    assert 0 == wire.call("DBSIZE")
    servers.until(lambda: len({machine_of(node).state_hash for node in servers.nodes}) == 1)


@pytest.mark.interpreted
def test_a_transaction_deletes_no_more_keys_than_one_command(monkeypatch: pytest.MonkeyPatch) -> None:
    """The rights and the replies of all keys are handled in one step, so short names must not allow any number."""
    monkeypatch.setattr(senders, "ARGUMENTS_MAX", 1 + len(KEYS))
    servers = RedisServers(1, kind="pinned")
    wire = servers.connect(servers.nodes.lead())
    fill(wire)
    assert f"at most {len(KEYS)} keys" in str(wire.pipeline("MULTI", [b"DEL", *KEYS], "DEL more", "EXEC")[-1])
    assert [len(KEYS)] == wire.pipeline("MULTI", [b"DEL", *KEYS], "EXEC")[-1]


@pytest.mark.interpreted
def test_a_refusal_is_counted_once_for_all_keys() -> None:
    """Counted for each key, its text would get the client disconnected for holding too much memory."""
    limits = LimitsSection(value_bytes_max=1000, transaction_bytes_max=100_000)
    servers = RedisServers(1, kind="pinned", limits=limits)
    node = servers.nodes.lead()
    wire = servers.connect(node)
    client = list(servers.by_node[node].services.connected.values())[-1]
    with patch.object(client, "charge", wraps=client.charge) as charge:
        assert "limits.transaction_bytes_max" in wire.call([b"DEL", *[bytes(100)] * 1000])
    assert max(accumulate(call.args[0] for call in charge.call_args_list)) < 1000 * (PIECE_OVERHEAD_BYTES + 50)


def test_reads_are_served_between_two_long_deletes() -> None:
    """Otherwise a client that keeps deleting would hold up all reads of the shard."""
    servers = RedisServers(1, kind="pinned", apply_bytes_per_turn=32 << 10)
    leader = servers.nodes.lead()
    fill(servers.connect(leader))
    machine, (namespace, slot) = machine_of(leader), place_of_keys(leader)
    absent = pack_key(b"absent") * 100
    for key in KEYS[:3]:
        request = Request(None, DeleteKeys(absent + pack_key(key) + absent, namespace), slot, 1 << 62, SHARD)
        leader.server.submit([request], PendingRequest(request))
    while not machine.mid_command:
        assert leader.scheduler.step()
    scan = Scan(b"", None, namespace=namespace)
    result = servers.nodes.ask(leader, scan, consistency=Consistency.STALE, shard=SHARD).result
    assert isinstance(result, ScanResult)
    assert KEYS[1:] == [entry.key for entry in result.entries]


@pytest.mark.slow
def test_a_waiting_checkpoint_does_not_hold_back_the_removals() -> None:
    """If they piled up until the command ends, one turn of the event loop would store them all."""
    servers = RedisServers(1, kind="pinned", apply_bytes_per_turn=256 << 10)
    leader = servers.nodes.lead()
    wire, machine = servers.connect(leader), machine_of(leader)
    keys = [b"%04d" % number for number in range(3 * REMOVED_KEYS_MAX)]
    wire.call([b"MSET", *[part for key in keys for part in (key, b"")]])
    leader.engine.flusher.flush(leader.replica(), lambda: None)
    servers.nodes.run()
    stored_bytes, flushed, step = [0], [], leader.scheduler.step

    def measured_step() -> bool:
        if machine.mid_command and len(stored_bytes) == 1:
            leader.engine.flusher.flush(leader.replica(), lambda: flushed.append(machine.write_back.flushed))
        before, is_measured = machine.write_back.unstored_bytes, machine.mid_command or len(stored_bytes) > 1
        more = step()
        if is_measured:
            stored_bytes.append(before - machine.write_back.unstored_bytes)
            assert machine.write_back.unstored_removals < 2 * REMOVED_KEYS_MAX
        return more

    with patch.object(leader.scheduler, "step", measured_step):
        assert len(keys) == wire.call([b"DEL", *keys])
    assert [True] == [each is not None for each in flushed]
    assert max(stored_bytes) < 150 * REMOVED_KEYS_MAX // 2
