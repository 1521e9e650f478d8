"""Hosts that run several nodes under a supervisor, as real processes."""

import json
import os
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from pathlib import Path

import pytest
import redis

from raftcache import Client
from raftcache.server.system import dev_ca
from raftcache.toolkit.pids import identity_of
from tests.framework.processes.cluster import Node, wait_until
from tests.framework.processes.hosts import PORT_STEP, Hosts, pids_of

long = pytest.mark.long


def command(*words: object) -> str:
    done = subprocess.run(
        [sys.executable, "-m", "raftcache.cli", *map(str, words)], capture_output=True, text=True, check=False
    )
    assert 0 == done.returncode, done.stdout + done.stderr
    return done.stdout


def listeners(port: int) -> int:
    rows = [line.split() for table in Path("/proc/net").glob("tcp*") for line in table.read_text().splitlines()]
    return sum(row[1].endswith(f":{port:04X}") and row[3] == "0A" for row in rows)


def has_aiohttp(pid: int) -> bool:
    """Returns whether the process has loaded aiohttp's compiled modules."""
    return "/aiohttp/" in Path(f"/proc/{pid}/maps").read_text()


def wait_serving(host: Node, nodes: int) -> None:
    wait_until(
        lambda: nodes == listeners(host.client_port) and 200 == host.http("/readyz")[0], f"{nodes} nodes to serve"
    )


@contextmanager
def counting(hosts: Hosts, routing: str) -> Iterator[None]:
    """Increments keys meanwhile. None may fail, be lost, or count twice."""
    done, begun = threading.Event(), threading.Event()

    def count() -> None:
        with Client(hosts.endpoints, routing=routing, timeout=60) as client:
            number = 0
            while not done.wait(0.005):
                begun.set()
                assert number // 16 + 1 == client.incr(f"{routing}{number % 16}")
                number += 1

    with ThreadPoolExecutor() as threads:
        counter = threads.submit(count)
        try:
            wait_until(lambda: begun.is_set() or counter.done(), "the load")
            yield
        finally:
            done.set()
        counter.result()


