"""Hostile scripts, written by hand and at random."""

import ctypes
import os
import random
import resource
import signal
import subprocess
import sys
from dataclasses import replace
from itertools import count
from pathlib import Path
from types import SimpleNamespace

import pytest

from raftcache.clock import NS_PER_MS
from raftcache.errors import DeadlineExpired
from raftcache.redis.lua import process
from raftcache.redis.lua.child_process import LuaProcess
from raftcache.redis.lua.interpreter import LuaInterpreter, ScriptRun
from tests.framework.gateway.redis_servers import COUNT, LONG_DEADLINE, RedisServers, Wire, script

LONG = pytest.mark.long
LOOP = "function() while true do end end"
LIBRARIES = "_G redis string table math os coroutine cjson cmsgpack bit struct"
# A script whose result stays the same as long as nothing in the sandbox has changed.
PROBE = script(
    f"local r = {{}} for name in ('{LIBRARIES}'):gmatch('%S+') do local t = _G[name] "
    "r[#r + 1] = type(rawget(t, 'x')) .. type(rawget(t, 1)) .. type(t.KEYS) end "
    "return {r, ('a'):rep(2), cjson.encode{0.25}, type(redis.call('get', KEYS[1])), ARGV, (pcall(function() return x end))}",
    "none",
)


@pytest.fixture(scope="module")
def wire() -> Wire:
    return RedisServers(settings=replace(LONG_DEADLINE, script_cpu_ms=250, script_memory_bytes=16 << 20)).connect()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("source", "why"),
    [
        (f"while true do pcall(coroutine.wrap({LOOP})) end", "script_cpu_ms"),
        ("('a'):rep(99):find(('a*'):rep(30) .. 'b')", "script_cpu_ms"),
        ("local s = 'x' while true do s = s .. s end", "bytes of memory"),
        ("pcall(string.rep, 'x', 2^25)", "bytes of memory"),
        ("xpcall(function() return ('x'):rep(2^25) end, type)", "bytes of memory"),
        ("coroutine.resume(coroutine.create(function() return ('x'):rep(2^25) end))", "bytes of memory"),
        ("coroutine.wrap(function() return ('x'):rep(2^25) end)()", "bytes of memory"),
        ("for i = 1, 199 do redis.call('set', '{k}' .. i, ('x'):rep(1e6)) end", "redis_call_bytes_max"),
        pytest.param(f"xpcall(error, {LOOP})", "script_cpu_ms", marks=LONG),
        pytest.param("table.insert({}, -2^31 + 1, 1)", "stopped", marks=LONG),
        pytest.param("local t = {} for i = 1, 90 do t = {t, t} end return t", "stopped", marks=LONG),
        pytest.param("('a'):rep(1e6):find(('a?'):rep(1e6))", "stopped", marks=LONG),
    ],
)
def test_a_script_beyond_a_limit_has_no_effect(wire: Wire, source: str, why: str) -> None:
    """The next script runs as if nothing had happened."""
    wire.call("DEL k")
    assert why in wire.call(script(f"redis.call('set', 'k', 7); {source}", "k"))
    assert 1 == wire.call(script(COUNT, "k"))


@pytest.mark.slow
def test_a_stopped_script_takes_its_transaction_with_it_but_not_its_pipeline(wire: Wire) -> None:
    """In both cases the commands go to the leader as one call."""
    greedy = script("local s = 'x' while true do s = s .. s end", "n")
    assert "no effect" in wire.pipeline("MULTI", "INCR n", greedy, "EXEC")[-1]
    first, second, stopped, third = wire.pipeline("INCR n", "INCR n", greedy, "INCR n")
    assert (1, 2, True, 3) == (first, second, "no effect" in stopped, third)


