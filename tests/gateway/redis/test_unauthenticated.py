"""What a client can take from a Redis port before it has signed in."""

from dataclasses import replace
from unittest.mock import Mock

import pytest

from raftcache.gateway.listener import ClientListener
from raftcache.gateway.redis.connection import SIGN_IN_TIMEOUT_NS
from tests.framework.auth import password_of
from tests.framework.gateway.redis_servers import SecuredServers, Wire, packed

ROOT = [b"AUTH", b"root", password_of("root")]


@pytest.fixture(scope="module")
def servers() -> SecuredServers:
    return SecuredServers()


@pytest.mark.parametrize(
    ("data", "error"),
    [
        (b"*11\r\n", "unauthenticated multibulk length"),
        (b"*2\r\n$4\r\nAUTH\r\n$16385\r\n", "unauthenticated bulk length"),
        (b"a" * 16385, "too big inline request"),
    ],
    ids=["arguments", "bytes", "line"],
)
def test_a_large_command_ends_the_connection_when_it_is_announced(
    servers: SecuredServers, data: bytes, error: str
) -> None:
    """As after CVE-2021-32675 in Redis, nothing is allocated for it. That holds again after RESET."""
    for wire in (servers.anonymous(), servers.signed_in("root")):
        wire.call("RESET")
        wire.connection.data_received(data)
        assert ([f"ERR Protocol error: {error}"], True) == (wire.replies(1), wire.closed)


def test_a_large_command_may_follow_auth_in_the_same_packet(servers: SecuredServers) -> None:
    """The limits are lifted before the next command is parsed."""
    assert [b"OK", b"OK", 20] == servers.anonymous().pipeline(
        ROOT, [b"SET", b"a", bytes(1 << 17)], "EXISTS" + " a" * 20
    )


@pytest.mark.slow
def test_replies_before_signing_in_are_bounded(servers: SecuredServers) -> None:
    """As in CVE-2025-21605, a client could otherwise fill buffers with errors that it never reads."""
    wire = servers.anonymous()
    wire.send(*["GET a"] * 10_000)
    servers.until(lambda: wire.closed)
    assert len(wire.received) < 100 << 10


def test_the_replies_before_signing_in_are_counted_anew_after_each_reset(servers: SecuredServers) -> None:
    """A pool may reset a connection and sign it in again any number of times."""
    wire = servers.signed_in("root")
    for _ in range(2):
        wire.pipeline("RESET", *["GET a"] * 1_200)
        assert (b"OK", False) == (wire.call(ROOT), wire.closed)


