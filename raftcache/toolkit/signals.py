"""Lets Ctrl-C and SIGTERM end a command cleanly, also during a long wait.

Python runs a signal's handler between two bytecodes. A signal does not interrupt a blocking system call if it arrives
just before the call, or on another thread, such as one that connects. So a wait here consists of many short calls.
"""

import signal
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager
from typing import Any

from raftcache.clock import NS_PER_SECOND, SystemClock

TIMEOUT_SECONDS_MAX = 0.5
"""The longest time that one system call of a wait may block. It bounds the delay before a signal is handled."""


def interrupt_on_termination() -> AbstractContextManager[None]:
    """Lets SIGTERM and SIGHUP raise `KeyboardInterrupt` in the `with` block, as Ctrl-C does, so that a command can clean
    up. A signal that is ignored, as under nohup, stays ignored.
    """
    fatal = [number for number in (signal.SIGTERM, signal.SIGHUP) if signal.getsignal(number) is signal.SIG_DFL]
    return signal_handlers(fatal, signal.default_int_handler)


@contextmanager
def signal_handlers(numbers: Iterable[int], handler: Callable[[int, Any], object]) -> Iterator[None]:
    """Installs `handler` for these signals while the block runs. Ignored signals, as under nohup, stay ignored."""
    before = {each: signal.signal(each, handler) for each in numbers if signal.getsignal(each) != signal.SIG_IGN}
    try:
        yield
    finally:
        for number, previous in before.items():
            signal.signal(number, previous)


def short_timeouts(seconds: float) -> Iterator[float]:
    """Divides a wait of `seconds` into short timeouts, and yields one for each blocking call."""
    clock = SystemClock()
    deadline_ns = clock.monotonic_ns() + seconds * NS_PER_SECOND
    while seconds > 0:
        yield min(seconds, TIMEOUT_SECONDS_MAX)
        seconds = (deadline_ns - clock.monotonic_ns()) / NS_PER_SECOND


def sleep(seconds: float) -> None:
    """Waits like `time.sleep`, but in short steps, so that signals are handled promptly."""
    for timeout in short_timeouts(seconds):
        time.sleep(timeout)
