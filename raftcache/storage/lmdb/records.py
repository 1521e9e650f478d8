"""A replica's live records in LMDB: one environment per replica, with one write transaction that is always open.

Rules of this file:
- The write transaction lives on the event loop's thread, and serves reads too. So a read sees every write, flushed or
  not. A separate thread would be a hundred times slower beside a busy loop, because py-lmdb releases the GIL on every
  put.
- `flush` commits the transaction **without a sync**. Unsynced LMDB files break silently on power loss, so they are
  never trusted after an unclean stop. The state is then rebuilt from a checkpoint and the log.
- WRITEMAP is never used: with it a full disk causes SIGBUS, and one stray write corrupts the file. The map is large,
  sparse and fixed, because `set_mapsize` invalidates open readers.
- No `lmdb.Error` leaves this file. Any error may have rolled acknowledged writes back to the last flush, so each
  becomes `StateLost`.
- A suspended environment (`open_envs.py`) is reopened by its next use, and must then be at the commit with which it was
  closed.
- A process opens each path once, and never forks afterwards. Child processes are started by exec.

Caveats: a cursor does not survive `flush`, so a scan that continues across one fails an assertion. The open
transaction's dirty pages take memory, which only flushes bound.
"""

from __future__ import annotations

import mmap
import os
from bisect import bisect_left
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import islice
from pathlib import Path
from typing import NoReturn

import lmdb

from raftcache.storage.lmdb.open_envs import OpenEnvironments
from raftcache.storage.state.engine import StateDamaged, StateLost

KEY_BYTES_MAX = 511
"""The longest key of LMDB 0.9. User keys are limited earlier, so exceeding this is a bug and not bad input."""

ENGINE = 0
"""The `lib_version` that selects LMDB 0.9 in py-lmdb.

The LMDB versions cannot read each other's files, so checkpoints name theirs.
"""

DATA_FILE = "data.mdb"

MAP_SIZE_FACTOR = 2
"""The size of LMDB's memory map, as a multiple of the largest allowed state.

While a checkpoint is copied, freed pages cannot be reused, so rewritten keys take new pages. Without this headroom a
state was lost at 85 % of its limit.
"""


@dataclass(slots=True, frozen=True)
class LmdbConfig:
    """The settings with which a node opens the LMDB environments of its replicas."""

    map_bytes: int = 64 << 30
    """The most bytes that one replica's records may take.

    `MAP_SIZE_FACTOR` times as much address space is reserved, which costs nothing until it is used. 64 shards of 64 GiB
    reserve 8 TiB of the 128 TiB available.
    """
    waste_bytes_min: int = 256 << 20
    """The bytes of free pages below which an environment is never rebuilt.

    Every checkpoint under load leaves some free pages (measured: 170 MiB at 20,000 random puts/s), and later writes
    reuse them.
    """
    readers_max: int = 16
    """The number of LMDB reader slots.

    A replica needs one for a checkpoint and one for a backup; the rest covers slots that are freed late.
    """
    open_states: OpenEnvironments | None = None
    """The node's tracker that closes idle environments. With None the environment always stays open."""


@dataclass(slots=True)
class _Suspended:
    """The last commit id and the sizes of an LMDB environment that is closed while idle."""

    commit: int = 0
    live_bytes: int = 0
    used_bytes: int = 0
    lost: StateLost | None = None
    """The error that prevents reopening the environment, or None."""


