"""Libraries of functions: FUNCTION and FCALL."""

import asyncio
import random
import re
import socket
from dataclasses import replace
from unittest.mock import patch

import pytest

from raftcache.auth.login import Login
from raftcache.auth.restore import merge_saved_table
from raftcache.auth.roles import Privilege, Role
from raftcache.auth.table import AuthTable, User
from raftcache.catalog import libraries as limits
from raftcache.catalog.libraries import Library, restored_libraries, without_orphans
from raftcache.config.settings import RedisSection
from raftcache.errors import OutcomeUnknown
from raftcache.node.topology.namespace_sync import REPEATED_WAITS_MAX
from raftcache.rdb.encoding import encode_length, encode_string, seal_payload
from raftcache.shard.reconcile.replicated_document import ReplicatedDocument
from raftcache.shard.rpc.messages import ADOPT_NAMESPACES
from tests.framework.auth import prefix_role
from tests.framework.gateway.redis_comparison import Comparison
from tests.framework.gateway.redis_servers import BOTH_KINDS, RedisServers, SecuredServers, Wire, opened

SCRIPTS = Role(privileges=(Privilege.SCRIPTS,))


def library(body: str = "return 1", *, name: str = "lib", function: str = "f", flags: str = "") -> bytes:
    registration = f"function_name='{function}', flags={{{flags}}}, callback=function(keys, args) {body} end"
    return f"#!lua name={name}\nredis.register_function{{{registration}}}".encode()


def load(source: bytes) -> list[bytes]:
    return [b"FUNCTION", b"LOAD", b"REPLACE", source]


def names(wire: Wire) -> list[bytes]:
    return sorted(row[1] for row in wire.call("FUNCTION LIST"))


@pytest.mark.slow
@BOTH_KINDS
def test_a_function_runs_at_every_node_until_it_is_deleted(kind: str) -> None:
    """It outlasts FLUSHALL and SCRIPT FLUSH, works in MULTI, and comes back from a dump."""
    servers = RedisServers(shards=2, kind=kind)
    first, second, third = (servers.connect(node) for node in servers.nodes)
    assert b"lib" == first.call(load(library("return redis.call('incrby', keys[1], args[1])")))
    assert [b"OK", b"OK", 2] == second.pipeline("FLUSHALL", "SCRIPT FLUSH", "FCALL f 1 n 2")
    assert [5, 9] == third.pipeline("MULTI", "FCALL F 1 n 3", "FCALL f 1 n 4", "EXEC")[-1]
    assert "write flag" in third.call("FCALL_RO f 1 n 1")
    payload = third.call("FUNCTION DUMP")
    assert b"OK" == second.call("FUNCTION DELETE lib")
    assert "ERR Function not found" == first.call("FCALL f 1 n 1")
    assert [b"OK", 10] == first.pipeline([b"FUNCTION", b"RESTORE", payload], "FCALL f 1 n 1")


def test_functions_run_speculatively_and_keep_no_state() -> None:
    """A pipeline of calls takes few round trips to the Lua process, and each call sees the library as just loaded."""
    servers = RedisServers(1)
    wire, interpreter = servers.connect(servers.nodes[1]), servers.by_node[servers.nodes[1]]._interpreter
    body = "calls = calls + 1 return redis.call('incrby', keys[1], calls)"
    wire.call(load(library(body).replace(b"\n", b"\nlocal calls = 0 ")))
    assert list(range(1, 21)) == wire.pipeline(*["FCALL f 1 n"] * 20)
    before = interpreter._started_count
    assert list(range(21, 41)) == wire.pipeline(*["FCALL f 1 n"] * 20)
    assert interpreter._started_count - before < 5