@pytest.mark.slow
def test_a_script_cannot_escape_the_sandbox(wire: Wire) -> None:
    """No global name, compiled text or bytecode gives access to anything outside."""
    names = "python io debug package require module dofile loadfile getfenv setfenv newproxy print"
    for name in names.split():
        assert "nonexistent global" in wire.call(script(f"return {name}"))
        assert "nonexistent global" in wire.call(script(f"return coroutine.wrap(loadstring('return {name}'))()"))
    assert "unexpected symbol" in wire.call(script("\x1bLuaQ"))
    assert "unexpected symbol" in wire.call(script(r"assert(loadstring('\27LuaQ'))"))
    dumped = "local code = string.dump(function() end) assert(load(function() local c = code code = nil return c end))"
    assert "unexpected symbol" in wire.call(script(dumped))
    assert [b"clock"] == wire.call(script("local r = {} for name in pairs(os) do r[#r + 1] = name end return r"))
    assert wire.call(script("return getmetatable('') or getmetatable(_G) or getmetatable(bit)")) is None
    assert "too many results" in wire.call(script("return {unpack({}, 0, 2^31 - 1)}"))
    assert "nested more than 100 deep" in wire.call(script("local t = {} t[1] = t t[2] = t return t"))
    assert wire.call(script("collectgarbage() coroutine.resume()")).startswith("ERR sandbox:"), (
        "an error must not show a path"
    )
    assert "stack overflow" in wire.call(script("local function f() f() end f()"))


@pytest.mark.parametrize("result", ["...", "arg"])
@pytest.mark.parametrize("form", ["{}", "return loadstring([[{}]])()"])
def test_missing_arguments_do_not_overrun_the_stack(wire: Wire, form: str, result: str) -> None:
    """This is CVE-2014-5461: a function with many parameters and `...` is called on the small stack of a coroutine."""
    wide = f"function({'p, ' * 190}...) return {result} end"
    source = f"for _ = 1, 200 do coroutine.wrap({wide})() end collectgarbage() return 1"
    assert 1 == wire.call(script(form.format(source)))


def test_a_script_leaves_nothing_for_the_next(wire: Wire) -> None:
    """`rawset` and `table.insert` get past a read-only table; the probe would see it."""
    clean = wire.call(PROBE)
    for name in LIBRARIES.split():
        spoil = f"rawset({name}, 'x', 1) table.insert({name}, 1) redis.setresp(3) cjson.encode_number_precision(1) "
        assert clean[0] != wire.call(script(spoil + PROBE[1].decode(), "none"))[0]
        assert clean == wire.call(PROBE)
    seed, draw = script("math.randomseed(1)"), script("return math.random(2^30)")
    assert wire.pipeline(seed, draw) != wire.pipeline(seed, draw)


def test_processes_that_start_together_draw_different_random_numbers() -> None:
    """Scripts make tokens from random numbers."""
    replies = set()
    for child in [LuaProcess(cpu_ms=250, memory_bytes=16 << 20, message_bytes_max=1 << 20) for _ in range(2)]:
        child.send([b"return math.random(2^30)", b"2", b"0"])
        replies.add(next(filter(None, iter(child.receive, [])))[1])
        child.end()
    assert 2 == len(replies)


def test_a_process_that_was_killed_is_replaced(wire: Wire) -> None:
    """A Lua process that was killed is replaced, and the client does not notice."""
    wire.call(script(COUNT, "killed"))
    server = next(server for node, server in wire.servers.by_node.items() if node.leads())
    for idle in [each.process for each in server._interpreter._idle.by_user.values()]:
        os.kill(idle._process.pid, signal.SIGKILL)
    assert 2 == wire.call(script(COUNT, "killed"))


def test_the_event_loop_goes_on_while_a_script_runs() -> None:
    """A Lua process that neither responds nor reaches its limit is abandoned, as are scripts that waited too long."""
    outcomes, times = [], count(0, NS_PER_MS)
    clock = SimpleNamespace(monotonic_ns=lambda: next(times))
    interpreter = LuaInterpreter(
        clock, lambda: None, pytest.fail, cpu_ms=60_000, memory_bytes=16 << 20, message_bytes_max=1 << 20
    )
    for _ in range(2):
        interpreter.run(ScriptRun([b"while true do end", b"2", b"0"], 0, 10**9, list, outcomes.append))
        interpreter.turn()
    assert [] == outcomes
    times = count(10**12)
    interpreter.turn()
    assert [DeadlineExpired] * 2 == [type(outcome) for outcome in outcomes]


