"""The limits on what Redis commands cost, as clients see them. `tests/costs` checks that every command keeps to them."""

import re
import tracemalloc
from dataclasses import replace
from pathlib import Path

import pytest

from raftcache.config.settings import LimitsSection
from raftcache.gateway.listener import ClientListener
from raftcache.redis.protocol.parser import RespParser
from raftcache.redis.runtime import limits
from raftcache.redis.runtime.command_table import STEP_ARGUMENTS_MAX
from tests.framework.gateway.redis_servers import DEFAULT_KIND, LONG_DEADLINE, RedisServers, Wire, Words

PAGE = bytes(10_000)
SMALL = LimitsSection(
    transaction_bytes_max=50_000,
    redis_call_bytes_max=50_000,
    batch_reply_bytes_max=100_000,
    in_flight_bytes_max=200_000,
)
PAUSING = replace(LONG_DEADLINE, turn_us=0)
"""The Redis server pauses after every step."""


def script(text: str, *keys: str) -> Words:
    return [b"EVAL", text.encode(), b"%d" % len(keys), *[key.encode() for key in keys]]


def small_limits(kind: str = DEFAULT_KIND) -> Wire:
    """Returns a client of nodes with `SMALL` limits, which have the key `{t}page`."""
    wire = RedisServers(kind=kind, limits=SMALL).connect()
    wire.call([b"SET", b"{t}page", PAGE])
    return wire


def test_a_reply_inside_a_script_is_limited() -> None:
    """The script cannot catch the refusal, and its earlier write has no effect."""
    wire = small_limits()
    text = "redis.call('set', KEYS[2], 1) local k = {} for i = 1, %d do k[i] = KEYS[1] end return #redis.pcall('mget', unpack(k))"
    assert "limits.batch_reply_bytes_max" in wire.call(script(text % 11, "{t}page", "{t}flag"))
    assert wire.call("GET {t}flag") is None
    assert 9 == wire.call(script(text % 9, "{t}page", "{t}flag"))


@pytest.mark.slow
def test_a_member_of_a_sorted_set_counts_once() -> None:
    """It is stored twice, and 30 of them have more than half of the limit."""
    members = [f"0 {number:01000}" for number in range(30)]
    assert 30 == small_limits().call("ZADD z " + " ".join(members))


def test_what_a_script_returns_is_limited() -> None:
    """The node refuses the reply when the script's process announces it."""
    wire = small_limits()
    assert "limits.redis_call_bytes_max" in wire.call(script("return ('x'):rep(200000)"))
    assert 1 == wire.call(script("return 1"))


def test_the_replies_of_one_slot_are_limited_together() -> None:
    """Each reply fits, and the key is read only once. The transaction is refused before it writes."""
    wire = small_limits()
    reply = wire.pipeline("MULTI", "SET {t}flag 1", *["GET {t}page"] * 11, "EXEC")[-1]
    assert (True, None) == ("limits.batch_reply_bytes_max" in reply, wire.call("GET {t}flag"))


@pytest.mark.slow
def test_a_transaction_that_copies_too_much_is_refused_for_good() -> None:
    """It has no effect, and it is sent to a leader only once."""
    servers, calls = RedisServers(limits=LimitsSection(redis_call_work_max=1000)), []
    wire = servers.connect()
    wire.call([b"GETSET", b"bitmap", PAGE])
    servers.nodes.hold_calls = lambda call: b"APPEND" in call.payload and bool(calls.append(call))
    reply = wire.pipeline("MULTI", *["APPEND bitmap x"] * 1000, "EXEC")[-1]
    assert (True, 1) == ("limits.redis_call_work_max" in reply, len(calls))
    assert len(PAGE) == wire.call("STRLEN bitmap")


@pytest.mark.slow
def test_a_call_that_runs_again_is_charged_once() -> None:
    """The script writes 30,000 of 50,000 allowed bytes, and starts over because a plain write has changed its key."""
    wire = small_limits()
    other = wire.servers.connect(wire.servers.nodes.lead())
    wire = wire.servers.connect(wire.servers.nodes.lead())
    wire.call(script("redis.call('set', KEYS[1], 1)", "{t}session"))
    other.send("APPEND {t}page x")
    wire.send(script("redis.call('set', KEYS[1], ('x'):rep(30000)) return redis.call('strlen', '{t}page')", "{t}large"))
    assert [len(PAGE) + 1] == wire.replies(1)


def test_a_value_that_moves_from_key_to_key_is_charged_once() -> None:
    """Only what the commit will contain counts as written."""
    renames = ["RENAME {t}page {t}0", *[f"RENAME {{t}}{number} {{t}}{number + 1}" for number in range(9)]]
    assert [b"OK"] * 10 == small_limits().pipeline("MULTI", *renames, "EXEC")[-1]


@pytest.mark.slow
def test_too_many_arguments_are_refused_without_effect() -> None:
    """The error names the setting. The keys of other slots are not written either."""
    wire = small_limits("sharded")
    assert f"may have at most {STEP_ARGUMENTS_MAX} arguments" in RedisServers().connect().call(
        "CONFIG GET" + " x*" * STEP_ARGUMENTS_MAX
    )
    replies = wire.pipeline("MULTI", *[[b"SET", b"%d" % number, PAGE] for number in range(5)], "EXEC")
    assert ("limits.redis_call_bytes_max" in replies[-2], replies[-1][:9]) == (True, "EXECABORT")
    assert 1 == wire.call("DBSIZE")
    assert "limits.redis_call_bytes_max" in wire.call([b"MSET", *[b"k", PAGE] * 5])


