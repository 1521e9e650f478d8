"""Reads what the child process `export_commit` makes of a commit.

The child does all reading, so cold pages, damaged pages and a disk that hangs affect neither the event loop nor the GIL.
"""

import os
import threading

from raftcache.storage.fs.child_process import ChildProcess
from raftcache.storage.fs.mirrored import unseal
from raftcache.storage.lmdb import export_commit
from raftcache.storage.lmdb.export_commit import DAMAGED, FRAME, INTACT
from raftcache.storage.lmdb.pages import MetaPage, decode_damage
from raftcache.storage.state.engine import ExportPiece
from raftcache.storage.state.manifest import Checkpoint

READ_BYTES = 256 << 10
"""About the most bytes in one piece. Sending them takes the event loop a few tenths of a millisecond."""
PLAIN_BYTES = 1 << 20
"""About the most bytes of the commit in one piece. A client with a rate limit pauses for them, and must not seem stalled."""


class LmdbExport:
    """The `CommitExport` of production. Its child process starts at the first `read`."""

    def __init__(self, path: str, root: bytes, backup_offset: int | None, unflushed: bytes) -> None:
        self._path = path
        self._root = root
        self._backup_offset = backup_offset
        self._unflushed = unflushed
        self._child: ChildProcess | None = None
        self._frames = bytearray()
        self._closed = False
        self._lock = threading.Lock()
        """Keeps the child's pipe from being closed while it is read."""

    def read(self, timeout_ms: int) -> ExportPiece:
        with self._lock:
            if not self._closed and not self._has_frame():
                self._receive(timeout_ms)
        piece, parts = ExportPiece(), []
        while self._has_frame() and piece.read_bytes < PLAIN_BYTES:
            kind, size, read_bytes = FRAME.unpack_from(self._frames)
            end = FRAME.size + size
            data = bytes(self._frames[FRAME.size : end])
            del self._frames[:end]
            piece.read_bytes += read_bytes
            if kind == DAMAGED:
                raise decode_damage(data, prefix=f"{self._path} is damaged: ")
            if kind == INTACT:
                piece.is_last, piece.verified = True, unseal(data, Checkpoint) if data else None
            else:
                parts.append(data)
        piece.data = b"".join(parts)
        return piece

    def _has_frame(self) -> bool:
        buffered = len(self._frames) - FRAME.size
        return buffered >= 0 and buffered >= int(FRAME.unpack_from(self._frames)[1])

    def _receive(self, timeout_ms: int) -> None:
        """Appends the next bytes to `_frames`. A caller that may wait needs no child process for a small commit."""
        if self._child is None:
            if timeout_ms and MetaPage(self._root).is_small:
                export_commit.export(self._path, self._root, self._backup_offset, self._frames.extend, self._unflushed)
                return
            offset = "" if self._backup_offset is None else str(self._backup_offset)
            arguments = self._path, self._root.hex(), offset
            with open(os.memfd_create("unflushed"), "w+b") as stdin:
                stdin.write(self._unflushed)
                stdin.seek(0)
                # Writes may wait for the export, so it must not yield the CPU to them.
                self._child = ChildProcess(export_commit.__name__, *arguments, nice=0, stdin=stdin.fileno())
        self._frames += self._child.read(READ_BYTES, timeout_ms=timeout_ms)

    def close(self) -> None:
        self._closed = True
        # A process that waits for the disk may not die at once.
        threading.Thread(target=self._end_child, name="end of an export", daemon=True).start()

    def _end_child(self) -> None:
        with self._lock:
            child, self._child = self._child, None
        if child is not None:
            child.close()
