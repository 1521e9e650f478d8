"""A caching client in Node.js, written from `cache.proto` alone, against a real cluster."""

import json
import signal
import subprocess
import uuid
from pathlib import Path

import pytest

from raftcache import Client
from tests.framework.client.shared_cluster import TIMEOUT_SECONDS
from tests.framework.processes.cluster import Cluster, wait_until
from tests.framework.processes.nodejs import NODE, needs_node, nodejs_project

pytestmark = needs_node


@pytest.fixture(scope="module")
def project(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The Node.js programs with their packages."""
    return nodejs_project(tmp_path_factory.mktemp("nodejs"))


@pytest.mark.parametrize(
    ("old", "is_stopped"),
    [pytest.param(None, False, marks=pytest.mark.slow), pytest.param("old", True, marks=pytest.mark.long)],
)
def test_a_plain_stub_reads_the_newest_value_from_memory(
    project: Path, cluster: Cluster, old: str | None, is_stopped: bool
) -> None:
    """It caches a key or its absence, and sees a write at once, even if it was stopped while it had the copy."""
    key, command = uuid.uuid4().hex, [NODE, "plain.mjs", cluster.nodes[0].address, "cached"]
    with (
        Client(cluster.endpoints, timeout=TIMEOUT_SECONDS) as writer,
        subprocess.Popen(command, cwd=project, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as reader,
    ):

        def is_hit(expected: str | None) -> bool:
            print(key, file=reader.stdin, flush=True)
            reader.send_signal(signal.SIGCONT)
            read = json.loads(reader.stdout.readline())
            assert expected == read["value"]
            return read["hit"]

        try:
            if old is not None:
                writer.put(key, old.encode())
            wait_until(lambda: is_hit(old), "a hit")
            if is_stopped:
                reader.send_signal(signal.SIGSTOP)
            writer.put(key, b"new")
            wait_until(lambda: is_hit("new"), "a hit of the new value")
            reader.stdin.close()
            assert 0 == reader.wait(TIMEOUT_SECONDS)
        finally:
            reader.kill()
