"""`raftcache cluster top`, against a fake node and against real ones."""

import json
import os
import signal
import sys
import termios
from pathlib import Path
from typing import Any

import click
import pytest

from raftcache import Client
from raftcache.admin.v1 import admin_pb2
from raftcache.cli.top.view import FRAME_LINES, top_document, top_text
from raftcache.errors import PermissionDenied, Unavailable
from raftcache.toolkit.exits import ExitCode
from tests.framework.cli.fake_admin import A, FakeAdmin, troubled_cluster
from tests.framework.cli.shell import Run
from tests.framework.cli.terminal import on_terminal, read_screen
from tests.framework.processes.cluster import running, wait_until

WAIT = "raftcache.cli.top.commands.wait_for_quit"


@pytest.fixture
def busy(admin: FakeAdmin) -> str:
    """The address of a large cluster with long names, in which one node is busy, one has just started and one is down."""
    admin.clusters = [troubled_cluster("payments-production-raftcache-{}.raftcache.payments.svc.cluster.local", 200)]
    admin.load.nodes.add(node=A, operations_per_second=123456.7, request_p99_ms=2.54, cpu_cores=0.5, connections=8)
    admin.load.shard_requests_per_second.update({0: 999, 3: 100, 150: 300})
    for number in range(30):
        admin.load.namespaces.add(name=f"idle{number}")
    admin.load.namespaces.add(name="pages", misses_per_second=100)
    admin.load.namespaces.add(name="sessions", hits_per_second=810, misses_per_second=90, evictions_per_second=0.2)
    return admin.address


def test_a_pipe_gets_plain_tables_with_the_busiest_first(run: Run, busy: str) -> None:
    """What is unknown is not shown as 0, and the cluster's hit ratio weighs the namespaces by their reads."""
    text = run("cluster", "top", "-n", "1", "--endpoints", busy).stdout
    summary, nodes, namespaces, shards = (
        [" ".join(line.split()) for line in part.splitlines()] for part in text.split("\n\n")
    )
    assert summary[1].endswith("123,457 operations/s; 0 errors/s; hit ratio 81.0%")
    assert [
        "…raftcache-0 up 123,457 0 - 2.5ms - 50.0% 8 2",
        "…raftcache-1 no data - - - - - - - 0",
        "…raftcache-2 DOWN - - - - - - - 0",
    ] == nodes[1:]
    assert ["sessions 90.0% 810 90 0.2 0", "pages 0.0% 0 100 0 0", "idle0 - 0 0 0 0"] == namespaces[1:4]
    assert shards[0].startswith("SHARD (10 of 200)")
    assert shards[1].startswith("150 300 75.0%")
    assert max(map(len, text.splitlines())) <= 100


def test_a_short_screen_keeps_the_nodes_that_are_down_or_busy() -> None:
    """The screen has room for two of three nodes, and for one shard."""
    cluster, load = troubled_cluster("n{}", 1), admin_pb2.GetLoadResponse()
    load.nodes.add(node=cluster.nodes[1].node, cpu_cores=0.5)
    text = click.unstyle(top_text(cluster, top_document(cluster, load, 0), FRAME_LINES + 3))
    rows = text.split("\n\n")[1].splitlines()[1:]
    assert [["n2", "DOWN"], ["n1", "up"]] == [row.split()[:2] for row in rows]


def test_it_outlasts_an_outage_but_not_a_refusal(run: Run, admin: FakeAdmin, monkeypatch: pytest.MonkeyPatch) -> None:
    """Standard output has one JSON line for each good sample, and nothing else."""
    for node in admin.clusters[0].nodes:
        node.client_address = admin.address
    errors = iter([Unavailable("stopping"), None, PermissionDenied("no role")])
    monkeypatch.setattr(WAIT, lambda _: setattr(admin, "cluster_error", next(errors)))
    result = run("cluster", "top", "--json", "--endpoints", admin.address)
    assert ["raftcache.top/v1"] * 2 == [json.loads(line)["schema"] for line in result.stdout.splitlines()]
    assert (ExitCode.PERMISSION, 1) == (result.exit_code, result.stderr.count("retrying"))


def test_it_asks_another_node_when_the_given_one_stops(
    run: Run, admin: FakeAdmin, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The first sample has told it the other addresses."""
    with FakeAdmin() as other:
        for node in admin.clusters[0].nodes:
            node.client_address = other.address
        monkeypatch.setattr(WAIT, lambda _: admin.__exit__())
        result = run("cluster", "top", "-o", "json", "-n", "2", "--endpoints", admin.address)
    assert (ExitCode.OK, 2) == (result.exit_code, result.stdout.count("\n"))


def test_a_wrong_address_ends_it_at_once(run: Run) -> None:
    """It retries only a cluster that has responded before."""
    assert ExitCode.UNAVAILABLE == run("cluster", "top", "--endpoints", "127.0.0.1:9").exit_code


@pytest.mark.slow
@pytest.mark.usefixtures("state_home")
def test_all_tables_fit_a_small_terminal_and_q_ends_it(busy: str) -> None:
    """The terminal has 24 lines of 80 columns."""
    words = [
        sys.executable,
        "-m",
        "raftcache.cli",
        "cluster",
        "top",
        "--endpoints",
        busy,
        "--timeout=1m",
        "--interval=1h",
    ]
    with on_terminal(words, columns=80) as terminal:
        lines = click.unstyle(read_screen(terminal, until="\x1b[J")).splitlines()
        os.write(terminal, b"q")
        assert read_screen(terminal) in ("", "q")
    assert (23, True) == (len(lines), max(map(len, lines)) <= 80)
    assert "1.5GiB" in lines[-1]


@pytest.mark.slow
@pytest.mark.usefixtures("state_home")
def test_sigterm_restores_the_terminal(busy: str) -> None:
    """Otherwise the terminal would no longer show what its user types."""
    words = [
        sys.executable,
        "-m",
        "raftcache.cli",
        "cluster",
        "top",
        "--endpoints",
        busy,
        "--timeout=1m",
        "--interval=1h",
    ]
    with on_terminal(words) as terminal:
        read_screen(terminal, until="\x1b[J")
        wait_until(lambda: not termios.tcgetattr(terminal)[3] & termios.ECHO, "top to read the keyboard")
        os.kill(os.tcgetpgrp(terminal), signal.SIGTERM)
        read_screen(terminal)
        assert termios.tcgetattr(terminal)[3] & termios.ECHO


@pytest.mark.slow
def test_a_real_node_reports_its_rates(run: Run, tmp_path: Path) -> None:
    """Hits in one namespace and misses in another show up under their names."""
    with running(tmp_path, nodes=1, shards=1) as cluster:
        where = "--endpoints", cluster.endpoints, "--timeout=1m"
        run("namespace", "create", "empty", *where)
        sample: dict[str, Any] = {}
        with (
            Client(cluster.endpoints, timeout=60) as full,
            Client(cluster.endpoints, timeout=60, namespace="empty") as empty,
        ):
            full.put("k", b"v")

            def reported() -> bool:
                full.get("k")
                empty.get("k")
                sample.update(json.loads(run("cluster", "top", "--json", "-n", "1", *where).stdout))
                return {"default": 1, "empty": 0} == {each["name"]: each["hit_ratio"] for each in sample["namespaces"]}

            wait_until(reported, "the hit ratios")
    assert sample["nodes"][0]["operations_per_second"] > 0
    assert sample["shards"][0]["requests_per_second"] > 0
