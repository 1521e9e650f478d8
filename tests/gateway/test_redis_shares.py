"""The limits of a node hold for the sum of its Redis clients, and no user gets all of one."""

from dataclasses import replace

import pytest

from raftcache.config.settings import LimitsSection
from raftcache.gateway.listener import ClientLimiter, ClientListener
from raftcache.redis.runtime.limits import CostMeter
from tests.framework.gateway.redis_servers import LONG_DEADLINE, RedisServers, SecuredServers, Wire

VALUE = bytes(50_000)
LIMIT_BYTES = 400_000


def limited(servers: RedisServers, **limits: int) -> ClientLimiter:
    limiter = servers.by_node[servers.nodes[1]].env.limiter
    limiter.limits = replace(limiter.limits, **limits)
    return limiter


@pytest.mark.slow
@pytest.mark.interpreted
@pytest.mark.parametrize("last", ["STRLEN a", "INCR n"], ids=["reads", "writes"])
def test_calls_that_grow_wait_for_memory_and_take_effect_once(last: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each transaction is small when it begins. Together they would hold several times the limit.

    This checks the guarantee that requests cannot make a node run out of memory.
    """
    limits = LimitsSection(in_flight_bytes_max=LIMIT_BYTES)
    servers = RedisServers(1, kind="sharded", limits=limits, settings=replace(LONG_DEADLINE, turn_us=0))
    wires = [servers.connect(servers.nodes[1]) for _ in range(10)]
    for tag, wire in enumerate(wires):
        wire.pipeline(*[[b"SET", b"{%d}%b" % (tag, key), VALUE] for key in (b"a", b"b", b"c")])
    env, peaks, count_read = wires[0].connection.client.env, [0], CostMeter.count_read

    def count_and_measure(meter: CostMeter, size: int) -> None:
        count_read(meter, size)
        peaks.append(env.in_flight.total)

    monkeypatch.setattr(CostMeter, "count_read", count_and_measure)
    for tag, wire in enumerate(wires):
        commands = ["GETRANGE a 0 0", "GETRANGE b 0 0", "GETRANGE c 0 0", last]
        wire.send("MULTI", *[each.replace(" ", f" {{{tag}}}", 1) for each in commands], "EXEC")
    assert [1 if last == "INCR n" else len(VALUE)] * 10 == [wire.replies(6)[-1][-1] for wire in wires]
    assert len(VALUE) < max(peaks) <= LIMIT_BYTES
    assert (0, None) == (env.in_flight.total, env.call_pool.overcommitted)


class SlowReader(Wire):
    """A client whose replies stay in the node's write buffer until it reads them."""

    unread = 0

    def write(self, data: bytes) -> None:
        super().write(data)
        self.unread += len(data)
        if self.unread >= len(VALUE):
            self.connection.pause_writing()

    def get_write_buffer_size(self) -> int:
        return self.unread

    def read(self) -> None:
        self.unread = 0
        self.connection.resume_writing()


@pytest.mark.slow
@pytest.mark.parametrize("command", ["GET k", "GETRANGE k 0 -1"])
@pytest.mark.parametrize("forwarded", [False, True])
def test_large_replies_wait_until_earlier_ones_are_read(command: str, forwarded: bool) -> None:
    """Nobody is disconnected, and the unread replies stay within the limit."""
    servers = RedisServers()
    servers.connect().call([b"SET", b"k", VALUE])
    if forwarded:
        servers.forward_all_reads()
    server = servers.by_node[next(node for node in servers.nodes if not node.leads())]
    limiter = server.env.limiter
    limiter.limits = replace(limiter.limits, in_flight_bytes_max=LIMIT_BYTES)
    readers = [SlowReader(servers, server.connect(ClientListener(limiter, server.connect))) for _ in range(12)]
    for reader in readers:
        reader.send(command)

    def have_all_read() -> bool:
        assert sum(each.unread for each in readers) <= LIMIT_BYTES
        next((each for each in readers if each.unread), readers[0]).read()
        return all(each.received and not each.unread for each in readers)

    servers.until(have_all_read)
    assert [[VALUE]] * 12 == [each.replies(1) for each in readers]


def test_a_user_gets_only_its_share_of_the_connections() -> None:
    """A closed connection frees its place."""
    servers = SecuredServers()
    limited(servers, connections_max=8)
    greedy = [servers.signed_in("greedy", "readonly") for _ in range(8)]
    assert ["ERR max number of clients reached"] == greedy[-1].replies(1)
    assert [False] * 7 + [True] == [wire.closed for wire in greedy]
    greedy[0].close()
    servers.nodes.run()
    assert [b"PONG"] * 2 == [servers.signed_in(user).call("PING") for user in ("greedy", "root")]


def test_a_former_administrator_loses_the_reserve() -> None:
    """That holds for a connection that is open."""
    servers = SecuredServers()
    wire = servers.signed_in("ada", "admin")
    before = wire.connection.user.calls.allowance(6400)
    servers.auth.set_roles("ada", "readonly")
    wire.call("PING")
    assert wire.connection.user.calls.allowance(6400) < before


def test_a_connection_takes_its_buffers_to_its_next_user() -> None:
    """Otherwise they would count for the first user for ever."""
    servers = SecuredServers()
    wire, quiet = servers.signed_in("ada", "readonly"), servers.signed_in("quiet", "readonly")
    first = wire.connection.user
    wire.connection.client.charge(1000)
    assert (b"PONG", 1000) == (wire.call("PING"), first.buffers.held)
    wire.pipeline([b"AUTH", servers.auth.tokens["quiet"]], "PING")
    assert (0, 1000) == (first.buffers.held, quiet.connection.user.buffers.held)


def test_only_the_user_with_too_many_calls_is_refused() -> None:
    """Calls and streams of the gRPC port count in the same share."""
    servers = SecuredServers()
    greedy, quiet = servers.signed_in("greedy", "readonly"), servers.signed_in("quiet", "readonly")
    calls = greedy.connection.user.calls
    calls.add(calls.allowance(limited(servers).limits.in_flight_requests_max))
    assert "this user has used up its share" in greedy.call("GET k")
    assert [None] * 3 == quiet.pipeline("GET a", "GET b", "GET c")


async def test_the_user_who_holds_most_memory_loses_a_connection() -> None:
    """Another user's connection stays, although it is the largest."""
    servers = SecuredServers()
    limiter = limited(servers, in_flight_bytes_max=LIMIT_BYTES)
    quiet, *greedy = [servers.signed_in(user, "readonly") for user in ["quiet"] + ["greedy"] * 10]
    limiter.listeners = [wire.connection._listener for wire in (quiet, *greedy)]
    for wire in (quiet, *greedy):
        wire.connection.client.charge(80_000 if wire is quiet else 35_000)
    servers.nodes.run()
    limiter._evict()
    assert (False, 3) == (quiet.closed, sum(wire.closed for wire in greedy))
