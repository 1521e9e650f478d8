"""A program that reads keys through the Python client with a `Cache`. `readers.py` starts it and injects its faults.

Each line of its input is a JSON object: a `key` to read, or `routes` from the ports of nodes to those of their proxies.
Each line of its output reports a successful read. Its times compare with those of the harness, because all processes of
a machine share the monotonic clock. It ends with its input.
"""

import argparse
import asyncio
import importlib
import json
import socket
import sys
import time
from typing import Any

import raftcache

READ_SECONDS = 1.5
READS_MAX = 256
"""The most concurrent reads. Further keys are skipped."""
CLOSED_PORT = 1
"""The port that is dialed for a node without a route, so that no connection bypasses the proxies."""


def install_routes(routes: dict[str, int]) -> None:
    """Makes every socket of this process dial the port that `routes` has for the requested port at that moment."""
    for name in ("connect", "connect_ex"):
        original = getattr(socket.socket, name)

        def routed(self: socket.socket, address: tuple[str, int], connect: Any = original) -> Any:
            return connect(self, (address[0], routes.get(str(address[1]), CLOSED_PORT)))

        setattr(socket.socket, name, routed)


async def read(client: raftcache.AsyncClient, key: str) -> None:
    """Reads `key`, and prints the result with the cache's statistics. A failed read proves nothing, and is left out."""
    # A read that does not yield to the event loop was answered from memory.
    yielded = asyncio.Event()
    asyncio.get_running_loop().call_soon(yielded.set)
    start_ns = time.monotonic_ns()
    try:
        entry = await client.get(key)
    except raftcache.RaftCacheError:
        return
    end_ns, stats = time.monotonic_ns(), client.cache_stats()
    report = {
        "key": key,
        "value": None if entry is None else json.loads(entry.value),
        "start_ns": start_ns,
        "end_ns": end_ns,
        "cache": "miss" if yielded.is_set() else "hit",
        "recalls": stats.recalls,
        "is_slow": "slow" in stats.misses_by_reason,
    }
    print(json.dumps(report), flush=True)


async def serve(endpoints: list[str], max_bytes: int) -> None:
    """Executes the lines of the standard input until it ends. Reads run concurrently, so that a miss delays no hit."""
    routes: dict[str, int] = {}
    install_routes(routes)
    lines = asyncio.StreamReader()
    await asyncio.get_running_loop().connect_read_pipe(lambda: asyncio.StreamReaderProtocol(lines), sys.stdin)
    client = raftcache.AsyncClient(endpoints, timeout=READ_SECONDS, cache=raftcache.Cache(max_bytes=max_bytes))
    async with client, asyncio.TaskGroup() as tasks:
        async for line in lines:
            command = json.loads(line)
            routes.update(command.get("routes", {}))
            if "key" in command and len(asyncio.all_tasks()) < READS_MAX:
                tasks.create_task(read(client, command["key"]), name="read")


def main() -> None:
    parser = argparse.ArgumentParser(description="Reads keys through a client with a cache.")
    parser.add_argument("--max-bytes", type=int, required=True, help="the size of the cache")
    parser.add_argument("--bug", help="a deliberate bug of tests/simulation/zoo.py")
    parser.add_argument("endpoints", nargs="+")
    arguments = parser.parse_args()
    if arguments.bug:
        importlib.import_module("tests.simulation.zoo").infect(arguments.bug)
    asyncio.run(serve(arguments.endpoints, arguments.max_bytes))


if __name__ == "__main__":
    main()
