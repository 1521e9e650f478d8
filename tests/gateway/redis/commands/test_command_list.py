"""raftcache has each command and subcommand of Redis as Redis describes it, or says why not."""

import socket

from redis import Redis

from raftcache.redis.commands.unsupported import UNSUPPORTED
from tests.framework.gateway.redis_servers import RedisServers

FROM_VALKEY = {
    "delifeq",
    "msetex",
    "hgetdel",
    "hgetex",
    "hsetex",
    "xdelex",
    "xackdel",
    "lmovem",
    "zmove",
    "zmovemember",
}
"""The commands that Redis 7.4 lacks, and that raftcache may have."""
FLAGS = {b"write", b"denyoom", b"movablekeys", b"noscript", b"pubsub", b"readonly", b"blocking"}
"""The flags by which clients route and cache commands, and by which scripts are checked."""
OTHER_FLAGS = {
    "wait": {b"blocking"},  # It replies at once.
    "waitaof": {b"blocking"},
    "cluster|countkeysinslot": {b"readonly"},
    "cluster|getkeysinslot": {b"readonly"},
}
"""The flags in which a command may differ."""


def described(rows: list) -> dict[str, tuple]:
    """Returns the arity, the flags and the key positions of each command and subcommand in a reply of COMMAND."""
    return {
        name.decode(): (arity, FLAGS & set(flags) - OTHER_FLAGS.get(name.decode(), set()), *positions)
        for name, arity, flags, *positions in (row[:6] for top in rows for row in (top, *top[9]))
    }


def test_each_command_is_as_in_redis_or_has_a_reason(redis: socket.socket) -> None:
    """The table of reasons has exactly the absent commands. A subcommand is covered by the reason of its parent."""
    servers = RedisServers(1)
    ours = described(servers.connect(servers.nodes[1]).call("COMMAND"))
    with Redis(*redis.getpeername(), protocol=2, socket_timeout=None) as real:
        real.response_callbacks.clear()
        theirs = described(real.execute_command("COMMAND"))
    absent = theirs.keys() - ours.keys()
    assert {name for name in absent if "|" not in name or name.partition("|")[0] in ours} == UNSUPPORTED.keys()
    added = {name for name in ours.keys() - theirs.keys() if not name.startswith("migration")}
    assert set() == added - FROM_VALKEY, "Redis 7.4 lacks these; list them in FROM_VALKEY"
    assert {} == {name: (theirs[name], each) for name, each in ours.items() if theirs.get(name, each) != each}


def test_an_absent_command_is_answered_with_its_reason() -> None:
    """The reply begins as in Redis, because clients recognize an unknown command by that."""
    servers = RedisServers(1)
    wire = servers.connect(servers.nodes[1])
    for name, reason in UNSUPPORTED.items():
        reply = wire.call(name.replace("|", " "))
        assert reply.startswith(f"ERR unknown {'sub' * ('|' in name)}command '{name.split('|')[-1]}'")
        assert reply.endswith(f" (not supported: {reason})")


def test_commands_are_listed_and_described_by_name() -> None:
    """Subcommands have names of their own, and every command with subcommands has HELP."""
    servers = RedisServers(1)
    wire = servers.connect(servers.nodes[1])
    names = [b"object|encoding", b"object|help", b"object|refcount"]
    assert names == sorted(wire.call("COMMAND LIST FILTERBY PATTERN OBJECT|*"))
    assert [[names[0], 3, [b"readonly"], 2, 2, 1, [], [], [], []], None] == wire.call("COMMAND INFO Object|Encoding x")
    assert [b"OBJECT has these subcommands:", b"ENCODING", b"HELP", b"REFCOUNT"] == wire.call("OBJECT HELP")


def test_the_switches_of_a_client_are_shown() -> None:
    """CLIENT INFO has the letters of NO-EVICT and NO-TOUCH until RESET, and the number of watched keys."""
    servers = RedisServers(1)
    wire = servers.connect(servers.nodes[1])
    shown = wire.pipeline("CLIENT NO-TOUCH ON", "CLIENT NO-EVICT ON", "WATCH a", "CLIENT INFO")[-1].split()
    assert {b"flags=eT", b"watch=1"} <= set(shown)
    assert b"\r\nwatching_clients:1\r\n" in wire.call("INFO clients")
    assert b" flags=N " in wire.pipeline("RESET", "CLIENT INFO")[-1]
