"""The child process that verifies one commit of an LMDB file.

Its arguments are the file and the commit's meta page in hexadecimal. Its verdict is one line on its channel: `INTACT`,
or `DAMAGED` and a description. Its imports stay few, so that it starts quickly.
"""

import os
import sys
from contextlib import closing, suppress

from raftcache.errors import Corruption
from raftcache.statemachine.verification import require_intact
from raftcache.storage.fs.child_process import open_channel
from raftcache.storage.lmdb.pages import CommitReader

INTACT = b"intact\n"
DAMAGED = b"damaged: "
REQUEST_BYTES = 128 << 10
"""The size of one readahead request. With its default settings, Linux may cut a larger request short."""
IN_FLIGHT_BYTES = 2 << 20
"""The most bytes that are requested from the disk at once. It bounds how long a log sync waits for these reads."""


def verdict_on(path: str, root: bytes) -> bytes:
    """Verifies the LMDB commit whose meta page is `root`, in the file at `path`. Returns `INTACT`, or `DAMAGED`
    followed by a description.
    """
    try:
        with closing(CommitReader(path, root)) as reader:
            size = reader.meta.page_count * reader.meta.page_bytes
            if 2 * size <= os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE"):
                load_into_page_cache(path, size)
            require_intact(reader)
    except Corruption as damage:
        return DAMAGED + damage.message.encode(errors="replace") + b"\n"
    return INTACT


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


if __name__ == "__main__":
    with open_channel() as channel:
        channel.write(verdict_on(sys.argv[1], bytes.fromhex(sys.argv[2])))
