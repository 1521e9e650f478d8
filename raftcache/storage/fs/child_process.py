"""Runs a module of raftcache in a child process, which sends its results through a pipe of its own, the channel.

Standard output and the exit status carry no results, because code that is not ours runs in the child too: monitoring
tools attach to every Python program through `sitecustomize`.

Long computations need a process, because a verifying thread slowed the event loop 3.7 times. The process is started by
exec and never by fork, because the node has LMDB environments open.
"""

import fcntl
import os
import select
import subprocess
import sys
import threading
from contextlib import suppress
from typing import IO

CHANNEL_VARIABLE = "_RAFTCACHE_CHANNEL"
"""The environment variable that tells the child the file descriptor of its pipe to the parent."""
CHANNEL_BYTES = 1 << 20
"""The capacity of the pipe, and so how far the child can run ahead of its parent. Linux allows no more by default."""
NICE = 10
"""The child's nice value, relative to the node's. Serving clients has priority, but the child still gets CPU time on a
busy host.
"""
ERROR_BYTES_MAX = 500
"""How much of the end of the child's standard error is kept, to explain a failure."""


class ChildProcess:
    """The parent's handle on a child process, which sends its results through a pipe, the *channel*."""

    def __init__(self, module: str, *arguments: str, nice: int = NICE, stdin: int = subprocess.DEVNULL) -> None:
        """Starts `module`, which must call `open_channel`. Raises: `OSError`."""
        self._channel, theirs = os.pipe()
        try:
            self._process = subprocess.Popen(
                # -P: the directory in which the node was started must not decide which code runs.
                [sys.executable, "-P", "-m", module, *arguments],
                stdin=stdin,
                stdout=subprocess.DEVNULL,
                stderr=subprocess.PIPE,
                pass_fds=[theirs],
                env=os.environ | {CHANNEL_VARIABLE: str(theirs)},
            )
        except OSError:
            os.close(self._channel)
            raise
        finally:
            os.close(theirs)
        with suppress(OSError):  # It works without both.
            os.setpriority(os.PRIO_PROCESS, self._process.pid, os.nice(0) + nice)
            fcntl.fcntl(self._channel, fcntl.F_SETPIPE_SZ, CHANNEL_BYTES)
        assert self._process.stderr is not None, "it is a pipe"
        self._errors = b""
        self._poll = select.poll()
        self._poll.register(self._channel, select.POLLIN)
        self._poll.register(self._process.stderr, select.POLLIN)

    def read(self, bytes_max: int, *, timeout_ms: int = 0) -> bytes:
        """Returns the next bytes from the channel, or no bytes if there are none yet.

        Raises: `ChildProcessError` if the child has ended and everything has been read.
        """
        # If the child has ended by now, all its output is already in the pipes.
        status, received = self._process.poll(), b""
        for pipe, _ in self._poll.poll(timeout_ms if status is None else 0):
            data = os.read(pipe, bytes_max if pipe == self._channel else CHANNEL_BYTES)
            if not data:
                self._poll.unregister(pipe)
            elif pipe == self._channel:
                received = data
            else:
                self._errors = (self._errors + data)[-ERROR_BYTES_MAX:]
        if not received and status is not None:
            errors = self._errors.decode(errors="replace").strip()
            raise ChildProcessError(f"the child process ended with status {status}: {errors or 'it gave no reason'}")
        return received

    def close(self) -> None:
        """Kills the child unless it has ended, and waits for it. Call it once."""
        os.close(self._channel)
        with self._process:
            self._process.kill()


def open_channel() -> IO[bytes]:
    """Returns this child's channel. From now on the child exits as soon as its parent does."""
    descriptor = int(os.environ[CHANNEL_VARIABLE])

    def exit_with_parent() -> None:
        poll = select.poll()
        poll.register(descriptor, select.POLLERR)
        poll.poll()
        os._exit(1)

    threading.Thread(target=exit_with_parent, daemon=True).start()
    return open(descriptor, "wb", closefd=False)
