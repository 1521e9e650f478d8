"""Order, atomicity and exactly-once, also when leaders fail."""

import pytest

from raftcache.config.settings import RedisSection
from raftcache.redis.protocol.replies import CROSSSLOT
from tests.framework.gateway.redis_servers import BOTH_KINDS, RedisServers


@pytest.mark.slow
@pytest.mark.parametrize(
    ("commands", "reply"),
    [
        (["INCR n"], 2),
        (["SET n 5", "SET m 5"], b"OK"),
        (["INCRBYFLOAT n 0.5"], b"1.5"),
        (["RENAME n {n}2"], b"OK"),
        (["MULTI", "INCR n", "GETDEL n", "EXEC"], [2, b"2"]),
    ],
)
@BOTH_KINDS
def test_a_write_whose_leader_dies_before_it_responds_counts_once(
    commands: list[str], reply: object, kind: str
) -> None:
    """The retry gets the first attempt's reply, and leaves a later write alone."""
    servers = RedisServers(kind=kind)
    wire, leader = servers.connect(), servers.nodes.lead()
    assert [b"OK", b"1"] == [wire.call("SET n 1"), wire.call("GETSET n 1")]  # Opens both sessions.
    servers.nodes.lose_answers = lambda call: call.target == leader.node
    wire.send(*commands)
    servers.nodes.run()
    assert b"1" != servers.connect(leader).call("GETSET n later")
    leader.crash()
    assert reply == wire.replies(len(commands))[-1]
    assert b"later" == wire.call("GET n")


@pytest.mark.slow
@BOTH_KINDS
def test_pipelines_keep_their_order_across_a_failover(kind: str) -> None:
    """Three clients count one key up while its leader is cut off."""
    servers = RedisServers(kind=kind)
    wires = [servers.connect(node) for node in servers.nodes]
    for wire in wires:
        wire.call("SET n 0")
    servers.nodes.isolate(servers.nodes.lead())
    for wire in wires:
        wire.send(*["INCR n"] * 300)
    for _ in range(40):
        servers.tick()
    servers.nodes.heal()
    counts = [wire.replies(300) for wire in wires]
    assert [sorted(each) for each in counts] == counts
    assert list(range(1, 901)) == sorted(count for each in counts for count in each)
    for server in servers.by_node.values():
        assert (0, 0, 0) == (
            server.env.limiter.resources.calls.total,
            server.env.limiter.resources.buffers.total,
            server.env.gateway.in_flight.total,
        )


@pytest.mark.slow
@pytest.mark.parametrize(
    ("between", "reply"), [("GET k", [2]), ("SET k 1", None), ("EXPIRE k 9", None), ("DEL k", None)]
)
def test_watch_notices_a_change(between: str, reply: object) -> None:
    """WATCH notices every change, even one of the TTL alone, which gets no new revision."""
    servers = RedisServers()
    wire = servers.connect()
    wire.pipeline("SET k 1", "WATCH k")
    servers.connect().call(between)
    assert reply == wire.pipeline("MULTI", "INCR k", "EXEC")[-1]
    assert (reply is not None) == (b"2" == wire.call("GET k"))


@pytest.mark.slow
def test_watch_notices_a_key_that_the_client_saw_come_and_go() -> None:
    """The key is absent again, as it was at WATCH."""
    wire = RedisServers().connect()
    assert [b"OK", b"OK", b"1"] == wire.pipeline("WATCH k", "SET k 1", "GET k")
    assert wire.pipeline("DEL k", "MULTI", "INCR k", "EXEC")[-1] is None


def test_what_must_be_atomic_is_refused_over_slots() -> None:
    """A command that must be atomic is refused across slots, and with `redis.strict_multi` so is MULTI."""
    wire = RedisServers(settings=RedisSection(strict_multi=True), kind="sharded").connect()
    assert [CROSSSLOT] * 3 == wire.pipeline("RENAME a b", "MSETNX a 1 b 1", "WATCH a b", "UNWATCH")[:3]
    assert [CROSSSLOT, 0] == wire.pipeline("MULTI", "SET a 1", "SET b 1", "EXEC", "EXISTS a b")[-2:]


@pytest.mark.slow
def test_long_transactions_and_limits() -> None:
    """The limit is on bytes and not on commands, and the error names it."""
    wire = RedisServers(4, shards=2).connect()
    for tag in ("", "{t}"):
        assert [1] * 1500 == wire.pipeline("MULTI", *[f"INCR {tag}{n}" for n in range(1500)], "EXEC")[-1]
    assert "allows 65536" in wire.call("INCR " + "k" * 65_537)
    assert "limits.value_bytes_max" in wire.call([b"SET", b"k", bytes(2 << 20)])
    assert [b"OK"] * 7 == wire.pipeline(*[[b"SET", b"k", bytes(800_000)]] * 7)
    assert [b"OK", 1, 1, 0] == [wire.call(each) for each in ("SET k v PX 1400", "TTL k", "PEXPIRE k 400", "TTL k")]


@pytest.mark.slow
@pytest.mark.parametrize(
    "data",
    [b"*2000000000\r\n", b"*1\r\n*2000000000\r\n", b"*1\r\n$4000000000\r\n", b"*1\r\n:5\r\n", b"PRI * HTTP/2.0\r\n"],
)
def test_bad_input_ends_the_connection_after_the_replies_before_it(data: bytes) -> None:
    """Commands that arrive byte by byte, one of them inline, get their replies before bad input closes the connection."""
    wire = RedisServers().connect()
    for byte in b'SET k "a b"\r\n*2\r\n$3\r\nGET\r\n$1\r\nk\r\n':
        wire.connection.data_received(bytes([byte]))
    wire.connection.data_received(data)
    *replies, error = wire.replies(3)
    assert ([b"OK", b"a b"], "ERR Protocol error", True) == (replies, error.partition(":")[0], wire.closed)
