"""The file lock that lets only one command at a time change a development cluster.

It is a separate module because it needs Unix (`fcntl`), while commands that only read the state files run anywhere.
"""

import contextlib
import fcntl
import time
from collections.abc import Iterator

from raftcache.clock import NS_PER_SECOND, SystemClock
from raftcache.toolkit.dev_state import state_directory
from raftcache.toolkit.exits import CliError, ExitCode
from raftcache.toolkit.output import note

LOCK_SECONDS = 90.0
"""The timeout for getting the lock. A cluster starts sooner, so a command that holds it longer is probably stuck."""
LOCK_POLL_SECONDS = 0.05


@contextlib.contextmanager
def locked(tag: str) -> Iterator[None]:
    """Holds the lock of the cluster `tag` while the block runs. Raises: `CliError` after waiting `LOCK_SECONDS`."""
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
                        f"another `raftcache dev` has been changing cluster {tag!r} for {LOCK_SECONDS:.0f} s",
                        code=ExitCode.UNAVAILABLE,
                        hint="find it with `ps`, stop it, and try again",
                    ) from None
                if not told:
                    note(f"waiting for another `raftcache dev` that is changing cluster {tag!r}")
                    told = True
                time.sleep(LOCK_POLL_SECONDS)
        yield
