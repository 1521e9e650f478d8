"""INFO and CLIENT INFO, as Redis' tools read them."""

import re
import shutil
import socket
import subprocess
import urllib.request
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from redis import Redis

from raftcache.config.settings import RedisSection
from raftcache.gateway.redis.state.stats import ERROR_PREFIXES_MAX, RedisStats
from raftcache.shard.activity import ActivityCounters
from raftcache.storage.state.verification import StateVerification
from tests.framework.fakes.state import EngineProfile, simulated_state_store
from tests.framework.gateway.redis_servers import RedisServers, Wire, script
from tests.framework.nodes import cluster
from tests.framework.processes.cluster import running, wait_until
from tests.framework.processes.ports import free_port


def info(wire: Wire, sections: str = "") -> dict[str, str]:
    return dict(line.split(":", 1) for line in wire.call(f"INFO {sections}").decode().splitlines() if ":" in line)


@pytest.mark.slow
def test_info_counts_what_the_clients_of_this_node_did() -> None:
    """Reads count as hits and misses, also in scripts and transactions that run at another node; writes do not."""
    wire = RedisServers(shards=2).connect()
    before = int(info(wire)["total_commands_processed"])
    wire.pipeline("SET k 1", "GET k", "MGET k a b", script("return redis.call('get', 'k')", "k"), "NOSUCH")
    wire.pipeline("MULTI", "INCR k", "STRLEN none", "EXEC", "GET")
    fields = info(wire, "all")
    assert ("3", "3") == (fields["keyspace_hits"], fields["keyspace_misses"])
    assert before + 11 == int(fields["total_commands_processed"])
    assert ("2", "count=2") == (fields["total_error_replies"], fields["errorstat_ERR"])
    assert fields["cmdstat_mget"].startswith("calls=1,")
    assert 0 < int(fields["total_net_output_bytes"]) < len(wire.received)


@pytest.mark.slow
@pytest.mark.parametrize(("count", "field"), [(1, "loading"), (3, "async_loading")])
def test_loading_is_set_only_while_no_other_node_serves(
    monkeypatch: pytest.MonkeyPatch, count: int, field: str
) -> None:
    """Clients such as ioredis send nothing while it is set, although the node could forward their commands."""
    profile = EngineProfile(verifies_quickly=False)
    monkeypatch.setattr(cluster, "simulated_state_store", partial(simulated_state_store, profile=profile))
    servers = RedisServers(count)
    node, begin = servers.nodes[1], StateVerification.begin
    held: list[tuple[Any, ...]] = []
    with monkeypatch.context() as patch:
        patch.setattr(StateVerification, "begin", lambda *arguments: held.append(arguments))
        node.engine.lifecycle.rebuild(node.replica(), "a test")
        servers.until(lambda: bool(held))
    servers.nodes.tick(30)
    wire = servers.connect(node)
    fields = info(wire, "persistence")
    assert [field] == [name for name in ("loading", "async_loading") if fields[name] == "1"]
    assert ("0.00", "1") == (fields["loading_loaded_perc"], fields["loading_eta_seconds"])
    begin(*held[0])
    servers.until(lambda: "loading_loaded_perc" not in info(wire, "persistence"))


@pytest.mark.slow
def test_expiries_and_evictions_are_counted_and_outlast_a_flush() -> None:
    """A monitor would take a counter that falls for a restart."""
    servers = RedisServers(shards=2, settings=RedisSection(deadline_ms=20_000, database_bytes_max=100_000))
    wire = servers.connect()
    wire.call("SET short 1 PX 1")
    servers.until(lambda: info(wire)["expired_keys"] == "1")
    for number in range(30):
        wire.call([b"SET", b"%d" % number, bytes(5_000)])
    servers.until(lambda: int(info(wire)["used_memory"]) <= 100_000)
    for _ in range(20):
        servers.tick()
    evicted = 30 - wire.call("DBSIZE")
    assert 0 < evicted == int(info(wire, "stats")["evicted_keys"])
    wire.pipeline("FLUSHDB", "SET short 1 PX 1")
    servers.until(lambda: info(wire)["expired_keys"] == "2")
    assert evicted == int(info(wire)["evicted_keys"])


