"""A pinned database deletes any list of keys that fits into one request, and does so atomically."""

from collections.abc import Callable
from unittest.mock import patch

from raftcache.gateway.gateway import GatewaySettings
from raftcache.gateway.redis.execution.limits import CALL_KEYS_MAX
from raftcache.ids import Slot
from raftcache.node.leader_reader import LeaderReader
from raftcache.shard.request import Consistency
from raftcache.statemachine.machine import StateMachine
from raftcache.statemachine.model.limits import KvLimits
from raftcache.statemachine.model.slots import pinned_slot
from raftcache.statemachine.operations import Scan, ScanResult
from tests.framework.auth import prefix_role
from tests.framework.gateway.redis_servers import RedisServers, SecuredServers, Wire
from tests.framework.nodes.cluster import SHARD, InProcessNode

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
    servers = RedisServers(1, kind="pinned", limits=(KvLimits(), GatewaySettings(batch_reply_bytes_max=100_000)))
    wire = servers.connect(servers.nodes.lead())
    fill(wire, bytes(10_000))
    assert "batch_reply_bytes_max" in wire.pipeline("MULTI", [b"DEL", *KEYS], "GET other", "EXEC")[-1]
    assert len(KEYS) == wire.call([b"DEL", *KEYS])


def test_the_number_of_keys_is_no_limit() -> None:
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
        reader = LeaderReader(leader.engine, SHARD, leader.clock.monotonic_ns())
        assert reader.get(KEYS[-1], namespace, slot) is not None
        assert not reader.is_snapshot

    _, wire = half_deleted(read)
    assert [len(KEYS)] == wire.replies(1)
    assert isinstance(asked[0].result, ScanResult)
    assert [] == asked[0].result.entries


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
