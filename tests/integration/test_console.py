"""The console in a real Chromium. Screenshots go to build/screenshots."""

import json
import math
import re
import shutil
import subprocess
import sys
import threading
import zipfile
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest
import redis

import raftcache
from raftcache.node.admin.findings import Finding
from raftcache.node.admin.model import ClusterInfo, NodeInfo, ReplicaInfo, ShardInfo
from raftcache.node.topology.job_progress import RestoreProgress, SnapshotProgress
from raftcache.server.http.console.cluster import cluster_document
from raftcache.v1 import kv_pb2
from tests.framework.processes.browser import Browser, chromium
from tests.framework.processes.cluster import running, wait_until
from tests.framework.processes.ports import free_port

pytestmark = pytest.mark.long

TOP = Path(__file__).parents[2]
CONSOLE = TOP / "raftcache" / "server" / "http" / "console" / "static"
PUBLIC_FIELDS = """
    address advice alive by bytes_max catalog change client_address clients cluster code complete connections count
    cpu_cores cursor disk_free_bytes disk_room_bytes disk_used_bytes done elements end ended_ms errors errors_per_second
    event events eviction evictions_per_second expirations_per_second failure_tolerance feature_level fields findings
    fsync_p50_ms fsync_p99_ms get_p50_ms get_p99_ms healthy history hits_per_second host host_failure_tolerance hot_keys
    id jobs key keys keys_max kind labels last_backup_ms leader leaders leased length level loop_lag_p50_ms
    loop_lag_p99_ms maintenance memory_free_bytes memory_used_bytes method misses_per_second name namespace namespaces
    node node_id nodes note offset omitted operations_per_second percent planned protocol put_p50_ms put_p99_ms reason
    received_bytes replicas request_p50_ms request_p99_ms requests_per_second restores seconds_left session severity
    shard shards silent silent_nodes since_ms sliding slow_requests snapshots state submitted_ms text time_ms took_ms
    total total_bytes ttl_ms type used_bytes user value version what window_seconds
"""
"""Every field of the console's documents. The port may be open to all, so none must be added by accident."""
HOSTILE = '"><img src=x onerror=attack()>'
FITS = "return document.documentElement.scrollWidth <= innerWidth"


@pytest.fixture(scope="module")
def browser(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Browser]:
    with chromium(tmp_path_factory.mktemp("browser")) as browser:
        yield browser


def sign_in(browser: Browser, user: str, secret: str) -> None:
    browser.wait_for("#login:not([hidden])", "Log in")
    script = "const form = document.forms.login; [form.user.value, form.secret.value] = arguments; form.requestSubmit()"
    browser.run(script, user, secret)


def field_names(value: object) -> set[str]:
    if isinstance(value, dict):
        return set(value).union(
            *(field_names(inner) for name, inner in value.items() if name not in ("fields", "labels", "omitted"))
        )
    return set().union(*map(field_names, value)) if isinstance(value, list) else set()


def check_event_filters(browser: Browser, *, dead: str) -> None:
    """Uses each filter of the events, after a job has drained the node `dead`."""

    def choose(**values: str) -> None:
        script = """const form = document.forms.filter; form.reset();
            for (const [name, value] of Object.entries(arguments[0])) form[name].value = value;
            form.dispatchEvent(new Event("input"))"""
        browser.run(script, values)

    def wait_for_only(name: str) -> None:
        wait_until(lambda: {name} == set(browser.texts("#events td > span")), f"only {name}")

    assert ["All levels", "All nodes"] == browser.texts("#filter :checked")
    browser.wait_for("#kinds :first-child", "node_down")
    browser.click("#event-job_submitted")
    wait_for_only("job_submitted")
    choose(level="error")
    browser.wait_for("#events", "No events match")
    browser.click("#event-job_submitted")
    wait_for_only("node_down")
    choose(node=dead, search="JOINED")
    wait_for_only("joined_cluster")
    assert [dead] == browser.texts("#events td:nth-child(2)")
    choose()


