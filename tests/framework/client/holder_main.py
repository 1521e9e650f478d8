"""A program that computes the `@cached` key `k`: `python -m tests.framework.client.holder_main ENDPOINTS threads|asyncio|gevent`.

The function prints a line, and then blocks its thread, including any event loop, until the standard input is closed.
The program first forks during another computation, and it is the child that computes `k`. The line is its process id.
"""

import sys

if sys.argv[2:] == ["gevent"]:
    from gevent import monkey

    monkey.patch_all()

import asyncio
import os
import warnings

from raftcache import AsyncClient, Client, cached
from raftcache.client.caching import heartbeat


def block() -> str:
    print(os.getpid(), flush=True)
    os.read(0, 1)  # gevent does not patch this call.
    return "holder"


async def block_loop() -> str:
    return block()


def main() -> None:
    warnings.filterwarnings("ignore", ".*multi-threaded", DeprecationWarning)
    heartbeat.INTERVAL_SECONDS = 0.05
    client = Client(sys.argv[1], timeout=60)

    @cached(client, ttl=3600, key="parent")
    def fork() -> None:
        if child := os.fork():
            os.waitpid(child, 0)
            return
        if sys.argv[2] == "asyncio":
            asyncio.run(
                cached(AsyncClient(sys.argv[1], timeout=60), ttl=3600, key="k", compute_timeout=3600)(block_loop)()
            )
        else:
            cached(client, ttl=3600, key="k", compute_timeout=3600)(block)()
        os._exit(0)

    fork()


if __name__ == "__main__":
    main()
