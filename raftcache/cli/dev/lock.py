"""One command at a time changes a development cluster.

A module of its own, because it needs Unix (`fcntl`): commands that only look which clusters there are run anywhere.
"""

import contextlib
import fcntl
import time
from collections.abc import Iterator

from raftcache.cli.toolkit.dev_state import state_directory
from raftcache.cli.toolkit.exits import CliError, ExitCode
from raftcache.cli.toolkit.output import note
from raftcache.clock import NS_PER_SECOND, SystemClock

LOCK_SECONDS = 90.0
"""Longer than a start takes; whoever waits for this long waits for something that hangs."""
LOCK_POLL_SECONDS = 0.05


@contextlib.contextmanager
def locked(tag: str) -> Iterator[None]:
    """Holds the lock of a tag. Raises: `CliError` where another command keeps it."""
    directory = state_directory()
    directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    clock = SystemClock()
    give_up_ns = clock.monotonic_ns() + int(LOCK_SECONDS * NS_PER_SECOND)
    told = False
    with (directory / f"{tag}.lock").open("w") as file:
        while True:
            try:
                fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
                break
            except BlockingIOError:
                if clock.monotonic_ns() > give_up_ns:
                    raise CliError(
                        f"another `raftcache dev` has been at work on cluster {tag!r} for {LOCK_SECONDS:.0f} s",
                        code=ExitCode.UNAVAILABLE,
                        hint="find it with `ps`, end it, and try again",
                    ) from None
                if not told:
                    note(f"waiting for another `raftcache dev` that is at work on cluster {tag!r}")
                    told = True
                time.sleep(LOCK_POLL_SECONDS)
        yield
