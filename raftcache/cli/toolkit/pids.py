"""Identifies and signals processes that an earlier command started, although pids are reused.

A process is identified by its pid together with its start time, in ticks since the machine booted (proc(5), field 22 of
stat).

Rules of this file:
- Only the recorded process is ever signalled: a pidfd is opened first, then the start time is compared, then the pidfd
  is signalled (pidfd_open(2)). The process cannot change between the last two steps.
- A zombie, which has exited but was not reaped by its parent, counts as gone.
"""

import os
import signal
import time
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path

from raftcache.clock import NS_PER_SECOND, SystemClock

POLL_SECONDS = 0.02
SIGNAL_SECONDS = 5.0
"""Timeout for SIGSTOP or SIGCONT to take effect. That is immediate unless the process is waiting for a slow disk."""


@dataclass(frozen=True, slots=True)
class ProcessIdentity:
    """A pid together with the process's start time. Unlike a pid alone, it never refers to a later process."""

    pid: int
    started: str
    """The start time as an opaque string, which no other process with this pid has."""


def identity_of(pid: int) -> ProcessIdentity | None:
    """Returns the identity of the process that has this pid now, or None if there is none."""
    found = _read_status(pid)
    return None if found is None else ProcessIdentity(pid, found[0])


def is_alive(process: ProcessIdentity) -> bool:
    """Returns whether this very process still exists, running or paused."""
    found = _read_status(process.pid)
    return found is not None and found[0] == process.started


def is_paused(process: ProcessIdentity) -> bool:
    """Returns whether the process exists and was stopped by a signal such as `SIGSTOP`."""
    found = _read_status(process.pid)
    return found is not None and found[0] == process.started and found[1] in "Tt"


def send_signal(process: ProcessIdentity, number: signal.Signals) -> bool:
    """Sends a signal to a process. Returns False if it has exited. Raises: `PermissionError`."""
    try:
        descriptor = os.pidfd_open(process.pid)
    except ProcessLookupError:
        return False
    except (AttributeError, OSError):
        # A kernel without pidfds (before Linux 5.3, or not Linux): compare and signal, as closely as can be.
        return _send_without_descriptor(process, number)
    try:
        if not is_alive(process):
            return False
        signal.pidfd_send_signal(descriptor, number)
    except ProcessLookupError:
        return False
    finally:
        os.close(descriptor)
    return True


def _send_without_descriptor(process: ProcessIdentity, number: signal.Signals) -> bool:
    """Sends a signal on a system without pidfds. Returns False if the process has exited."""
    if not is_alive(process):
        return False
    try:
        os.kill(process.pid, number)
    except ProcessLookupError:
        return False
    return True


def set_paused(process: ProcessIdentity, paused: bool) -> bool:
    """Pauses or resumes a process, and waits for that. Returns False if it has exited. Raises: `PermissionError`."""
    if not send_signal(process, signal.SIGSTOP if paused else signal.SIGCONT):
        return False
    clock = SystemClock()
    give_up_ns = clock.monotonic_ns() + int(SIGNAL_SECONDS * NS_PER_SECOND)
    while is_alive(process) and is_paused(process) != paused and clock.monotonic_ns() < give_up_ns:
        time.sleep(POLL_SECONDS)
    return True


def wait_gone(processes: Iterable[ProcessIdentity], seconds: float) -> list[ProcessIdentity]:
    """Waits up to `seconds` for the processes to exit, and returns those that are still alive."""
    clock = SystemClock()
    give_up_ns = clock.monotonic_ns() + int(seconds * NS_PER_SECOND)
    left = [process for process in processes if is_alive(process)]
    while left and clock.monotonic_ns() < give_up_ns:
        time.sleep(POLL_SECONDS)
        left = [process for process in left if is_alive(process)]
    return left


def _read_status(pid: int) -> tuple[str, str] | None:
    """Returns the opaque start time and the state letter of process `pid`, or None if it is gone."""
    try:
        stat = Path(f"/proc/{pid}/stat").read_text(errors="replace")
    except (FileNotFoundError, ProcessLookupError):
        return None if Path("/proc/self/stat").exists() else _read_status_with_ps(pid)
    # The second field is the program's name, in parentheses, and may hold anything, even parentheses.
    fields = stat.rpartition(")")[2].split()
    state, started = fields[0], fields[19]
    return None if state in "ZXx" else (f"{_kernel_boot_id()}/{started}", state)


def _kernel_boot_id() -> str:
    """Returns Linux's id of the current boot, from which start times count, or "" if it is unreadable."""
    try:
        return Path("/proc/sys/kernel/random/boot_id").read_text().strip()
    except OSError:
        return ""


def _read_status_with_ps(pid: int) -> tuple[str, str] | None:
    """Returns the start time and state letter of process `pid`, or None if it is gone, on a system without /proc."""
    import subprocess

    done = subprocess.run(
        ["ps", "-o", "state=", "-o", "lstart=", "-p", str(pid)], capture_output=True, text=True, check=False
    )
    state, _, started = done.stdout.strip().partition(" ")
    return None if done.returncode or not state or state[0] == "Z" else (started.strip(), state[0])
