"""Blocks simulated Redis clients, and checks what the nodes hold for them."""

from raftcache.gateway.redis.rpcs import LEADER_CALL
from tests.framework.gateway.redis_servers import RedisServers, Wire, Words
from tests.framework.nodes.cluster import RecordedRpc


def block(wire: Wire, *commands: Words) -> Wire:
    """Sends commands of which the first blocks, and returns the client once it is blocked."""
    wire.received.clear()
    wire.send(*commands)
    wire.servers.until(wire.connection.client.is_blocked)
    return wire


def at_once(wire: Wire) -> object:
    """Returns the client's next reply, which must come without any time passing."""
    wire.servers.nodes.run()
    assert wire.received, "the client is still blocked"
    return wire.replies(1)[0]


def pass_ticks(servers: RedisServers, count: int) -> None:
    """Lets `count` ticks of 100 ms pass."""
    for _ in range(count):
        servers.tick()


def is_pop(call: RecordedRpc) -> bool:
    """Returns whether an RPC carries an attempt of BLPOP or BLMOVE to a leader."""
    return call.kind == LEADER_CALL.number and (b"BLPOP" in call.payload or b"BLMOVE" in call.payload)


def assert_nothing_waits(servers: RedisServers) -> None:
    """Asserts that soon no running node holds anything for a blocked client."""
    running = [server for node, server in servers.by_node.items() if node.server is not None]
    servers.until(lambda: not any(each._blocked._feeds or each._waiters._shards for each in running))
    for server in running:
        limiter = server.env.limiter
        assert (0, 0, 0) == (limiter.resources.calls.total, limiter.blocked, limiter.resources.buffers.total)
        assert ({}, {}, {}) == (server._blocked._waiting, server._blocked._timeouts, server._blocked._timed_out)
