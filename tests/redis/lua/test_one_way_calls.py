"""Calls whose replies are unused need no round trip to the Lua process, and change no reply and no effect."""

import re

import pytest

from raftcache.redis.lua.child_process import LuaProcess
from tests.framework.gateway.redis_servers import RedisServers, Wire, script
from tests.simulation.zoo import broken

PUSH, FAIL = "r('rpush', KEYS[1], 'x')", "r('hset', KEYS[1], 'f', 'v')"
SOURCES = [
    "PUSH PUSH; return PUSH",
    "PUSH FAIL PUSH return 1",
    "PUSH\n\nFAIL\nreturn PUSH",
    "PUSH redis.call( -- )\n'incr',\nKEYS[1]\n) PUSH",
    "PUSH FAIL error('later')",
    "PUSH error('first') FAIL",
    "PUSH FAIL r('migrate', KEYS[1])",
    "PUSH FAIL return load",
    "PUSH r('migrate', KEYS[1]) FAIL",
    "PUSH r('no') PUSH",
    "PUSH r() PUSH",
    "PUSH r('rpush', KEYS[1], nil) PUSH",
    "PUSH while true do FAIL end",
    "PUSH FAIL while true do pcall(r, 'ping') end",
    "PUSH FAIL while true do redis.pcall('ping') end",
    "PUSH return {pcall(function() FAIL PUSH end), PUSH}",
    "PUSH return {xpcall(function() FAIL PUSH end, type), PUSH}",
    "PUSH return {coroutine.resume(coroutine.create(function() FAIL PUSH end)), PUSH}",
    "PUSH return {loadstring('return _G.pcall')()(function() FAIL end), PUSH}",
    "local function f() PUSH\nFAIL end\nreturn f()",
    "PUSH table.sort({1, 2}, function() FAIL end) PUSH",
    "r('rpush', KEYS[1], PUSH, (PUSH), (function() PUSH return -PUSH end)())",
    "PUSH return {PUSH; PUSH}",
    "PUSH r('lrange', KEYS[1], 0, 0) --\n [1] = 2 r('lpop', KEYS[1]):len() r('ping').ok = 1",
    "PUSH r = redis.pcall FAIL PUSH",
    "local t = {r = r} t.r('ping') local function r(x) t = x end r(5) return t",
    'return {" PUSH ", [[ PUSH ]], ...} -- PUSH',
    "local t = {} for i = 1, 7000 do t[i] = i end r('rpush', KEYS[1], unpack(t)) PUSH r('ltrim', KEYS[1], -3, -1)",
    "for i = 1, 3 do r('rpush', KEYS[1], ('x'):rep(1e5)) end return #r('lpop', KEYS[1])",
]


@pytest.fixture(scope="module")
def wire() -> Wire:
    return RedisServers().connect()


def command(source: str) -> list[bytes]:
    return script("local r = redis.call " + source.replace("PUSH", PUSH).replace("FAIL", FAIL), "k")


@pytest.mark.slow
@pytest.mark.parametrize("source", SOURCES)
def test_a_script_does_the_same_as_without_one_way_calls(wire: Wire, source: str) -> None:
    """The compiler leaves a script alone that contains the name of its mark."""
    expected, found = (
        re.sub(r"script: \w{40}", "", str([wire.call(each) for each in ("DEL k", command(text), "LRANGE k 0 -1")][1:]))
        for text in (source + " -- __one_way", source)
    )
    assert "compiling" not in expected
    assert expected == found


@pytest.mark.interpreted
def test_an_ignored_error_is_caught(wire: Wire) -> None:
    """The test above fails for a build that lets the script go on."""
    with broken("one_way_error_ignored"), pytest.raises(AssertionError):
        test_a_script_does_the_same_as_without_one_way_calls(wire, "PUSH FAIL PUSH")


def test_the_process_gets_no_unused_reply_and_no_known_source(wire: Wire, monkeypatch: pytest.MonkeyPatch) -> None:
    """It keeps the compiled script, although that leaves much garbage."""
    pushes = command("for i = 1, 50 do PUSH redis.call('ping') end local _ = ('x'):rep(5e6) return PUSH")
    wire.pipeline("DEL k", pushes)
    sent, send = [], LuaProcess.send
    monkeypatch.setattr(LuaProcess, "send", lambda self, message: sent.append(message) or send(self, message))
    assert (102, [[b"", b"named"], [b":102\r\n"]]) == (wire.call(pushes), [each[:2] for each in sent])


@pytest.mark.interpreted
def test_calls_in_expressions_keep_no_other_from_being_one_way(wire: Wire, monkeypatch: pytest.MonkeyPatch) -> None:
    """One mark in an expression is a syntax error, after which the script is compiled without any."""
    operators = ["+", "-", "*", "/", "%", "^", "..", "<", ">", "==", "and", "or", ", not", ", #", ","]
    expressions = "local t = PUSH " + " ".join(f"{each} PUSH" for each in operators) + ", {PUSH}, KEYS[PUSH], (PUSH)"
    conditions = "if PUSH then elseif PUSH then end while PUSH do end repeat until PUSH for _ in PUSH do end"
    pushes = command(f"local function unused() {expressions} {conditions} end PUSH return PUSH")
    wire.pipeline("DEL k", pushes)
    sent, send = [], LuaProcess.send
    monkeypatch.setattr(LuaProcess, "send", lambda self, message: sent.append(message) or send(self, message))
    assert (4, [[b":4\r\n"]]) == (wire.call(pushes), sent[1:])


def test_numbers_are_passed_with_all_their_digits(wire: Wire) -> None:
    """Small positive integers have faster conversions."""
    numbers = ["0", "1", "255", "256", "1.5", "-7", "2147483647", "2147483648", "100000000000000000", "1e+19", "inf"]
    pushes = command(" ".join(f"r('rpush', KEYS[1], tonumber('{each}'))" for each in numbers))
    assert [each.encode() for each in numbers] == wire.pipeline("DEL k", pushes, "LRANGE k 0 -1")[-1]
