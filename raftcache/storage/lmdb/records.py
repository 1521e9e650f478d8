"""A replica's live records in LMDB: one environment per replica, with one write transaction that is always open.

Rules of this file:
- The write transaction lives on the event loop's thread, and serves reads too. So a read sees every write, flushed or
  not. A separate thread would be a hundred times slower beside a busy loop, because py-lmdb releases the GIL on every
  put.
- `flush` commits the transaction **without a sync**. After a power cut, only a commit that was synced and has been
  retained ever since is intact. `storage/state/checkpoints.py` keeps one such commit as the checkpoint.
- **Closing the environment releases its retained commits.** So it is suspended (`open_envs.py`), or reopened with a
  larger map, only while no commit but the last one is retained. Reopening retains that commit again before any write.
- WRITEMAP is never used: with it a full disk causes SIGBUS, and one stray write corrupts the file.
- No `lmdb.Error` leaves this file. Any error may have rolled acknowledged writes back to the last flush, so each
  becomes `StateLost`.
- LMDB's values are borrowed as views, and copied only by `_copy`. A flipped bit in the size of a large value could
  otherwise exhaust the memory, and the start after such a kill would not suspect damage.
- A process opens each path once, and never forks afterwards. Child processes are started by exec.

Caveats: a cursor does not survive `flush`, so a scan that continues across one fails an assertion. The open
transaction's dirty pages take memory, which only flushes bound.
"""

from __future__ import annotations

import mmap
import os
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from dataclasses import dataclass
from functools import partial
from itertools import islice, takewhile
from operator import gt
from pathlib import Path
from typing import Final, NoReturn

import lmdb

from raftcache.errors import Corruption, RecordDamaged
from raftcache.statemachine.model.footprint import records_per_leaf
from raftcache.statemachine.model.layout import HASH_BYTES, damage_at, digest_in_place
from raftcache.statemachine.model.records import RecordAccess
from raftcache.storage.fs.prefetch import Prefetcher
from raftcache.storage.lmdb.chunks import (
    CHUNK_PREFIX,
    CHUNKED_KEY_BYTES_MAX,
    STUB_BYTES,
    FreeRuns,
    chunk_range,
    join_chunks,
    split_record,
)
from raftcache.storage.lmdb.export import LmdbExport
from raftcache.storage.lmdb.open_envs import OpenEnvironments
from raftcache.storage.lmdb.pages import HEADER_BYTES, CommitReader, MetaPage, pages_for_value, read_root
from raftcache.storage.lmdb.probe import PageProbe
from raftcache.storage.state.engine import PageDamaged, StateLost
from raftcache.storage.state.manifest import DATA_FILE

KEY_BYTES_MAX = 511
"""The longest key of LMDB 0.9. User keys are limited earlier, so exceeding this is a bug and not bad input."""

ENGINE = 0
"""The `lib_version` that selects LMDB 0.9 in py-lmdb.

The LMDB versions cannot read each other's files, and `pages.py` knows only this one.
"""

MAP_SIZE_FACTOR = 4
"""The size of LMDB's memory map, as a multiple of the file's size at opening. The environment is reopened when its map
is half full. The other half is headroom: while a slow snapshot or backup retains old pages, the file grows.
"""

MAP_BYTES_FLOOR = 256 << 20
"""The smallest memory map, even if address space is short. It holds the writes between two checkpoints."""


COMMIT_PAGES = 8
"""About how many pages a commit writes besides its leaves: the branch pages above them, and the free list."""
FREED_PAGES_MAX = 192
"""Deletes are committed once they have freed this many pages. Beyond 509, the list of a commit's freed pages needs a run
itself (`chunks.py`). The difference leaves room for one more value of 1 MiB, and for the leaves.
"""

UNCHECKED_BYTES_MAX: Final = 32 << 20
"""A larger value is copied only if it matches its checksum. Hardly any record is that large."""

LOCK_FILE = "lock.mdb"
"""The file in which LMDB lists the readers of an environment. It has a header, and a cache line for each reader."""
LOCK_HEADER_BYTES = 192
READER_SLOT_BYTES = 64