def test_the_console_follows_a_cluster_from_health_to_its_end(browser: Browser, tmp_path: Path) -> None:
    """The console shows load, a hostile key, a change, other host names, and the loss of a node, the quorum and its server."""
    with running(
        tmp_path,
        shards=3,
        settings={"console.hosts": "cache.test", "console.key_browser": "local", "redis.slowlog_threshold_us": 0},
    ) as cluster:
        first, second, third = cluster.nodes
        drain = ["node", "drain", third.name, "--reason", HOSTILE, "--endpoints", first.address]
        subprocess.run([sys.executable, "-m", "raftcache.cli", *drain], check=True)
        browser.open(f"http://rebound.test:{first.admin_port}/api/v1/load")
        browser.wait_for("body", "console.hosts")

        documents = []
        with raftcache.Client(cluster.endpoints, timeout=60) as client:

            def shows(name: str) -> bool:
                client.put(HOSTILE, b"v")
                client.get(HOSTILE)
                documents.append(json.loads(first.http("/api/v1/load")[1]))
                legends = " ".join(browser.texts(".charts .legend"))
                return (
                    [name] == browser.texts("#keys td:first-child")
                    and "–" not in legends
                    and documents[-1]["hot_keys"] != []
                )

            for host, name in (("cache.test", "hidden"), ("127.0.0.1", HOSTILE)):
                browser.open(f"http://{host}:{first.admin_port}/#requests")
                wait_until(partial(shows, name), "the hot key, and a number in each chart")
                browser.wait_for("#slow", f"gRPC Put{name}")
            browser.wait_for("#clients", "127.0.0.1gRPC")
            with pytest.raises(raftcache.RaftCacheError):
                client.incr(HOSTILE)
            browser.wait_for("#failures", "gRPC Increment")
            paths = (
                "jobs",
                "events",
                "session",
                "load",
                "namespaces",
                "clients",
                "keys",
                f"key?id={HOSTILE.encode().hex()}",
            )
            documents += [json.loads(first.http(f"/api/v1/{path}")[1]) for path in paths]
        browser.wait_for("#namespaces", "default100%")
        assert "keys 1" in browser.texts("#charts .legend")
        stroke = browser.run(
            "return getComputedStyle(document.querySelector('[aria-label=Throughput] path + path')).stroke"
        )
        red, green, _ = map(int, re.findall(r"\d+", stroke))
        assert red > 2 * green, "errors are red"
        browser.click("nav [href='#cluster']")
        browser.wait_for("#summary", "Healthy")
        browser.wait_for("#jobs", HOSTILE)
        browser.click("nav [href='#history']")
        browser.wait_for("#events", "job_submitted")
        assert ([], []) == (browser.texts("main img"), browser.errors())
        assert "TypeError" == browser.run("try { document.body.innerHTML = '<b>' } catch (error) { return error.name }")
        browser.photograph("healthy")

        third.kill()
        browser.wait_for("#nodes", f"{third.name}● down")
        check_event_filters(browser, dead=third.name)
        assert 400 == first.http("/api/v1/events?level=loud")[0]
        second.kill()
        browser.wait_for("#summary", "Quorum lost")
        browser.wait_for("#findings", "raftcache help quorum-lost")
        assert [] == browser.texts(".stale")
        browser.photograph("quorum-lost")
        documents.append(json.loads(first.http("/api/v1/cluster")[1]))
        first.kill()
        browser.wait_for("#errors", "is not responding")
        browser.wait_for("#summary.stale", "Quorum lost")
    busy = ClusterInfo(1, 1, snapshots=[SnapshotProgress(1, 1, 0, 1, None)], restores=[RestoreProgress("a", 0, None)])
    documents.append(cluster_document(busy))
    assert set(PUBLIC_FIELDS.split()) == field_names(documents)