def test_a_connection_that_does_not_sign_in_in_time_is_closed(servers: SecuredServers) -> None:
    """Commands and RESET give it no more time, and a connection that has signed in may stay idle."""
    silent, busy, known = servers.anonymous(), servers.anonymous(), servers.signed_in("root")
    clock, closed = servers.nodes[1].clock, []
    for _ in range(2):
        clock.advance_ns(SIGN_IN_TIMEOUT_NS * 3 // 5)
        busy.pipeline("RESET", "PING")
        for wire in (silent, busy, known):
            wire.connection.check_timeouts(clock.monotonic_ns())
        closed.append([wire.closed for wire in (silent, busy, known)])
    assert [[False, False, False], [True, True, False]] == closed


def test_a_flood_of_connections_displaces_only_those_that_have_not_signed_in() -> None:
    """At the limit on connections, a new client can still connect and sign in."""
    servers = SecuredServers()
    server = servers.by_node[servers.nodes[1]]
    limiter, listener = server.env.limiter, ClientListener(server.env.limiter, server.connect)
    limiter.limits, limiter.listeners, wires = replace(limiter.limits, connections_max=4), [listener], []
    for number in range(10):
        wires.append(Wire(servers, server.connect(listener)))
        if number in (0, 9):
            assert b"OK" == wires[-1].call(ROOT)
        servers.nodes.run()
    assert [False] + [True] * 6 + [False] * 3 == [wire.closed for wire in wires]


def test_unfinished_commands_of_strangers_take_an_eighth_of_the_memory() -> None:
    """So they neither slow down nor evict a client that has signed in."""
    servers = SecuredServers()
    limiter = servers.by_node[servers.nodes[1]].env.limiter
    limiter.limits = replace(limiter.limits, in_flight_bytes_max=800_000)
    known, flood = servers.signed_in("root"), [servers.anonymous() for _ in range(20)]
    known.connection.data_received(b"*1\r\n$160000\r\n" + bytes(150_000))
    for wire in flood:
        wire.connection.data_received(b"*1\r\n$16000\r\n" + bytes(15_000))
    servers.nodes.run()
    limiter.evict_anonymous()
    assert (6, False) == (sum(not wire.closed for wire in flood), known.closed)


def test_an_auth_that_waits_does_not_count_as_in_flight(servers: SecuredServers) -> None:
    """Guesses that wait for their check would otherwise use up `limits.in_flight_requests_max`."""
    wire, limiter = servers.anonymous(), servers.by_node[servers.nodes[1]].env.limiter
    wire.send("AUTH root guess")
    servers.nodes.run()
    assert (b"", 0) == (wire.received, limiter.resources.calls.total)
    wire.connection.abort()
    servers.nodes.run()
    assert 0 == limiter.resources.calls.total
    servers.tick()
    assert 0 == limiter.resources.calls.total


def flooded(servers: SecuredServers, count: int) -> list[Wire]:
    """Returns connections from another host than that of all other clients. They count against the node's limit."""
    server = servers.by_node[servers.nodes[1]]
    listener = ClientListener(server.env.limiter, server.connect)
    server.env.limiter.listeners.append(listener)
    wires = []
    for _ in range(count):
        wires.append(Wire(servers, server.connect(listener), host="192.0.2.1"))
        servers.nodes.run()
    return wires


@pytest.mark.parametrize("limit", [{"connections_max": 4}, {"in_flight_bytes_max": 200_000}], ids=str)
def test_a_flood_does_not_displace_a_client_of_another_host_that_is_signing_in(limit: dict[str, int]) -> None:
    """That client's connection is both the oldest and the largest."""
    servers = SecuredServers()
    limiter, client = servers.by_node[servers.nodes[1]].env.limiter, servers.anonymous()
    limiter.limits = replace(limiter.limits, **limit)
    client.send(ROOT, [b"SET", b"k", bytes(10_000)])
    flood = flooded(servers, 10)
    for wire in flood:
        wire.connection.data_received(b"*1\r\n$16000\r\n" + bytes(5_000))
    servers.nodes.run()
    limiter.evict_anonymous()
    assert (False, True) == (client.closed, any(wire.closed for wire in flood))
    assert [b"OK", b"OK"] == client.replies(2)


def test_no_client_waits_behind_the_commands_of_strangers() -> None:
    """Each reply to a stranger takes a whole turn here. Neither a user nor a new client waits for more than a few."""
    servers = SecuredServers()
    node, known, new, flood = servers.nodes[1], servers.signed_in("root"), servers.anonymous(), flooded(servers, 30)
    write = Mock(side_effect=lambda _: node.clock.advance_ms(10))
    for wire in flood:
        wire.write = write
        wire.send("PING")
    known.send("PING")
    new.send([b"AUTH", servers.auth.tokens["root"]], "PING")
    while not (b"PONG" in known.received and b"PONG" in new.received):
        assert node.scheduler.step()
    assert write.call_count < 5


def test_input_that_waits_for_its_turn_is_bounded_and_counted(servers: SecuredServers) -> None:
    """The connection stops reading at once, because in a flood its turn comes late."""
    wire = servers.anonymous()
    wire.pause_reading = Mock()
    wire.connection.data_received(packed("PING") * 2_000)
    assert (1, True) == (wire.pause_reading.call_count, wire.connection.held_bytes > 20_000)
    wire.connection.abort()
