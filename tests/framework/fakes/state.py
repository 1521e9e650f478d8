"""The simulated parts of a `StateStore`: a copy-on-write storage engine on a `Disk`, and its verifier.

The engine serves from records in memory, and writes each commit to pages of a file, without a sync:

    page 0      the root of the last commit, which is its number and the extent of its branch
    branch      the extent of each leaf
    leaf        a few records, in no order

An *extent* is a run of pages with the checksum of its content, so the verifier finds any damage and any stale page. As in
LMDB, a leaf whose records can still be told apart is read as it is, and only their own checksums reveal the damage.

Rules of this file:
- As in LMDB, a commit writes changed leaves to new pages, and a replaced page is reused only when no older commit is
  retained. Unlike LMDB, the engine reuses it at the very next commit, so a commit that is not retained does harm at
  once.
- A commit costs time for its changed leaves and one branch, because every in-process test runs this code.
- Manifests, snapshot files and all syncs are production code, on a disk that loses and tears what was not synced.

`btree` has another layout of the file, whose sizes are those of LMDB.

Caveat: reads never touch the file. Damage under a running replica shows only when the file is verified or copied,
except for `PagedEngine.lose_write` and `PagedEngine.flip_bit`. A leaf that is damaged when the database is opened is served as it is, as by LMDB.
"""

import marshal
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import closing
from dataclasses import dataclass, field
from random import Random
from struct import Struct
from typing import Any
from zlib import crc32

from raftcache.errors import Corruption, Unavailable
from raftcache.statemachine.model.layout import TABLE_EXPIRY, TABLE_TREE
from raftcache.statemachine.model.records import Records
from raftcache.statemachine.tables.state_indexes import StateIndexes
from raftcache.statemachine.verification import require_intact, verify_without_keys
from raftcache.storage.backup.stream import pack
from raftcache.storage.fs.background import BackgroundRunner, BackgroundTask, Post
from raftcache.storage.fs.disk import Disk, DiskFile
from raftcache.storage.state.engine import ExportPiece, FileWrite, RecordPage, StateLost
from raftcache.storage.state.manifest import DATA_FILE, Checkpoint
from raftcache.storage.state.snapshot_file import SYNC_EVERY_BYTES
from raftcache.storage.state.state_copies import StateConfig
from raftcache.storage.state.store import StateStore
from raftcache.storage.state.verification_pass import VerificationPass
from tests.framework.fakes.background import InlineBackground
from tests.framework.fakes.disk import SimulatedFile
from tests.framework.fakes.page_cache import CachedRecords, SimulatedPageCache
from tests.framework.fakes.records import MemoryRecords

FORMAT = "simulated pages"
PAGE_BYTES = 512
"""The size of a page. It is one sector, which the disk writes whole or not at all."""
LEAF_RECORDS = 8
LEAF_BYTES = 16_000
"""A leaf with this many records or bytes takes no more keys."""

Extent = tuple[int, int, int]
"""The first page of a leaf or branch, the size of its content in bytes, and the CRC of that content."""
Leaf = dict[bytes, bytes]

ROOT = Struct("<QQQI")
"""The root of a commit: the commit's number, and the extent of its branch."""
_MARSHAL_VERSION = 2
"""The last format of `marshal` whose bytes do not depend on reference counts."""


@dataclass(slots=True, frozen=True)
class EngineProfile:
    """When a simulated engine asks for the rare steps that LMDB needs only for large or many databases."""

    verifies_quickly: bool = True
    """Whether a checkpoint is verified at once when it is opened, and not in the background."""
    waste_bytes_min: int = 1 << 60
    """The unused bytes in the file from which the database asks to be replaced by a compact copy."""
    waste_per_live_byte: int = 0
    """By how much each live byte raises `waste_bytes_min`."""
    map_bytes_min: int = 1 << 60
    """The smallest size limit of the file. The database asks to grow when it has filled half of its limit."""
    closes_when_idle: bool = False
    """Whether the database asks for a checkpoint, so that it could be closed, whenever it has a newer commit."""
    has_spare_memory: bool = True
    """Whether a snapshot can be indexed while the state that it replaces is still open."""
    sync_every_bytes: int = SYNC_EVERY_BYTES
    """The bytes of an arriving snapshot between two syncs."""
    database: "type[PagedDatabase]" = field(default_factory=lambda: PagedDatabase)
    """The class that lays out the records in the file."""