def test_a_rolling_restart_looks_like_maintenance_and_the_charts_keep_their_history(
    browser: Browser, tmp_path: Path
) -> None:
    """Each node is stopped with SIGTERM, the last being the one that serves the page. A crash then looks like a fault."""
    with running(tmp_path, shards=3) as cluster:
        first = cluster.nodes[0]

        def rates() -> list[float]:
            history = json.loads(first.http("/api/v1/load")[1])["history"]
            return [rate or 0 for rate in history.get("operations_per_second", ())]

        def wait_until_healthy() -> None:
            wait_until(lambda: cluster.info().healthy, "the cluster to be healthy")

        for node in cluster.nodes:
            for number in range(100):
                cluster.kv(node).Put(kv_pb2.PutRequest(key=b"%d" % number), timeout=60)
        wait_until(lambda: (newest := rates())[:2] == [0, 0] and any(newest), "the puts to be counted")
        # A slow start makes a node's first window longer than 5 s, so this can be below 300. Two nodes give about 200.
        assert 220 < 5 * sum(rates()) < 330
        all_three_nodes = pytest.approx(sum(rates()), rel=0.1)
        browser.open(f"http://{first.admin_address}/")
        for node in cluster.nodes[1:]:
            assert 0 == node.stop()
            browser.wait_for("#nodes", f"{node.name}● stopped")
            assert "Maintenance2 of 3 nodes upCannot tolerate a node failure" in browser.texts("#summary")[0]
            assert [] == browser.texts("#summary .error, #findings .problem, #nodes .error, #shards .error")
            assert "start the node" not in browser.texts("#findings")[0]
            assert all_three_nodes == sum(rates())
            browser.photograph("maintenance")
            cluster.restart(node)
            wait_until_healthy()
        assert 0 == first.stop()
        browser.wait_for("#errors .waiting", "If the node is restarting")
        browser.photograph("server-restarting")
        cluster.restart(first)
        wait_until_healthy()
        browser.wait_for("#summary:not(.stale)", "Healthy")
        # A node that does not respond in time is missing from that one reply.
        wait_until(lambda: all_three_nodes == sum(rates()), "the history of all three nodes")
        browser.photograph("restarted")
        cluster.nodes[2].kill()
        browser.wait_for("#summary", "Unhealthy")
        browser.wait_for("#findings", "start the node")


@pytest.mark.parametrize(("width", "scheme"), [(1360, "light"), (400, "dark")])
def test_jobs_and_snapshots_show_the_time_left(browser: Browser, tmp_path: Path, width: int, scheme: str) -> None:
    """The page shows an upgrade in which the returning node receives a snapshot."""
    info = ClusterInfo(1, 1, maintenance=True, snapshots=[SnapshotProgress(1, 2, 3 << 29, 4 << 30, 200)])
    info.nodes = [NodeInfo(at, f"n{at}", "", "", "", True, maintenance="starting" * (at == 2)) for at in (1, 2, 3)]
    info.restores = [RestoreProgress("db0.restoring-1a2b3c4d", 40, 90)]
    info.findings = [Finding("replica_behind", "replica 5 of shard 1 on node n2 waits for a snapshot", planned=True)]
    job = {"id": 4, "what": "upgrade to 0.6.0", "state": "running", "by": "operator", "submitted_ms": 1}
    job |= {"done": 1, "total": 3, "percent": 33, "seconds_left": 540, "note": "the cluster: n2 is catching up"}
    documents = {"cluster": cluster_document(info), "jobs": {"jobs": [job]}, "namespaces": {"namespaces": []}}
    with served(tmp_path, large_cluster() | documents) as url:
        browser.open(url, width=width, scheme=scheme)
        browser.wait_for("#running", "upgrade to 0.6.033% · about 9 min left")
        browser.wait_for("#snapshots", "Snapshot of shard 1 for n2 1.5 GiB of 4 GiB37% · about 3 min left")
        browser.wait_for("#restores", "Copying keys into db0.restoring-1a2b3c4d40% · about")
        assert ([], True) == (browser.errors(), browser.run(FITS))
        browser.photograph(f"progress-{scheme}")


def test_people_sign_in_to_the_console_and_out_of_it(browser: Browser, tmp_path: Path) -> None:
    """An open console asks for credentials once access control is on, and forgets what it has shown when a session ends."""
    password = "pässword: «long»"

    with running(tmp_path, nodes=2, shards=1) as cluster:
        first, second = (f"http://127.0.0.1:{node.admin_port}/" for node in cluster.nodes)
        browser.open(first)
        browser.wait_for("#nodes", "n2")
        assert [""] == browser.texts("#account")
        cluster.enable_access_control(password.encode())
        sign_in(browser, "root", "a wrong guess")
        browser.wait_for("#refusal", "the user name or the password is wrong")
        assert [""] == browser.texts("#nodes")
        browser.photograph("login")
        sign_in(browser, "root", password)
        browser.wait_for("#account", "rootLog out")
        browser.wait_for("#nodes", "n2")
        assert "" == browser.run("return document.cookie + document.forms.login.secret.value")
        browser.photograph("signed-in")

        browser.open(second, width=400, scheme="dark")
        browser.wait_for("#login:not([hidden])", "Log in")
        browser.photograph("login-narrow")
        sign_in(browser, "", (cluster.nodes[1].data / "admin.token").read_text().strip())
        browser.wait_for("#account", "(node admin)")
        assert browser.run(FITS)
        browser.open(first)
        browser.wait_for("#account", "root")
        assert [] == browser.errors()
        browser.click("#logout")
        browser.wait_for("#login:not([hidden])", "Log in")
        assert [""] == browser.texts("#nodes")