def test_a_running_script_outlasts_its_deadline() -> None:
    """The deadline bounds only the wait for its start."""
    outcomes, calls = [], []

    def respond(request: list[bytes]) -> list[bytes]:
        calls.append(request)
        return [b"+PONG\r\n"]

    clock = SimpleNamespace(monotonic_ns=lambda: len(calls))
    interpreter = LuaInterpreter(
        clock, lambda: None, pytest.fail, cpu_ms=250, memory_bytes=16 << 20, message_bytes_max=1 << 20
    )
    interpreter.run(
        ScriptRun([b"for i = 1, 9 do redis.pcall('ping') end return 7", b"2", b"0"], 0, 3, respond, outcomes.append)
    )
    interpreter.turn()
    assert b":7\r\n" == outcomes[0].data


FUNCTIONS = (
    "pcall xpcall error rawset rawget next unpack select setmetatable getmetatable load loadstring pairs tostring collectgarbage "
    "redis.call redis.pcall redis.sha1hex redis.error_reply redis.setresp cjson.encode cjson.decode cmsgpack.pack "
    "cjson.new cjson.encode_sparse_array redis.acl_check_cmd struct.pack struct.unpack cmsgpack.unpack_one "
    "cmsgpack.unpack bit.tohex bit.band string.rep string.format string.gsub string.find string.byte table.insert "
    "table.concat table.sort table.foreach coroutine.wrap coroutine.create coroutine.resume coroutine.yield math.randomseed"
)
VALUES = r"t t nil true 0 1 3 -1 2^31 -2^31 1e6 0/0 1/0 '' 'x' 'KEYS' 'get' 'k' '%s%q' '(.-)%1' '\r\n+\0' '[{' '\221\255' cjson.null"
SHAPES = (
    "F(E)|F(E, E)|F(E, E, E)|{pcall(F, E, E)}|{E, E}|{err=E}|{ok=E}|{map=E}|{set=E}|{double=E}|rawset(E, E, E)|rawset(t, 1, E)|"
    "function() return E end|setmetatable(t, {__index=E, __tostring=E, __call=E})|redis.pcall('set', 'k', E)|redis.pcall('expire', 'k', 9, E)"
)


def expression(draw: random.Random, depth: int) -> str:
    if draw.random() < 1 / depth:
        return draw.choice(draw.choice([VALUES, VALUES, LIBRARIES, FUNCTIONS]).split())
    shape = draw.choice(SHAPES.split("|")).replace("F", draw.choice(FUNCTIONS.split()))
    return "".join(expression(draw, depth - 1) if sign == "E" else sign for sign in shape)


@pytest.mark.slow
@pytest.mark.parametrize("scripts", [100, pytest.param(5_000, marks=LONG)])
def test_random_scripts_get_one_reply_and_change_no_other(wire: Wire, scripts: int) -> None:
    """Each random script gets exactly one well-formed reply, so the reply to the probe behind it is unchanged."""
    draw, clean, succeeded = random.Random(scripts), wire.call(PROBE), 0
    for _ in range(scripts):
        tries = "".join(f"pcall(function() t[2] = {expression(draw, 3)} end) " for _ in range(8))
        source = f"local t = {{}} {tries} return {expression(draw, 4)}"
        if draw.random() < 0.1:
            source = source.replace(draw.choice(source), chr(draw.randrange(256)), 1)
        reply = wire.call(script(source, "k"))
        succeeded += not isinstance(reply, str)
        assert "crashed" not in str(reply), source
        assert clean == wire.call(PROBE), source
    assert succeeded > scripts / 4


