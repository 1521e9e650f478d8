"""A transaction that takes long does not keep the rights that its user had when it began."""

from collections.abc import Callable

import pytest

from raftcache.auth.authorizer import TableState
from raftcache.clock import NS_PER_SECOND
from raftcache.gateway.redis.dispatch.slot_queues import IN_FLIGHT_MAX
from raftcache.gateway.redis.dispatch.starting import start_command
from raftcache.gateway.redis.rpcs import LEADER_CALL
from raftcache.statemachine.model.slots import slot_of
from tests.framework.auth import prefix_role
from tests.framework.gateway.redis_servers import SecuredServers, Wire

Revocation = Callable[[SecuredServers], None]
REVOCATIONS: dict[str, Revocation] = {
    "user deleted": lambda servers: servers.auth.change(lambda table: table.without_user("ada")),
    "role revoked": lambda servers: servers.auth.set_roles("ada", prefix_role(b"other:")),
    "table expired": lambda servers: servers.authorizer.set_table(servers.authorizer.table, TableState.EXPIRED),
}


def begin_held(servers: SecuredServers, commands: list[str]) -> Wire:
    """Returns a client of `ada` whose EXEC of `commands` has begun, and whose leader calls are held up on their way."""
    wire = servers.signed_in("ada", prefix_role(b"m:"))
    wire.pipeline("MULTI", *commands)
    servers.nodes.hold_calls = lambda call: call.kind == LEADER_CALL.number
    wire.send("EXEC")
    servers.until(lambda: bool(servers.nodes.held))
    return wire


def finish(servers: SecuredServers, wire: Wire) -> list[bytes]:
    """Lets the held leader calls go, and returns all keys once the client's EXEC has ended."""
    nodes = servers.nodes
    held, nodes.held, nodes.hold_calls = nodes.held, [], lambda call: False
    for call in held:
        nodes.let_go(call)
    servers.until(wire.connection.client.is_idle)
    servers.authorizer.set_table(servers.authorizer.table)
    keys = servers.signed_in("root").call("KEYS *")
    assert isinstance(keys, list)
    return keys


@pytest.mark.slow
@pytest.mark.parametrize("revoke", REVOCATIONS.values(), ids=REVOCATIONS)
def test_exec_loses_its_rights_after_its_connection_was_aborted(revoke: Revocation) -> None:
    """A client can have its connection aborted on purpose, by falling behind as a subscriber. Only a transaction in a
    sharded database runs in parts.
    """
    servers = SecuredServers(3, kind="sharded")
    wire = begin_held(servers, ["SETRANGE m:before 0 x", "SELECT 1", "SELECT 0", "SET m:after x"])
    wire.connection.abort()
    revoke(servers)
    assert [b"m:before"] == finish(servers, wire)


@pytest.mark.slow
@pytest.mark.parametrize(("prefix", "written"), [(b"other:", IN_FLIGHT_MAX), (b"m", IN_FLIGHT_MAX + 2)])
def test_commands_that_have_waited_for_other_slots_are_checked_again(prefix: bytes, written: int) -> None:
    """Slow scripts on thousands of slots would otherwise run for minutes. A change that keeps the right fails nothing."""
    servers = SecuredServers(3, kind="sharded")
    keys = list({slot_of(b"m:%d" % number): f"m:{number}" for number in range(2 * IN_FLIGHT_MAX)}.values())
    wire = begin_held(servers, [f"SETRANGE {key} 0 x" for key in keys[: IN_FLIGHT_MAX + 2]])
    servers.auth.set_roles("ada", prefix_role(prefix))
    clock = servers.nodes[1].clock
    later_ns = clock.monotonic_ns() + NS_PER_SECOND
    servers.until(lambda: clock.monotonic_ns() > later_ns)
    assert written == len(finish(servers, wire))


