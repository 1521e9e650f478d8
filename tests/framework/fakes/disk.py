"""An in-memory disk that loses what was not synced, for the simulator and the storage tests.

The model is hostile on purpose (weaker than ext4 with its journal). *Durable storage* is what survives a power cut.
- Writes go to *dirty* pages of 4 KiB. A crash keeps any subset of them, each whole, not at all, or torn between sectors
  of 512 bytes. `fdatasync` makes all of a file's dirty pages and its size durable.
- Changes of names (create, rename, unlink, mkdir, rmdir) are pending until `fsync_directory`. A crash keeps any subset
  in which a change survives only together with the earlier pending ones on the same names. A name belongs to its
  directory and not to a path: it moves with the directory, and a new directory at the same path does not inherit it.
- A failed `fdatasync` (EIO) writes a random part and marks the rest clean. Reads go on showing it and later syncs
  succeed, but it is gone after a crash or `drop_cache` (fsyncgate).
- A sector is written whole or not at all, and rewriting a sector with the same leading bytes does not harm them.

All randomness comes from the caller's `random.Random`, in a sorted order, so the same seed gives the same disk.

Caveats: files are never sparse in `capacity_bytes`; an unlinked file's space is free at once; there are no permissions.
"""

from __future__ import annotations

import errno
import os
from collections.abc import Callable
from dataclasses import dataclass
from functools import lru_cache
from random import Random
from typing import TypeVar

from raftcache.storage.fs import disk as real_disk
from raftcache.storage.fs.disk import Buffer

PAGE_BYTES = real_disk.PAGE_BYTES
SECTOR_BYTES = 512
_ZERO_PAGE = bytes(PAGE_BYTES)
# Listing or syncing a directory asks for the parent of every name.
parent_of = lru_cache(4096)(real_disk.parent_of)


class SimulatedCrash(Exception):
    """Raised by the operation at which the test asked the machine to stop (`crash_at`); that operation did nothing."""


@dataclass(frozen=True, slots=True)
class Written:
    """One write in a file's journal."""

    offset: int
    before: bytes
    after: bytes
    syncs: int
    """How often the file had been synced before this write."""


class _Inode:
    """One file's bytes, in durable storage and in the page cache."""

    __slots__ = ("dirty", "durable", "durable_size", "journal", "locked_by", "lost", "number", "size", "syncs")

    def __init__(self, number: int) -> None:
        self.number = number
        self.durable: dict[int, bytes] = {}
        """The pages in durable storage, by number. A missing page is all zeros."""
        self.durable_size = 0
        self.dirty: dict[int, bytearray] = {}
        """Pages written and not yet synced."""
        self.lost: dict[int, bytearray] = {}
        """Pages that a failed fdatasync marked clean. Reads see them, but they are not durable."""
        self.size = 0
        """The file's size as processes see it, which may not be durable."""
        self.locked_by: SimulatedFile | None = None
        self.journal: list[Written] = []
        self.syncs = 0

    def read(self, length: int, offset: int) -> bytes:
        first, start = divmod(offset, PAGE_BYTES)
        last = (offset + length - 1) // PAGE_BYTES
        return b"".join([self.page(number) for number in range(first, last + 1)])[start : start + length]

    def page(self, number: int) -> bytes | bytearray:
        found = self.dirty.get(number) or self.lost.get(number)
        return found if found is not None else self.durable.get(number, _ZERO_PAGE)

    def page_to_write(self, number: int) -> bytearray:
        found = self.dirty.get(number)
        if found is None:
            # A rewritten "lost" page becomes dirty as a whole: the next fdatasync does write it.
            found = self.lost.pop(number, None) or bytearray(self.durable.get(number, _ZERO_PAGE))
            self.dirty[number] = found
        return found

    def write_back(self, number: int) -> None:
        page = self.dirty.pop(number)
        # Most pages of a log are zeros, and they share their memory.
        self.durable[number] = _ZERO_PAGE if page == _ZERO_PAGE else bytes(page)
        # A write-back beyond the durable size extends that size, as in ext4.
        self.durable_size = max(self.durable_size, min(self.size, (number + 1) * PAGE_BYTES))

    def sync(self) -> None:
        self.syncs += 1
        for number in list(self.dirty):
            self.write_back(number)
        self.durable_size = self.size
        for number in [n for n in self.durable if n * PAGE_BYTES >= self.size]:
            del self.durable[number]

    def fail_sync(self, random: Random) -> None:
        for number in sorted(self.dirty):
            if random.random() < 0.5:
                self.write_back(number)
            else:
                self.lost[number] = self.dirty.pop(number)

    def crash(self, random: Random, keep: float) -> None:
        for number in sorted(self.dirty):
            luck = random.random()
            if luck < keep:
                self.write_back(number)
            elif luck < keep + 0.25 * min(keep, 1 - keep):
                self._tear(number, random)
        if self.size < self.durable_size and random.random() < keep:
            self.durable_size = self.size
        self.dirty.clear()
        self.lost.clear()
        self.size = self.durable_size
        self.locked_by = None

    def survivor(self) -> _Inode:
        """Returns a copy of the file with only its durable pages. They are immutable, and so are shared."""
        copy = _Inode(self.number)
        copy.durable = dict(self.durable)
        copy.size = copy.durable_size = self.durable_size
        return copy

    def copy(self) -> _Inode:
        """Returns a copy of the file with its durable and its cached pages."""
        copy = self.survivor()
        copy.size = self.size
        copy.dirty = {number: bytearray(page) for number, page in self.dirty.items()}
        copy.lost = {number: bytearray(page) for number, page in self.lost.items()}
        return copy

    def _tear(self, number: int, random: Random) -> None:
        """Writes a random subset of the page's sectors to durable storage."""
        old = self.durable.get(number, _ZERO_PAGE)
        new = self.dirty[number]
        for start in range(0, PAGE_BYTES, SECTOR_BYTES):
            if random.random() < 0.5:
                new[start : start + SECTOR_BYTES] = old[start : start + SECTOR_BYTES]
        self.write_back(number)