@pytest.mark.slow
def test_a_supervisor_restarts_its_nodes_and_leaves_no_orphans(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """One address initialises both nodes; only the supervisor notifies systemd, and its admin port responds for all, by
    HTTPS. No process imports aiohttp before that port is used, and with access control a scrape needs a token.
    """
    authority, issued = dev_ca.create_authority(tmp_path / "tls"), dev_ca.issue_node(tmp_path / "tls", "n1")
    monkeypatch.setenv("NOTIFY_SOCKET", f"@raftcache-test-{os.getpid()}")
    with (
        closing(Hosts(tmp_path, processes=2, hosts=1, shards=1)) as hosts,
        socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd,
    ):
        systemd.bind(f"\0raftcache-test-{os.getpid()}")
        (host,) = hosts.nodes
        host.settings |= {"tls.cert": f"admin={issued.certificate}", "tls.key": issued.key}
        host.settings |= {"tls.ca": authority.certificate, "tls.client_auth": "required"}
        hosts.start()
        processes = [host.process.pid, *pids_of(host)]
        assert [False] * 3 == list(map(has_aiohttp, processes))
        own = {f"n1.{number}": f"127.0.0.1:{host.client_port + number * PORT_STEP}" for number in (1, 2)}
        assert own == {node.name: node.client_address for node in hosts.info().nodes}
        wait_serving(host, 2)
        assert [True] * 3 == list(map(has_aiohttp, processes))
        first, second = pids_of(host)
        host.send(signal.SIGHUP)
        os.kill(second, signal.SIGKILL)
        wait_until(lambda: 3 == len(host.events("node_started")), "the restart")
        wait_until(lambda: 2 == host.metric("up"), "the metrics of both")
        assert [("n1.2", "signal: Killed")] == [(each["node"], each["reason"]) for each in host.events("process_ended")]
        assert first == pids_of(host)[0]
        assert "version" in json.loads(host.http("/version")[1])
        assert "console.js" in host.http("/")[1]
        hosts.enable_access_control(b"a long password")
        wait_until(lambda: 401 == host.http("/metrics", token="")[0], "a stranger's scrape to be refused")
        assert 2 == host.metric("up")
        assert 401 == host.http("/api/v1/cluster", token="")[0]
        assert 2 == len(json.loads(host.http("/api/v1/cluster")[1])["nodes"])
        assert host.http("/readyz", token="")[1] in ("ready\n", "not ready\n")
        host.kill()
        wait_until(lambda: not any(map(identity_of, pids_of(host))), "the orphans to end")
        assert 2 == len(host.events("node_stopped"))
        assert b"READY=1" == systemd.recv(100, socket.MSG_DONTWAIT)
        with pytest.raises(BlockingIOError):
            systemd.recv(100, socket.MSG_DONTWAIT)


@long
def test_a_node_that_cannot_start_holds_no_other_back(tmp_path: Path) -> None:
    """A node that cannot start is retried with backoff, and the host gives up only if it has no node at all."""
    with closing(Hosts(tmp_path, processes=2, hosts=1)) as hosts:
        (host,) = hosts.nodes
        with socket.create_server(("127.0.0.1", host.peer_port + 2 * PORT_STEP)):
            with socket.create_server(("127.0.0.1", host.peer_port)), pytest.raises(RuntimeError, match="ended with 1"):
                host.start()
            host.log.unlink()
            host.start()
            wait_until(lambda: len(host.events("process_ended")) >= 2, "a second attempt")
            assert [0.25, 0.5] == [each["restart_in_seconds"] for each in host.events("process_ended")[:2]]
            assert 200 == host.http("/livez")[0]
            assert "[-] n1.2: does not respond" in host.http("/readyz")[1]
        wait_until(lambda: 2 == len(host.events("node_started")), "the second node")
        assert 0 == host.stop()


@long
def test_a_host_stops_and_is_replaced_without_a_failed_request(tmp_path: Path) -> None:
    """No shard has two replicas on one host, and Redis clients at the shared ports are told the nodes' own ports."""
    # CLUSTER SLOTS names all nodes only for a database that lies in all shards.
    settings = {"redis.database_kind": "sharded", "redis.deadline_ms": 50_000}
    with closing(Hosts(tmp_path, processes=2, shards=6, settings=settings)) as hosts:
        hosts.start()
        host = hosts.nodes[0]
        wait_serving(host, 2)
        info = hosts.info()
        host_of = {node.node: node.host for node in info.nodes}
        assert all(["n1", "n2", "n3"] == sorted(host_of[each.node] for each in shard.replicas) for shard in info.shards)
        with redis.Redis("127.0.0.1", host.client_port + 3, socket_timeout=60) as plain:
            assert plain.set("greeting", "hello")
        own = {each.client_port + 4 + number * PORT_STEP for each in hosts.nodes for number in (1, 2)}
        with redis.Redis("127.0.0.1", host.client_port + 4, socket_timeout=60) as cluster:
            wait_until(
                lambda: own == {node[1] for part in cluster.execute_command("CLUSTER", "SLOTS") for node in part[2:]},
                "all own ports",
            )
        with counting(hosts, "direct"), counting(hosts, "gateway"):
            assert 0 == host.stop()
            assert [0, 0] == [each["left"] for each in host.events("node_drained")]
            fresh = hosts.add_node()
            fresh.start()
            command("node", "replace", "n1", fresh.peer_address, "--wait", "--endpoint", hosts.nodes[1].address)
        wait_serving(fresh, 2)
        assert 7 == len(json.loads(command("debug", "verify", host.data, "-o", "json"))["replicas"])
        assert "nodes/2" in command("debug", "recover", host.data, "--dry-run")


@long
@pytest.mark.parametrize("grpc_server", ["http2", "grpcio"])
def test_a_single_node_becomes_several(tmp_path: Path, grpc_server: str) -> None:
    """A single node keeps its data when its host adds nodes, and a node listens on the shared port only as a member."""
    with closing(Hosts(tmp_path, processes=1, hosts=1, shards=2)) as hosts:
        (host,) = hosts.nodes
        target = ("--endpoint", host.address, "--timeout", "120s")
        hosts.start()
        command("put", "greeting", "hello", *target)
        host.stop()
        host.settings |= {"node.processes": 2, "grpc.server": grpc_server}
        host.start()
        wait_serving(host, 1)
        assert any("n1.2, waiting to join" in notice for notice in hosts.info().notices)
        command("node", "join", host.peer_address, *target)
        wait_serving(host, 2)
        assert {("n1.1", "n1"), ("n1.2", "n1")} == {(node.name, node.host) for node in hosts.info().nodes}
        command("node", "decommission", "n1.2", "--wait", *target)
        wait_serving(host, 1)
        command("node", "join", host.peer_address, *target)
        wait_serving(host, 2)
        assert "hello" in command("get", "greeting", *target)
        assert 0 == host.stop()
        host.settings["node.processes"] = 1
        with pytest.raises(RuntimeError, match=r"(?s)ended with 2.*start with --processes 2"):
            host.start()
