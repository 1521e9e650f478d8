"""A program that writes new keys through gRPC or Redis, and checks later that every acknowledged one is there.

    python -m tests.framework.deployments.load write|check grpc|redis
    python -m tests.framework.deployments.load fill grpc

`write` runs until its input is closed, and appends each acknowledged key to the file `PROTOCOL.acknowledged`. `fill`
adds a million keys as fast as it can. All actions exit with a traceback at the first error that an application would
see. The cluster is named by the client's RAFTCACHE_* variables, and by REDIS_URLS, which holds one or more URLs with
spaces between them.
"""

import itertools
import os
import select
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import TypeVar

import redis

import raftcache

T = TypeVar("T")

PAUSE_SECONDS = 0.05
"""The pause between two writes, which leaves CPU time for the cluster."""
TIMEOUT_SECONDS = 60
FILLED_KEYS, KEYS_PER_BATCH = 1_000_000, 1000


class GrpcStore:
    """Reads and writes keys with raftcache's own client."""

    def __init__(self) -> None:
        self._client = raftcache.Client.from_env({"RAFTCACHE_TIMEOUT": str(TIMEOUT_SECONDS)} | os.environ)

    def put(self, key: str, value: bytes) -> None:
        self._client.put(key, value)

    def put_many(self, values: dict[str, bytes]) -> None:
        self._client.batch([raftcache.ops.put(key, value) for key, value in values.items()])

    def get_many(self, keys: list[str]) -> list[bytes | None]:
        return [None if entry is None else entry.value for entry in self._client.get_many(keys)]


class RedisStore:
    """Reads and writes keys with redis-py. If a node closes or refuses the connection, the command goes to the next
    address, as it would behind a load balancer. An error reply is never retried.
    """

    def __init__(self) -> None:
        urls = os.environ["REDIS_URLS"].split()
        self._clients = itertools.cycle([redis.from_url(url, socket_timeout=TIMEOUT_SECONDS) for url in urls])

    def put(self, key: str, value: bytes) -> None:
        self._call(lambda client: client.set(key, value))

    def get_many(self, keys: list[str]) -> list[bytes | None]:
        return self._call(lambda client: client.mget(keys))

    def _call(self, command: Callable[[redis.Redis], T]) -> T:
        deadline = time.monotonic() + TIMEOUT_SECONDS
        while True:
            try:
                return command(next(self._clients))
            except redis.ConnectionError as error:
                # The subclasses stand for error replies, such as a refused password.
                if type(error) is not redis.ConnectionError or time.monotonic() > deadline:
                    raise
                time.sleep(PAUSE_SECONDS)


STORES = {"grpc": GrpcStore, "redis": RedisStore}


def value_of(key: str) -> bytes:
    """Returns the value that is written to `key`."""
    return key.encode() * 10


def write(store: GrpcStore | RedisStore, acknowledged: Path) -> None:
    """Writes and reads back new keys until standard input is closed, and lists them in the file `acknowledged`."""
    with acknowledged.open("a", buffering=1) as file:
        while not select.select([sys.stdin], [], [], PAUSE_SECONDS)[0]:
            key = f"load:{file.tell()}"
            store.put(key, value_of(key))
            print(key, file=file)
            assert [value_of(key)] == store.get_many([key]), f"{key} is not readable after its write"


def fill(store: GrpcStore, acknowledged: Path) -> None:
    """Writes `FILLED_KEYS` keys, and lists them in the file `acknowledged`."""
    with acknowledged.open("a") as file:
        for first in range(0, FILLED_KEYS, KEYS_PER_BATCH):
            keys = [f"fill:{number}" for number in range(first, first + KEYS_PER_BATCH)]
            store.put_many({key: value_of(key) for key in keys})
            print(*keys, sep="\n", file=file)


def check(store: GrpcStore | RedisStore, acknowledged: Path) -> None:
    """Asserts that every key in the file `acknowledged` has its value."""
    keys = acknowledged.read_text().split()
    assert keys, "no write was acknowledged"
    values = [value for start in range(0, len(keys), 200) for value in store.get_many(keys[start : start + 200])]
    lost = [key for key, value in zip(keys, values, strict=True) if value != value_of(key)]
    assert not lost, f"{len(lost)} of {len(keys)} acknowledged writes are lost: {lost[:10]}"


if __name__ == "__main__":
    action, protocol = sys.argv[1:]
    {"write": write, "fill": fill, "check": check}[action](STORES[protocol](), Path(f"{protocol}.acknowledged"))
