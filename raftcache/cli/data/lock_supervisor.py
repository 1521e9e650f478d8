"""Runs the program of `raftcache lock` below a supervisor process, which ends it when the command can no longer do so.

    raftcache lock ──socket──► supervisor ──► program ──► its children

A command that is killed with SIGKILL cannot stop its program, but the kernel closes its socket. The supervisor then
ends all its descendants. It is a *subreaper* (prctl(2)), so they include the processes whose parents have exited.

Two simpler designs miss the children of a shell script, which do the real work. PR_SET_PDEATHSIG reaches only the
program itself. Killing a process group misses children such as `timeout`, which start a group of their own, and in a
terminal the program must stay in the command's group, for Ctrl-C, Ctrl-Z and pipes to a pager.

The command sends single bytes: a signal for the program, or `DETACH`. The supervisor sends one report, which is the
program's exit code or the reason why it could not be started.

The supervisor runs this file as a script. It imports only the standard library, so that it starts quickly.
"""

import ctypes
import os
import select
import signal
import socket
import subprocess
import sys
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator
from contextlib import contextmanager, suppress
from time import monotonic, sleep  # noqa: TID251 - the script cannot import raftcache.clock

POLL_SECONDS = 0.02
CLEANUP_SECONDS = 10.0
"""How long the children of a terminated program may clean up under the lock. It is the default of `docker stop`."""
SIGNAL_EXIT_BASE = 128
"""A program that is killed by signal n gets the exit code 128 + n, as in shells."""
TERMINAL_SIGNALS = (signal.SIGINT, signal.SIGQUIT)
"""The signals that a terminal sends to its whole foreground process group."""
FORWARDED_SIGNALS = (*TERMINAL_SIGNALS, signal.SIGTERM, signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2, signal.SIGALRM)
"""The signals that the command forwards to the program, instead of ending."""
DETACH = b"\0"
"""Confirms the report. The supervisor exits, and daemons that the program has started keep running."""
PR_SET_PDEATHSIG, PR_SET_CHILD_SUBREAPER = 1, 36


# --- In the command ---------------------------------------------------------------------------------------------------


@contextmanager
def supervised(
    command: Collection[str], environ: dict[str, str], *, own_group: bool, grace_seconds: float
) -> Iterator[socket.socket]:
    """Starts `command` below a supervisor, and yields the socket to that. Unless the block has sent `DETACH`, its end
    terminates the program and its descendants, which get `grace_seconds` between SIGTERM and SIGKILL.
    """
    spared = _descendants()  # Earlier commands of `raftcache shell` may have started nodes.
    ours, theirs = socket.socketpair()
    arguments = [str(theirs.fileno()), str(grace_seconds), str(int(own_group)), *command]
    with ours, theirs:
        supervisor = subprocess.Popen(
            [sys.executable, "-P", "-S", __file__, *arguments], env=environ, pass_fds=[theirs.fileno()]
        )
        theirs.close()
        # If the supervisor is killed instead, this process inherits its descendants and its job.
        _prctl(PR_SET_CHILD_SUBREAPER, 1)
        try:
            yield ours
        finally:
            ours.close()
            if supervisor.wait() != 0:
                _end_descendants(grace_seconds, spared)
            _prctl(PR_SET_CHILD_SUBREAPER, 0)


# --- In the supervisor ------------------------------------------------------------------------------------------------


