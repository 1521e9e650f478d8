"""The child process that verifies one commit of an LMDB file.

Its arguments are the file, the commit's meta page and the record key to start at, both in hexadecimal, the bytes of page
cache that it may fill, and 1 if the parent builds indexes. It sends a line for each `VerifierStep`, and keeps nothing of
them. Its last line is its verdict: `INTACT`, or `DAMAGED` and a description. Its imports stay few, so that it starts quickly.
"""

import os
import sys
from collections.abc import Callable
from contextlib import closing, suppress

from raftcache.errors import Corruption
from raftcache.formats.struct_format import JsonFormat
from raftcache.statemachine.tables.state_indexes import VerifiedPart
from raftcache.statemachine.verification import require_intact
from raftcache.storage.fs.child_process import open_channel
from raftcache.storage.fs.page_cache import REQUEST_BYTES
from raftcache.storage.fs.prefetch import BYTES_IN_FLIGHT_MAX
from raftcache.storage.lmdb.pages import CommitReader, encode_damage

INTACT = b"intact\n"
DAMAGED = b"damaged: "
VerifierStep = int | VerifiedPart
"""The percentage of the file that is preloaded into the page cache, or the next intact part of the state."""
STEP: JsonFormat[VerifierStep] = JsonFormat(
    "a step of a verification", VerifierStep, ChildProcessError, sort_keys=False
)


def verdict_on(
    path: str,
    root: bytes,
    on_step: Callable[[VerifierStep], None],
    *,
    start: bytes,
    cache_bytes: int,
    builds_indexes: bool,
) -> bytes:
    """Verifies the LMDB commit whose meta page is `root`, in the file at `path`, and returns the verdict."""
    try:
        with closing(CommitReader(path, root)) as reader:
            if reader.meta.file_bytes <= cache_bytes:
                load_into_page_cache(path, reader.meta.file_bytes, on_step)
            require_intact(reader, on_step, start=start, builds_indexes=builds_indexes)
    except Corruption as damage:
        return DAMAGED + encode_damage(damage) + b"\n"
    return INTACT


def load_into_page_cache(path: str, size: int, on_percent: Callable[[int], None] | None = None) -> None:
    """Reads the first `size` bytes of the file at `path` into the page cache, from front to back, and ignores errors.

    Verification visits the pages in the order of their keys. After random writes that is a random order in the file,
    and after a power cut each page would then be a request of its own to the disk.
    """
    with suppress(OSError), open(path, "rb", buffering=0) as file:
        # The kernel's own read-ahead would make large folios, which double the cost of LMDB's later writes.
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_RANDOM)
        for offset in range(0, size, REQUEST_BYTES):
            os.posix_fadvise(file.fileno(), offset, REQUEST_BYTES, os.POSIX_FADV_WILLNEED)
            if offset >= BYTES_IN_FLIGHT_MAX:
                os.pread(file.fileno(), 1, offset - BYTES_IN_FLIGHT_MAX)
            if on_percent is not None and (percent := 100 * offset // size) > 100 * (offset - REQUEST_BYTES) // size:
                on_percent(percent)


if __name__ == "__main__":
    with open_channel() as channel:

        def send(step: VerifierStep) -> None:
            channel.write(STEP.encode(step) + b"\n")
            channel.flush()

        path, root, start, cache_bytes, builds_indexes = sys.argv[1:]
        channel.write(
            verdict_on(
                path,
                bytes.fromhex(root),
                send,
                start=bytes.fromhex(start),
                cache_bytes=int(cache_bytes),
                builds_indexes=builds_indexes == "1",
            )
        )