def test_the_key_browser_shows_hostile_data_as_text(browser: Browser, tmp_path: Path) -> None:
    """A signed-in user searches, pages and opens keys. They leave the page when the session ends."""
    port, password = free_port(), "a long password"

    def search(prefix: str, expected: str) -> None:
        browser.run(
            "const form = document.forms.search; form.prefix.value = arguments[0]; form.requestSubmit()", prefix
        )
        browser.wait_for("#found", expected)

    settings = {"listen.redis": f"127.0.0.1:{port}", "redis.deadline_ms": 120_000}
    with running(tmp_path, nodes=1, shards=2, settings=settings) as cluster:
        with redis.Redis("127.0.0.1", port, socket_timeout=180) as client:
            client.mset({f"user:{at:02}": "v" for at in range(60)} | {b"\xff\0" * 900: bytes(range(256)) * 4000})
            client.hset(HOSTILE, mapping={HOSTILE: HOSTILE, "long": "x" * 5000})
            client.expire(HOSTILE, 3 * 86400)
        url = f"http://{cluster.nodes[0].admin_address}/#browser"
        browser.open(url)
        browser.wait_for("#found", "requires a logged-in user")
        cluster.enable_access_control(password.encode())
        sign_in(browser, "root", password)
        browser.wait_for("#account", "root")
        for width, scheme in ((1360, "light"), (400, "dark")):
            browser.open(url, width=width, scheme=scheme)
            browser.wait_for("#found", f"{HOSTILE}hash3 d2 elements")
            browser.click("#found td button")
            browser.wait_for("#value table", HOSTILE * 2)
            browser.photograph(f"keys-{scheme}")
            assert ([], True) == (browser.texts("main img"), browser.run(FITS))
            browser.click("#found .next")
            browser.wait_for("#found", "user:59")
            search("absent", "no keys with this prefix")
            search(r"\xff\x00", "…string")
            browser.click("#found td button")
            browser.wait_for("#value pre", r"\x00\x01")
            browser.click("#value .next")
            browser.wait_for("#value", "Bytes 16385 to 32768 of 1024000")
            assert ([], True) == (browser.errors(), browser.run(FITS))
        browser.run("fetch('api/v1/logout', { method: 'POST', headers: { 'X-Requested-With': 'test' } })")
        browser.wait_for("#refusal", "Your session has ended.")
        assert "xff" not in browser.run("return document.body.textContent + document.forms.search.prefix.value")


