"""Reads a retained commit of a replica's database as a snapshot or as a backup stream, without a copy on disk.

Rules of this file:
- The commit is verified while it is read, and the stream of a damaged one never reaches its end. A stream that
  has met a damaged record can continue once that is repaired.
- The database reuses no page that is replaced while a stream is open. `shard/state/write_pacer.py` bounds that.
- Closing a stream never waits for the disk.
- A commit always gives the same bytes, so a reader can continue at an earlier offset. Unless those bytes are still in
  memory, that takes another pass over the commit up to there.
"""

from collections import deque
from collections.abc import Callable
from contextlib import suppress

from raftcache.errors import RaftCacheError, RecordDamaged, Unavailable
from raftcache.storage.fs.background import POLL_MS
from raftcache.storage.fs.mirrored import seal
from raftcache.storage.state.engine import RetainedCommit
from raftcache.storage.state.manifest import Checkpoint
from raftcache.storage.state.snapshot_file import HEADER_LENGTH

STUCK_MS = 30_000
"""After this time without a byte from the disk, a stream fails. A snapshot's receiver waits no longer either."""
RECENT_BYTES_MAX = 16 << 20
"""How many of the last bytes of a snapshot stay in memory. A broken connection loses fewer in its socket buffers."""
UNVERIFIED_BYTES_MAX = 20 << 20
"""How far the pages of a snapshot may be ahead of its verification: two batches of a scan, and the largest record."""
PIECES_PER_STEP = 8
"""The most pieces that one call of `SnapshotReader.skip_some` reads."""


class CommitStream:
    """Holds one reference to a retained commit, and tracks how much of it was read."""

    def __init__(self, retained: RetainedCommit, checkpoint: Checkpoint | None, unflushed: bytes = b"") -> None:
        """`checkpoint` is the state that a snapshot must hold, or None for a backup."""
        self.state_bytes = retained.copy_bytes()
        """The size of the commit's pages."""
        self.read_bytes = 0
        """About how many of `state_bytes` were read so far."""
        self.is_complete = False
        """Whether the whole commit was read, and is intact."""
        self.error: RaftCacheError | None = None
        """Why the stream cannot be completed, or None. `Corruption` means that the database is damaged."""
        self.is_open = True
        self.retained = retained
        self._expected = checkpoint
        self._unflushed = unflushed
        self._export = retained.export(0 if checkpoint is None else None, unflushed)

    def close(self, reason: str = "the replica's state was closed or replaced") -> None:
        """Releases the commit, on the event loop. Further reads from the commit fail with `reason`."""
        if self.is_open:
            self.is_open = False
            if not self.is_complete:
                self._fail(Unavailable(reason))
            self._export.close()
            self.retained.release()

    @property
    def damaged_key(self) -> bytes | None:
        """The record key at which the open stream has stopped until `on_repaired` is called, or None."""
        return self.error.record_key if self.is_open and isinstance(self.error, RecordDamaged) else None

    def on_repaired(self) -> None:
        """Lets a stream with a `damaged_key` continue."""
        if self.damaged_key is not None:
            self.error = None
            self._rewind()

    def _rewind(self) -> None:
        """Restarts the export, so that the next read does not deliver what was read before a repair."""
        raise NotImplementedError

    def _restart(self, backup_offset: int | None) -> None:
        """Begins another pass over the commit. Raises: `RaftCacheError` if that is no longer retained."""
        if not self.is_open:
            raise self.error or Unavailable("the state is no longer retained")
        self._export.close()
        self._export, self.is_complete = self.retained.export(backup_offset, self._unflushed), False

    def _fail(self, error: RaftCacheError) -> None:
        """Keeps only the first error: after `close`, a reading thread may take overwritten pages for damage."""
        self.error = self.error or error

    def _read(self, timeout_ms: int) -> bytes:
        """Returns the next bytes, or none if they are not ready or the stream is complete. Raises: `error`."""
        data = b""
        if self.error is None and not self.is_complete:
            try:
                piece = self._export.read(timeout_ms)
                if piece.verified is not None and self._expected is not None:
                    self._expected.check_same_state(piece.verified)
                data, self.is_complete = piece.data, piece.is_last
                self.read_bytes += piece.read_bytes
            except RaftCacheError as error:
                self._fail(error)
            except OSError as error:
                self._fail(Unavailable(f"the state cannot be read: {error}"))
        if self.error is not None:
            raise self.error
        return data