class ProgramSupervisor:
    """Starts the program, and serves the command's socket."""

    def __init__(self, channel: socket.socket, command: list[str], *, own_group: bool) -> None:
        """Raises: `OSError` if the program cannot be started."""
        self._channel = channel
        self._own_group = own_group
        self._is_terminated = False
        """Whether SIGTERM has been forwarded to the program."""
        self._program = subprocess.Popen(
            command,
            process_group=0 if own_group else None,
            # This is the last resort if the command and the supervisor are killed together.
            preexec_fn=lambda: _prctl(PR_SET_PDEATHSIG, signal.SIGKILL),  # noqa: PLW1509 - there is only one thread
        )
        os.setsid()  # A signal for the command's whole process group must not reach the supervisor.

    def run(self, grace_seconds: float) -> None:
        """Reports the program's exit code. If the socket closes before `DETACH`, it ends all descendants."""
        try:
            self._serve(grace_seconds)
        except (EOFError, OSError):
            if sys.platform != "linux":  # The descendants cannot be listed.
                self._signal(signal.SIGTERM)
                sleep(grace_seconds)
                self._signal(signal.SIGKILL)
            _end_descendants(grace_seconds)

    def _serve(self, grace_seconds: float) -> None:
        while self._program.returncode is None:
            self._step()
        code = self._program.returncode
        if code < 0 or self._is_terminated:
            # A shell that dies of a signal leaves its current step running.
            _signal_all(filter(self._lacks_sigterm, _descendants()), signal.SIGTERM)
            deadline = monotonic() + CLEANUP_SECONDS
            while self._step() and monotonic() < deadline:
                pass
            _end_descendants(grace_seconds)
        self._channel.sendall(b"%d" % (code if code >= 0 else SIGNAL_EXIT_BASE - code))
        while self._receive() != DETACH:
            pass

    def _step(self) -> bool:
        """Waits briefly for a signal to forward, and reaps the children that have exited. Returns whether any are left."""
        if select.select([self._channel], [], [], POLL_SECONDS)[0]:
            self._signal(ord(self._receive()))
        try:
            while (child := os.waitpid(-1, os.WNOHANG))[0]:
                if child[0] == self._program.pid:
                    self._program.returncode = os.waitstatus_to_exitcode(child[1])
        except ChildProcessError:
            return False
        return True

    def _receive(self) -> bytes:
        if not (message := self._channel.recv(1)):
            raise EOFError
        return message

    def _signal(self, number: int) -> None:
        self._is_terminated |= number == signal.SIGTERM
        with suppress(ProcessLookupError, PermissionError):
            if self._own_group:
                os.killpg(self._program.pid, number)
            elif self._program.returncode is None:
                os.kill(self._program.pid, number)

    def _lacks_sigterm(self, pid: int) -> bool:
        """Returns whether a descendant has not been sent SIGTERM yet. A second one would interrupt its cleanup."""
        with suppress(ProcessLookupError):
            return not (self._is_terminated and os.getpgid(pid) == self._program.pid)
        return False


def main() -> None:
    """Runs the supervisor, with the arguments that `supervised` has given it."""
    descriptor, grace_seconds, own_group, *command = sys.argv[1:]
    _prctl(PR_SET_CHILD_SUBREAPER, 1)
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    for number in FORWARDED_SIGNALS:
        # Unlike a handler, an ignored signal is inherited by the program, as nohup intends.
        if signal.getsignal(number) != signal.SIG_IGN:
            signal.signal(number, lambda *_: None)
    with socket.socket(fileno=int(descriptor)) as channel:
        try:
            supervisor = ProgramSupervisor(channel, command, own_group=own_group == "1")
        except OSError as error:
            channel.sendall(str(error.strerror).encode())
        else:
            supervisor.run(float(grace_seconds))


# --- In both ----------------------------------------------------------------------------------------------------------


def _end_descendants(grace_seconds: float, spared: Collection[int] = ()) -> None:
    """Sends SIGTERM to the descendants of this process, and SIGKILL after `grace_seconds`. Waits until all are gone."""
    deadline = monotonic() + grace_seconds
    _signal_all(_descendants(spared), signal.SIGTERM)
    while pids := _descendants(spared):
        if monotonic() >= deadline:
            _signal_all(pids, signal.SIGKILL)
        sleep(POLL_SECONDS)
        for pid in pids:
            with suppress(ChildProcessError):
                os.waitpid(pid, os.WNOHANG)


def _signal_all(pids: Iterable[int], number: int) -> None:
    for pid in pids:
        with suppress(ProcessLookupError, PermissionError):
            os.kill(pid, number)


def _descendants(spared: Collection[int] = ()) -> list[int]:
    """Returns the descendants of this process, parents first, without those in `spared` and theirs. Zombies count."""
    children = defaultdict[int, list[int]](list)
    for pid in map(int, filter(str.isdecimal, os.listdir("/proc") if sys.platform == "linux" else ())):
        with suppress(OSError), open(f"/proc/{pid}/stat", "rb") as stat:
            # proc(5): the state and the parent follow the name, which may hold anything, even parentheses.
            children[int(stat.read().rpartition(b")")[2].split()[1])].append(pid)
    found = [os.getpid()]
    for parent in found:
        found.extend(child for child in children.pop(parent, ()) if child not in spared)
    return found[1:]


def _prctl(option: int, value: int) -> None:
    if sys.platform == "linux":
        ctypes.CDLL(None).prctl(option, *map(ctypes.c_ulong, (value, 0, 0, 0)))


if __name__ == "__main__":
    main()