class SimulatedFile:
    """An open file of a `SimulatedDisk`; unusable after a crash."""

    __slots__ = ("_disk", "_generation", "_inode", "_open", "path")

    def __init__(self, disk: SimulatedDisk, path: str, inode: _Inode, generation: int) -> None:
        self._disk = disk
        self._inode = inode
        self._generation = generation
        self._open = True
        self.path = path

    def _live(self) -> _Inode:
        if not self._open or self._generation != self._disk.generation:
            raise OSError(errno.EBADF, os.strerror(errno.EBADF), self.path)
        return self._inode

    def pwrite(self, data: Buffer, offset: int) -> None:
        inode = self._live()
        self._disk.step("pwrite", self.path)
        size_limit = inode.size if offset + len(data) <= inode.size else self._disk.size_limit_of(inode)
        view = memoryview(data)[: max(0, size_limit - offset)] if offset + len(data) > size_limit else memoryview(data)
        if self._disk.journals:
            inode.journal.append(Written(offset, inode.read(len(view), offset), bytes(view), inode.syncs))
        position, taken = offset, 0
        while taken < len(view):
            number, start = divmod(position, PAGE_BYTES)
            count = min(PAGE_BYTES - start, len(view) - taken)
            inode.page_to_write(number)[start : start + count] = view[taken : taken + count]
            position += count
            taken += count
        if taken:
            inode.size = max(inode.size, position)
        if len(view) < len(data):
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), self.path)

    def pread(self, length: int, offset: int) -> bytes:
        inode = self._live()
        try:
            self._disk.raise_fault("pread", self.path)
        except OSError:
            # A node cannot tell a passing read error from a bad sector.
            if self.path.endswith(".wal"):
                self._disk.damaged.add(self.path)
            raise
        return inode.read(max(0, min(length, inode.size - offset)), offset)

    def pread_uncached(self, length: int, offset: int) -> bytes:
        inode = self._live()
        cached, inode.lost = inode.lost, {}
        try:
            return self.pread(length, offset)
        finally:
            inode.lost = cached

    def fdatasync(self) -> None:
        inode = self._live()
        try:
            self._disk.step("fdatasync", self.path)
        except OSError:
            inode.fail_sync(self._disk.random)
            self._disk.failed_syncs.add(self.path)
            raise
        inode.sync()

    def size(self) -> int:
        return self._live().size

    def truncate(self, size: int) -> None:
        inode = self._live()
        self._disk.step("truncate", self.path)
        if size < inode.size:
            edge, start = divmod(size, PAGE_BYTES)
            if start:
                inode.page_to_write(edge)[start:] = bytes(PAGE_BYTES - start)
                edge += 1
            # What lay beyond must read as zeros where the file grows again.
            beyond = {n for n in (*inode.durable, *inode.dirty, *inode.lost) if n >= edge}
            for number in beyond:
                inode.lost.pop(number, None)
                inode.dirty[number] = bytearray(PAGE_BYTES)
        elif size > self._disk.size_limit_of(inode):
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), self.path)
        inode.size = size

    def allocate(self, size: int) -> None:
        inode = self._live()
        self._disk.step("allocate", self.path)
        if size > self._disk.size_limit_of(inode):
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), self.path)
        inode.size = max(inode.size, size)

    def drop_cache(self, end: int = 0) -> None:
        self._live().lost.clear()

    def lock(self) -> bool:
        inode = self._live()
        if inode.locked_by is not None and inode.locked_by is not self:
            return False
        inode.locked_by = self
        return True

    def close(self) -> None:
        self._open = False
        if self._inode.locked_by is self:
            self._inode.locked_by = None


