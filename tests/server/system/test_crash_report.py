"""Only a crash in native code makes the next start verify its states before it serves from them."""

import signal
import subprocess
import sys
from pathlib import Path

import pytest

from raftcache.storage.data_directory import CRASH_LOG
from raftcache.v1 import kv_pb2
from tests.framework.processes.cluster import running, wait_until

PROCESS = """
import os, sys
from raftcache.server.system.crash_report import CrashReport
report = CrashReport(sys.argv[1])
print(report.may_have_crashed, report.previous.partition("\\n")[0], flush=True)
os.kill(os.getpid(), int(sys.argv[2]))
"""


def run(directory: Path, ending: signal.Signals) -> str:
    """Runs a process that the signal `ending` ends, and returns what it has found out about the one before it."""
    command = [sys.executable, "-c", PROCESS, str(directory), str(int(ending))]
    ended = subprocess.run(command, capture_output=True, text=True, check=False, cwd=directory)
    assert -ending == ended.returncode, ended.stderr
    return ended.stdout.strip()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("ending", "name"),
    [(signal.SIGSEGV, "Segmentation fault"), (signal.SIGBUS, "Bus error"), (signal.SIGABRT, "Aborted")],
)
def test_crash_is_reported_once_and_a_kill_never(tmp_path: Path, ending: signal.Signals, name: str) -> None:
    """The first process may follow one that had no file, so it cannot rule a crash out."""
    found = [run(tmp_path, each) for each in (signal.SIGKILL, ending, signal.SIGKILL, signal.SIGKILL)]
    assert ["True", "False", f"True Fatal Python error: {name}", "False"] == found


def test_directory_without_room_for_the_file_counts_as_crashed(tmp_path: Path) -> None:
    """The node still starts."""
    (tmp_path / CRASH_LOG).mkdir()
    assert "True" == run(tmp_path, signal.SIGKILL)


@pytest.mark.slow
def test_node_verifies_first_after_a_crash_and_not_after_a_kill(tmp_path: Path) -> None:
    """It logs the stack of the crash. After the kill it verifies its state while it serves."""
    with running(tmp_path, nodes=1, shards=1) as cluster:
        [node] = cluster.nodes
        cluster.kv(node).Put(kv_pb2.PutRequest(key=b"k", value=bytes(1 << 20)))
        wait_until(cluster.caught_up, "the write")
        node.stop()
        verified_first = []
        for ending in (None, signal.SIGKILL, signal.SIGSEGV):
            if ending is not None:
                node.send(ending)
                wait_until(lambda: not node.running, "the end of the process")
            before = len(node.events("state_verified"))
            node.start()
            wait_until(lambda: len(node.events("state_verified")) > before, "the verification")  # noqa: B023
            verified_first.append(len(node.events("state_verifying")))
        assert [0, 0, 1] == verified_first
        assert ["Fatal Python error: Segmentation fault"] == [
            str(event["stack"]).partition("\n")[0] for event in node.events("node_crashed")
        ]