@pytest.mark.slow
def test_a_later_command_does_not_spare_a_waiting_one_its_check() -> None:
    """The later one has begun with the new rights."""
    servers = SecuredServers(3)
    wire = servers.signed_in("ada", prefix_role(b"m:"))
    servers.nodes.hold_calls = lambda call: call.kind == LEADER_CALL.number
    wire.send("SETRANGE m:sent 0 x")
    servers.until(lambda: bool(servers.nodes.held))
    wire.send("SETRANGE m:waiting 0 x")
    servers.tick()
    servers.auth.set_roles("ada", prefix_role(b"m:sent"))
    for _ in range(11):
        wire.send("GET m:sent")
        servers.tick()
    assert [b"m:sent"] == finish(servers, wire)


def test_a_command_that_has_arrived_during_a_pause_waits_for_the_missed_revocation() -> None:
    """The connection has cached its rights."""
    servers = SecuredServers()
    wire = servers.signed_in("ada", prefix_role(b"m:"))
    servers.authorizer.hold_from(1)
    wire.send("SET m:a 1")
    servers.nodes.run()
    servers.auth.set_roles("ada", prefix_role(b"other:"))
    servers.authorizer.hold_from(0)
    assert str(wire.replies(1)[0]).startswith("NOPERM")


@pytest.mark.slow
@pytest.mark.parametrize("is_revoked", [True, False])
@pytest.mark.parametrize("command", ["BLPOP m:a 0", "SUBSCRIBE __keyspace@0__:m:a"])
def test_a_waiting_client_gets_nothing_before_the_missed_revocation(command: str, is_revoked: bool) -> None:
    """A paused node may hear of a later write first. A client that has kept its rights misses nothing."""
    servers = SecuredServers()
    wire, writer = servers.signed_in("ada", prefix_role(b"m:")), servers.signed_in("root")
    writer.pipeline("CONFIG SET notify-keyspace-events KA", "GET m:a")
    wire.send(command)
    for _ in range(5):
        servers.tick()
    wire.received.clear()
    start_command(writer.connection.client, [b"RPUSH", b"m:a", b"x"], servers.nodes[1].clock.monotonic_ns())
    servers.authorizer.hold_from(1)
    for _ in range(3):
        servers.tick()
    if is_revoked:
        servers.auth.set_roles("ada", prefix_role(b"other:"))
    servers.authorizer.hold_from(0)
    for _ in range(5):
        servers.tick()
    assert is_revoked != wire.received.startswith(b"*")


@pytest.mark.slow
def test_a_waiting_command_outlasts_a_table_that_has_expired() -> None:
    """Its user has lost no right, so it must not get NOPERM, which clients never retry."""
    servers = SecuredServers(3)
    wire, node = servers.signed_in("root"), next(each for each in servers.nodes if not each.leads())
    servers.nodes.isolate(node)
    wire.send("GETRANGE k 0 1")
    servers.tick()
    servers.authorizer.set_table(servers.authorizer.table, TableState.EXPIRED)
    for _ in range(40):
        servers.tick()
    servers.authorizer.set_table(servers.authorizer.table)
    servers.nodes.heal()
    assert [b""] == wire.replies(1)


@pytest.mark.slow
@pytest.mark.parametrize("revocation", ["user deleted", "role revoked"])
@pytest.mark.parametrize("commands", [["FLUSHDB"], ["PUBLISH c x"], ["MULTI", "PUBLISH c x", "EXEC"]], ids=" ".join)
def test_a_command_behind_unread_replies_is_checked_when_it_runs(commands: list[str], revocation: str) -> None:
    """Its client decides how long it waits, by not reading."""
    servers = SecuredServers(kind="pinned")
    wire, root = servers.signed_in("ada", prefix_role(b"")), servers.signed_in("root")
    root.pipeline([b"SET", b"k", bytes(200_000)], "SUBSCRIBE c")
    wire.send(*["GET k"] * 250, *commands)
    while not wire._replies:
        servers.nodes[1].scheduler.step()
    wire.connection.pause_writing()
    servers.tick()
    REVOCATIONS[revocation](servers)
    servers.nodes.tick(20)
    wire.connection.resume_writing()
    assert "NOPERM" in str(wire.replies(250 + len(commands))[-1])
    assert ([], 1) == (root._replies, servers.signed_in("root").call("DBSIZE"))