@dataclass(slots=True)
class _Fault:
    operation: str
    error: int
    path_part: str
    skip: int
    times: int


class _Directory:
    """The identity of a directory, which stays the same when it is renamed."""

    __slots__ = ()


_Node = _Inode | _Directory
_Entry = tuple[_Node, str]
"""A directory, and a name in it."""
_NameChange = dict[_Entry, _Node | None]
"""One atomic directory operation: what each entry refers to afterwards, or None if the entry is removed."""
_Name = TypeVar("_Name", str, _Entry)

_ROOTS: dict[str, _Node] = dict.fromkeys(("", "."), _Directory()) | {"/": _Directory()}


class SimulatedDisk:
    """One machine's disk, in memory. It implements `Disk`. A crash loses a random part of the unsynced data and name
    changes.

    Attributes:
        operations: the number of mutating operations so far; `crash_at` is compared with it.
        crash_at: the operation (counted from 0) that raises `crash_error` instead of happening.
        crash_error: `SimulatedCrash` by default. The simulator sets one that the product never catches.
        before_step: is called with each mutating operation and its path, before it happens.
        capacity_bytes: writes beyond it raise ENOSPC. None: unlimited.
        generation: grows by one with each crash; files that were opened before are unusable.
        journals: whether files record their writes, for `writes_to`.
        damaged: the paths that `damage` or `flip_bit` have ever changed.
        failed_syncs: the paths of the files whose `fdatasync` has ever failed.
    """

    def __init__(self, random: Random, *, capacity_bytes: int | None = None) -> None:
        self.random = random
        self.capacity_bytes = capacity_bytes
        self.operations = 0
        self.crash_at: int | None = None
        self.crash_error: type[BaseException] = SimulatedCrash
        self.before_step: Callable[[str, str], None] | None = None
        self.generation = 0
        self.journals = False
        self.damaged: set[str] = set()
        self.failed_syncs: set[str] = set()
        self._visible = dict(_ROOTS)
        self._durable: dict[_Entry, _Node] = {}
        self._pending: list[_NameChange] = []
        self._faults: list[_Fault] = []
        self._inodes_created = 0

    # --- The file system ---

    def open(self, path: str, *, create: bool = False) -> SimulatedFile:
        if path in self._visible:
            inode = self._visible[path]
            if not isinstance(inode, _Inode):
                raise IsADirectoryError(errno.EISDIR, os.strerror(errno.EISDIR), path)
            self.raise_fault("open", path)
        else:
            if not create:
                raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), path)
            self._require_directory(parent_of(path))
            self.step("create", path)
            self._inodes_created += 1
            inode = _Inode(self._inodes_created)
            self._change({path: inode})
        return SimulatedFile(self, path, inode, self.generation)

    def rename(self, source: str, target: str) -> None:
        if source not in self._visible:
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), source)
        self._require_directory(parent_of(target))
        if isinstance(self._visible.get(target), _Directory) and self._children(target):
            raise OSError(errno.ENOTEMPTY, os.strerror(errno.ENOTEMPTY), target)
        self.step("rename", target)
        self._change({source: None, target: self._visible[source]})
        for path in [path for path in self._visible if path.startswith(f"{source}/")]:
            self._visible[target + path.removeprefix(source)] = self._visible.pop(path)

    def unlink(self, path: str) -> None:
        if path not in self._visible:
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), path)
        if isinstance(self._visible[path], _Directory):
            raise IsADirectoryError(errno.EISDIR, os.strerror(errno.EISDIR), path)
        self.step("unlink", path)
        self._change({path: None})

    def mkdir(self, path: str) -> None:
        if path in self._visible:
            raise FileExistsError(errno.EEXIST, os.strerror(errno.EEXIST), path)
        self._require_directory(parent_of(path))
        self.step("mkdir", path)
        self._change({path: _Directory()})

    def rmdir(self, path: str) -> None:
        self._require_directory(path)
        if self._children(path):
            raise OSError(errno.ENOTEMPTY, os.strerror(errno.ENOTEMPTY), path)
        self.step("rmdir", path)
        self._change({path: None})

    def listdir(self, path: str) -> list[str]:
        self._require_directory(path)
        return self._children(path)

    def fsync_directory(self, path: str) -> None:
        self._require_directory(path)
        self.step("fsync_directory", path)
        self._make_durable(path)

    def _make_durable(self, path: str) -> None:
        # Whatever touches a name in this directory becomes durable, and before it what that depends on.
        directory = self._visible[path]
        needed: set[_Entry] = set()
        chosen: list[bool] = []
        for change in reversed(self._pending):
            wanted = any(entry[0] is directory or entry in needed for entry in change)
            if wanted:
                needed.update(change)
            chosen.append(wanted)
        chosen.reverse()
        for change, wanted in zip(self._pending, chosen, strict=True):
            if wanted:
                _apply(self._durable, change)
        self._pending = [change for change, wanted in zip(self._pending, chosen, strict=True) if not wanted]

    def exists(self, path: str) -> bool:
        return path in self._visible

    def free_bytes(self, path: str) -> int:
        if self.capacity_bytes is None:
            return 1 << 50
        return max(0, self.capacity_bytes - self.used_bytes())

    # --- Faults ---

    def crash(self, random: Random, *, power_cut: bool = False) -> None:
        """Simulates a crash of the machine: open files become unusable, and a random part of the unsynced data is lost.

        With `power_cut`, all unsynced data is lost.
        """
        keep = 0.0 if power_cut else random.choice((0.0, 0.2, 0.5, 0.8, 1.0))
        dropped: set[_Entry] = set()
        for change in self._pending:
            if dropped.isdisjoint(change) and random.random() < keep:
                _apply(self._durable, change)
            else:
                dropped.update(change)
        self._pending.clear()
        self._start_from(_reachable(self._durable))
        for inode in sorted(self._files(), key=lambda file: file.number):
            inode.crash(random, keep)
        self.generation += 1
        self.crash_at = None
        self._faults.clear()

    def kill(self) -> None:
        """Simulates kill -9 of the process: open files become unusable. No data is lost, and none becomes durable."""
        for inode in self._files():
            inode.locked_by = None
        self.generation += 1
        self.crash_at = None
        self._faults.clear()

    def survivor(self) -> SimulatedDisk:
        """Returns a separate disk with what a power cut at this moment would leave. This disk is not changed."""
        copy = SimulatedDisk(self.random)
        nodes = _reachable(self._durable)
        copy._start_from({path: node.survivor() if isinstance(node, _Inode) else node for path, node in nodes.items()})
        return copy

    def copy(self) -> SimulatedDisk:
        """Returns a separate disk with the same durable, unsynced and pending changes, and no injected errors."""
        nodes = {node for names in (self._visible, self._durable, *self._pending) for node in names.values()}
        copies = {node: node.copy() if isinstance(node, _Inode) else node for node in nodes}
        copy = SimulatedDisk(self.random)
        copy._visible = {path: copies[node] for path, node in self._visible.items()}
        copy._durable = {entry: copies[node] for entry, node in self._durable.items()}
        copy._pending = [{entry: copies[node] for entry, node in change.items()} for change in self._pending]
        copy._inodes_created = self._inodes_created
        return copy

    def versions(self, path: str) -> list[bytes]:
        """Returns the durable content of each file that may have the name `path` after a crash at this moment."""
        entries, nodes = dict(self._durable), [_resolve(self._durable, path), self._visible.get(path)]
        for change in self._pending:
            _apply(entries, change)
            nodes.append(_resolve(entries, path))
        inodes = [node for node in dict.fromkeys(nodes) if isinstance(node, _Inode)]
        return [inode.survivor().read(inode.durable_size, 0) for inode in inodes]

    def inject(self, operation: str, error: int, *, path_part: str = "", skip: int = 0, times: int = 1) -> None:
        """Makes `times` calls of `operation` ("pwrite", "fdatasync", "rename" ...) fail with the errno `error`, after
        `skip` calls have passed. Only paths that contain `path_part` count.
        """
        self._faults.append(_Fault(operation, error, path_part, skip, times))

    def clear_faults(self) -> None:
        """Cancels all errors that `inject` has scheduled."""
        self._faults.clear()

    def paths(self) -> list[str]:
        """Returns the paths of all files that processes can see, durable or not."""
        return sorted(path for path, node in self._visible.items() if isinstance(node, _Inode))

    def size_of(self, path: str) -> int:
        """Returns a file's size in bytes as processes see it."""
        node = self._visible[path]
        return node.size if isinstance(node, _Inode) else 0

    def survives(self, path: str, start: int, end: int) -> bool:
        """Returns whether a power cut now would keep both the file's name and its bytes `[start, end)` as they read
        now.
        """
        inode = self._visible.get(path)
        if not isinstance(inode, _Inode) or _resolve(self._durable, path) is not inode or end > inode.durable_size:
            return False
        for number in range(start // PAGE_BYTES, (end - 1) // PAGE_BYTES + 1):
            cached = inode.dirty.get(number) or inode.lost.get(number)
            if cached is not None:
                lo, hi = max(0, start - number * PAGE_BYTES), min(PAGE_BYTES, end - number * PAGE_BYTES)
                if inode.durable.get(number, _ZERO_PAGE)[lo:hi] != cached[lo:hi]:
                    return False
        return True

    def content(self, path: str) -> bytes:
        """Returns a whole file as processes see it. Injected errors do not apply."""
        inode = self._file(path)
        return inode.read(inode.size, 0)

    def writes_to(self, path: str) -> list[Written]:
        """Returns the recorded writes to the file, oldest first. They are recorded only if `journals` is set."""
        return self._file(path).journal

    def damage(self, path: str, content: bytes | None) -> None:
        """Replaces the file's content, both in durable storage and for readers. None deletes the file."""
        inode = self._file(path)
        self.damaged.add(path)
        if content is None:
            self._change({path: None})
            self._make_durable(parent_of(path))
            return
        for number in range(_pages(max(inode.size, len(content)))):
            page = content[number * PAGE_BYTES : (number + 1) * PAGE_BYTES].ljust(PAGE_BYTES, b"\0")
            if page != inode.page(number):
                inode.page_to_write(number)[:] = page
                inode.write_back(number)
        if len(content) != inode.size:
            inode.size = inode.durable_size = len(content)

    def flip_bit(self, path: str, offset: int, bit: int) -> None:
        """Flips one bit of the file, both in durable storage and for readers."""
        inode = self._file(path)
        self.damaged.add(path)
        assert 0 <= offset < inode.size, f"offset {offset} is outside of {path} ({inode.size} bytes)"
        number, start = divmod(offset, PAGE_BYTES)
        page = bytearray(inode.durable.get(number, _ZERO_PAGE))
        page[start] ^= 1 << bit
        inode.durable[number] = bytes(page)
        for cached in (inode.dirty, inode.lost):
            if number in cached:
                cached[number][start] ^= 1 << bit

    def step(self, operation: str, path: str) -> None:
        """Counts a mutating operation, and raises the crash or error that is scheduled for it. This disk's files call
        it.
        """
        if self.crash_at is not None and self.operations >= self.crash_at:
            raise self.crash_error(f"operation {self.operations}: {operation} {path}")
        if self.before_step is not None:
            self.before_step(operation, path)
        self.operations += 1
        self.raise_fault(operation, path)

    def raise_fault(self, operation: str, path: str) -> None:
        for fault in self._faults:
            if fault.operation == operation and fault.path_part in path:
                if fault.skip:
                    fault.skip -= 1
                    continue
                fault.times -= 1
                if fault.times == 0:
                    self._faults.remove(fault)
                raise OSError(fault.error, os.strerror(fault.error), path)

    def size_limit_of(self, inode: _Inode) -> int:
        """Returns the largest size in bytes to which the file may grow within the disk's capacity."""
        if self.capacity_bytes is None:
            return 1 << 50
        return _pages(inode.size) * PAGE_BYTES + max(0, self.capacity_bytes - self.used_bytes())

    def used_bytes(self) -> int:
        """Returns the space that all files take, in whole pages."""
        return -sum([-inode.size // PAGE_BYTES for inode in self._files()]) * PAGE_BYTES

    # --- Inside ---

    def _file(self, path: str) -> _Inode:
        inode = self._visible[path]
        assert isinstance(inode, _Inode), f"{path} is a directory"
        return inode

    def _entry(self, path: str) -> _Entry:
        return self._visible[parent_of(path)], _name_of(path)

    def _change(self, nodes: dict[str, _Node | None]) -> None:
        """Makes each path refer to its node, or to nothing. Processes see that at once, but it is not durable yet."""
        self._pending.append({self._entry(path): node for path, node in nodes.items()})
        _apply(self._visible, nodes)

    def _start_from(self, nodes: dict[str, _Node]) -> None:
        """Makes these paths the only ones, both for processes and in durable storage."""
        self._visible = nodes
        self._durable = {self._entry(path): node for path, node in nodes.items() if path not in _ROOTS}

    def _require_directory(self, path: str) -> None:
        if path not in self._visible:
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), path)
        if not isinstance(self._visible[path], _Directory):
            raise NotADirectoryError(errno.ENOTDIR, os.strerror(errno.ENOTDIR), path)

    def _children(self, path: str) -> list[str]:
        return sorted(
            name.rpartition("/")[2] for name in self._visible if name not in _ROOTS and parent_of(name) == path
        )

    def _files(self) -> list[_Inode]:
        return [node for node in self._visible.values() if isinstance(node, _Inode)]


def _apply(names: dict[_Name, _Node], change: dict[_Name, _Node | None]) -> None:
    for name, node in change.items():
        if node is None:
            names.pop(name, None)
        else:
            names[name] = node


def _name_of(path: str) -> str:
    """Returns the name of `path` in its directory. Paths are not normalized, so a leading "./" stays part of the name."""
    return path if parent_of(path) == "." else path.rpartition("/")[2]


def _resolve(entries: dict[_Entry, _Node], path: str) -> _Node | None:
    """Returns the file or directory to which `entries` lead along `path`, or None."""
    if path in _ROOTS:
        return _ROOTS[path]
    directory = _resolve(entries, parent_of(path))
    return None if directory is None else entries.get((directory, _name_of(path)))


def _reachable(entries: dict[_Entry, _Node]) -> dict[str, _Node]:
    """Returns every file and directory to which `entries` lead from a root, by its path."""
    nodes = dict(_ROOTS)
    prefixes = [("", _ROOTS["."]), ("/", _ROOTS["/"])]
    for prefix, directory in prefixes:
        for (parent, name), node in entries.items():
            if parent is directory:
                nodes[prefix + name] = node
                if isinstance(node, _Directory):
                    prefixes.append((f"{prefix}{name}/", node))
    return nodes


def _pages(size: int) -> int:
    return -(-size // PAGE_BYTES)