@dataclass(slots=True, frozen=True)
class LmdbConfig:
    """The settings with which a node opens the LMDB environments of its replicas."""

    shard_bytes_max: int = 0
    """The most bytes that one replica's records may take, or 0 if only the disk limits them."""
    map_bytes_min: int = 32 << 30
    """The smallest memory map of an environment, if the address space allows. It costs nothing until it is used: 1,000
    replicas reserve 32 TiB of the 128 TiB that x86-64 has.
    """
    address_space_divisor: int = 64
    """Caps `map_bytes_min` at 1/N of the free address space, to leave room for more LMDB environments. Some ARM kernels
    give a process only 512 GiB, and `ulimit -v` may give it less.
    """
    waste_bytes_min: int = 256 << 20
    """A file is replaced by a compact copy when `free bytes >= 2 * live bytes + waste_bytes_min`. Less free space is
    normal: checkpoints under load leave free pages behind, and later writes reuse them.
    """
    search_pages_max: int = 8192
    """How many free pages LMDB may have to search for a large record's run, before chunks are cheaper (`chunks.py`). With
    fewer free pages records stay whole, so a file may grow while 32 MiB of it are free.
    """
    readers_max: int = 16
    """A replica needs two reader slots for checkpoints, and one each for a snapshot, a backup and a verification."""
    open_states: OpenEnvironments | None = None
    """The node's tracker that closes idle environments. With None the environment always stays open."""
    prefetcher: Prefetcher | None = None
    """The node's loader of pages that are not cached. With None every read waits for its pages."""


@dataclass(slots=True)
class _Suspended:
    """The last commit id and the sizes of an LMDB environment that is closed while idle."""

    commit: int = 0
    live_bytes: int = 0
    used_bytes: int = 0
    lost: StateLost | None = None
    """The error that prevents reopening the environment, or None."""