class LmdbRecords:
    """The ordered key-value store that holds one replica's state, in an LMDB environment.

    Only the thread that opened it may use it.
    """

    def __init__(self, directory: Path, config: LmdbConfig) -> None:
        """Opens or creates the environment in `directory`, and begins its write transaction. Raises: `StateLost`."""
        self.directory = directory
        self.flushes = 0
        """The number of flushes since opening. A cursor is valid only between two flushes."""
        self._config = config
        self._used = True
        """Whether the environment was used since the last `suspend_if_idle`."""
        self._copies: list[PinnedCopy] = []
        self._suspended: _Suspended | None = None
        self._open()

    def _open(self) -> None:
        """Opens the LMDB environment without syncing, begins its write transaction, and registers it with the node's
        limit on open environments.

        Raises: `StateLost`.
        """
        directory, config = self.directory, self._config
        try:
            self._environment: lmdb.Environment = lmdb.open(
                os.fspath(directory),
                map_size=config.map_bytes * MAP_SIZE_FACTOR,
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
            self._transaction: lmdb.Transaction[bytes] = self._environment.begin(write=True)
        except lmdb.Error as failure:
            self._environment.close()
            raise _state_lost_error(directory, "begin", failure) from failure
        if config.open_states is not None:
            config.open_states.add(self)

    def _use(self) -> lmdb.Transaction[bytes]:
        """Returns the write transaction, after reopening the environment if it was closed for being idle."""
        self._used = True
        if self._suspended is not None:
            self._resume(self._suspended)
        return self._transaction

    def _resume(self, suspended: _Suspended) -> None:
        """Reopens an LMDB environment that was closed for being idle.

        Raises: `StateLost` if that fails, or if it is not at the commit that `suspended` recorded at the close.
        """
        if suspended.lost is None:
            try:
                self._open()
            except StateLost:
                # A process that is out of descriptors must not discard an intact state.
                if self._config.open_states is not None:
                    self._config.open_states.suspend_one()
                self._open()
            commit = self._environment.info()["last_txnid"]
            if commit == suspended.commit:
                self._suspended = None
                return
            # LMDB makes an empty environment where the file is gone, and takes the older of its two roots where that seems newer.
            self._environment.close()
            suspended.lost = _state_lost_error(
                self.directory, "reopen", StateDamaged(f"it is at commit {commit}, not {suspended.commit}")
            )
        raise suspended.lost

    def suspend_if_idle(self) -> bool:
        """Closes the environment's files unless it is being copied or was used since the last call.

        Returns whether they are closed.

        The next use reopens them. It never raises; an error surfaces at that use.
        """
        used, self._used = self._used, False
        if self._suspended is not None:
            return True
        if used or not all(copy.released for copy in self._copies):
            return False
        try:
            self.flush()
            self._suspended = _Suspended(self._environment.info()["last_txnid"], self.live_bytes(), self.used_bytes())
        except StateLost as error:
            self._suspended = _Suspended(lost=error)
        self._environment.close()
        return True

    # --- kv.Records -----------------------------------------------------------------------------------------------

    def get(self, key: bytes) -> bytes | None:
        """Returns the value under `key`, or None. Raises: `StateLost`."""
        assert 0 < len(key) <= KEY_BYTES_MAX, f"key of {len(key)} bytes, LMDB takes 1..{KEY_BYTES_MAX}"
        try:
            return self._use().get(key)
        except lmdb.Error as error:
            self._fail("get", error)

    def put(self, key: bytes, value: bytes) -> None:
        """Writes `value` under `key`. Raises: `StateLost`, also if the map or the disk is full."""
        assert 0 < len(key) <= KEY_BYTES_MAX, f"key of {len(key)} bytes, LMDB takes 1..{KEY_BYTES_MAX}"
        try:
            self._use().put(key, value)
        except lmdb.Error as error:
            self._fail("put", error)

    def delete(self, key: bytes) -> bool:
        """Removes `key`, and returns whether it existed. Raises: `StateLost`."""
        assert 0 < len(key) <= KEY_BYTES_MAX, f"key of {len(key)} bytes, LMDB takes 1..{KEY_BYTES_MAX}"
        try:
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
            for item in _scan(self._use(), lo, hi):
                yield item
                assert begun_at == self.flushes, f"scan begun after flush {begun_at} continued after {self.flushes}"
        except lmdb.Error as error:
            self._fail("scan", error)

    def keys(self, lo: bytes, hi: bytes, most: int) -> list[bytes]:
        """Returns the first `most` keys in `[lo, hi)`, ascending. Raises: `StateLost`."""
        try:
            return _keys(self._use(), lo, hi, most)
        except lmdb.Error as error:
            self._fail("scan", error)

    # --- The owner's side -----------------------------------------------------------------------------------------

    def flush(self) -> None:
        """Commits the write transaction without a sync, and begins the next one.

        Raises: `StateLost`; all writes since the last flush may then be gone.
        """
        self.flushes += 1
        try:
            self._use().commit()
            self._transaction = self._environment.begin(write=True)
        except lmdb.Error as error:
            self._fail("flush", error)

    def pin(self) -> PinnedCopy:
        """Returns a read-only view of the state as of the last `flush`, which another thread can copy while this one
        writes.

        Raises: `StateLost`.
        """
        self._use()
        try:
            copy = PinnedCopy(self._environment, self._environment.begin(write=False), self.used_bytes())
        except lmdb.Error as error:
            self._fail("begin of a copy", error)
        self._copies = [*(each for each in self._copies if not each.released), copy]
        return copy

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
        """Returns the bytes of the pages that currently hold records.

        Free pages and LMDB's list of them are not counted.
        """
        if self._suspended is not None:
            return self._suspended.live_bytes
        try:
            pages = self._transaction.stat()
        except lmdb.Error as error:
            self._fail("stat", error)
        return (2 + pages["branch_pages"] + pages["leaf_pages"] + pages["overflow_pages"]) * pages["psize"]

    def close(self, *, synced: bool) -> None:
        """Closes the environment. With `synced` it first commits and syncs; otherwise it drops the open transaction.

        All pinned copies must have been released.

        Raises: `StateLost`, only with `synced`.
        """
        try:
            if synced:
                self._use().commit()
                self._environment.sync(True)
            elif self._suspended is None:
                self._transaction.abort()
        except lmdb.Error as error:
            if synced:
                self._fail("close", error)
        finally:
            self._environment.close()
            # A caller that still holds this object must not reopen the files of the next live state.
            self._suspended = None
            if self._config.open_states is not None:
                self._config.open_states.remove(self)

    def _fail(self, action: str, error: lmdb.Error) -> NoReturn:
        """Raises `StateLost` for the LMDB `error` during `action`, so that the replica discards its database and
        rebuilds it.
        """
        raise _state_lost_error(self.directory, action, error) from error


class PinnedCopy:
    """An LMDB read transaction from which one compacted copy of the state is made.

    The event loop creates it, another thread copies it, and either of them releases it once.
    """

    def __init__(self, environment: lmdb.Environment, transaction: lmdb.Transaction[bytes], used_bytes: int) -> None:
        self._environment = environment
        self._transaction = transaction
        self._used_bytes = used_bytes
        """The size of the environment's file when the copy began."""
        self.released = False

    def is_map_nearly_full(self) -> bool:
        """Returns whether the file has grown into the last tenth of its memory map since the copy began.

        The copy must then be abandoned, because a full map loses the live state.
        """
        information = self._environment.info()
        used = (information["last_pgno"] + 1) * self._environment.stat()["psize"]
        return used > self._used_bytes and used * 10 > information["map_size"] * 9

    def write_to(self, descriptor: int) -> None:
        """Writes a compacted copy of the whole state to the file `descriptor`. It blocks, without holding the GIL.

        LMDB's uncompacted copy is no option: it waits for the write transaction, which never ends here.

        Raises: `OSError` if the write fails, as on a closed pipe; `StateDamaged` if LMDB finds its pages inconsistent.
        """
        try:
            self._environment.copyfd(descriptor, compact=True, txn=self._transaction)
        except lmdb.Error as error:
            if error.code > 0:
                raise OSError(error.code, os.strerror(error.code)) from error
            raise StateDamaged(f"LMDB cannot copy the live state: {error}") from error

    def release(self) -> None:
        """Ends the read transaction, so that LMDB may reuse its pages. The environment must still be open."""
        self._transaction.abort()
        self.released = True


class ReadOnlyRecords:
    """Read-only `Records` on an LMDB file that nobody is writing, such as a checkpoint. It takes no lock.

    Every method raises `StateDamaged` if LMDB finds the file inconsistent. Damage that LMDB misses may kill the
    process, so use this class only in a child process.
    """

    def __init__(self, path: str) -> None:
        self._path = path
        try:
            self._environment = lmdb.open(
                path, subdir=False, readonly=True, lock=False, readahead=True, max_dbs=0, lib_version=ENGINE
            )
            self._transaction = self._environment.begin()
        except lmdb.Error as error:
            raise StateDamaged(f"LMDB cannot open {path}: {error}") from error

    def get(self, key: bytes) -> bytes | None:
        """Returns the value under `key` in the LMDB file, or None. Raises: `StateDamaged`."""
        try:
            return self._transaction.get(key)
        except lmdb.Error as error:
            raise StateDamaged(f"{self._path}: {error}") from error

    def put(self, key: bytes, value: bytes) -> None:
        """Always raises `AssertionError`, because a read-only LMDB file must not be written to."""
        raise AssertionError("a closed file is not written to")

    def delete(self, key: bytes) -> bool:
        """Always raises `AssertionError`, because nothing may be deleted from a read-only LMDB file."""
        raise AssertionError("a closed file is not written to")

    def scan(self, lo: bytes, hi: bytes | None) -> Iterator[tuple[bytes, bytes]]:
        """Yields `(key, value)` for the keys in `[lo, hi)`, ascending. A `hi` of None means no upper bound.

        Raises: `StateDamaged`.
        """
        try:
            yield from _scan(self._transaction, lo, hi)
        except lmdb.Error as error:
            raise StateDamaged(f"{self._path}: {error}") from error

    def keys(self, lo: bytes, hi: bytes, most: int) -> list[bytes]:
        """Returns the first `most` keys in `[lo, hi)`, ascending. Raises: `StateDamaged`."""
        try:
            return _keys(self._transaction, lo, hi, most)
        except lmdb.Error as error:
            raise StateDamaged(f"{self._path}: {error}") from error

    def check_lookups(self) -> int:
        """Checks that every key of a full scan can also be looked up, and returns the number of keys.

        A scan ignores the B-tree's separator keys, but a lookup follows them. So a damaged separator hides keys that a
        scan still sees. If every lookup succeeds, all separators are right, and misses can be trusted too.

        Raises: `StateDamaged`.
        """
        count = 0
        last = b""
        get = self._transaction.get
        try:
            with self._transaction.cursor() as cursor:
                for key in cursor.iternext(keys=True, values=False):
                    if key <= last or get(key) is None:
                        raise StateDamaged(
                            f"{self._path}: the key {key[:80]!r} cannot be looked up, or is out of order"
                        )
                    last = key
                    count += 1
        except lmdb.Error as error:
            raise StateDamaged(f"{self._path}: {error}") from error
        return count

    def close(self) -> None:
        self._transaction.abort()
        self._environment.close()


def page_bytes() -> int:
    """Returns the page size of LMDB environments on this host: the operating system's page size, up to 32 KiB."""
    return min(mmap.PAGESIZE, 32 << 10)


def _scan(transaction: lmdb.Transaction[bytes], lo: bytes, hi: bytes | None) -> Iterator[tuple[bytes, bytes]]:
    """Yields `(key, value)` for the keys in `[lo, hi)` of an LMDB transaction, ascending.

    A `hi` of None means no upper bound.
    """
    with transaction.cursor() as cursor:
        if not (cursor.set_range(lo) if lo else cursor.first()):
            return
        for key, value in cursor:
            if hi is not None and key >= hi:
                return
            yield key, value


def _keys(transaction: lmdb.Transaction[bytes], lo: bytes, hi: bytes, most: int) -> list[bytes]:
    """Returns the first `most` keys in `[lo, hi)` of an LMDB transaction, ascending and without reading their
    values.
    """
    with transaction.cursor() as cursor:
        # Reading a few keys too many in C is faster than testing each key in Python.
        keys = list(islice(cursor.iternext(keys=True, values=False), most)) if cursor.set_range(lo) else []
    return keys[: bisect_left(keys, hi)]


def _state_lost_error(directory: Path, action: str, error: Exception) -> StateLost:
    """Returns the `StateLost` error which says that the LMDB `action` failed in `directory`, and that the replica
    rebuilds its database from snapshot and log.
    """
    return StateLost(
        f"live state in {directory}: LMDB {action} failed: {error}. The replica discards it and rebuilds from its "
        "newest checkpoint and the log; if this repeats, check the disk and `storage.map_bytes`"
    )
