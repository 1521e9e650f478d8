"""Clients that together send more than the memory for requests are slowed down, and stay connected."""

from dataclasses import replace

import pytest

from raftcache.gateway.listener import ClientListener
from tests.framework.gateway.redis_servers import LIMITS, RedisServers, Wire, Words, packed

pytestmark = pytest.mark.slow

LIMIT_BYTES = 16 << 20
READ_BYTES = 256_000
LARGE = [b"SET", b"k", bytes(1_000_000)]
MEDIUM = [b"SET", b"k", bytes(50_000)]


class Sender(Wire):
    """A client whose bytes arrive only while its connection reads them."""

    unsent = b""
    is_read = True

    def pause_reading(self) -> None:
        self.is_read = False

    def resume_reading(self) -> None:
        self.is_read = True


def connect(servers: RedisServers, data: bytes, limit_bytes: int = LIMIT_BYTES) -> Sender:
    server = servers.by_node[servers.nodes[1]]
    limiter = server.env.limiter
    limiter.limits = replace(limiter.limits, in_flight_bytes_max=limit_bytes)
    limiter._evicting = True  # Nobody is evicted; `deliver` checks the limit instead.
    sender = Sender(servers, server.connect(ClientListener(limiter, server.connect)))
    sender.unsent = data
    return sender


def deliver(servers: RedisServers, senders: list[Sender]) -> None:
    """Runs the node until it is idle. Like uvloop, it reads each socket until that is empty or paused."""
    node = servers.nodes[1]
    while True:
        for each in senders:
            while each.is_read and each.unsent:
                data, each.unsent = each.unsent[:READ_BYTES], each.unsent[READ_BYTES:]
                each.connection.data_received(data)
        limiter = servers.by_node[node].env.limiter
        assert limiter.resources.buffers.total <= limiter.limits.in_flight_bytes_max
        if not node.scheduler.step():
            return


@pytest.mark.parametrize(
    ("count", "commands"),
    [
        (50, [LARGE]),
        (50, [MEDIUM] * 15),
        (50, ["MULTI", *[MEDIUM] * 15, "EXEC"]),
        (120, [[b"SET", b"k", bytes(200_000)]]),
    ],
    ids=["values", "pipelines", "transactions", "single reads"],
)
def test_clients_take_turns(count: int, commands: list[Words]) -> None:
    """All commands succeed within the limit, and no timer is needed."""
    servers, data = RedisServers(1, kind="pinned"), packed(*commands)
    senders = [connect(servers, data) for _ in range(count)]
    deliver(servers, senders)
    assert not any(isinstance(reply, str) for each in senders for reply in each.replies(len(commands)))
    assert 0 == servers.by_node[servers.nodes[1]].env.limiter.resources.buffers.total


@pytest.mark.parametrize("disconnect", [False, True])
def test_clients_that_stop_within_a_command_lose_their_turn(disconnect: bool) -> None:
    """Small commands pass them at once, and large ones after a timeout or their disconnect."""
    servers = RedisServers(1, kind="pinned")
    stalled = [connect(servers, packed(LARGE)[:-1]) for _ in range(10)]
    deliver(servers, stalled)
    large, small = connect(servers, packed(LARGE)), connect(servers, packed("SET small 1"))
    senders = [*stalled, large, small]
    deliver(servers, senders)
    assert (b"", b"+OK\r\n") == (large.received, small.received)
    for each in stalled if disconnect else []:
        each.close()
    for _ in range(3):
        servers.nodes.tick(11)
        for each in [] if disconnect else senders:
            each.connection.check_timeouts(servers.nodes[1].clock.monotonic_ns())
        deliver(servers, senders)
    assert b"+OK\r\n" == large.received


def test_commands_that_each_exceed_the_limit_take_turns() -> None:
    """Only one at a time is received whole."""
    servers, data = (
        RedisServers(1, kind="pinned"),
        packed([b"EXISTS", *[b"%d" % key + bytes(60_000) for key in range(50)]]),
    )
    senders = [connect(servers, data, limit_bytes=2 << 20) for _ in range(4)]
    deliver(servers, senders)
    assert [[0]] * 4 == [each.replies(1) for each in senders]


def test_the_leader_fetches_the_large_calls_of_several_nodes_in_turn() -> None:
    """Each of them exceeds the memory for running calls, and takes effect once."""
    limits = replace(LIMITS, in_flight_bytes_max=200_000, step_records=64)
    servers = RedisServers(kind="pinned", limits=limits)
    wires = [servers.connect(node) for node in servers.nodes for _ in range(2)]
    for wire in wires:
        wire.send("MULTI", *[[b"SET", b"%d" % key, MEDIUM[2]] for key in range(5)], "INCR n", "EXEC")
    assert [1, 2, 3, 4, 5, 6] == sorted(wire.replies(8)[-1][-1] for wire in wires)


def test_a_call_that_has_got_its_memory_no_longer_counts_as_waiting() -> None:
    """Otherwise the leader would in the end reject every call that has to wait."""
    servers = RedisServers(1, kind="pinned", limits=replace(LIMITS, in_flight_bytes_max=200_000))
    node = servers.nodes[1]
    wires = [servers.connect(node) for _ in range(4)]
    for wire in wires:
        wire.send([b"HSET", b"h", b"f", bytes(60_000)])
    assert [[0], [0], [0], [1]] == sorted(wire.replies(1) for wire in wires)
    assert 0 == servers.by_node[node]._executor._memory._waiting_bytes.total


def test_a_reply_under_one_reservation_does_not_end_the_next() -> None:
    """Memory stays short, and the connection would take and release reservations for ever without reading."""
    servers = RedisServers(1, kind="pinned")
    node, sender, data = servers.nodes[1], connect(servers, b""), packed(MEDIUM)
    servers.by_node[node].env.limiter.nobody.buffers.add(LIMIT_BYTES // 4)
    sender.connection.data_received(data + data[:-1])
    for _ in range(200):
        node.scheduler.step()
    assert ([b"OK"], True, False) == (sender.unread, sender.is_read, node.scheduler.step())
