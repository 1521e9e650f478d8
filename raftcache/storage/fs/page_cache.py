"""Asks the operating system which parts of a file are in the page cache, and loads the others.

It asks by `mincore`, on a mapping that is never read. A read with `RWF_NOWAIT` would need no mapping, but several file
systems refuse it, and it starts to read a missing page, so that the reads in flight could not be limited.
"""

import ctypes
import mmap
import os
import resource
import weakref

from raftcache.storage.fs.small_files import RESOURCE_ERRNOS

REQUEST_BYTES = 128 << 10
"""The size of one readahead request. With its default settings, Linux may cut a larger request short."""

# `PyDLL` keeps the interpreter lock. These calls do not block, and a thread would have to wait to get the lock back.
_libc = ctypes.PyDLL(None, use_errno=True)
_libc.mmap.argtypes = ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int, ctypes.c_int, ctypes.c_int, ctypes.c_long
_libc.mmap.restype = ctypes.c_ssize_t
_libc.munmap.argtypes = ctypes.c_void_p, ctypes.c_size_t
_libc.mincore.argtypes = ctypes.c_void_p, ctypes.c_size_t, ctypes.c_void_p


def major_faults() -> int:
    """Returns how often the calling thread has waited for the disk in a page fault."""
    return resource.getrusage(resource.RUSAGE_THREAD).ru_majflt


class CachedFile:
    """The `PrefetchedFile` of production. It closes with its last reference, which a thread may hold."""

    def __init__(self, path: str, size_max: int) -> None:
        """Opens the file at `path`, of which only the first `size_max` bytes may be asked for. Raises: `OSError`."""
        self.path = path
        self.size_max = size_max
        self.failure = ""
        """Why a part of the file could not be loaded, or "". A page fault there would end the process."""
        self.descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
        weakref.finalize(self, os.close, self.descriptor).atexit = False
        os.posix_fadvise(self.descriptor, 0, 0, os.POSIX_FADV_RANDOM)
        self._address: int = _libc.mmap(None, size_max, mmap.PROT_READ, mmap.MAP_SHARED, self.descriptor, 0)
        if self._address == -1:
            raise OSError(ctypes.get_errno(), f"{path} cannot be mapped")
        weakref.finalize(self, _libc.munmap, self._address, size_max).atexit = False

    def is_cached(self, offset: int, size: int) -> bool:
        """Returns whether `size` bytes at `offset` are in the page cache, and True if the system does not tell."""
        before = offset % mmap.PAGESIZE
        resident = (ctypes.c_char * -(-(before + size) // mmap.PAGESIZE))()
        return _libc.mincore(self._address + offset - before, before + size, resident) != 0 or 0 not in resident.raw

    def start_read(self, offset: int, size: int) -> None:
        for at in range(offset, offset + size, REQUEST_BYTES):
            os.posix_fadvise(self.descriptor, at, min(REQUEST_BYTES, offset + size - at), os.POSIX_FADV_WILLNEED)

    def finish_read(self, offset: int, size: int) -> None:
        try:
            # A read stops short of a bad sector, and only the next one reports it.
            while size and not self.is_cached(offset, size):
                if not (count := len(os.pread(self.descriptor, size, offset))):
                    self.failure = f"the file ends before byte {offset}"
                    return
                offset, size = offset + count, size - count
        except OSError as error:
            if error.errno not in RESOURCE_ERRNOS:
                self.failure = f"byte {offset} of the file cannot be read: {error.strerror}"