def simulated_state_store(
    directory: str,
    *,
    disk: Disk,
    post: Post,
    free_bytes_min: int = 0,
    profile: EngineProfile | None = None,
    engine: "PagedEngine | None" = None,
    background: BackgroundRunner | None = None,
    page_cache: SimulatedPageCache | None = None,
) -> StateStore:
    """Returns a `StateStore` for one replica that uses neither LMDB nor threads.

    By default its background work is done at once, and the continuations come through `post`, in order. Pass
    either a `profile` for a plain engine, or an `engine`.
    """
    engine = engine or PagedEngine(disk, profile or EngineProfile())
    engine.page_cache = page_cache
    return StateStore(
        directory,
        disk=disk,
        live=engine,
        verifier=PagedVerifier(disk, quick=engine.profile.verifies_quickly, database=engine.profile.database),
        background=background or InlineBackground(post),
        post=post,
        config=StateConfig(
            copy_bytes_per_second=0,
            free_bytes_min=free_bytes_min,
            sync_every_bytes=engine.profile.sync_every_bytes,
            has_spare_memory=lambda: engine.profile.has_spare_memory,
        ),
    )


def pages_of(extent: Extent) -> range:
    """Returns the numbers of the pages that `extent` takes."""
    return range(extent[0], extent[0] - (-extent[1] // PAGE_BYTES))


def extents_of(file: DiskFile, root: bytes) -> list[Extent]:
    """Returns the extents of the commit `root` in `file`: its branch, and then its leaves. Raises: `Corruption`."""
    branch: Extent = ROOT.unpack(root)[1:]
    return [branch, *marshal.loads(read_extent(file, branch))]


def read_commit(
    disk: Disk, path: str, root: bytes | None, database: "type[PagedDatabase]"
) -> tuple[bytes, MemoryRecords]:
    """Returns the root and all records of the commit `root` in the file at `path`, or of its last commit for None.

    Raises: `Corruption` if the commit is damaged or the file is missing; `OSError`.
    """
    if not disk.exists(path):
        raise Corruption("the file is missing")
    with closing(disk.open(path)) as file:
        root = root or file.pread(ROOT.size, 0).ljust(ROOT.size, b"\0")
        return root, MemoryRecords(database.records_of(file, root))


def read_extent(file: DiskFile, extent: Extent) -> bytes:
    """Returns the content of `extent`. Raises: `Corruption` if the file holds something else there; `OSError`."""
    first, size, crc = extent
    content = file.pread(size, first * PAGE_BYTES)
    if not size or len(content) != size or crc32(content) != crc:
        raise Corruption(f"page {first} is damaged, or was overwritten")
    return content


def read_unchecked_leaf(file: DiskFile, extent: Extent) -> Leaf:
    """Returns what the pages of a leaf hold. Of a damaged one, that is its records up to the first that makes no sense."""
    content = file.pread(extent[1], extent[0] * PAGE_BYTES)
    if crc32(content) == extent[2]:
        return marshal.loads(content)  # type: ignore[no-any-return]
    # `marshal` would allocate whatever a damaged size says.
    parts, at = [], 1
    while content[at : at + 1] == b"s" and (end := at + 5 + int.from_bytes(content[at + 1 : at + 5], "little")) < len(
        content
    ):
        parts.append(content[at + 5 : end])
        at = end
    return {key: value for key, value in zip(parts[::2], parts[1::2], strict=False) if key}


def read_leaf(file: DiskFile, extent: Extent) -> Leaf:
    """Returns the records of a leaf, damaged or not. Raises: `Corruption` if its structure is damaged; `OSError`."""
    content = file.pread(extent[1], extent[0] * PAGE_BYTES)
    if content and crc32(content) == extent[2]:
        return marshal.loads(content)  # type: ignore[no-any-return]
    leaf = read_unchecked_leaf(file, extent)
    if len(content) != extent[1] or encode(leaf) != content:
        raise Corruption(f"page {extent[0]} is damaged, or was overwritten")
    return leaf


def _is_full(leaf: Leaf) -> bool:
    """Returns whether a leaf takes no more keys. Each change copies it as a whole, which LMDB never does to large values."""
    return len(leaf) >= LEAF_RECORDS or sum(map(len, leaf.values())) >= LEAF_BYTES


def encode(value: Any) -> bytes:
    """Returns the content of a leaf or a branch as bytes."""
    return marshal.dumps(value, _MARSHAL_VERSION)


class PagedVerifier:
    """The `StateVerifier` for the files of a `PagedEngine`. It runs in the calling thread."""

    def __init__(self, disk: Disk, *, quick: bool = True, database: "type[PagedDatabase] | None" = None) -> None:
        self._database = database or PagedDatabase
        self._disk = disk
        self._quick = quick

    def is_quick(self, root: bytes) -> bool:
        return self._quick

    def verify(
        self, path: str, root: bytes | None, task: BackgroundTask, progress: VerificationPass | None = None
    ) -> Checkpoint:
        task.check()
        progress = progress or VerificationPass()
        try:
            root, records = read_commit(self._disk, path, root, self._database)
        except OSError as error:
            raise Unavailable(f"{path} could not be verified: {error}") from error
        require_intact(records, progress.add, start=progress.next_key, builds_indexes=progress.indexes is not None)
        return Checkpoint.of(records, format=FORMAT, root=root)

    def verify_without_keys(self, path: str, root: bytes, task: BackgroundTask, indexes: StateIndexes) -> Checkpoint:
        task.check()
        if not self._disk.exists(path):
            raise Corruption("the file is missing")
        try:
            with closing(self._disk.open(path)) as file:
                records = MemoryRecords(self._database.unchecked_records_of(file, root))
        except OSError as error:
            raise Unavailable(f"{path} could not be verified: {error}") from error
        verify_without_keys(records, indexes.add)
        return Checkpoint.of(records, format=FORMAT, root=root)

    def hash_free_list(self, path: str, root: bytes) -> str:
        return "none"  # The engine finds its free pages by reading the branch.

    def open_editor(self, path: str, root: bytes | None) -> "PagedEditor":
        return PagedEditor(self._disk, path, root, self._database)


class PagedEditor:
    """A `CommitEditor` to which the whole commit is one page. It can replace a record by one of the same size."""

    def __init__(self, disk: Disk, path: str, root: bytes | None, database: "type[PagedDatabase]") -> None:
        self._root, self.records = read_commit(disk, path, root, database)
        self._file = disk.open(path)

    def pages(self, lo: bytes, hi: bytes) -> Iterator[RecordPage]:
        yield RecordPage(0, lo, hi, self.records.keys(lo, hi, 1 << 30))

    def rewrite(self, pages: list[RecordPage], added: dict[bytes, bytes], removed: set[bytes]) -> list[FileWrite]:
        new_keys = sorted(key for key in added if self.records.get(key) is None)
        if len(new_keys) != len(removed):
            raise Corruption("a page has lost or gained keys")
        names = dict(zip(sorted(removed), new_keys, strict=True)) | {key: key for key in added}
        writes = []
        for extent in extents_of(self._file, self._root)[1:] if added else ():
            old = read_leaf(self._file, extent)
            new = encode({names.get(key, key): added.get(names.get(key), value) for key, value in old.items()})
            if len(new) != extent[1]:
                raise Corruption(f"the repaired records do not fit into page {extent[0]}")
            if new != encode(old):
                writes.append((extent[0] * PAGE_BYTES, new))
        return writes

    def close(self) -> None:
        self._file.close()


class PagedEngine:
    """A `StateEngine` that serves from memory, and commits by copy-on-write to a file on a `Disk`."""

    format = FORMAT

    def __init__(self, disk: Disk, profile: EngineProfile) -> None:
        self._disk = disk
        self.profile = profile
        self.page_cache: SimulatedPageCache | None = None
        self._database: PagedDatabase | None = None
        self._map_bytes = 0

    def open(self, directory: str, root: bytes | None) -> Records:
        self.close()
        path = f"{directory}/{DATA_FILE}"
        if root is not None and not self._disk.exists(path):
            raise StateLost(f"{directory} was opened, although its file is missing")
        self._database = database = self.profile.database(path, self._disk.open(path, create=True), self.before_write)
        try:
            if root is not None:
                database.restore(root)
        except Corruption as damage:
            self.close()
            raise StateLost(f"{directory} was opened, although {damage.message}") from damage
        self._map_bytes = max(self.profile.map_bytes_min, 4 * database.file_bytes)
        database.records.cache = self.page_cache
        return database.records

    def before_write(self, path: str, pages: range) -> None:
        """Is called before `pages` of the file at `path` are overwritten or cut off. A subclass may check that."""

    def flush(self) -> None:
        try:
            self._require_open().commit()
        except OSError as error:
            raise StateLost(f"the commit failed: {error}") from error

    def retain_commit(self) -> "PagedRetainedCommit":
        database = self._require_open()
        if not self._disk.exists(database.path):
            raise StateLost(f"{database.path} is missing")
        return PagedRetainedCommit(database)

    def overwrite(self, path: str, writes: list[FileWrite]) -> None:
        with closing(self._disk.open(path)) as file:
            for offset, data in writes:
                file.pwrite(data, offset)
        if self._database is not None and self._database.path == path:
            self._database.reload({offset // PAGE_BYTES for offset, _ in writes})

    def close(self) -> None:
        database, self._database = self._database, None
        if database is not None:
            database.file.close()

    def space(self) -> tuple[int, int]:
        return self._require_open().live_bytes, 0

    def replaced_bytes(self) -> int:
        return self._require_open().replaced_bytes

    def unused_bytes(self) -> int:
        database = self._require_open()
        return database.file_bytes - database.live_bytes

    def repack(self, lo: bytes, hi: bytes, *, records_max: int, bytes_max: int) -> bytes:
        self.flush()
        following = self._require_open().repack(lo, hi, records_max, bytes_max)
        self.flush()
        return following

    def is_fragmented(self) -> bool:
        return self.unused_bytes() >= self.profile.waste_bytes_min + self.profile.waste_per_live_byte * self.space()[0]

    def wants_to_close(self) -> bool:
        return self.profile.closes_when_idle and self._require_open().has_older_retain()

    def growth_bytes_max(self) -> int:
        return 1 << 60

    def needs_to_grow(self) -> bool:
        return 2 * self._require_open().file_bytes > self._map_bytes

    def grow(self) -> None:
        database = self._require_open()
        if not database.has_older_retain():
            self._map_bytes = 4 * database.file_bytes

    def root(self) -> bytes:
        """Returns the root of the last commit."""
        return self._require_open().root

    def reference_count(self) -> int:
        """Returns how often commits are retained, in all."""
        return len(self._require_open().retained_commits)

    def retained_bytes(self) -> int:
        """Returns the bytes of the replaced pages that the next commit cannot reuse."""
        database = self._require_open()
        oldest = database.oldest_retained()
        return PAGE_BYTES * sum(len(pages) for commit, pages in database.replaced if commit > oldest)

    def lose_write(self, draw: Random) -> tuple[int, bytes] | None:
        """Gives readers an earlier version of a random leaf from now on. As in LMDB, later commits build on it.

        Returns the offset of that leaf in the file and its earlier bytes, or None if no leaf has such a version.
        """
        return self._require_open().revert_leaf(draw)

    def committed_records(self) -> Leaf:
        """Returns the records of the last commit, as readers see them."""
        return {key: record for leaf in self._require_open().leaves() for key, record in leaf.items()}

    def flip_bit(self, key: bytes, at: int, *, in_key: bool = False, mask: int = 1) -> FileWrite | None:
        """Flips the `mask` in byte `at` of a committed record or of its key, as readers see it. Returns what the caller must
        write to the file for that, or None if the record is not committed.
        """
        return self._require_open().flip_bit(key, at, in_key=in_key, mask=mask)

    def _require_open(self) -> "PagedDatabase":
        assert self._database is not None, "the database is closed"
        return self._database


class PagedRetainedCommit:
    """A `RetainedCommit` of a `PagedEngine`."""

    def __init__(self, database: "PagedDatabase") -> None:
        self.root = database.root
        self.commit = database.last_commit
        self._database = database
        self._copy_bytes = database.copy_bytes()
        self.retain()

    def retain(self) -> None:
        self._database.retained_commits.append(self)

    def release(self) -> None:
        if self in self._database.retained_commits:
            self._database.retained_commits.remove(self)

    def copy_bytes(self) -> int:
        return self._copy_bytes

    def export(self, backup_offset: int | None, unflushed: bytes) -> "PagedExport":
        return PagedExport(self._database.file, self, backup_offset, unflushed)


class PagedExport:
    """A `CommitExport` in a few pieces. It reads the file again for the last one, so it needs its commit until then.

    It fails with an error that is injected into the disk for the operation "export".
    """

    pieces = 2

    def __init__(
        self, file: DiskFile, commit: PagedRetainedCommit, backup_offset: int | None, unflushed: bytes
    ) -> None:
        self._file, self._commit, self._backup_offset = file, commit, backup_offset
        self._unflushed = unflushed
        self._verified: Checkpoint | None = None
        self._stream = b""
        self._count = 0

    def read(self, timeout_ms: int) -> ExportPiece:
        if isinstance(self._file, SimulatedFile):
            self._file._disk.raise_fault("export", self._file.path)
        self._count += 1
        if self._count in (1, self.pieces):
            contents = self._commit._database.records_of(self._file, self._commit.root)
            if self._count == 1:
                self._begin(MemoryRecords(contents))
        lo, hi = (len(self._stream) * count // self.pieces for count in (self._count - 1, self._count))
        verified = self._verified if self._count == self.pieces else None
        return ExportPiece(
            self._stream[lo:hi], self._commit.copy_bytes() // self.pieces, verified, self._count == self.pieces
        )

    def _begin(self, records: MemoryRecords) -> None:
        if not self._unflushed:
            require_intact(records)
            self._verified = Checkpoint.of(records, format=FORMAT, root=self._commit.root)
        if self._backup_offset is not None:
            self._stream = b"".join(pack(records, self._unflushed))[self._backup_offset :]
        else:
            self._stream = self._commit._database.compact_copy(self._file, self._commit.root)

    def close(self) -> None:
        pass


class PagedDatabase:
    """One open database of a `PagedEngine`: its records in memory, and the pages that hold their last commit."""

    block_pages = 1
    """Space is allocated in multiples of this many pages."""
    extents_of = staticmethod(extents_of)

    def __init__(self, path: str, file: DiskFile, before_write: Callable[[str, range], None]) -> None:
        self.path = path
        self.file = file
        self.records = CachedRecords()
        self.root = b""
        self.last_commit = 0
        self.retained_commits: list[PagedRetainedCommit] = []
        """The retained commits, each as often as it is held."""
        self.live_bytes = self.block_pages * PAGE_BYTES
        """The bytes of the pages that the last commit uses."""
        self.replaced_bytes = 0
        self._before_write = before_write
        self._leaves: list[Leaf] = []
        self._leaf_of: dict[bytes, int] = {}
        self._open_leaf: dict[bool, int] = {}
        """The position in `_leaves` of the leaf that holds each key."""
        self._versions: dict[int, deque[bytes]] = {}
        """The last few contents that were written for each leaf, by its position."""
        self._extents: dict[int, Extent] = {}
        """The extent of each leaf that has records, by its position, and that of the branch under -1."""
        self._taken = bytearray(b"\1" * self.block_pages)
        """One byte for each page of the file, which is 0 if the page may be overwritten."""
        self.replaced: deque[tuple[int, range]] = deque()
        """The pages that are not reusable yet, each with the number of the commit that replaced them."""

    @staticmethod
    def records_of(file: DiskFile, root: bytes) -> Leaf:
        """Returns all records of the commit `root`. Raises: `Corruption`, `OSError`."""
        contents: Leaf = {}
        for extent in extents_of(file, root)[1:]:
            contents |= read_leaf(file, extent)
        return contents

    @staticmethod
    def unchecked_records_of(file: DiskFile, root: bytes) -> Leaf:
        """Like `records_of`, but accepts damaged leaves."""
        leaves = [read_unchecked_leaf(file, extent) for extent in extents_of(file, root)[1:]]
        return {key: value for leaf in leaves for key, value in leaf.items()}

    @staticmethod
    def compact_copy(file: DiskFile, root: bytes) -> bytes:
        """Returns a file that holds only the commit `root`. Raises: `Corruption`, `OSError`."""
        parts, extents, first = [], [], 1
        for extent in extents_of(file, root)[1:]:
            # A repaired leaf keeps its old CRC, because another one might change the size of the branch.
            leaf = encode(read_leaf(file, extent))
            extents.append((first, len(leaf), extent[2]))
            parts.append(leaf.ljust(len(pages_of(extents[-1])) * PAGE_BYTES, b"\0"))
            first = pages_of(extents[-1]).stop
        branch = encode(extents)
        root = ROOT.pack(1, first, len(branch), crc32(branch)).ljust(PAGE_BYTES, b"\0")
        return b"".join([root, *parts, branch])

    @property
    def file_bytes(self) -> int:
        """The bytes of all pages, including the free ones."""
        return len(self._taken) * PAGE_BYTES

    def copy_bytes(self) -> int:
        """Returns the size of a file with only the last commit, which ends with its branch."""
        branch = self._extents.get(-1, (0, 0, 0))
        return self.live_bytes - len(pages_of(branch)) * PAGE_BYTES + branch[1]

    def oldest_retained(self) -> int:
        """Returns the number of the oldest retained commit, or of the last commit if none is retained."""
        return min([retained.commit for retained in self.retained_commits], default=self.last_commit)

    def has_older_retain(self) -> bool:
        """Returns whether a commit before the last one is retained."""
        return self.oldest_retained() != self.last_commit

    def restore(self, root: bytes) -> None:
        """Loads the commit `root`, and discards all later ones. Raises: `Corruption`, `OSError`."""
        self.root, self.last_commit = root, ROOT.unpack(root)[0]
        extents, contents = self._load(root)
        self._taken = self._taken.ljust(self._allocated(max(extents)).stop, b"\0")
        for extent in extents:
            self._take(self._allocated(extent))
        self.records = CachedRecords(contents)
        self.file.pwrite(root, 0)
        if self.file.size() > self.file_bytes:
            self._before_write(self.path, range(len(self._taken), self.file.size() // PAGE_BYTES + 1))
            self.file.truncate(self.file_bytes)

    def commit(self) -> None:
        """Writes the changed leaves and a new branch to free pages, and the root to page 0. Raises: `OSError`."""
        changed = self.records.written_keys()
        if self.root and not changed:
            return
        oldest = self.oldest_retained()
        while self.replaced and self.replaced[0][0] <= oldest:
            pages = self.replaced.popleft()[1]
            self._taken[pages.start : pages.stop] = bytes(len(pages))
        root = ROOT.pack(self.last_commit + 1, *self._write_changes(changed))
        self.file.pwrite(root, 0)
        self.root, self.last_commit = root, self.last_commit + 1
        self.records.flush()

    def repack(self, lo: bytes, hi: bytes, records_max: int, bytes_max: int) -> bytes:
        """Does `PagedEngine.repack`, except for the commit."""
        return hi  # A leaf takes only the pages that its records need.

    def leaves(self) -> list[Leaf]:
        """Returns the leaves of the last commit."""
        return self._leaves

    def revert_leaf(self, draw: Random) -> tuple[int, bytes] | None:
        """Does `PagedEngine.lose_write`. A leaf with uncommitted writes is not read from the disk, and so is spared."""
        dirty = {self._leaf_of.get(key) for key in self.records.written_keys()}
        choices = [
            (position, content)
            for position, versions in self._versions.items()
            for content in versions
            if position >= 0 and position in self._extents and position not in dirty and content != versions[-1]
        ]
        if not choices:
            return None
        position, content = draw.choice(choices)
        for key in self._leaves[position]:
            self.records.delete(key)
        for key, value in marshal.loads(content).items():
            self.records.put(key, value)
        first, size, _ = self._extents[position]
        return first * PAGE_BYTES, content[:size]

    def flip_bit(self, key: bytes, at: int, *, in_key: bool, mask: int) -> FileWrite | None:
        """Does `PagedEngine.flip_bit`."""
        position = self._leaf_of.get(key)
        if position is None or self.records.written_keys():
            return None
        old = bytearray(key if in_key else self._leaves[position][key])
        old[at % len(old)] ^= mask
        if in_key and bytes(old) in self._leaf_of:
            return None
        damaged = (bytes(old), self._leaves[position][key]) if in_key else (key, bytes(old))
        leaf = dict(damaged if each[0] == key else each for each in self._leaves[position].items())
        self._adopt(position, leaf)
        return self._extents[position][0] * PAGE_BYTES, encode(leaf)

    def reload(self, first_pages: set[int]) -> None:
        """Lets readers see what was written over the leaves that begin at these pages."""
        for position, extent in self._extents.items():
            if position >= 0 and extent[0] in first_pages:
                self._adopt(position, read_unchecked_leaf(self.file, extent))

    def _adopt(self, position: int, leaf: Leaf) -> None:
        """Replaces a committed leaf in memory. Uncommitted writes stay, and the rest does not count as written."""
        uncommitted = set(self.records.written_keys())
        for key in self._leaves[position]:
            self._leaf_of.pop(key, None)
            if key not in uncommitted:
                self.records._data.pop(key, None)
        self._leaves[position] = leaf
        self._leaf_of |= dict.fromkeys(leaf, position)
        self.records._data |= {key: value for key, value in leaf.items() if key not in uncommitted}
        self.records._order = None

    def _load(self, root: bytes) -> tuple[list[Extent], Leaf]:
        """Reads the layout of the commit `root` into memory, and returns its extents and its records."""
        extents = extents_of(self.file, root)
        self._extents = dict(enumerate(extents, -1))
        self._leaves = [read_unchecked_leaf(self.file, extent) for extent in extents[1:]]
        self._leaf_of = {key: position for position, leaf in enumerate(self._leaves) for key in leaf}
        self._open_leaf = {}
        return extents, {key: value for leaf in self._leaves for key, value in leaf.items()}

    def _write_changes(self, keys: list[bytes]) -> Extent:
        """Replaces the pages that hold `keys`, and returns the extent of the new branch."""
        for position in dict.fromkeys(map(self._place, keys)):
            self._replace(position, encode(self._leaves[position]) if self._leaves[position] else b"")
        self._replace(-1, encode([extent for position, extent in self._extents.items() if position >= 0]))
        return self._extents[-1]

    def _place(self, key: bytes) -> int:
        """Brings the leaf of `key` up to date with the records in memory, and returns its position."""
        position, value = self._leaf_of.get(key), MemoryRecords.get(self.records, key)
        if position is None:
            # As in LMDB, the often rewritten nodes of the indexes share no page with the keys.
            is_index = key.startswith((TABLE_TREE, TABLE_EXPIRY))
            position = self._open_leaf.get(is_index)
            if position is None or _is_full(self._leaves[position]):
                position = self._open_leaf[is_index] = len(self._leaves)
                self._leaves.append({})
            self._leaf_of[key] = position
        if value is None:
            self._leaves[position].pop(key, None)
            del self._leaf_of[key]
        else:
            self._leaves[position][key] = value
        return position

    def _replace(self, position: int, content: bytes) -> None:
        """Writes `content`, unless it is empty, to the first free pages, in place of the extent at `position`."""
        if position in self._extents:
            self._release(self._extents.pop(position))
        if content:
            self._versions.setdefault(position, deque(maxlen=3)).append(content)
            self._extents[position] = self._write(content)

    def _write(self, content: bytes) -> Extent:
        """Writes `content` to the first free pages, or to the end of the file. Raises: `OSError`."""
        first = self._taken.find(bytes(-(-len(content) // PAGE_BYTES)), self._taken.find(0))
        extent = (first if first > 0 else len(self._taken), len(content), crc32(content))
        self._take(self._allocated(extent))
        self._before_write(self.path, pages_of(extent))
        self.file.pwrite(content, extent[0] * PAGE_BYTES)
        return extent

    def _release(self, extent: Extent) -> None:
        """Records that the running commit no longer uses `extent`."""
        pages = self._allocated(extent)
        self.replaced.append((self.last_commit + 1, pages))
        self.replaced_bytes += len(pages) * PAGE_BYTES
        self.live_bytes -= len(pages) * PAGE_BYTES

    def _allocated(self, extent: Extent) -> range:
        pages = pages_of(extent)
        return range(pages.start, pages.stop + -len(pages) % self.block_pages)

    def _take(self, pages: range) -> None:
        self._taken[pages.start : pages.stop] = b"\1" * len(pages)
        self.live_bytes += len(pages) * PAGE_BYTES