@pytest.mark.slow
def test_a_reply_over_several_slots_is_limited() -> None:
    """A read is refused. In a transaction that has written, the replies that do not fit say so."""
    wire, keys = small_limits("sharded"), [f"page{number}" for number in range(12)]
    wire.pipeline(*[[b"SET", key.encode(), PAGE] for key in keys])
    assert wire.call("MGET " + " ".join(keys)).startswith("ERR the whole reply exceeds limits.batch_reply_bytes_max")
    replies = wire.pipeline("MULTI", *[f"GETDEL {key}" for key in keys], "EXEC")[-1]
    assert (9, 3) == (replies.count(PAGE), sum(str(each).startswith("UNCERTAIN") for each in replies))


@pytest.mark.slow
def test_commands_keep_their_order_when_the_server_pauses() -> None:
    """The commands behind a long one wait for it, and a transaction stays atomic."""
    wire = RedisServers(settings=PAUSING).connect()
    pairs = " ".join(f"{{t}}{number} old" for number in range(200))
    replies = wire.pipeline(f"MSET {pairs}", "SET {t}199 new", "MULTI", "GET {t}0", "GET {t}199", "PING", "EXEC")
    assert [b"old", b"new", b"PONG"] == replies[-1]


def test_the_cluster_port_sees_all_slots_of_a_long_command() -> None:
    """The command is checked in parts, each of which has one slot."""
    servers = RedisServers(1, kind="sharded")
    server = servers.by_node[servers.nodes[1]]
    wire = Wire(servers, server.connect_cluster(ClientListener(server.env.limiter, server.connect_cluster)))
    assert wire.call("MGET" + " a" * 256 + " b").startswith("CROSSSLOT")


def test_the_scripts_of_two_connections_take_turns() -> None:
    """A script does not wait for the whole pipeline of another client."""
    servers = RedisServers(1, kind="sharded")
    first, second, listener = (servers.connect(servers.nodes[1]) for _ in range(3))
    listener.call("SUBSCRIBE order")
    text = "redis.call('publish', 'order', KEYS[1])"
    first.send(*[script(text, f"first{number}") for number in range(10)])
    second.send(script(text, "second"))
    assert [message[-1] for message in listener.replies(11)].index(b"second") <= 2


@pytest.mark.slow
@pytest.mark.parametrize("leave", ["UNSUBSCRIBE", "RESET"])
def test_a_subscription_that_ends_in_steps_can_be_renewed(leave: str) -> None:
    """The cleanup of the old subscription does not remove the new one."""
    servers = RedisServers(settings=PAUSING)
    wire = servers.connect()
    wire.send("SUBSCRIBE " + " ".join(map(str, range(50))), leave, "SUBSCRIBE 49")
    servers.nodes.run()
    assert [0, 1] == servers.connect().pipeline("PUBLISH 48 m", "PUBLISH 49 m")


def test_publishers_wait_while_their_messages_are_delivered() -> None:
    """Together the messages exceed the memory of the queue, yet all arrive, in order."""
    servers = RedisServers(1, settings=PAUSING, limits=SMALL)
    listener, *wires = (servers.connect(servers.nodes[1]) for _ in range(11))
    listener.send("PSUBSCRIBE * " + " ".join(f"*{number}x" for number in range(100)))
    listener.replies(101)
    for number, wire in enumerate(wires):
        wire.send([b"PUBLISH", b"%d" % number, PAGE])
    assert [[1]] * 10 == [wire.replies(1) for wire in wires]
    assert [b"%d" % number for number in range(10)] == [message[2] for message in listener.replies(10)]


def test_pipelines_slow_down_before_connections_are_evicted() -> None:
    """While the connections hold a quarter of their limit, each runs one command at a time."""
    servers = RedisServers()
    wire = servers.connect()
    clients = wire.connection.client.env.limiter
    clients.nobody.buffers.add(clients.limits.in_flight_bytes_max // 4)
    wire.send("GET a", "GET b", "GET c")
    wire.connection.turn(0)
    assert (1, [None] * 3) == (clients.resources.calls.total, wire.replies(3))


@pytest.mark.slow
def test_no_command_converts_a_whole_argument_to_upper_case() -> None:
    """`keyword` cuts an argument first. Beside it, only the names of commands and types are converted."""
    package = Path(limits.__file__).parents[2]
    sources = [*(package / "redis").rglob("*.py"), *(package / "gateway/redis").rglob("*.py")]
    converted = {found for path in sources for found in re.findall(r"([\w.\[\]:]+)\.upper\(\)", path.read_text())}
    assert {
        "argument[:128]",
        "call.command.name",
        "command.name",
        "Eviction[policy",
        "options.name",
        "parent.name",
        "read.name",
        "self.name",
        "ValueType[first.type",
    } == converted


def test_a_large_argument_is_copied_once() -> None:
    """Each copy of 20 MiB holds the event loop for 20 ms or more."""
    parser, size, read = RespParser(64 << 20), 4 << 20, bytes(1 << 16)
    for data in (b"*1\r\n$%d\r\n" % size, *[read] * (size // len(read)), b"\r", b"\n"):
        parser.feed(data)
    tracemalloc.start()
    try:
        arguments = parser.next()
        peak_bytes = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert [bytes(size)] == arguments
    assert peak_bytes < 1.5 * size


@pytest.mark.slow
def test_a_long_transaction_is_replied_to_and_freed_in_steps() -> None:
    """Its reply is whole and in order, although it is put together and its commands are freed over many turns."""
    wire, counts = RedisServers(settings=PAUSING).connect(), range(1, 700)
    assert list(counts) == wire.pipeline("MULTI", *["INCR n" for _ in counts], "EXEC")[-1]
    assert [b"OK", b"699"] == wire.pipeline("MULTI", *["INCR n" for _ in counts], "DISCARD", "GET n")[-2:]
