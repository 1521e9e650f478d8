"""A script may use much data and make many calls, and one that never ends is still stopped."""

import hashlib
from dataclasses import replace

import pytest

from raftcache.redis.lua.child_process import PIPE_BYTES, LuaProcess
from raftcache.redis.protocol.packing import pack
from tests.framework.gateway.redis_servers import COUNT, LIMITS, LONG_DEADLINE, RedisServers, SlowScripts, Wire, script

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def wire() -> Wire:
    servers = RedisServers(
        1,
        settings=replace(LONG_DEADLINE, script_cpu_ms=40, script_memory_bytes=128 << 20),
        limits=replace(LIMITS, redis_call_work_max=10_000),
    )
    return servers.connect(servers.nodes.lead())


def test_calls_add_to_the_cpu_time(wire: Wire) -> None:
    """The calls alone take longer than `redis.script_cpu_ms`."""
    assert 1 == wire.call(
        script("return coroutine.wrap(function() for _ = 1, 5000 do redis.call('exists', 'k') end return 1 end)()", "k")
    )


def test_data_adds_to_the_cpu_time(wire: Wire) -> None:
    """That holds for arguments, for the replies of calls, and for the script's own reply."""
    text, decode = b"[%b0]" % (b'"0123456789abcdef",' * 50_000), "return #cjson.decode(%s)"
    assert 50_001 == wire.call([*script(decode % "ARGV[2]"), text])
    assert 50_001 == wire.pipeline([b"SET", b"k", text], script(decode % "redis.call('get', 'k')", "k"))[-1]
    assert 80_000 == len(wire.call(script("local t = {} for i = 1, 80000 do t[i] = i end return t")))


@pytest.mark.parametrize(
    ("body", "why"),
    [
        ("redis.call('incr', 'n')", "limits.redis_call_work_max"),
        ("redis.call('exists', unpack(keys))", "limits.redis_call_work_max"),
        ("pcall(redis.call, 'migrate', 'n')", "raftcache has no 'migrate'"),
        ("redis.call('incr', 'n') for _ = 1, 1e6 do end", "redis.script_cpu_ms"),
    ],
)
def test_an_endless_loop_of_calls_is_stopped(wire: Wire, body: str, why: str) -> None:
    """It has no effect. A script that ignores a refusal gets no more time."""
    keys = "local keys = {} for i = 1, 4000 do keys[i] = 'n' end"
    reply = wire.call(script(f"{keys} redis.call('set', 'n', 1) while true do {body} end", "n"))
    assert (True, None) == (why in reply, wire.call("GET n"))


@pytest.mark.interpreted
def test_the_scripts_of_a_transaction_have_a_limit_together() -> None:
    """Each stays within its own, and thousands of them would hold their slot for hours."""
    servers = RedisServers(1)
    node = servers.nodes.lead()
    wire, scripts = servers.connect(node), SlowScripts(servers)
    wire.send("MULTI", *[script(COUNT, "n")] * 2, "EXEC")
    servers.until(lambda: bool(scripts.runs))
    node.clock.advance_ms(181_000)
    scripts.finish()
    assert (True, None) == ("redis.script_cpu_ms" in str(wire.replies(4)[-1]), wire.call("GET n"))


def test_a_long_value_is_hashed(wire: Wire) -> None:
    """That takes several steps."""
    expected = [hashlib.sha1(data).hexdigest().encode() for data in (b"ab" * 400_000, b"")]
    assert expected == wire.call(script("return {redis.sha1hex(('ab'):rep(400000)), redis.sha1hex('')}"))


def test_garbage_of_long_values_does_not_fill_the_memory() -> None:
    """Lua's own collector would not keep up, because the script also holds many small objects."""
    wire = RedisServers(settings=replace(LONG_DEADLINE, script_memory_bytes=32 << 20)).connect()
    wire.pipeline("SETRANGE {k}0 1000000 a", "SETRANGE {k}1 1000000 b")
    source = (
        "local t = {} for i = 1, 2e5 do t[i] = {} end for i = 1, 30 do t[1] = redis.call('get', '{k}' .. i % 2) end"
    )
    assert wire.call(script(source, "k")) is None


def test_long_messages_take_many_steps() -> None:
    """Both directions have many parts, empty ones and long ones."""
    arguments = [b"set", *[b""] * 600, bytes(5 * PIPE_BYTES), *[b"%d" % number for number in range(7000)]]
    request = [b"redis.call(unpack(ARGV))", b"2", b"0", *arguments]
    child = LuaProcess(cpu_ms=1000, memory_bytes=16 << 20, message_bytes_max=1 << 20)
    child.send(request)
    assert len(child._unsent) < len(pack(request)) // 10
    assert [b"call", b"2", *arguments] == next(filter(None, iter(child.receive, [])))
    child.end()