class SnapshotReader(CommitStream):
    """Reads a checkpoint as the chunks of a snapshot. Reading blocks, so one thread at a time does it."""

    def __init__(self, retained: RetainedCommit, checkpoint: Checkpoint) -> None:
        super().__init__(retained, checkpoint)
        header = seal(checkpoint)
        self._header = self._unsent_header = HEADER_LENGTH.pack(len(header)) + header
        self.checkpoint = checkpoint
        self.meta = checkpoint.meta
        self.whole_size = len(self._header) + self.state_bytes
        """The bytes of the whole snapshot, including its header."""
        self.size = self.whole_size
        """The bytes of the present transfer, which are fewer after a `seek`."""
        self.offset = 0
        """The offset in the file at which the next chunk begins."""
        self.is_suspended = False
        """Whether the transfer was interrupted, and waits for its receiver to return."""
        self._sent_bytes = 0
        """The most bytes of the file that a receiver can have intact."""
        self._exported_bytes = 0
        """How many bytes of the file the present pass over the commit has delivered."""
        self._recent: deque[bytes] = deque()
        """The last pieces before `_exported_bytes`."""
        self._recent_bytes = 0

    def chunk(self) -> bytes:
        """Returns the header, then the pieces of the file, and no bytes at the end. Raises: `error`."""
        header, self._unsent_header = self._unsent_header, b""
        if header:
            return header
        assert not self.is_skipping, f"byte {self.offset} is wanted after {self._exported_bytes}"
        data = self._recent_at(self.offset) or self._remember(self.read_file())
        self.offset += len(data)
        self._sent_bytes = max(self._sent_bytes, self.offset)
        return data

    def suspend(self) -> None:
        """Notes that the transfer was interrupted. `seek` continues it."""
        self.is_suspended = True

    def seek(self, offset: int) -> bool:
        """Begins a new series of chunks, with the header and the file from `offset` on, or from an earlier offset after
        a repair. Call `skip_some` while the reader `is_skipping`, and only then `chunk`.

        Returns False if the transfer cannot be resumed: either the receiver has no usable bytes, or the next ones are
        not in memory and the commit is no longer retained.
        """
        offset = min(offset, self._sent_bytes)
        is_forgotten = offset < self._exported_bytes - self._recent_bytes
        if offset <= 0 or (is_forgotten and not self.is_open):
            return False
        if is_forgotten:
            self._export_again()
        self.offset, self.size, self.is_suspended = offset, self.whole_size - offset, False
        self._unsent_header = self._header
        return True

    def _rewind(self) -> None:
        self._sent_bytes = min(self._sent_bytes, self._exported_bytes - UNVERIFIED_BYTES_MAX)
        self._export_again()

    def _export_again(self) -> None:
        self._restart(None)
        self._recent.clear()
        self.read_bytes = self._exported_bytes = self._recent_bytes = 0

    @property
    def is_skipping(self) -> bool:
        """Whether bytes that the receiver already has must be read before the next chunk."""
        return self._exported_bytes < self.offset and not self.is_complete

    def skip_some(self) -> None:
        """Reads past some bytes that the receiver already has. It blocks for a fraction of a second, and sets `error`
        instead of raising it.
        """
        with suppress(RaftCacheError):
            for _ in range(PIECES_PER_STEP):
                if self.is_skipping:
                    self._remember(self._read(POLL_MS))

    def _remember(self, piece: bytes) -> bytes:
        if piece:
            self._recent.append(piece)
            self._exported_bytes += len(piece)
            self._recent_bytes += len(piece)
            while self._recent_bytes - len(self._recent[0]) > RECENT_BYTES_MAX:
                self._recent_bytes -= len(self._recent.popleft())
        return piece

    def _recent_at(self, offset: int) -> bytes:
        """Returns the rest of the remembered piece that contains `offset`, or no bytes if that was not read yet."""
        begin = self._exported_bytes
        if offset < begin:
            for piece in reversed(self._recent):
                begin -= len(piece)
                if begin <= offset:
                    return piece[offset - begin :]
        return b""

    def read_file(self, check: Callable[[], None] = lambda: None) -> bytes:
        """Like `chunk`, but without the header. It calls `check` while it waits, which may raise to stop it."""
        for _ in range(STUCK_MS // POLL_MS):
            check()
            if (data := self._read(POLL_MS)) or self.is_complete:
                return data
        self.error = Unavailable("the disk is stuck, or too slow")
        raise self.error


class BackupReader(CommitStream):
    """Reads a commit as a backup stream, on the event loop and without waiting."""

    def __init__(self, retained: RetainedCommit, unflushed: bytes) -> None:
        super().__init__(retained, None, unflushed)
        self._offset = 0
        """The offset of the next byte that the export delivers."""
        self._last = b""
        """The bytes before `_offset`, which a client asks for again if their response was lost."""

    def read(self, offset: int) -> bytes:
        """Returns the bytes at `offset`, or none if they are not ready yet. An unexpected offset costs a pass over the
        commit up to there. Raises: `RaftCacheError`.
        """
        if self._last and offset == self._offset - len(self._last):
            return self._last
        if offset != self._offset:
            self._restart(offset)
            self._offset, self._last = offset, b""
        self._last = self._read(0)
        self._offset = offset + len(self._last)
        return self._last

    def _rewind(self) -> None:
        self._restart(self._offset)