@pytest.mark.slow
@pytest.mark.parametrize("call", [pytest.param("FCALL f 1 k", marks=pytest.mark.slow), "FCALL_RO f 1 k"])
def test_a_node_that_has_missed_a_change_runs_no_old_code(call: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """The node gets the shard's log but not the cluster metadata, and then becomes the shard's leader."""
    servers = RedisServers()
    deaf = next(node for node in servers.nodes if not node.leads())
    wire, other = servers.connect(deaf), servers.connect(servers.nodes.lead())
    other.call(load(library("return 1", flags="'no-writes'")))
    assert 1 == wire.call(call)
    monkeypatch.setattr(deaf.server.engine.topology.replicated_metadata._cache, "adopt", lambda _: None)
    other.call(load(library("return 2", flags="'no-writes'")))
    assert b"return 1" in deaf.server.engine.metadata.libraries["0/lib"].source
    assert 2 == wire.call(call)
    servers.nodes.make_leader(deaf)
    wire.send(call)
    for _ in range(10):
        servers.tick()
    monkeypatch.undo()
    assert [2] == wire.replies(1)


@pytest.mark.slow
def test_a_change_waits_for_the_leader_of_each_database() -> None:
    """A follower may apply an entry before its leader, which would then still run the old code."""
    servers = RedisServers()
    wire, leader = servers.connect(), servers.nodes.lead()
    servers.nodes.hold_calls = lambda call: call.kind == ADOPT_NAMESPACES.number and call.target == leader.node
    wire.send(load(library()))
    servers.until(lambda: all(node.server.engine.metadata.libraries for node in servers.nodes))
    for _ in range(5):
        servers.tick()
    assert b"" == wire.received
    servers.nodes.hold_calls = lambda call: False
    for call in list(servers.nodes.held):
        servers.nodes.let_go(call)
    assert [b"lib"] == wire.replies(1)


@pytest.mark.parametrize(
    ("command", "reply"), [([b"LOAD", library(name="new", function="g")], b"new"), ([b"DELETE", b"lib"], b"OK")]
)
def test_a_change_whose_response_is_lost_does_not_fail_on_its_own_effect(command: list[bytes], reply: bytes) -> None:
    """The second attempt finds the library loaded, or deleted."""
    servers = RedisServers(1)
    wire, document = servers.connect(servers.nodes[1]), servers.nodes[1].server.engine.topology.replicated_metadata
    wire.call(load(library()))
    write = document._write
    document._write = lambda old, new, done: write(old, new, lambda _: done(OutcomeUnknown("the response was lost")))
    assert reply == wire.call([b"FUNCTION", *command])


@pytest.mark.slow
def test_libraries_survive_the_restart_of_all_nodes() -> None:
    """No node has run the function before."""
    servers = RedisServers()
    servers.connect().call(load(library("return 7")))
    for node in servers.nodes:
        node.crash()
        servers.drop_timers(node)
    for node in servers.nodes:
        node.start()
        servers.attach(node)
    servers.nodes.lead()
    assert 7 == servers.connect().call("FCALL f 0")


def test_only_administrators_supply_code_that_others_run() -> None:
    """A shared library runs with its caller's rights. A user's own library hides it from that user alone."""
    servers = SecuredServers()
    servers.switch(on=False)
    shared = library("return redis.call('incr', args[1])")
    servers.anonymous().call(load(shared))
    servers.switch(on=True)
    root = servers.signed_in("root", "admin")
    ada, bob = (servers.signed_in(user, prefix_role(user.encode()), SCRIPTS) for user in ("ada", "bob"))
    assert 1 == ada.call("FCALL f 0 ada:n")
    assert "No permissions to access a key" in bob.call("FCALL f 0 ada:n")
    assert ada.call("FUNCTION DELETE lib").startswith("NOPERM")
    assert [b"OK", b"lib"] == bob.pipeline("FUNCTION FLUSH", load(shared))
    ada.pipeline(load(library("return 'own'", function="g")), load(library(name="more", function="h")))
    root.call(load(library("return 'new'")))
    missing = "ERR Function not found"
    assert [[missing, b"own"], [b"new", missing], [b"new", missing]] == [
        each.pipeline("FCALL f 0", "FCALL g 0") for each in (ada, bob, root)
    ]
    assert ([b"lib", b"more"], [b"lib"]) == (names(ada), names(bob))
    assert [b"OK", b"new"] == ada.pipeline("FUNCTION FLUSH", "FCALL f 0")
    ada.call(load(library(name="more", function="h")))
    assert (b"OK", [b"more"]) == (root.call("FUNCTION FLUSH"), names(ada))
    assert ("root", "redis.function|load", "ok") in servers.audited("change")


@pytest.mark.interpreted
def test_a_user_who_is_deleted_during_a_load_changes_nothing() -> None:
    """Its connection then has the user id of nobody, which is also the owner of shared libraries."""
    servers = SecuredServers()
    ada, interpreter, runs = servers.signed_in("ada", "readwrite"), servers.by_node[servers.nodes[1]]._interpreter, []
    interpreter.run = runs.append
    ada.send(load(library()))
    servers.until(lambda: bool(runs))
    servers.auth.change(lambda table: replace(table, users={}, tokens={}))
    servers.tick()
    del interpreter.run
    interpreter.run(runs[0])
    assert ada.replies(1)[0].startswith("NOPERM")
    assert {} == servers.nodes[1].server.engine.metadata.libraries


def test_libraries_of_deleted_users_are_dropped() -> None:
    """They would take the space of the others for ever."""
    stored = {str(owner): Library(owner, "lib", b"\n", "", ()) for owner in (0, 1)}
    assert ["0"] == list(without_orphans(stored, AuthTable(next_user_id=2)))


def test_a_restored_library_follows_its_owner_and_no_namesake() -> None:
    """A restore gives users new ids, and keeps the cluster's own user where the backup has one of the same name."""
    saved = AuthTable(next_user_id=3, users={"ada": User(1), "bob": User(2)})
    own = AuthTable(next_user_id=2, users={"ada": User(1)})
    merged, _ = merge_saved_table(own, saved, always_enabled=False)
    libraries = [Library(owner, name, b"\n", "", ()) for owner, name in enumerate(["shared", "ada", "bob"])]
    assert ["0/shared", "3/bob"] == list(restored_libraries(libraries, saved=saved, own=own, merged=merged))


@pytest.mark.slow
def test_libraries_are_bounded() -> None:
    """Code, descriptions and the number of functions count, and other users cannot take the administrators' space."""
    servers = SecuredServers()
    root, users = servers.signed_in("root", "admin"), [servers.signed_in(f"u{n}", "readwrite") for n in range(5)]
    quarter = library().ljust(limits.USER_BYTES_MAX - 2 * limits.FUNCTION_BYTES)
    assert [b"lib"] * 3 == [user.call(load(quarter)) for user in users[:3]]
    assert re.search("other users leave you.*FUNCTION DELETE", users[3].call(load(quarter)))
    assert [b"lib"] * 2 == [users[3].call(load(quarter[:450_000])), users[4].call(load(quarter[:60_000]))]
    assert b"lib" == users[0].call(load(quarter.replace(b"return 1", b"return 2")))
    refused = users[0].call(load(library(name="more", function="g")))
    assert re.search("no administrator may take.*FUNCTION DELETE", refused)
    assert b"lib" == root.call(load(quarter))
    for code in (
        b"for i = 1, 3000 do redis.register_function('g' .. i, function() end) end",
        b"redis.register_function{function_name='g', callback=function() end, description=('x'):rep(2^21)}",
        b" " * limits.LIBRARIES_BYTES_MAX,
    ):
        assert "may take" in root.call(load(b"#!lua name=more\n" + code))
    announced = seal_payload(b"\xf5" + encode_length(limits.LIBRARIES_BYTES_MAX + 1), 10)
    assert "may take" in root.call([b"FUNCTION", b"RESTORE", announced])
    assert "script_cpu_ms" in root.call(load(b"#!lua name=more\nwhile true do end"))
    assert [b"lib"] == names(root)


def test_a_cluster_client_may_send_a_change_to_every_master() -> None:
    """All masters have the same libraries, so the later ones find the change made."""
    servers = RedisServers(1)
    (wire,) = opened(servers, servers.nodes[1])
    assert [b"lib", b"lib"] == wire.pipeline(*[[b"FUNCTION", b"LOAD", library()]] * 2)
    assert "already exists" in wire.call([b"FUNCTION", b"LOAD", library("return 2")])
    assert [b"OK", b"OK"] == wire.pipeline(*["FUNCTION DELETE lib"] * 2)


async def test_tools_load_and_list_libraries_without_a_redis_port() -> None:
    """`raftcache import` and `export` do so by an admin call."""
    servers = RedisServers(1)

    async def run(*command: bytes) -> bytes:
        async with asyncio.TaskGroup() as tasks:
            task = tasks.create_task(servers.by_node[servers.nodes[1]].run_commands(Login(""), "default", [[*command]]))
            while not task.done():
                servers.tick()
                await asyncio.sleep(0)
        return task.result()[0]

    assert b"$3\r\nlib\r\n" == await run(*load(library()))
    assert library() in await run(b"FUNCTION", b"LIST", b"WITHCODE")


# `\N` stands for a line break, `F` for a function, and `R` for `redis.register_function`.
LIBRARIES = r"""
R('f', function(keys, args) return {keys, args, redis.call('get', keys[1])} end)
R{function_name='f', callback=F, description='text', flags={'allow-stale', 'NO-WRITES'}}
R{FUNCTION_NAME='F', Callback=F, description=''}
R(12, F) redis.log(redis.LOG_DEBUG, redis.REDIS_VERSION)
R{function_name='f', flags={'no-writes'}, callback=function(keys) return redis.call('del', keys[1]) end}
R('f', function(keys)\N redis.call('incr', keys[1])\N return 1 end)
R('f', function(keys)\N\N return redis.call('incr', keys[1]) end)
R('f', function()\N return cjson.decode('x') end)
R('f', function() error('mine') end)
R('f', function() return KEYS end)
R('f', function() x = 1 end)
R('f', function() return redis.register_function end)
R('f', function() redis.setresp(3) return {true, {double=1.5}, string.rep('a', 2)} end)
local r = redis R('f', function() return r.call('ping') end)
local r = redis R('f', function() r.register_function('g', F) end)
R('f', F) R('f', F)
R('a b', F)
R('', F)
R()
R('f')
R('f', F, 1)
R({}, F)
R('f', 1)
R{}
R{function_name='f'}
R{function_name={}}
R{description={}}
R{callback=1}
R{flags=1}
R{flags={'x'}}
R{flags={F}}
R{other=1}
R{[F]=1}
return 1
return (
x = 1
redis.x = 1
redis.call('ping')
return math.pi
return nil + 1
""".strip().splitlines()
FIRST_LINES = (
    "|#!|#!lua|#!lua name=|#!lua name=a-b|#!lua name=a name=b|#!lua x=y|#!js name=a|#!LUA NAME=a|#!lua name='a'"
)
COMMANDS = (
    "FCALL f,FCALL no x,FCALL f x,FCALL f -1,FCALL f 2 k,FCALL_RO f 0,FUNCTION,FUNCTION x,FUNCTION LOAD,FUNCTION LOAD x y,"
    "FUNCTION LIST x,FUNCTION LIST LIBRARYNAME,FUNCTION LIST withcode withcode,FUNCTION LIST LIBRARYNAME L?b WITHCODE,"
    "FUNCTION LIST LIBRARYNAME x*,FUNCTION DELETE LIB,FUNCTION FLUSH x,FUNCTION FLUSH SYNC x,FUNCTION KILL,FUNCTION STATS,"
    "FUNCTION RESTORE x,FUNCTION RESTORE x y,FUNCTION RESTORE x FLUSH y,MULTI,FCALL f x,FCALL no 0,FCALL f 0,"
    "EXEC,MULTI,FUNCTION FLUSH ASYNC,EXEC,FCALL f 0"
)


@pytest.mark.slow
@pytest.mark.parametrize("protocol", [2, 3])
def test_replies_and_errors_are_those_of_redis(redis: socket.socket, protocol: int) -> None:
    """This covers first lines, registration, errors at run time with their lines, and the arguments of the commands."""
    both = Comparison(redis)
    both.replies(f"HELLO {protocol}", "SET k text", "FUNCTION FLUSH")
    for line in LIBRARIES:
        code = (
            line.replace("\\N", "\n")
            .replace("R(", "redis.register_function(")
            .replace("R{", "redis.register_function{")
        )
        for form in (" F", "=F", "{F", "[F"):
            code = code.replace(form, form[0] + "function() return 1 end")
        source = f"#!lua name=lib\n{code}".encode()
        both.check(load(source), "FUNCTION LIST WITHCODE", "FCALL f 1 k a", "FCALL_RO f 1 k", "FUNCTION FLUSH")
    for line in FIRST_LINES.split("|"):
        both.check(load(line.encode()), load(library().replace(b"#!lua name=lib", line.encode())), "FUNCTION FLUSH")
    both.check(load(library()), *COMMANDS.split(","))
    for payload in (b"", b"\x00", b"\xf5" + encode_string(b"x"), (b"\xf5" + encode_string(library())) * 2):
        both.check([b"FUNCTION", b"RESTORE", seal_payload(payload, 10)])


@pytest.mark.slow
def test_random_changes_and_dumps_work_as_in_redis(redis: socket.socket) -> None:
    """Libraries collide in their names and functions, and each side restores the dumps of the other."""
    both, draw = Comparison(redis), random.Random(0)
    both.replies("FUNCTION FLUSH")
    payloads = [seal_payload(b"", 10)]
    for step in range(60):
        name = draw.choice("abc")
        source = library(f"return {step} -- {'x' * 99}\n", name=name, function=draw.choice("fgh"))
        restore = [b"FUNCTION", b"RESTORE", draw.choice(payloads), draw.choice([b"APPEND", b"REPLACE", b"FLUSH"])]
        command = draw.choice([load(source), [b"FUNCTION", b"LOAD", source], f"FUNCTION DELETE {name}", restore])
        expected, actual = both.replies(command)
        # Of several collisions, Redis names a random one.
        assert expected == actual or (
            command is restore and b"already exists" in expected and b"already exists" in actual
        )
        both.check("FCALL f 0", "FCALL g 0", "FCALL h 0", "FUNCTION STATS")
        payloads += [
            reply.split(b"\r\n", 1)[1][: int(reply.split(b"\r\n")[0][1:])] for reply in both.replies("FUNCTION DUMP")
        ]


@pytest.mark.slow
def test_damaged_payloads_are_refused_whole() -> None:
    """The checksum is right, as that of a hostile payload would be."""
    servers, draw = RedisServers(1), random.Random(0)
    wire, whole = servers.connect(servers.nodes[1]), b"\xf5" + encode_string(library())
    for _ in range(150):
        data = bytearray(whole * draw.choice([1, 2]))
        data[draw.choice([0, 1, 2, 3, draw.randrange(len(data))])] = draw.choice(
            [0x80, 0x81, 0xC3, draw.randrange(256)]
        )
        reply = wire.call([b"FUNCTION", b"RESTORE", seal_payload(bytes(data), 10)])
        assert bool(names(wire)) == (reply == b"OK"), data
        wire.call("FUNCTION FLUSH")


@pytest.mark.slow
def test_many_connections_of_a_user_log_each_library_once() -> None:
    """Only a few of them keep asking a silent shard, and those that time out do not block later ones."""
    servers = RedisServers(settings=RedisSection(deadline_ms=1000))
    wires = [servers.connect() for _ in range(12)]
    with patch.object(ReplicatedDocument, "_write", autospec=True, side_effect=ReplicatedDocument._write) as write:
        for number, wire in enumerate(wires):
            wire.send(load(library(f"return {number}")))
        assert ([[b"lib"]] * 12, 12) == ([wire.replies(1) for wire in wires], write.call_count)
    servers.nodes.hold_calls = lambda call: call.kind == ADOPT_NAMESPACES.number
    for wire in wires:
        wire.send(load(library(f"return {id(wire)}")))
    servers.nodes.run()
    for call in servers.nodes.held:
        call.answer(OutcomeUnknown("the response is lost"))
    servers.nodes.held.clear()
    servers.nodes.run()
    servers.tick()
    assert 2 * REPEATED_WAITS_MAX == len(servers.nodes.held)
    servers.until(lambda: all(wire.closed or wire.unread for wire in wires))
    servers.nodes.hold_calls = lambda call: False
    assert b"OK" == servers.connect().call("FUNCTION FLUSH")


@pytest.mark.slow
def test_of_equal_concurrent_changes_only_one_succeeds() -> None:
    """A node that loses the race in the catalog does not take the winner's change for its own."""
    servers = RedisServers()
    wires = [servers.connect(node) for node in servers.nodes]
    for command in ([b"FUNCTION", b"LOAD", library()], "FUNCTION DELETE lib"):
        with patch.object(ReplicatedDocument, "_write", autospec=True) as write:
            for wire in wires:
                wire.send(command)
            servers.until(lambda: write.call_count == len(wires))
        for call in write.call_args_list:
            ReplicatedDocument._write(*call.args)
        assert 2 == sum(str(wire.replies(1)[0]).startswith("ERR Library") for wire in wires)
