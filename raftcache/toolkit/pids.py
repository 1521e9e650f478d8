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
from collections.abc import Callable, Collection
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from raftcache.clock import NS_PER_SECOND, SystemClock
from raftcache.net.kernel import kernel_boot_id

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
    with suppress(ProcessLookupError), ExitStack() as stack:
        try:
            descriptor = os.pidfd_open(process.pid)
            stack.callback(os.close, descriptor)
            send = partial(signal.pidfd_send_signal, descriptor)
        except (AttributeError, OSError):
            # The process has exited, or the kernel has no pidfds (before Linux 5.3, or not Linux). In the second case,
            # compare and signal as closely together as possible.
            send = partial(os.kill, process.pid)
        if is_alive(process):
            send(number)
            return True
    return False


def set_paused(process: ProcessIdentity, paused: bool) -> bool:
    """Pauses or resumes a process, and waits for that. Returns False if it has exited. Raises: `PermissionError`."""
    if not send_signal(process, signal.SIGSTOP if paused else signal.SIGCONT):
        return False
    wait_until(lambda: not is_alive(process) or is_paused(process) == paused, SIGNAL_SECONDS)
    return True


def wait_gone(processes: Collection[ProcessIdentity], seconds: float) -> list[ProcessIdentity]:
    """Waits up to `seconds` for the processes to exit, and returns those that are still alive."""
    wait_until(lambda: not any(map(is_alive, processes)), seconds)
    return list(filter(is_alive, processes))


def wait_until(condition: Callable[[], bool], seconds: float, *, poll_seconds: float = POLL_SECONDS) -> bool:
    """Polls `condition` for up to `seconds`, and returns whether it became true."""
    clock = SystemClock()
    give_up_ns = clock.monotonic_ns() + int(seconds * NS_PER_SECOND)
    while not condition():
        if clock.monotonic_ns() > give_up_ns:
            return False
        time.sleep(poll_seconds)
    return True


def _read_status(pid: int) -> tuple[str, str] | None:
    """Returns the opaque start time and the state letter of process `pid`, or None if it is gone."""
    try:
        stat = Path(f"/proc/{pid}/stat").read_text(errors="replace")
    except (FileNotFoundError, ProcessLookupError):
        return None if Path("/proc/self/stat").exists() else _read_status_with_ps(pid)
    # The second field is the program's name, in parentheses, and may hold anything, even parentheses.
    fields = stat.rpartition(")")[2].split()
    state, started = fields[0], fields[19]
    return None if state in "ZXx" else (f"{kernel_boot_id()}/{started}", state)


def _read_status_with_ps(pid: int) -> tuple[str, str] | None:
    """Returns the start time and state letter of process `pid`, or None if it is gone, on a system without /proc."""
    import subprocess

    done = subprocess.run(
        ["ps", "-o", "state=", "-o", "lstart=", "-p", str(pid)], capture_output=True, text=True, check=False
    )
    state, _, started = done.stdout.strip().partition(" ")
    return None if done.returncode or not state or state[0] == "Z" else (started.strip(), state[0])
