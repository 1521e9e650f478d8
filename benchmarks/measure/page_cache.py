"""Keeps files in the page cache during a measurement.

Some virtual machines drop every file page that was idle for half a minute, although memory is free. A large shard is
then measured as if it did not fit into memory.
"""

import contextlib
import ctypes
import mmap
import os
from collections.abc import Iterator
from pathlib import Path

from raftcache.storage.lmdb.verify_checkpoint import load_into_page_cache


@contextlib.contextmanager
def resident(paths: list[Path]) -> Iterator[bool]:
    """Loads the present content of the files into the page cache, and locks it there until the block ends.

    Yields whether all of it is locked, which takes enough `ulimit -l` or root.
    """
    libc = ctypes.CDLL(None)
    libc.mmap.restype = ctypes.c_void_p
    with contextlib.ExitStack() as stack:
        locked = True
        for path in paths:
            descriptor = stack.enter_context(path.open("rb")).fileno()
            size = ctypes.c_size_t(os.fstat(descriptor).st_size)
            load_into_page_cache(str(path), size.value)
            address = ctypes.c_void_p(
                libc.mmap(None, size, mmap.PROT_READ, mmap.MAP_SHARED, descriptor, ctypes.c_long(0))
            )
            stack.callback(libc.munmap, address, size)
            libc.madvise(address, size, mmap.MADV_RANDOM)
            locked &= libc.mlock(address, size) == 0
        yield locked
