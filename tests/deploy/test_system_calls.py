"""The systemd unit allows every system call that real nodes make."""

import re
import shutil
from collections.abc import Iterable
from contextlib import closing
from pathlib import Path

import pytest
import redis

from tests.framework.deploy_tools import BIN, directives_of_the_unit, run
from tests.framework.processes.cluster import Cluster, wait_until
from tests.framework.processes.ports import free_port

pytestmark = pytest.mark.slow


def system_calls_of(names: Iterable[str]) -> set[str]:
    """Returns the system calls that the words of a `SystemCallFilter=` stand for."""
    calls = set()
    for name in names:
        if name.startswith("@"):
            calls |= system_calls_of(
                re.findall(r"^ +([@\w-]+)$", run("systemd-analyze", "syscall-filter", name), re.MULTILINE)
            )
        else:
            calls.add(name)
    return calls


def test_the_unit_allows_the_system_calls_of_a_node(tmp_path: Path) -> None:
    """The node serves gRPC and Redis, runs a script, is backed up, and verifies its state at a restart."""
    if not (shutil.which("strace") and shutil.which("systemd-analyze")):
        pytest.skip("NOT CHECKED: the system calls of a node, because this machine lacks strace or systemd-analyze")
    trace, port = tmp_path / "trace", free_port()
    with closing(Cluster(tmp_path, nodes=1, shards=1, settings={"listen.redis": f"127.0.0.1:{port}"})) as cluster:
        (node,) = cluster.nodes
        node.prefix = ["strace", "--daemonize", "--follow-forks", "--output-append-mode", f"--output={trace}"]
        cluster.start()
        with redis.Redis(port=port, socket_timeout=60) as client:
            for number in range(50):
                client.set(str(number), bytes(200_000))
            assert 1 == client.eval("return 1", 0)
            run(BIN / "raftcache", "backup", "save", tmp_path / "backups", "--endpoints", node.address)
            assert 0 == node.stop()
            node.start()
            wait_until(lambda: node.events("state_verified"), "the verification")
            cluster.wait_leaders()
            assert 50 == len(list(client.scan_iter()))
        assert 0 == node.stop()

    made = set(re.findall(r"^\d+ +(\w+)\(", trace.read_text(), re.MULTILINE))
    (allowed,) = directives_of_the_unit()["SystemCallFilter"]
    assert {"fdatasync", "mincore", "prctl"} <= made, "the trace is incomplete"
    assert set() == made - system_calls_of(allowed.split())
