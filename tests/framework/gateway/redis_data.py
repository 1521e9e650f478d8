"""Real servers to move data from and to, data of every type, and a comparison of what servers hold."""

import math
import shutil
import socket
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
from redis import Redis

from tests.framework.processes.cluster import wait_until
from tests.framework.processes.ports import free_port

PROGRAMS = {"redis-server": (b" v=7.4.", b" v=8."), "valkey-server": (b" v=9.",)}
"""The servers that have TTLs of fields, with their versions."""
TOP = (1 << 64) - 1
FAR_MS = 4_000_000_000_000


def connect(port: int, database: int = 0) -> Redis:
    """Returns a client whose replies are not converted."""
    client = Redis("127.0.0.1", port, database, socket_timeout=None, protocol=2)
    client.response_callbacks.clear()
    return client


@contextmanager
def real_server(program: str, folder: Path) -> Iterator[int]:
    """Starts Redis or Valkey in `folder`, and yields its port. It skips the test if the program is missing or too old."""
    version = subprocess.check_output([program, "--version"]) if shutil.which(program) else b""
    if not any(each in version for each in PROGRAMS[program]):
        pytest.skip(f"NOT MOVED: a recent {program} is not installed")
    port = free_port()
    options = ["--bind", "127.0.0.1", "--port", str(port), "--save", "", "--enable-debug-command", "yes"]
    command = [program, *options, "--sanitize-dump-payload", "yes"]
    with subprocess.Popen(command, cwd=folder, stdout=subprocess.DEVNULL) as server, socket.socket() as probe:
        try:
            wait_until(lambda: probe.connect_ex(("127.0.0.1", port)) == 0, "the server to listen")
            yield port
        finally:
            server.kill()


def every_type(prefix: str, size: int) -> list[list[bytes]]:
    """Returns the commands that write a string, and a collection of each type and encoding with about `size` elements."""
    numbers = [sign * (1 << bits) + step for bits in (0, 7, 12, 15, 23, 31, 62) for sign in (1, -1) for step in (-1, 0)]
    words: list[Any] = [b"", b"007", *dict.fromkeys(numbers), *(b"\xff%d" % at for at in range(size))][:size]
    # An item of 16,378 bytes is at the border between two sizes of a listpack's trailer.
    long_words = [b"a" * length for length in (63, 64, 4095, 4096, 16_377, 16_378, 16_379) if length < 30 * size]
    ids = [f"{at // 2 + 1}-{TOP if at % 2 else at}" for at in range(size)]
    commands: list[list[Any]] = [
        ["SET", "string", b"\0text" * size],
        ["SET", "number", -size],
        ["RPUSH", "list", *words, *long_words, *words],
        ["SADD", "set", *words],
        ["SADD", "integers", *range(-size, 40_000 * size, 40_000)],
        ["HSET", "hash", *(word for pair in zip(words, reversed(words), strict=True) for word in pair)],
        ["HSET", "timed", *(word for each in words for word in (each, 1))],
        *(["HPEXPIREAT", "timed", FAR_MS - at, "FIELDS", 1, each] for at, each in enumerate(words[1::2])),
        [
            "ZADD",
            "zset",
            math.inf,
            "top",
            -math.inf,
            "bottom",
            *(x for at, each in enumerate(words) for x in (at / 3, each)),
        ],
        ["XADD", "empty", "MAXLEN", 0, "7-7", "a", 1],
        ["XGROUP", "CREATE", "unused", "group", "$", "MKSTREAM"],
        *(["XADD", "log", "*", "long", each] for each in long_words),
        *(["XADD", "stream", ids[at], "f", each, *[each, ""] * (at % 3 == 2)] for at, each in enumerate(words)),
        ["XGROUP", "CREATE", "stream", "late", ids[1]],
        ["XGROUP", "CREATE", "stream", b"\xffworkers", 0],
        ["XGROUP", "CREATECONSUMER", "stream", b"\xffworkers", "idle"],
        ["XREADGROUP", "GROUP", b"\xffworkers", "ada", "COUNT", size - 1, "STREAMS", "stream", ">"],
        ["XCLAIM", "stream", b"\xffworkers", "bob", 0, ids[2], "TIME", 1_600_000_000_123, "RETRYCOUNT", 70_000],
        ["XACK", "stream", b"\xffworkers", ids[3]],
        ["XDEL", "stream", ids[1]],
        ["PEXPIREAT", "list", FAR_MS],
        ["PEXPIREAT", "number", FAR_MS],
        ["PEXPIREAT", "stream", FAR_MS],
    ]
    for command in commands:
        at = {"XGROUP": 2, "XREADGROUP": -2}.get(command[0], 1)
        command[at] = prefix + command[at]
    return [[word if isinstance(word, bytes) else str(word).encode() for word in command] for command in commands]


def fill(client: Redis, prefix: str, size: int) -> None:
    """Runs the commands of `every_type`."""
    with client.pipeline(transaction=False) as pipeline:
        for command in every_type(prefix, size):
            pipeline.execute_command(*command)
        pipeline.execute()


def content(call: Any) -> dict[bytes, object]:
    """Returns all that a database holds, with each key's expiry rounded. `call` runs a command, given its words."""

    def value(key: bytes) -> object:
        match call(b"TYPE", key):
            case b"string":
                return call(b"GET", key)
            case b"list":
                return call(b"LRANGE", key, b"0", b"-1")
            case b"set":
                return set(call(b"SMEMBERS", key))
            case b"zset":
                words = call(b"ZRANGE", key, b"0", b"-1", b"WITHSCORES")
                return words[::2], list(map(float, words[1::2]))
            case b"hash":
                words = call(b"HGETALL", key)
                times = call(b"HPEXPIRETIME", key, b"FIELDS", b"%d" % (len(words) // 2), *words[::2])
                return set(zip(words[::2], words[1::2], times, strict=True))
        words = call(b"XINFO", b"STREAM", key, b"FULL", b"COUNT", b"0")
        return {name: each for name, each in zip(words[::2], words[1::2], strict=True) if b"radix" not in name}

    return {key: (value(key), round(call(b"PEXPIRETIME", key), -4)) for key in call(b"KEYS", b"*")}
