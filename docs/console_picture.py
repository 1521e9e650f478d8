"""Photographs the console of a real cluster under a light load, for docs/images: `python -m docs.console_picture`, two minutes."""

import math
import random
import shutil
import subprocess
import sys
import tempfile
import threading
import time
from pathlib import Path

import raftcache
from tests.framework.processes.browser import PICTURES, chromium
from tests.framework.processes.cluster import running

KEYS = ["config:flags", "product:1042", "rate:api", "feed:front-page", *(f"user:{37 * n}" for n in range(30, 3000))]


def load(endpoints: str, done: threading.Event) -> None:
    """Gets and puts by Zipf's law, in waves."""
    keys = random.choices(KEYS, [rank**-1.1 for rank, _ in enumerate(KEYS, 1)], k=50_000)
    with raftcache.Client(endpoints, timeout=60) as client:
        while not done.wait(0.03 + 0.01 * math.sin(time.time() / 6)):
            client.put(random.choice(keys), b"value")
            for key in random.sample(keys, 5):
                client.get(key)


def main(directory: Path) -> None:
    with chromium(directory) as browser, running(directory, nodes=4, shards=15) as cluster:

        def node(*words: str) -> None:
            command = [sys.executable, "-m", "raftcache.cli", "node", *words, "--endpoints", cluster.endpoints]
            subprocess.run(command, check=True)

        done = threading.Event()
        client = threading.Thread(target=load, args=(cluster.endpoints, done), daemon=True)
        client.start()
        for each, zone in zip(cluster.nodes, "abcc", strict=True):
            node("label", each.name, "--zone", zone)
        time.sleep(70)
        node("drain", cluster.nodes[-1].name, "--reason", "kernel update")
        time.sleep(12)
        browser.open(f"http://{cluster.nodes[0].admin_address}/")
        browser.wait_for("#keys", KEYS[0])
        browser.photograph("console")
        done.set()
        client.join()
    shutil.copy(PICTURES / "console.png", Path(__file__).parent / "images")


if __name__ == "__main__":
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as scratch:
        main(Path(scratch))
