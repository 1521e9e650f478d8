"""Lets the key `q` end a command that redraws the terminal."""

import os
import select
import sys

from raftcache.cli.terminal import terminal_size
from raftcache.toolkit.signals import interrupt_on_termination, short_timeouts, sleep


def wait_for_quit(seconds: float) -> bool:
    """Waits for `seconds` or until a key is pressed, and returns whether that key is `q`. The keyboard is read only if
    the command runs in the foreground of a terminal.
    """
    if not _has_keyboard():
        sleep(seconds)
        return False
    import termios
    import tty

    keyboard = sys.stdin.fileno()
    mode = termios.tcgetattr(keyboard)
    with interrupt_on_termination():
        try:
            tty.setcbreak(keyboard, termios.TCSANOW)  # This keeps what was typed since the last wait.
            pressed = any(select.select([keyboard], [], [], timeout)[0] for timeout in short_timeouts(seconds))
            return pressed and b"q" in os.read(keyboard, 1024)
        finally:
            termios.tcsetattr(keyboard, termios.TCSANOW, mode)


def _has_keyboard() -> bool:
    """Returns whether standard input and output are a Unix terminal, in whose foreground this process runs."""
    try:
        return terminal_size() is not None and os.tcgetpgrp(sys.stdin.fileno()) == os.getpgrp()
    except (AttributeError, OSError):
        return False
