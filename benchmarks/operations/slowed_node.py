"""A node whose disk can be slowed down: after `SLOW` each fdatasync takes a hundred times its median so far, until `SOUND`."""

import os
import signal
import statistics
import time
from collections import deque
from unittest import mock

from raftcache import cli

SLOW, SOUND = signal.SIGRTMIN, signal.SIGRTMAX
"""The signals that slow the disk down and restore it. SIGUSR1 and SIGUSR2 would not do, because a node ignores them."""
FACTOR = 100
DELAY_VARIABLE = "SLOWED_NODE_DELAY_MS"
"""The environment variable that sets a fixed delay in milliseconds, instead of a multiple of the median."""


def main() -> None:
    fdatasync, delay_seconds = os.fdatasync, 0.0
    took: deque[float] = deque(maxlen=1000)

    def slowed(descriptor: int) -> None:
        began = time.perf_counter()
        fdatasync(descriptor)
        if delay_seconds:
            time.sleep(delay_seconds)
        else:
            took.append(time.perf_counter() - began)

    def switch(number: int, _: object) -> None:
        nonlocal delay_seconds
        wanted = float(os.environ.get(DELAY_VARIABLE, "0")) / 1000 or (FACTOR - 1) * statistics.median(took.copy())
        delay_seconds = wanted if number == SLOW else 0.0

    signal.signal(SLOW, switch)
    signal.signal(SOUND, switch)
    with mock.patch.object(os, "fdatasync", slowed):
        cli.main()


if __name__ == "__main__":
    main()
