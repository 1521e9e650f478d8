"""A node that gets a fatal signal logs its stack and exits."""

import os
import signal
import subprocess
import sys
from pathlib import Path

CRASH = "import ctypes; from raftcache.cli.server import serve; serve._prepare_process(); ctypes.string_at(0)"


def test_a_crash_below_python_leaves_a_stack(tmp_path: Path) -> None:
    """A crash in native code appends a stack trace to the existing log."""
    log = tmp_path / "log"
    log.write_text("earlier\n")
    with log.open("a") as stderr:
        ended = subprocess.run([sys.executable, "-c", CRASH], stderr=stderr, check=False)
    assert -signal.SIGSEGV == ended.returncode
    said = log.read_text()
    assert said.startswith("earlier\nFatal Python error: Segmentation fault")
    assert "string_at" in said


def test_a_crash_ends_the_process_though_nobody_reads_its_log() -> None:
    """The pipe is full; a write that waits would keep the process, and its ports, for ever."""
    reading, writing = os.pipe()
    try:
        os.set_blocking(writing, False)
        try:
            while os.write(writing, bytes(65536)):
                pass
        except BlockingIOError:
            os.set_blocking(writing, True)
        ended = subprocess.run([sys.executable, "-c", CRASH], stderr=writing, check=False)
    finally:
        os.close(reading)
        os.close(writing)
    assert -signal.SIGSEGV == ended.returncode
