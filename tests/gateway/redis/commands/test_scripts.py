"""Scripts as clients use them."""

import hashlib
import socket
from types import SimpleNamespace

import pytest

from raftcache.gateway.redis.rpcs import LEADER_CALL
from tests.framework.gateway.redis_servers import COUNT, RedisServers, SecuredServers, packed, script

SCRIPTS = r"""
return {1, 3.99, -3.99, 2^53, 'a\0b', true, false, {}, {{KEYS, ARGV}}, type, nil, 2}
return {{ok='a\r\nb'}, {err='MY own'}, {err='x'}, {ok=1}, {double=1.5}, {map={a=1}}, {set={a=1}}, {big_number='12'}}
return {verbatim_string={format='txt', string='hi'}}
redis.setresp(3) return {true, false, type(redis.call('get', KEYS[1]))}
return {redis.call('get', KEYS[1]) == false, redis.call('set', KEYS[1], 0.1), redis.call('mget', KEYS[1], '{k}2')}
redis.call('set', KEYS[1], 'stays') redis.call('incr', KEYS[1])
return redis.call('incr', KEYS[1])
return {redis.pcall('incr', KEYS[1]), redis.call('get', KEYS[1]), pcall(redis.call, 'incr', KEYS[1])}
return {redis.pcall(), redis.pcall('no'), redis.pcall('get'), redis.pcall('get', {}), redis.pcall('watch', 'k')}
return {redis.pcall('eval', '', 0), redis.pcall('multi'), redis.call('ping'), #redis.call('time')}
return {redis.error_reply('x'), redis.error_reply('-MY x'), redis.error_reply(1), redis.status_reply('fine')}
return {redis.sha1hex(''), redis.sha1hex(1), redis.replicate_commands(), redis.log(redis.LOG_DEBUG, 'x')}
redis.setresp(4)
error('mine')
error({err='MY own'})
return nil + 1
return (
return unknown
a = 1
redis.call = 1
return {unpack({1, 2, 3}, 2)}
return loadstring('return ARGV[1]')()
return coroutine.wrap(function() coroutine.yield(('a'):rep(3)) end)()
return cjson.encode({1, 0.1, 1e20, 'a/"\n\0\127\200', {}, {a={true, cjson.null}}, {[3]=1}, {[0]=1}})
return cjson.decode(' [1, -2e3, "\\u00e9\\u20ac\\ud83d\\ude00\\n", [], [true, false, null], {"ok" : "b"}] ')
local r = {} for i, s in ipairs{'', '[1,]', '{"a"}', '"a', '1 2', '"\\ud800"'} do r[i] = pcall(cjson.decode, s) end return r
return cmsgpack.pack(1, -1, -33, -129, 200, 70000, 2^40, -2^40, 0.5, 0.1, 1e300, 1e-310, 1/0, ('x'):rep(300), {1, {a=false}}, {}, nil)
return cjson.encode{cmsgpack.unpack(cmsgpack.pack(-1, -129, 2^40, -0.5, 0.1, {a={('x'):rep(40):byte(1, 40)}}, ('x'):rep(40)))}
return {bit.band(-1, 77, 12), bit.bor(1, 2^31), bit.bxor(5, -3), bit.bnot(7), bit.lshift(-3, 31), bit.rshift(-8, 1)}
return {bit.arshift(-8, 33), bit.rol(2^31 + 1, 4), bit.ror(5, 0), bit.bswap(0x12345678), bit.tohex(-2, -4), bit.tobit(2^32 + 1.7)}
local n = 0 for _, l in ipairs{redis, cjson, os, bit, struct, math, string, table} do for _ in pairs(l) do n = n + 1 end end return n
local pieces = {'return ', 4, '2'} return {load(function() return table.remove(pieces, 1) end)(), load(function() error('x') end) == nil}
return {redis.acl_check_cmd('get', 'k'), redis.set_repl(redis.REPL_NONE), type(os.clock()), redis.call('command', 'getkeys', 'get', 'k')}
redis.setresp(3) return redis.call('info', 'cluster')
return {redis.call('select', 0), redis.call('flushdb'), redis.call('randomkey'), redis.call('set', 'k', 1), redis.call('randomkey')}
""".splitlines()


@pytest.mark.slow
@pytest.mark.parametrize("protocol", [2, 3])
def test_replies_are_those_of_redis(redis: socket.socket, protocol: int) -> None:
    """Conversions, libraries, the script cache and error texts give the same bytes as Redis."""
    wire, name = RedisServers(kind="pinned").connect(), hashlib.sha1(COUNT.encode()).hexdigest()
    load, count = [b"SCRIPT", b"LOAD", COUNT.encode()], f"EVALSHA {name} 1 n"
    pipelines = [
        [f"HELLO {protocol}"],
        *([script(source, "k")] for source in SCRIPTS),
        [count, "SCRIPT FLUSH", count, load, f"SCRIPT EXISTS {name} x", count, f"evalsha_ro {name.upper()} 1 n"],
        ["SCRIPT FLUSH async", "MULTI", count, load, count, script("error('x')"), "GET n", "EXEC"],
        [script(f"#!lua{flags}\nreturn 1", command="EVAL_RO") for flags in ("", " flags=no-writes")],
        ["SCRIPT LOAD (", "SCRIPT FLUSH x", "SCRIPT KILL", "EVAL x -1", "EVAL x 1", "EVAL x y"],
        [
            script(f"#!{line}\nredis.call('del', 'k')", "k")
            for line in ("lua", "lua flags=no-writes", "x", "lua flags=x")
        ],
    ]
    wire.write, differing = wire.received.extend, []
    for commands in pipelines:
        redis.sendall(packed(*commands, "ECHO end"))
        expected = b""
        while not expected.endswith(b"end\r\n"):
            expected += redis.recv(1 << 16) or pytest.fail("Redis has gone")
        wire.received.clear()
        wire.send(*commands, "ECHO end")
        wire.servers.until(lambda: wire.received.endswith(b"end\r\n"))
        if expected != wire.received and commands is not pipelines[0]:
            differing.append((expected, bytes(wire.received)))
    assert [] == differing


