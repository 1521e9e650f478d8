"""The child process that verifies one commit of an LMDB file.

    python -m raftcache.storage.lmdb.verify_checkpoint FILE ROOT

ROOT is the commit's meta page in hexadecimal. The output describes the commit's damage, and is empty if it is intact.
An exit status other than 0 says nothing about the file.

A large state needs a process, because a verifying thread slowed the event loop 3.7 times. The process is started by
exec and never by fork, because the node has LMDB environments open. Its imports stay few, so that it starts quickly.
"""

import os
import select
import sys
import threading
from contextlib import closing, suppress

from raftcache.errors import Corruption
from raftcache.statemachine.verification import require_intact
from raftcache.storage.lmdb.pages import CommitReader

NICE = 10
"""The nice value of the verifier. The node's event loop comes first, but a busy host does not starve the check."""
REQUEST_BYTES = 128 << 10
"""The size of one request to read ahead. With its default settings, Linux may ignore the rest of a larger one."""
IN_FLIGHT_BYTES = 2 << 20
"""The most bytes that are requested from the disk at once, so that a sync of the log does not queue behind more."""


def main(arguments: list[str]) -> None:
    """Verifies the commit that the command line `arguments` name, and prints its damage if it has any."""
    if len(arguments) != 2:
        sys.exit(__doc__)
    os.nice(NICE)
    try:
        with closing(CommitReader(arguments[0], bytes.fromhex(arguments[1]))) as reader:
            size = reader.meta.page_count * reader.meta.page_bytes
            if 2 * size <= os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE"):
                load_into_page_cache(arguments[0], size)
            require_intact(reader)
    except Corruption as damage:
        sys.stdout.write(damage.message)


def load_into_page_cache(path: str, size: int) -> None:
    """Reads the first `size` bytes of the file at `path` into the page cache, from front to back, and ignores errors.

    Verification visits the pages in the order of their keys. After random writes that is a random order in the file,
    and after a power cut each page would then be a request of its own to the disk.
    """
    with suppress(OSError), open(path, "rb", buffering=0) as file:
        # The kernel's own read-ahead would make large folios, which double the cost of LMDB's later writes.
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_RANDOM)
        for offset in range(0, size, REQUEST_BYTES):
            os.posix_fadvise(file.fileno(), offset, REQUEST_BYTES, os.POSIX_FADV_WILLNEED)
            if offset >= IN_FLIGHT_BYTES:
                os.pread(file.fileno(), 1, offset - IN_FLIGHT_BYTES)


def _exit_with_parent() -> None:
    """Blocks until nobody reads the standard output any more, as after the node was killed, and then ends the
    process.
    """
    poll = select.poll()
    poll.register(sys.stdout.fileno(), select.POLLERR)
    poll.poll()
    os._exit(1)


if __name__ == "__main__":
    threading.Thread(target=_exit_with_parent, daemon=True).start()
    main(sys.argv[1:])
