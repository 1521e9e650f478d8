"""A process is identified by more than its pid."""

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import replace

import pytest

from raftcache.toolkit import pids
from raftcache.toolkit.pids import identity_of, is_alive, is_paused, send_signal, set_paused, wait_gone

SECONDS = 30.0


@pytest.fixture
def child() -> Iterator[subprocess.Popen[bytes]]:
    """A process that waits for its standard input to close."""
    process = subprocess.Popen([sys.executable, "-c", "input()"], stdin=subprocess.PIPE)
    assert process.stdin is not None
    try:
        yield process
    finally:
        process.stdin.close()
        process.kill()
        process.wait()


def test_a_process_is_known_while_it_lives(child: subprocess.Popen[bytes]) -> None:
    """A running or paused process counts as alive, and a zombie does not."""
    known = identity_of(child.pid)
    assert known is not None
    assert is_alive(known)
    assert [known] == wait_gone([known], 0.0)
    for paused in (True, False, True):
        assert set_paused(known, paused)
        assert (paused, True) == (is_paused(known), is_alive(known)), "it has happened"
    assert send_signal(known, signal.SIGKILL)
    assert [] == wait_gone([known], SECONDS)
    assert not is_alive(known), "a zombie is no process"
    assert not send_signal(known, signal.SIGTERM)
    assert not set_paused(known, True)
    child.wait()
    assert identity_of(child.pid) is None
    assert not send_signal(known, signal.SIGTERM)


@pytest.mark.parametrize("pidfd", [True, False], ids=["with pidfd", "without"])
def test_another_process_with_the_same_number_is_never_signalled(
    child: subprocess.Popen[bytes], pidfd: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A process that reuses the pid, after a reboot or a wraparound, is never signalled."""
    if not pidfd:
        monkeypatch.delattr(os, "pidfd_open", raising=False)
    known = identity_of(child.pid)
    assert known is not None
    earlier = replace(known, started="long ago")
    assert not is_alive(earlier)
    assert not is_paused(earlier)
    assert not send_signal(earlier, signal.SIGKILL)
    assert is_alive(known)
    assert send_signal(known, signal.SIGKILL)
    assert [] == wait_gone([known], SECONDS)


def test_without_proc_the_process_table_is_asked(child: subprocess.Popen[bytes]) -> None:
    """On systems without /proc, the process table is used."""
    found, again = pids._read_status_with_ps(child.pid), pids._read_status_with_ps(child.pid)
    assert found is not None
    assert again is not None
    assert found[0] == again[0], "the start of a process does not change"
    child.kill()
    child.wait()
    assert pids._read_status_with_ps(child.pid) is None