@pytest.mark.skipif(sys.platform != "linux", reason="looks into /proc")
def test_the_process_has_no_secrets_and_opens_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    """This is the last defence against an exploit of Lua itself."""
    monkeypatch.setenv("CANARY", "1")
    child = LuaProcess(cpu_ms=250, memory_bytes=16 << 20, message_bytes_max=1 << 20)
    child.send([b""])
    next(filter(None, iter(child.receive, [])))
    pid = child._process.pid
    inherits = b"CANARY" in Path(f"/proc/{pid}/environ").read_bytes()
    assert (False, (0, 0)) == (inherits, resource.prlimit(pid, resource.RLIMIT_NOFILE))
    assert os.devnull == os.readlink(f"/proc/{pid}/fd/2")
    assert seccomp_filters(os.getpid()) + 1 == seccomp_filters(pid)
    child.end()


def seccomp_filters(pid: int) -> int:
    return int(Path(f"/proc/{pid}/status").read_text().partition("Seccomp_filters:")[2].split()[0])


@pytest.mark.parametrize("machine", process.ARCHITECTURES)
def test_allowed_calls_have_the_numbers_that_libseccomp_knows(machine: str) -> None:
    """A wrong number would allow another system call, perhaps on a machine on which no test runs."""
    try:
        number_of = ctypes.CDLL("libseccomp.so.2").seccomp_syscall_resolve_name_arch
    except OSError:
        pytest.skip("libseccomp is not installed")
    allowed = {name: numbers[machine] for name, numbers in process.ALLOWED_CALLS.items()}
    assert {name: number_of(process.ARCHITECTURES[machine], name.encode()) for name in allowed} == allowed


EXPLOIT = """
import ctypes, os, runpy, socket, sys
process, parent, libc = runpy.run_path(sys.argv[1]), os.getppid(), ctypes.CDLL(None)
system = os.uname()
process["confine"]()
os.readv(0, []), os.writev(1, [])  # The stdio of musl needs these.
for attempt in "os.unlink('data')", "os.truncate('data', 0)", "open('data')", "os.kill(parent, 0)", "socket.socket()", "os.fork()":
    try:
        eval(attempt)
        print(attempt)
    except PermissionError:
        pass
print(libc.process_vm_readv(parent, None, None, None, None, None))
os.uname = lambda: system
print(process["seccomp_problem"]())
"""


@pytest.mark.slow
def test_confined_process_reaches_no_file_and_no_other_process(tmp_path: Path) -> None:
    """Python code stands in for an exploit. It cannot add a filter either, so it also sees what `doctor` would report."""
    (tmp_path / "data").touch()
    output = subprocess.check_output([sys.executable, "-IS", "-c", EXPLOIT, process.__file__], cwd=tmp_path, text=True)
    assert ["-1", "the kernel refuses seccomp filters (Operation not permitted)"] == output.splitlines()


@pytest.mark.slow
def test_output_at_the_start_of_the_process_is_no_message(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A wrapper around Python, or a preloaded library, may print."""
    wrapper = tmp_path / "python"
    wrapper.write_text(f'#!/bin/sh\necho monitoring is on\nexec "{sys.executable}" "$@"\n')
    wrapper.chmod(0o700)
    monkeypatch.setattr(sys, "executable", str(wrapper))
    assert 1 == RedisServers().connect().call(script("return 1"))


def test_only_a_node_that_runs_scripts_has_a_process(wire: Wire) -> None:
    """The other nodes start no Lua process."""
    wire.call(script("return 1"))
    assert 1 == sum(bool(server._interpreter._idle.by_user) for server in wire.servers.by_node.values())


def test_without_lupa_only_scripts_fail(monkeypatch: pytest.MonkeyPatch) -> None:
    """Without lupa, a script gets an error that names the extra to install, and other commands work."""
    monkeypatch.setitem(sys.modules, "lupa", None)
    refusal, count = RedisServers().connect().pipeline(script(COUNT, "n"), "INCR n")
    assert (True, 1) == ("the extra `server`" in refusal, count)