def large_cluster() -> dict[str, object]:
    """Made-up documents of 96 nodes, whose ids differ beyond 53 bits, and 1,000 shards. Two nodes are down."""
    info = ClusterInfo(1, 1, failure_tolerance=-1, feature_level=3)
    for at in range(96):
        name, labels = f"h{at // 8}.{at % 8}", {"zone": "abc"[at // 32], "host": f"h{at // 8}"}
        info.nodes.append(NodeInfo(2**61 + at, name, "", HOSTILE, "", at not in (3, 35), labels=labels))
    for shard in range(1001):
        nodes = [info.nodes[32 * zone + (shard + zone * (shard // 32)) % 32] for zone in range(3)]
        up = [each.node for each in nodes if each.alive]
        replicas = [ReplicaInfo(1, each.node, "voter", "follower" if each.alive else "unknown") for each in nodes]
        slots = [(shard, shard + 1)] if shard else []
        info.shards.append(
            ShardInfo(shard, slots, 1, up[0] if up[1:] else 0, 1, 1, 1, len(up) - 2, replicas, keys=90_000)
        )
    info.findings = [Finding("node_down", f"node {HOSTILE} does not respond")] * 500
    wave = [None if 50 < age < 60 else 3 + math.sin(age / 7) for age in range(120)]
    rate = "operations_per_second"
    space = {f"{what}_{part}_bytes": 2**33 for what in ("memory", "disk") for part in ("used", "free")}
    load = {
        "namespaces": [],
        "errors": [],
        "window_seconds": 5,
        "nodes": [
            {"node": str(each.node), rate: 9000, "cpu_cores": 0.4, "connections": 80} | space
            for each in info.nodes
            if each.alive
        ],
        "shards": [{"shard": at, "requests_per_second": 9000 if at == 777 else at**3 % 997} for at in range(1001)],
        "hot_keys": [{"key": key, "namespace": "n" * 63, "shard": 777, rate: 4000} for key in (HOSTILE, "k" * 400)],
        "history": {rate: [850_000] * 120, "get_p99_ms": wave},
    }
    job = {"id": 1, "what": HOSTILE, "state": "running", "by": "planner", "done": 9, "total": 31, "submitted_ms": 1}
    full = {
        "eviction": "none",
        "keys": 10**6,
        "keys_max": None,
        "used_bytes": 2**40,
        "bytes_max": 2**40,
        "complete": True,
    }
    return {
        "namespaces": {"namespaces": [full | {"name": f"{at:n>63}"} for at in range(90)]},
        "cluster": cluster_document(info),
        "load": load,
        "jobs": {"jobs": [job] * 256},
        "events": {"events": [], "omitted": {}, "silent_nodes": []},
    }


@contextmanager
def served(directory: Path, documents: dict[str, object]) -> Iterator[str]:
    """The page over fixed documents, below a path as behind a proxy, and without the policy that would hide a careless script."""
    api = shutil.copytree(CONSOLE, directory / "cache") / "api" / "v1"
    api.mkdir(parents=True)
    for name, document in ({"session": {"user": None, "session": False}} | documents).items():
        (api / name).write_text(json.dumps(document))
    with ThreadingHTTPServer(("127.0.0.1", 0), partial(SimpleHTTPRequestHandler, directory=directory)) as server:
        threading.Thread(target=server.serve_forever).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}/cache/"
        finally:
            server.shutdown()


@pytest.mark.parametrize(("width", "scheme"), [(1360, "dark"), (400, "light")])
def test_a_thousand_shards_fit_the_page(browser: Browser, tmp_path: Path, width: int, scheme: str) -> None:
    """The leaderless and the busiest shard come first; any other is a click away."""
    with served(tmp_path, large_cluster()) as url:
        browser.open(url, width=width, scheme=scheme)
        browser.wait_for("#findings", "497 more")
        assert browser.run(FITS)
        browser.photograph(f"large-overview-{scheme}")
        browser.click("nav [href='#cluster']")
        browser.wait_for("nav [aria-current]", "Cluster")
        browser.photograph(f"large-{scheme}")
        assert (1000, 96) == (len(browser.texts("#map button")), len(browser.texts(".node")))
        assert ["3", "777"] == browser.texts("#shards td:first-child")[:2]
        assert browser.run(FITS)
        browser.click("#shard-500")
        assert "500" == browser.texts("#shards td")[0]
        browser.click(f"#node-{2**61 + 1}")
        assert [str(shard) for shard in range(1, 1001, 32)] == browser.texts("#map button:not(.elsewhere)")
        assert ([], []) == (browser.texts("main img"), browser.errors())


def test_a_page_that_takes_names_for_markup_is_noticed(browser: Browser, tmp_path: Path) -> None:
    """This is the canary for the console tests: a page that renders names as markup is detected."""
    with served(tmp_path, {"load": large_cluster()["load"]}) as url:
        script = tmp_path / "cache" / "views.js"
        careless = 'Object.assign(html("code"), { innerHTML: text })'
        script.write_text(script.read_text().replace('html("code", { title: text }, text)', careless))
        browser.open(url)
        browser.wait_for("#keys", "kkk")
        assert [""] == browser.texts("main img")


def test_the_wheel_has_the_page(tmp_path: Path) -> None:
    """The wheel contains all files of the console."""
    subprocess.run([sys.executable, "-m", "hatchling", "build", "-t", "wheel", "-d", tmp_path], cwd=TOP, check=True)
    with zipfile.ZipFile(next(tmp_path.glob("*.whl"))) as wheel:
        assert {str(path.relative_to(TOP)) for path in CONSOLE.glob("*.*")} <= set(wheel.namelist())