class LmdbRecords:
    """One replica's `Records` in an LMDB environment. Only the thread that opened it may use it.

    An idle environment may be *suspended*: its files are closed until its next use.
    """

    def __init__(self, directory: Path, config: LmdbConfig) -> None:
        """Opens or creates the environment in `directory`, and begins its write transaction. Raises: `StateLost`."""
        self.directory = directory
        self.flushes = 0
        """The number of flushes since opening. A cursor is valid only between two flushes."""
        self._config = config
        self._used = True
        """Whether the environment was used since the last `suspend_if_idle`."""
        self.wants_to_close = False
        """Whether this idle environment needs a new checkpoint to be suspended, because it retains an old commit."""
        self._retained_commits: list[LmdbRetainedCommit] = []
        self._suspended: _Suspended | None = None
        self._probe: PageProbe | None = None
        self._map_bytes = 0
        self._open()
        self._counted_commit = self._last_commit()
        """The id of the commit up to which freed pages have been added to `_replaced_bytes`."""
        self._replaced_bytes = 0
        self._page_bytes: int = self._environment.stat()["psize"]
        self._may_have_chunks = True
        """False while the database is known to have no chunks, so that writes need not look for them."""
        self._free_runs: FreeRuns | None = None
        """The runs at the front of the free list, or None if that has to be read again."""
        self._written_pages = 0
        """About how many pages were taken from the free list since `_free_runs` was read."""
        self._overflow_pages: int | None = None
        """The pages of all large values before the open transaction's first delete, or None until then."""

    def _open(self) -> None:
        """Opens and registers the environment, and begins its write transaction. Raises: `StateLost`."""
        directory, config = self.directory, self._config
        try:
            path = directory / DATA_FILE
            self._map_bytes = _choose_map_bytes(config, path.stat().st_size if path.exists() else 0)
            _allocate_lock_file(directory, config.readers_max)
            self._environment: lmdb.Environment = lmdb.open(
                os.fspath(directory),
                map_size=self._map_bytes,
                mode=0o700,  # Files get 0o600. The catalog's holds the hashes of passwords.
                sync=False,
                metasync=False,
                writemap=False,
                map_async=False,
                readahead=False,
                max_readers=config.readers_max,
                max_spare_txns=0,
                max_dbs=0,
                lib_version=ENGINE,
            )
        except (lmdb.Error, OSError) as error:
            raise _state_lost_error(directory, "open", error) from error
        try:
            self._transaction: lmdb.Transaction[memoryview] = self._environment.begin(write=True, buffers=True)
        except lmdb.Error as failure:
            self._environment.close()
            raise _state_lost_error(directory, "begin", failure) from failure
        if config.open_states is not None:
            config.open_states.add(self)

    def _use(self) -> lmdb.Transaction[memoryview]:
        """Returns the write transaction, after reopening the environment if it is suspended."""
        self._used = True
        if self._suspended is not None:
            self._resume(self._suspended)
        return self._transaction

    def _resume(self, suspended: _Suspended) -> None:
        """Reopens the suspended environment. Raises: `StateLost` if that fails, or if its last commit has changed."""
        if suspended.lost is None:
            try:
                self._open()
            except StateLost:
                # A process that is out of descriptors must not discard an intact state.
                if self._config.open_states is not None:
                    self._config.open_states.suspend_one()
                self._open()
            commit = self._last_commit()
            try:
                # LMDB makes an empty environment where the file is gone, and trusts the id in a damaged meta page.
                if commit != suspended.commit:
                    raise Corruption(f"it is at commit {commit}, not {suspended.commit}")
                for retained in self._retained_commits:
                    retained.attach(self._environment)
                self._suspended = None
                return
            except (Corruption, lmdb.Error) as error:
                self._environment.close()
                suspended.lost = _state_lost_error(self.directory, "reopen", error)
        raise suspended.lost

    def suspend_if_idle(self) -> bool:
        used, self._used = self._used, False
        if not used:
            self.suspend()
        self.wants_to_close = not used and self._suspended is None and not self._is_being_read()
        return self._suspended is not None

    def suspend(self) -> None:
        """Closes the environment's files until its next use. It does nothing while a commit is being read, and leaves
        the files open if a commit other than the latest is retained. It never raises; the next use raises any error.
        """
        if self._suspended is not None or self._is_being_read():
            return
        try:
            used = self._used
            self.flush()
            self._used = used
            commit = self._last_commit()
            if any(retained.commit != commit for retained in self._retained_commits):
                return
            self.replaced_bytes()
            self._suspended = _Suspended(commit, self.live_bytes(), self.used_bytes())
        except StateLost as error:
            self._suspended = _Suspended(lost=error)
        self._environment.close()
        self._probe = None

    def _is_being_read(self) -> bool:
        """Returns whether a commit is retained for anything but the checkpoint, for example to stream it."""
        return sum([retained.holders for retained in self._retained_commits]) > 1

    def _last_commit(self) -> int:
        """Returns the id of the environment's last commit. Raises: `StateLost`."""
        try:
            return self._environment.info()["last_txnid"]
        except lmdb.Error as error:
            self._fail("info", error)

    # --- Records --------------------------------------------------------------------------------------------------

    def get(self, key: bytes) -> bytes | None:
        """Returns the value under `key`, or None. Raises: `StateLost`."""
        assert 0 < len(key) <= KEY_BYTES_MAX, f"key of {len(key)} bytes, LMDB takes 1..{KEY_BYTES_MAX}"
        try:
            view = self._use().get(key)
            if view is None:
                return None
            value = _copy(key, view)
            return self._join(key, value) if len(value) == STUB_BYTES else value
        except lmdb.Error as error:
            damage = damage_at(key, f"LMDB cannot read the page of {key[:80]!r} in {self.directory}: {error}")
            if isinstance(error, lmdb.CorruptedError) and isinstance(damage, RecordDamaged):
                raise PageDamaged(damage.message, metadata=damage.metadata) from error
            self._fail("get", error)

    def put(self, key: bytes, value: bytes) -> None:
        """Writes `value` under `key`. Raises: `StateLost`, also if the map or the disk is full."""
        assert 0 < len(key) <= KEY_BYTES_MAX, f"key of {len(key)} bytes, LMDB takes 1..{KEY_BYTES_MAX}"
        assert key[0] != CHUNK_PREFIX[0], "the key is reserved for chunks"
        pages = pages_for_value(len(value), self._page_bytes)
        try:
            transaction = self._use()
            self._delete_chunks(key)
            if pages == 1 or len(key) > CHUNKED_KEY_BYTES_MAX or self._take_run(pages):
                transaction.put(key, value)
            else:
                self._may_have_chunks = True
                for chunk_key, chunk in split_record(key, value, self._page_bytes - HEADER_BYTES):
                    transaction.put(chunk_key, chunk)
            self._written_pages += pages
        except lmdb.Error as error:
            self._fail("put", error)

    def delete(self, key: bytes) -> bool:
        """Removes `key`, and returns whether it existed. It may `flush` first. Raises: `StateLost`."""
        assert 0 < len(key) <= KEY_BYTES_MAX, f"key of {len(key)} bytes, LMDB takes 1..{KEY_BYTES_MAX}"
        try:
            self._limit_freed_pages()
            self._written_pages += 1
            self._delete_chunks(key)
            return self._use().delete(key)
        except lmdb.Error as error:
            self._fail("delete", error)

    def scan(self, lo: bytes, hi: bytes | None) -> Iterator[tuple[bytes, bytes]]:
        """Lazily yields `(key, value)` for the keys in `[lo, hi)`, ascending. A `hi` of None means no upper bound.

        Finish or drop the iterator before the next `flush`, and before using another replica's records, which may
        suspend these.

        Raises: `StateLost`.
        """
        begun_at = self.flushes
        try:
            for key, value in _scan(self._use(), lo, CHUNK_PREFIX if hi is None else min(hi, CHUNK_PREFIX)):
                yield key, self._join(key, value) if len(value) == STUB_BYTES else value
                assert begun_at == self.flushes, f"scan begun after flush {begun_at} continued after {self.flushes}"
        except lmdb.Error as error:
            self._fail("scan", error)

    def keys(self, lo: bytes, hi: bytes, most: int) -> list[bytes]:
        """Returns the first `most` keys in `[lo, hi)`, ascending. Raises: `StateLost`."""
        try:
            return _keys(self._use(), lo, min(hi, CHUNK_PREFIX), most)
        except lmdb.Error as error:
            self._fail("scan", error)

    def is_cold(self) -> bool:
        return self._config.prefetcher is not None and self._config.prefetcher.probes.is_probing()

    def request(self, key: bytes, access: RecordAccess) -> bool:
        """Raises: `StateLost`, also if the disk has failed to load a page that was requested earlier."""
        return self._ask_probe(lambda probe: probe.request(key, access, has_chunks=self._may_have_chunks))

    def request_range(self, lo: bytes, hi: bytes | None, most: int, bytes_max: int) -> bool:
        """Raises: `StateLost`, as `request` does."""
        return self._ask_probe(lambda probe: probe.request_range(lo, hi, most, bytes_max))

    def _ask_probe(self, ask: Callable[[PageProbe], bool]) -> bool:
        if self._config.prefetcher is None:
            return True
        self._use()
        try:
            probe = self._probe or PageProbe(os.fspath(self.directory / DATA_FILE), self._config.prefetcher)
            self._probe = probe
            return ask(probe)
        except Corruption as damage:
            raise _state_lost_error(self.directory, "read", damage) from damage
        except OSError:
            return True  # The process is out of descriptors or address space. LMDB can read without more.

    # --- Large values ---------------------------------------------------------------------------------------------

    def _join(self, key: bytes, stub: bytes) -> bytes:
        lo, hi = chunk_range(key)
        return join_chunks(stub, [chunk for _, chunk in _scan(self._transaction, lo, hi)])

    def _delete_chunks(self, key: bytes) -> None:
        """Deletes the chunks of `key`, if it has any. Looking for its stub instead would read a whole large value."""
        if self._may_have_chunks:
            prefix = chunk_range(key)[0]
            with self._use().cursor() as cursor:
                while cursor.set_range(prefix):
                    if not cursor.key().tobytes().startswith(prefix):
                        return
                    cursor.delete()
                self._may_have_chunks = cursor.last() and cursor.key().tobytes().startswith(CHUNK_PREFIX)

    def _limit_freed_pages(self) -> None:
        """Commits if deletes have freed more than `FREED_PAGES_MAX` pages of large values since the last commit."""
        before = self._overflow_pages
        if before is None:
            self._overflow_pages = self._use().stat()["overflow_pages"]
        elif before > FREED_PAGES_MAX and before - (now := self._use().stat()["overflow_pages"]) > FREED_PAGES_MAX:
            self.flush()
            self._overflow_pages = now

    def _take_run(self, pages: int) -> bool:
        """Returns whether LMDB can allocate `pages` adjacent pages without a long search. Raises: `StateLost`."""
        runs, pages_max = self._free_runs, self._config.search_pages_max
        if runs is None or self._written_pages > pages_max // 4:
            oldest = self._retained_commits[0].commit if self._retained_commits else self._last_commit()
            try:
                with closing(CommitReader(os.fspath(self.directory / DATA_FILE), None)) as reader:
                    runs = FreeRuns(reader.reusable_runs(oldest, pages_max), pages_max)
            except Corruption as damage:
                raise _state_lost_error(self.directory, "read of the free list", damage) from damage
            except OSError:
                return False  # The process is out of file descriptors.
            self._free_runs, self._written_pages = runs, 0
        return runs.take(pages)

    # --- The owner's side -----------------------------------------------------------------------------------------

    def flush(self) -> None:
        """Commits the write transaction without a sync, and begins the next one.

        Raises: `StateLost`; all writes since the last flush may then be gone.
        """
        self.flushes += 1
        if self._probe is not None:
            self._probe.is_outdated = True
        self._written_pages += COMMIT_PAGES
        self._overflow_pages = None
        try:
            self._use().commit()
            self._transaction = self._environment.begin(write=True, buffers=True)
        except lmdb.Error as error:
            self._fail("flush", error)

    def repack(self, lo: bytes, hi: bytes, *, records_max: int, bytes_max: int) -> bytes:
        """Does `StateEngine.repack`, by deleting and inserting the records that lie in leaves."""
        self.flush()
        transaction, before = self._transaction, self.live_bytes()
        records: list[tuple[bytes, bytes]] = []
        following = hi
        try:
            for key, value in islice(_scan(transaction, lo, hi), records_max):
                following, bytes_max = key + b"\0", bytes_max - len(value)
                if records_per_leaf(len(key), len(value)) > 1:
                    records.append((key, value))
                if bytes_max <= 0:
                    break
            if following <= lo or not all(transaction.delete(key) for key, _ in records):
                raise _state_lost_error(self.directory, "repack", Corruption("the keys of a page are out of order"))
            for key, value in _packing_order(records):
                transaction.put(key, value)
            if self.live_bytes() >= before:
                transaction.abort()
                self._transaction = self._environment.begin(write=True, buffers=True)
        except lmdb.Error as error:
            self._fail("repack", error)
        self._free_runs = None
        self.flush()
        return following

    def retain_commit(self) -> LmdbRetainedCommit:
        """Keeps LMDB from reusing the pages of the last commit until the result is released.

        Raises: `StateLost`; `OSError` if the file cannot be opened to read the commit's meta page.
        """
        self._use()
        descriptor = os.open(self.directory / DATA_FILE, os.O_RDONLY | os.O_CLOEXEC)
        try:
            retained = LmdbRetainedCommit(self, self._last_commit(), read_root(descriptor))
            retained.attach(self._environment)
        except (Corruption, lmdb.Error) as error:
            raise _state_lost_error(self.directory, "retain", error) from error
        finally:
            os.close(descriptor)
        self._retained_commits.append(retained)
        self.wants_to_close = False
        return retained

    def replaced_bytes(self) -> int:
        """Returns the total bytes of the pages that commits have replaced or deleted since the environment was opened.

        It counts them in LMDB's free list, from which reused pages disappear. So it is exact only if a retained commit
        has prevented reuse since the last call. Raises: `StateLost`.
        """
        if self._suspended is None and self._last_commit() != self._counted_commit:
            try:
                with closing(CommitReader(os.fspath(self.directory / DATA_FILE), None)) as reader:
                    self._replaced_bytes += reader.pages_freed_after(self._counted_commit) * reader.meta.page_bytes
                    self._counted_commit = reader.meta.commit
            except Corruption as damage:
                raise _state_lost_error(self.directory, "read of the free list", damage) from damage
            except OSError:
                pass  # The process is out of file descriptors. The next call counts these commits too.
        return self._replaced_bytes

    def needs_larger_map(self) -> bool:
        """Returns whether the file fills more than half of the memory map, so that it should be reopened."""
        return self._suspended is None and 2 * self.used_bytes() > self._map_bytes

    def growth_bytes_max(self) -> int:
        """Returns by how much the file may grow until it reaches the last tenth of its map. A full map fails a commit."""
        return max(0, self._map_bytes * 9 // 10 - self.used_bytes())

    def used_bytes(self) -> int:
        """Returns the bytes of all pages in the environment's file, including free pages."""
        if self._suspended is not None:
            return self._suspended.used_bytes
        try:
            information = self._environment.info()
            return (information["last_pgno"] + 1) * self._environment.stat()["psize"]
        except lmdb.Error as error:
            self._fail("info", error)

    def live_bytes(self) -> int:
        """Returns the bytes of the pages that hold records, without free pages and the free list."""
        if self._suspended is not None:
            return self._suspended.live_bytes
        try:
            pages = self._transaction.stat()
        except lmdb.Error as error:
            self._fail("stat", error)
        return (2 + pages["branch_pages"] + pages["leaf_pages"] + pages["overflow_pages"]) * pages["psize"]

    def close(self) -> None:
        """Closes the environment, releases all retained commits, and drops the writes since the last `flush`.

        It never raises.
        """
        for retained in self._retained_commits:
            retained.holders = 0
        self._retained_commits = []
        with suppress(lmdb.Error):
            if self._suspended is None:
                self._transaction.abort()
        self._environment.close()
        self._probe = None
        # A caller that still holds this object must not reopen the files.
        self._suspended = _Suspended(lost=StateLost(f"the database in {self.directory} is closed"))
        if self._config.open_states is not None:
            self._config.open_states.remove(self)

    def _fail(self, action: str, error: lmdb.Error) -> NoReturn:
        """Raises `StateLost` for the LMDB `error` during `action`."""
        raise _state_lost_error(self.directory, action, error) from error


class LmdbRetainedCommit:
    """An LMDB read transaction that keeps the pages of one commit from being reused. Only the event loop uses it."""

    def __init__(self, owner: LmdbRecords, commit: int, root: bytes) -> None:
        self.commit = commit
        """The id of the LMDB transaction that made the retained commit."""
        self.root = root
        """The content of the retained commit's meta page."""
        self.holders = 1
        """How many more calls of `release` it takes to release the commit."""
        self._owner = owner
        self._transaction: lmdb.Transaction[bytes] | None = None

    def attach(self, environment: lmdb.Environment) -> None:
        """Retains this commit, which must be the last in `environment`. Call it again after each reopening."""
        self._transaction = environment.begin(write=False)

    def retain(self) -> None:
        """Adds a holder: the commit stays retained, and the LMDB environment open, until the matching `release`.

        Raises: `StateLost`.
        """
        self._owner._use()
        self.holders += 1

    def release(self) -> None:
        """Drops one reference. The last lets LMDB reuse the commit's pages, and further calls do nothing."""
        if self.holders == 1 and self._transaction is not None:
            self._owner._retained_commits.remove(self)
            self._owner._free_runs = None
            with suppress(lmdb.Error):
                self._transaction.abort()
            self._transaction = None  # Even an aborted transaction keeps its reader slot until it is freed.
        self.holders = max(0, self.holders - 1)

    def copy_bytes(self) -> int:
        return MetaPage(self.root).compacted().file_bytes

    def export(self, backup_offset: int | None, unflushed: bytes) -> LmdbExport:
        return LmdbExport(os.path.abspath(self._owner.directory / DATA_FILE), self.root, backup_offset, unflushed)


def _choose_map_bytes(config: LmdbConfig, file_bytes: int) -> int:
    """Returns the size of the memory map for an LMDB file of `file_bytes`, given the address space that is free now."""
    smallest = config.map_bytes_min
    while smallest > MAP_BYTES_FLOOR and not _has_address_space(smallest * config.address_space_divisor):
        smallest //= 2
    return max(smallest, MAP_SIZE_FACTOR * file_bytes)


def _has_address_space(size_bytes: int) -> bool:
    """Returns whether this process could map `size_bytes` in one piece. Asking takes no memory."""
    try:
        mmap.mmap(-1, size_bytes, flags=mmap.MAP_PRIVATE, prot=0).close()
    except OSError:
        return False
    return True


def _scan(transaction: lmdb.Transaction[memoryview], lo: bytes, hi: bytes | None) -> Iterator[tuple[bytes, bytes]]:
    """Yields `(key, value)` for the keys in `[lo, hi)`, ascending. A `hi` of None means no upper bound."""
    with transaction.cursor() as cursor:
        if not (cursor.set_range(lo) if lo else cursor.first()):
            return
        for view in cursor.iternext(keys=True, values=False):
            key = view.tobytes()
            if hi is not None and key >= hi:
                return
            yield key, _copy(key, cursor.value())


def _copy(key: bytes, value: memoryview) -> bytes:
    """Returns the borrowed `value` of `key` as bytes. Raises: `lmdb.CorruptedError` if its size cannot be right."""
    if len(value) > UNCHECKED_BYTES_MAX and digest_in_place(key, value[:-HASH_BYTES]) != value[-HASH_BYTES:]:
        raise lmdb.CorruptedError(f"the record under {key[:80]!r} claims {len(value)} bytes, and fails its checksum")
    return value.tobytes()


def _keys(transaction: lmdb.Transaction[memoryview], lo: bytes, hi: bytes, most: int) -> list[bytes]:
    """Returns the first `most` keys in `[lo, hi)`, ascending, without reading their values."""
    with transaction.cursor() as cursor:
        if not cursor.set_range(lo):
            return []
        keys = map(memoryview.tobytes, cursor.iternext(keys=True, values=False))
        return list(islice(takewhile(partial(gt, hi), keys), most))


def _packing_order(records: list[tuple[bytes, bytes]]) -> list[tuple[bytes, bytes]]:
    """Orders ascending records so that inserting them fills about three quarters of each leaf.

    Ascending inserts in the middle of a tree leave its leaves half full. So every third record is inserted afterwards,
    or every second one where a leaf holds only two.
    """
    first: list[tuple[bytes, bytes]] = []
    last: list[tuple[bytes, bytes]] = []
    for position, (key, value) in enumerate(records):
        (last if position % min(3, records_per_leaf(len(key), len(value))) == 1 else first).append((key, value))
    return first + last


def _allocate_lock_file(directory: Path, readers: int) -> None:
    """Preallocates the lock file of the closed LMDB environment in `directory`, with `readers` reader slots.

    LMDB would create a sparse file and write it through a memory map. On a full disk that ends the process with SIGBUS.
    Raises: `OSError` if the disk is full.
    """
    directory.mkdir(0o700, exist_ok=True)
    descriptor = os.open(directory / LOCK_FILE, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    try:
        os.posix_fallocate(descriptor, 0, LOCK_HEADER_BYTES + readers * READER_SLOT_BYTES)
    finally:
        os.close(descriptor)


def _state_lost_error(directory: Path, action: str, error: Exception) -> StateLost:
    return StateLost(
        f"live state in {directory}: LMDB {action} failed: {error}. The replica goes back to its checkpoint and "
        "replays the log; if this repeats, check the disk"
    )
