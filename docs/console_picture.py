"""Photographs the console of a real cluster that caches for a shop: `python -m docs.console_picture`, three minutes.

The overview goes to docs/images. Pictures of all tabs, light and dark, wide and narrow, stay in build/screenshots.
"""

import json
import math
import random
import shutil
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from itertools import product
from pathlib import Path

import redis

import raftcache
from tests.framework.processes.browser import PICTURES, chromium
from tests.framework.processes.cluster import Cluster, Node
from tests.framework.processes.ports import free_port

LOAD_SECONDS = 105
NAMESPACES = (
    "products --max-bytes 4MiB --evict s3fifo",
    "sessions --max-keys 1000 --evict ttl --default-ttl 30s",
    "redis-0 --max-bytes 512KiB --evict lru",
)
TABS = {
    "overview": "#namespaces",
    "requests": "#clients",
    "browser": "#found",
    "cluster": "#shards",
    "history": "#events",
}


def repeat(visit: Callable[[int], None], items: int, done: threading.Event) -> None:
    """Calls `visit` in waves until `done` is set, with item numbers that are popular by Zipf's law."""
    numbers = random.choices(range(1000, 1000 + items), [(rank + 1) ** -1.2 for rank in range(items)], k=50_000)
    while not done.wait(0.008 + 0.003 * math.sin(time.time() / 7)):
        visit(random.choice(numbers))


def read_through(node: Node, namespace: str, size: int, done: threading.Event) -> None:
    """Reads keys over gRPC, and stores a value of about `size` bytes after each miss."""
    with raftcache.Client(node.address, namespace=namespace, timeout=60) as client:

        def visit(number: int) -> None:
            key = f"{namespace.removesuffix('s')}:{number}"
            if client.get(key) is None:
                client.put(key, json.dumps({"id": number, "text": "lorem " * (size // 6)}).encode())

        repeat(visit, 5000, done)


def fill_carts(node: Node, done: threading.Event) -> None:
    """Reads hashes over the Redis protocol, and creates those that are missing."""
    with redis.Redis.from_url(f"redis://{node.settings['listen.redis']}", client_name="checkout") as client:

        def visit(number: int) -> None:
            if not client.hgetall(key := f"cart:{number}"):
                client.pipeline().hset(key, mapping={"product:1042": 2, "currency": "EUR"}).expire(key, 60).execute()

        repeat(visit, 2000, done)


def main(directory: Path) -> None:
    cluster, done = Cluster(directory, shards=3, settings={"console.key_browser": "local"}), threading.Event()
    for node, zone in zip(cluster.nodes, "abc", strict=True):
        node.settings |= {
            "listen.redis": f"127.0.0.1:{free_port()}",
            "node.zone": zone,
            "limits.memory_bytes_max": "1GiB",
        }
    with closing(cluster), chromium(directory) as browser, ThreadPoolExecutor(9) as threads, ExitStack() as stack:
        stack.callback(done.set)
        cluster.start()
        for words in NAMESPACES:
            create = ["namespace", "create", *words.split(), "--endpoints", cluster.endpoints]
            subprocess.run([sys.executable, "-m", "raftcache.cli", *create], check=True)
        loads = [threads.submit(read_through, node, "products", 3000, done) for node in cluster.nodes]
        loads.append(threads.submit(read_through, cluster.nodes[0], "sessions", 300, done))
        loads += [threads.submit(fill_carts, node, done) for node in cluster.nodes[1:]]
        time.sleep(LOAD_SECONDS)
        for (width, scheme), (tab, table) in product(
            [(1280, "light"), (1280, "dark"), (400, "light"), (400, "dark")], TABS.items()
        ):
            browser.open(f"http://{cluster.nodes[0].admin_address}/#{tab}", width=width, height=800, scheme=scheme)
            browser.wait_for(f"{table} td", "")
            browser.photograph(f"{tab}-{width}-{scheme}")
        done.set()
        for load in loads:
            load.result()
    shutil.copy(PICTURES / "overview-1280-light.png", Path(__file__).parent / "images" / "console.png")


if __name__ == "__main__":
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as scratch:
        main(Path(scratch))
