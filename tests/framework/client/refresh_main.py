"""A program that forks and exits during background refreshes of `@cached`:
`python -m tests.framework.client.refresh_main ENDPOINTS threads|gevent`.

It prints each refresh that starts, with its process. It never closes its client.
"""

import sys

if sys.argv[2:] == ["gevent"]:
    from gevent import monkey

    monkey.patch_all()

import atexit
import io
import os
from contextvars import ContextVar
from threading import Event

from raftcache import Client, cached
from raftcache.client import refresh_workers

VALUE = ContextVar("value", default="old")


def main() -> None:
    refresh_workers.REFRESHES_RUNNING_MAX = 1
    refresh_workers.DRAIN_SECONDS = 60
    client, begun, proceed, process = Client(sys.argv[1], timeout=60), Event(), Event(), "parent"

    @cached(client, ttl=3600, stale_ttl=3600, refresh="background", key="{key}")
    def load(key: str) -> str:
        if VALUE.get() != "old":
            print(process, key, flush=True)
            begun.set()
            proceed.wait()
        return f"{VALUE.get()} {process}"

    for key in ("running", "queued", "forked"):
        load(key)
        client.touch(f"{{cached:{key}}}", 3000)
    VALUE.set("new")
    assert "old parent" == load("running") == load("queued")
    begun.wait()

    if child := os.fork():
        assert 0 == os.waitpid(child, 0)[1]
        # This handler runs just before the client's, so both refreshes are pending when the program begins to exit.
        atexit.register(proceed.set)
    else:
        sys.stderr = io.StringIO()  # gevent reports an error for every thread of the parent that ends here.
        process = "child"
        if sys.argv[2] == "threads":
            begun, proceed = Event(), Event()  # The parent's thread may have held their locks.
        proceed.set()
        assert "old parent" == load("forked")


if __name__ == "__main__":
    main()
