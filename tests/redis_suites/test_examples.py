"""The sites of examples/redis, visited while leaders are killed, and while access control is switched on."""

import contextlib
import json
import os
import socket
import subprocess
import threading
import urllib.request
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import grpc
import pytest
import redis

from raftcache.admin.v1 import auth_pb2, auth_pb2_grpc
from tests.framework.network.certificates import Authority
from tests.framework.processes.cluster import Cluster, running, wait_until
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
PREFIXES = {
    "django": [b":1:"],
    "flask": [b"flask_cache_", b"session:", b"LIMITS:"],
    "express": [b"views:", b"sess:", b"rlflx:"],
}
"""The prefixes of the keys of each site, as examples/redis/README.md lists them."""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with serving_redis(tmp_path_factory.mktemp("cluster"), {"redis.deadline_ms": 120_000}) as cluster:
        yield cluster


@contextlib.contextmanager
def serving(site: str, address: str, authority: Path | None = None) -> Iterator[str]:
    # On a very busy machine an election takes longer than redis-py waits by default.
    url = f"{address}/{list(SITES).index(site)}?socket_timeout=150"
    port, environment = free_port(), os.environ | {"REDIS_URL": url}
    if authority is not None:
        environment |= {"REDIS_URL": f"{url}&ssl_ca_certs={authority}", "NODE_EXTRA_CA_CERTS": str(authority)}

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

    with serving(site, f"redis://127.0.0.1:{port_of(cluster)}") as address, ThreadPoolExecutor(1) as thread:
        walk = thread.submit(visitor.walk, address, limited=site != "django")
        try:
            for shard in (1, 2, 3):  # A pinned database lies in any one of them.
                see_every_page()
                victim = kill_leader(cluster, shard)
                see_every_page()
                cluster.restart(victim)
        finally:
            visitor.stop.set()
        walk.result()


@needs_node
def test_the_sites_see_no_error_when_access_control_is_switched_on(tmp_path: Path) -> None:
    """Each connects by `rediss://` with a password, as a user who has only its prefixes. So does a cluster client."""
    authority, ca = Authority(), tmp_path / "ca.pem"
    ca.write_bytes(authority.chain)
    cert, key = authority.issue("localhost").write(tmp_path / "node")
    Path(key).chmod(0o600)
    settings = {f"listen.{listener}": f"127.0.0.1:{free_port()}" for listener in ("redis", "redis_cluster")}
    settings |= {"tls.cert": f"{cert}, peer=off, admin=off", "tls.key": key, "redis.deadline_ms": 120_000}
    credentials, visitors = grpc.ssl_channel_credentials(authority.chain), {site: Visitor() for site in SITES}

    def see_every_page() -> None:
        enough = {site: visitor.visits + PAGES for site, visitor in visitors.items()}
        wait_until(lambda: all(walks[site].done() or visitors[site].visits > enough[site] for site in SITES), "visits")

    with contextlib.ExitStack() as stack:
        cluster = stack.enter_context(running(tmp_path, nodes=1, shards=2, settings=settings, credentials=credentials))
        auth, walks = auth_pb2_grpc.AuthServiceStub(cluster.channel(cluster.nodes[0].address)), {}
        auth.AddUser(auth_pb2.AddUserRequest(name="root", roles=["admin"], password=b"password-of-root"), timeout=60)
        for site, visitor in visitors.items():
            add_user_of(site, auth)
            address = stack.enter_context(
                serving(site, f"rediss://{site}:password-of-{site}@127.0.0.1:{port_of(cluster)}", ca)
            )
            walks[site] = stack.enter_context(ThreadPoolExecutor(1)).submit(
                visitor.walk, address, limited=site != "django"
            )
            stack.callback(visitor.stop.set)
        see_every_page()
        auth.EnableAuth(auth_pb2.EnableAuthRequest(force=True), timeout=60)
        see_every_page()
        rest = f"127.0.0.1:{port_of(cluster, 'redis_cluster')}?ssl_ca_certs={ca}"
        with redis.Redis.from_url(f"rediss://{rest}") as stranger, pytest.raises(redis.AuthenticationError):
            stranger.ping()
        with redis.RedisCluster.from_url(
            f"rediss://django:password-of-django@{rest}", health_check_interval=1
        ) as client:
            assert (True, PAGES) == (client.set(":1:a", 1), len(list(client.scan_iter(":1:views:*"))))
            with pytest.raises(redis.exceptions.NoPermissionError, match="user django may not read"):
                client.get("views:1")
    for walk in walks.values():
        walk.result()


def add_user_of(site: str, auth: auth_pb2_grpc.AuthServiceStub) -> None:
    """Adds a user with the name of `site`, who may use only that site's prefixes in that site's database."""
    namespace = f"redis-{list(SITES).index(site)}"
    keys = [
        auth_pb2.KeyGrant(access=access, namespace=namespace, prefix=prefix)
        for access in ("read", "write")
        for prefix in PREFIXES[site]
    ]
    rights = auth_pb2.Rights(keys=keys, privileges=[] if site == "django" else ["scripts"])
    auth.CreateRole(auth_pb2.CreateRoleRequest(name=site, rights=rights), timeout=60)
    auth.AddUser(auth_pb2.AddUserRequest(name=site, roles=[site], password=f"password-of-{site}".encode()), timeout=60)
