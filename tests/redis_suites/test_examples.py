"""The sites of examples/redis, visited while leaders are killed."""

import contextlib
import json
import os
import socket
import subprocess
import threading
import urllib.request
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.framework.processes.cluster import Cluster, wait_until
from tests.framework.processes.nodejs import needs_node
from tests.framework.processes.ports import free_port
from tests.framework.processes.redis_ports import kill_leader, port_of, serving_redis
from tests.redis_suites.packages import PYTHON, TOP

pytestmark = [pytest.mark.long, pytest.mark.xdist_group("redis_examples")]

PAGES = 16
"""The number of pages to visit. It is enough to have counters in every shard."""
SITES = {
    "django": [PYTHON, "django_site.py", "runserver", "--noreload"],
    "flask": [PYTHON, "-m", "flask", "--app", "flask_site", "run", "--port"],
    "express": ["node", "express/site.mjs"],
}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with serving_redis(tmp_path_factory.mktemp("cluster"), {"redis.deadline_ms": 120_000}) as cluster:
        yield cluster


@contextlib.contextmanager
def serving(site: str, cluster: Cluster) -> Iterator[str]:
    # On a very busy machine an election takes longer than redis-py waits by default.
    url = f"redis://127.0.0.1:{port_of(cluster)}/{list(SITES).index(site)}?socket_timeout=150"
    port, environment = free_port(), os.environ | {"REDIS_URL": url}

    def listens() -> bool:
        assert process.poll() is None, f"{site} has ended"
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", port)) == 0

    with subprocess.Popen([*SITES[site], str(port)], cwd=TOP / "examples" / "redis", env=environment) as process:
        try:
            wait_until(listens, f"{site} to listen")
            yield f"http://127.0.0.1:{port}"
        finally:
            process.kill()


class Visitor:
    """Requests a site's pages in turn, and checks the counts in every response."""

    def __init__(self) -> None:
        self.visits = 0
        self.browser = urllib.request.build_opener(
            urllib.request.HTTPCookieProcessor(), urllib.request.ProxyHandler({})
        )
        self.stop = threading.Event()

    def walk(self, address: str, *, limited: bool) -> None:
        while not self.stop.is_set():
            rounds, page = divmod(self.visits, PAGES)
            with self.browser.open(f"{address}/pages/{page}") as answer:
                self.visits += 1
                assert {"views": rounds + 1, "visits": self.visits} == json.load(answer)
                if limited:
                    assert 100_000 - self.visits == int(answer.headers["X-RateLimit-Remaining"])


@pytest.mark.parametrize("site", ["django", "flask", pytest.param("express", marks=needs_node)])
def test_a_site_counts_every_visit_once_while_leaders_are_killed(site: str, cluster: Cluster) -> None:
    """No request fails, and cache, session and rate limit neither lose a write nor repeat one."""
    visitor = Visitor()

    def see_every_page() -> None:
        enough = visitor.visits + PAGES
        wait_until(lambda: walk.done() or visitor.visits > enough, "a round of visits")

    with serving(site, cluster) as address, ThreadPoolExecutor(1) as thread:
        walk = thread.submit(visitor.walk, address, limited=site != "django")
        try:
            for shard in (1, 2):
                see_every_page()
                victim = kill_leader(cluster, shard)
                see_every_page()
                cluster.restart(victim)
        finally:
            visitor.stop.set()
        walk.result()