def test_the_rate_of_commands_is_that_of_the_last_whole_second() -> None:
    """It falls to zero when the node is idle."""
    stats, second_ns = RedisStats(ActivityCounters()), 10**9
    stats.count_calls("redis.get", 7, begun_ns=0, now_ns=5 * second_ns)
    assert [0, 7, 0] == [stats.calls_per_second(second * second_ns) for second in (5, 6, 7)]


def test_made_up_error_prefixes_take_bounded_memory() -> None:
    """A script chooses the prefix of its error."""
    stats = RedisStats(ActivityCounters())
    stats.count_calls("redis.eval", 1000, begun_ns=0, now_ns=0)
    for number in range(1000):
        stats.count_error("redis.eval", b"-E%d text\r\n" % number)
    assert (ERROR_PREFIXES_MAX, 1000) == (len(stats.errors), stats.error_replies)


def test_fields_have_the_names_and_the_order_of_redis(redis: socket.socket) -> None:
    """CLIENT INFO has all fields of Redis; INFO has a part."""
    wire = RedisServers().connect()
    with Redis(*redis.getpeername(), socket_timeout=None) as real:
        assert list(real.client_info()) == re.findall(r"(\S+)=", wire.call("CLIENT INFO").decode())
        ours = [name for name in info(wire) if not name.startswith("raftcache_")]
        assert ours == [name for name in real.info() if name in ours]
    assert b" laddr=127.0.0.1:7403 " in wire.call("CLIENT LIST")
    assert b" cmd=client|list " in wire.call("CLIENT LIST")


@pytest.fixture(scope="module")
def port(tmp_path_factory: pytest.TempPathFactory) -> Iterator[int]:
    """The Redis port of a real node with one key, one hit and two misses."""
    port = free_port()
    settings = {"listen.redis": f"127.0.0.1:{port}", "redis.deadline_ms": 120_000}
    root: Path = tmp_path_factory.mktemp("info")
    with running(root, nodes=1, shards=1, settings=settings), Redis("127.0.0.1", port, socket_timeout=None) as client:
        client.set("k", 1)
        client.mget("k", "a", "b")
        yield port


@pytest.mark.slow
@pytest.mark.skipif(not shutil.which("redis-cli"), reason="NOT READ BY REDIS-CLI: it is not installed")
def test_redis_cli_shows_its_statistics(port: int) -> None:
    """It prints the lowest 64-bit integer for a field that is missing."""
    with subprocess.Popen(["stdbuf", "-oL", "redis-cli", "-p", str(port), "--stat"], stdout=subprocess.PIPE) as tool:
        try:
            line = next(line for line in tool.stdout if line.startswith(b"1 "))
        finally:
            tool.kill()
    assert re.fullmatch(rb"1 +\d+B +\d+ +0 +\d+ \(\+\d+\) +\d+\s+", line), line


@pytest.mark.slow
@pytest.mark.skipif(not shutil.which("prometheus-redis-exporter"), reason="NOT SCRAPED: no prometheus-redis-exporter")
def test_redis_exporter_has_the_metrics_of_a_cache(port: int) -> None:
    """These are the ones that its dashboard shows."""
    web_port = free_port()
    options = [f"-redis.addr=127.0.0.1:{port}", f"-web.listen-address=127.0.0.1:{web_port}", "-export-client-list"]
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with subprocess.Popen(["prometheus-redis-exporter", *options]) as exporter, socket.socket() as probe:
        try:
            wait_until(lambda: probe.connect_ex(("127.0.0.1", web_port)) == 0, "the exporter to listen")
            with opener.open(f"http://127.0.0.1:{web_port}/metrics") as response:
                page = response.read().decode()
        finally:
            exporter.kill()
    expected = (
        "up 1,keyspace_hits_total 1,keyspace_misses_total 2,evicted_keys_total 0,expired_keys_total 0,blocked_clients 0,"
        'db_keys{db="db0"} 1,commands_total{cmd="mget"} 1,commands_processed_total ,commands_duration_seconds_total{,'
        "memory_used_bytes ,memory_max_bytes ,net_input_bytes_total ,connected_clients ,uptime_in_seconds ,connected_clients_details{"
    )
    assert [] == [metric for metric in expected.split(",") if f"\nredis_{metric}" not in page]
    assert f'tcp_port="{port}"' in page
