"""Runs a program on a pseudo-terminal, to see what a person would see."""

import os
import pty
import select
import subprocess
import termios
from collections.abc import Iterator
from contextlib import contextmanager, suppress


@contextmanager
def on_terminal(command: list[str], *, columns: int = 100, **variables: str) -> Iterator[int]:
    """Starts `command` with these environment variables on a terminal of 24 lines, and yields the file descriptor of
    the keyboard and screen. The program is killed at the end.
    """
    ours, theirs = pty.openpty()
    termios.tcsetwinsize(theirs, (24, columns))
    environment = os.environ | {"TERM": "xterm", "NO_COLOR": "", "FORCE_COLOR": ""} | variables
    with subprocess.Popen(
        ["setsid", "--ctty", *command], stdin=theirs, stdout=theirs, stderr=theirs, env=environment
    ) as process:
        os.close(theirs)
        try:
            yield ours
        finally:
            process.kill()
            os.close(ours)


def read_screen(terminal: int, until: str | None = None) -> str:
    """Returns what the program writes until it ends, or has written the text `until`."""
    written = b""
    with suppress(OSError):  # Linux reports the end of the program as EIO.
        while until is None or until.encode() not in written:
            assert select.select([terminal], [], [], 120)[0], f"the program is silent after {written!r}"
            if not (more := os.read(terminal, 65536)):
                break
            written += more
    return written.decode(errors="replace").replace("\r\n", "\n")