@pytest.mark.slow
def test_scripts_count_once_when_their_leader_dies() -> None:
    """The leader dies after it has applied the first script, and the next leader has never seen the script's text."""
    servers = RedisServers()
    wire, leader = servers.connect(), next(node for node in servers.nodes if node.leads())
    name = wire.call([b"SCRIPT", b"LOAD", COUNT.encode()]).decode()
    handlers, unsent = leader.server.env.rpc._handlers, []
    on_call = handlers[LEADER_CALL.number]
    handlers[LEADER_CALL.number] = lambda node, message, _: on_call(node, message, unsent.append)
    wire.send(*[f"EVALSHA {name} 1 n"] * 20)
    servers.until(lambda: any(isinstance(response, bytes) for response in unsent))
    leader.crash()
    assert list(range(1, 21)) == wire.replies(20)


def test_undeclared_keys_must_share_the_slot() -> None:
    """A script may use a key that it has not declared, but only in the slot of those that it has."""
    wire = RedisServers(kind="sharded").connect()
    wire.call("SET {k}2 v")
    source = "return {redis.call('incr', 'k'), pcall(redis.call, 'get', '{k}2')}"
    assert [1, 1, b"v"] == wire.call(script(source, "k"))
    assert wire.call(script(source)).startswith("CROSSSLOT The script uses 'k'")
    assert wire.call(script(source, "a", "b")).startswith("CROSSSLOT Keys")


def test_a_script_is_loaded_and_flushed_on_all_nodes() -> None:
    """After NOSCRIPT redis-py loads it and tries once more, on whichever connection of its pool."""
    servers = RedisServers()
    first, second, third = (servers.connect(node) for node in servers.nodes)
    name = first.call("SCRIPT LOAD return(7)").decode()
    assert 7 == second.call(f"EVALSHA {name} 0")
    third.call("SCRIPT FLUSH")
    assert [0] == second.call(f"SCRIPT EXISTS {name}")


def test_help_names_the_subcommands() -> None:
    """HELP lists the subcommands, because the error for an unknown subcommand refers to it."""
    assert [b"EXISTS", b"FLUSH", b"HELP", b"KILL", b"LOAD"] == RedisServers().connect().call("SCRIPT HELP")[1:]


@pytest.mark.slow
def test_a_script_has_the_library_and_the_commands_of_redis() -> None:
    """This needs no real Redis, unlike the comparisons that cover the details."""
    servers = RedisServers(1, kind="pinned")
    wire = servers.connect(servers.nodes[1])
    wire.call("MSET a 1 b 2")
    for source, expected in {
        "cjson.encode_sparse_array(true) return cjson.encode({[99] = 1})": b'{"99":1}',
        "local t = {} while #t < 7999 do t[#t + 1] = 0 end return redis.call('rpush', 'l', unpack(t))": 7999,
        "return redis.call('info'):match('redis_version:(%d)')": b"7",
        "redis.call('select', 0) return redis.call('del', 'a', 'l')": 2,
        "return redis.call('randomkey')": b"b",
        "redis.call('flushdb') return {redis.call('randomkey'), redis.call('dbsize')}": [None, 0],
    }.items():
        assert expected == wire.call(script(source))


ENDLESS = "while true do redis.call('incr', 'spoiled') end"


@pytest.mark.slow
@pytest.mark.interpreted
@pytest.mark.parametrize("kind", ["SCRIPT", pytest.param("FUNCTION", marks=pytest.mark.slow)])
def test_kill_stops_a_script_of_its_user_at_another_node(kind: str) -> None:
    """The script has no effect and does not begin again, while the rest of its pipeline runs once."""
    servers = SecuredServers(3, kind="pinned")
    ada, killer, bob = (servers.signed_in(user, "readwrite") for user in ("ada", "ada", "bob"))
    interpreter = servers.by_node[servers.nodes.lead()]._interpreter
    if kind == "FUNCTION":
        ada.call(
            [b"FUNCTION", b"LOAD", f"#!lua name=l\nredis.register_function('f', function() {ENDLESS} end)".encode()]
        )
    # Simulated time stands still while a script runs, so the test gives the interpreter one step in each tick.
    interpreter._budget = SimpleNamespace(restart=lambda: None, spent=lambda: True)
    interpreter._schedule = lambda: None
    ada.send("INCR n", script(ENDLESS) if kind == "SCRIPT" else "FCALL f 0", "INCR n")

    def is_running() -> bool:
        servers.by_node[servers.nodes.lead()].env.schedule()
        return any(each.command for each in interpreter.running())

    servers.until(is_running)
    assert bob.call(f"{kind} KILL").startswith("NOTBUSY")
    running = killer.call("FUNCTION STATS")[1]
    assert [b"FCALL", b"f", b"0"] == running[3] if kind == "FUNCTION" else running is None
    assert b"OK" == killer.call(f"{kind} KILL")
    servers.until(lambda: not is_running())
    assert [1, "ERR Script killed by user with SCRIPT KILL...", 2] == ada.replies(3)
    assert 0 == ada.call("EXISTS spoiled")
