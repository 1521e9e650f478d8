"""Only a crash in native code makes the next start verify its states before it serves from them."""

import signal
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

import pytest

from raftcache.storage.data_directory import CRASH_LOG
from raftcache.v1 import kv_pb2
from tests.framework.processes.cluster import running, wait_until

PROCESS = """
import os, sys, threading
from raftcache.server.system.crash_report import CrashReport
report = CrashReport(sys.argv[1])
print(report.may_have_crashed, report.previous.partition("\\n")[0], flush=True)
for step in sys.argv[3:]:
    getattr(report, step)()
threading.Thread(target=threading.Event().wait).start()
os.kill(os.getpid(), int(sys.argv[2]))
"""


def run(directory: Path, ending: signal.Signals, steps: Sequence[str] = ("mark_logged", "mark_verified")) -> str:
    """Runs a process that the signal `ending` ends, and returns what it has found out about the one before it."""
    command = [sys.executable, "-c", PROCESS, str(directory), str(int(ending)), *steps]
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


@pytest.mark.slow
def test_crash_is_remembered_by_starts_that_end_early(tmp_path: Path) -> None:
    """One ends before it has logged the crash, and one before it has verified its checkpoints."""
    run(tmp_path, signal.SIGSEGV)
    found = [run(tmp_path, signal.SIGKILL, steps) for steps in ([], ["mark_logged"], ["mark_verified"], [])]
    assert [*["True Fatal Python error: Segmentation fault"] * 2, "True", "False"] == found


@pytest.mark.slow
def test_report_begins_with_the_thread_that_has_crashed(tmp_path: Path) -> None:
    """Python prints the newest thread first."""
    run(tmp_path, signal.SIGSEGV)
    read = "from raftcache.server.system.crash_report import CrashReport; print(CrashReport('.').previous)"
    lines = subprocess.check_output([sys.executable, "-c", read], text=True, cwd=tmp_path).splitlines()
    assert ["Current", "Thread"] == [line.split()[0] for line in lines if "most recent call first" in line]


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
        wait_until(is_cleared := lambda: (node.data / CRASH_LOG).read_bytes().startswith(b"\0"), "a cleared report")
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
        wait_until(is_cleared, "a cleared report")
        assert ["Fatal Python error: Segmentation fault"] == [
            str(event["stack"]).partition("\n")[0] for event in node.events("node_crashed")
        ]
