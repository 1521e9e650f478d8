"""The child process that verifies and converts closed state files: `python -m
raftcache.storage.lmdb.verify_checkpoint`.

    verify STATE            check every record, count and hash, and print the summary as one line of JSON
    dump STATE STREAM       convert an LMDB state file to a logical dump
    load STREAM STATE       convert a logical dump to an LMDB state file

It is a process because a verifying thread slowed the event loop 3.7 times, and because a damaged LMDB file may kill the
process that maps it. It runs at low priority. It is started by exec and never by fork, because the node has LMDB
environments open.

Rules of this file:
- The output `{"damaged": ...}` means that the file is inconsistent, and so does death by a fault or by the CPU limit.
  Any other failure says nothing about the file.
- The file is digested first. That reads it sequentially at the disk's speed, and the scan then finds it cached.
- Afterwards the file is dropped from the page cache, where it would push out the live states.
- Imports stay few, because the process runs for only about a second.
"""

import json
import os
import resource
import shutil
import sys
from collections.abc import Iterator
from pathlib import Path

from raftcache.errors import Corruption
from raftcache.statemachine.logical_dump import dump, load
from raftcache.storage.lmdb.records import LmdbConfig, LmdbRecords, ReadOnlyRecords
from raftcache.storage.state.checkpoint_file import BlockDigest
from raftcache.storage.state.engine import StateDamaged, VerifiedState

NICE = 10
"""The nice value of the verifier. The node's event loop comes first, but a busy host does not starve the check."""

CPU_SECONDS_MIN = 60
CPU_BYTES_PER_SECOND_MIN = 2 << 20
"""The slowest plausible verification, in bytes per second of CPU time.

A slower one is caught in a cyclic B-tree, and gets SIGXCPU.

Measured: 60 MiB/s with 100-byte records. Wall-clock time is no measure, because a low-priority process may get a tenth
of a core.
"""

READ_BYTES = 1 << 20
FLUSH_RECORDS = 10_000
"""How many records are written between two commits while a dump is loaded. This bounds the dirty pages in memory."""


def verify(path: str) -> VerifiedState:
    """Checks the size, B-tree and all records of the LMDB state file at `path`, and returns its summary.

    Raises: `StateDamaged`, `OSError`.
    """
    digest = BlockDigest()
    for block in _blocks(path):
        digest.update(block)
    check_size(path)
    file = ReadOnlyRecords(path)
    try:
        file.check_lookups()
        return VerifiedState.of(file, digest.digest())
    finally:
        file.close()
        _drop_cache(path)


def _drop_cache(path: str) -> None:
    """Drops the file at `path` from the page cache, where it would push out the databases that are in use."""
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.posix_fadvise(descriptor, 0, 0, os.POSIX_FADV_DONTNEED)
    finally:
        os.close(descriptor)


def check_size(path: str) -> None:
    """Checks that an LMDB file is as long as its meta pages say. Mapping a truncated file would cause SIGBUS.

    A meta page of 64-bit LMDB 0.9 has: a 16-byte page header, magic u32, version u32, address u64, map size u64, two
    databases of 48 bytes, last page u64, transaction u64. The first database's first field is the page size.

    Raises: `StateDamaged`.
    """
    size = os.stat(path).st_size
    with Path(path).open("rb") as file:
        page_bytes = int.from_bytes(_at(file.read(160), 40, 4), sys.byteorder)
        if page_bytes not in (1 << shift for shift in range(9, 17)):
            raise StateDamaged(f"{path}: not an LMDB file: page size {page_bytes}")
        for page in (0, 1):
            file.seek(page * page_bytes)
            meta = file.read(160)
            last_page = int.from_bytes(_at(meta, 136, 8), sys.byteorder)
            if (last_page + 1) * page_bytes > size:
                raise StateDamaged(
                    f"{path}: {size} bytes, but meta page {page} claims {last_page + 1} pages of {page_bytes}"
                )


def _at(meta: bytes, offset: int, length: int) -> bytes:
    """Returns the field of `length` bytes at `offset` of an LMDB meta page."""
    return meta[offset : offset + length]


def dump_file(state: str, stream: str) -> None:
    """Converts the LMDB file at the path `state` into a logical dump (a byte stream that any node can load) at the path
    `stream`.

    Raises: `StateDamaged`, `OSError`.
    """
    check_size(state)
    file = ReadOnlyRecords(state)
    try:
        with Path(stream).open("wb") as target:
            for chunk in dump(file):
                target.write(chunk)
    finally:
        file.close()


def load_file(stream: str, state: str) -> None:
    """Converts the logical dump (a shard's records as a portable byte stream) at the path `stream` into an LMDB file at
    the path `state`.

    Raises: `StateDamaged`, `OSError`.
    """
    directory = Path(f"{state}.loading")
    shutil.rmtree(directory, ignore_errors=True)
    directory.mkdir()
    records = LmdbRecords(directory, LmdbConfig())
    try:
        load(_blocks(stream), _AutoFlushRecords(records))
        records.flush()
        copy = records.pin()
        try:
            with Path(state).open("wb") as target:
                copy.write_to(target.fileno())
        finally:
            copy.release()
    except Corruption as error:
        raise StateDamaged(error.message) from error
    finally:
        records.close(synced=False)
        shutil.rmtree(directory)


class _AutoFlushRecords:
    """A wrapper of `LmdbRecords` that commits after every `FLUSH_RECORDS` puts, to bound memory."""

    def __init__(self, records: LmdbRecords) -> None:
        self._records = records
        self._puts = 0
        self.get = records.get
        self.delete = records.delete
        self.scan = records.scan
        self.keys = records.keys

    def put(self, key: bytes, value: bytes) -> None:
        """Writes `value` under `key`, and commits the LMDB transaction after every `FLUSH_RECORDS` puts."""
        self._records.put(key, value)
        self._puts += 1
        if self._puts % FLUSH_RECORDS == 0:
            self._records.flush()


def _blocks(path: str) -> Iterator[bytes]:
    """Yields the content of the file at `path` in pieces of `READ_BYTES`."""
    with Path(path).open("rb", buffering=0) as file:
        while block := file.read(READ_BYTES):
            yield block


def main(arguments: list[str]) -> None:
    """Runs the `verify`, `dump` or `load` command in `arguments`, and prints its outcome as one line of JSON."""
    os.nice(NICE)
    if len(arguments) > 1 and os.path.exists(arguments[1]):
        seconds = CPU_SECONDS_MIN + os.stat(arguments[1]).st_size // CPU_BYTES_PER_SECOND_MIN
        resource.setrlimit(resource.RLIMIT_CPU, (seconds, seconds + 5))
    try:
        match arguments:
            case ["verify", path]:
                found = verify(path)
                report = {
                    "index": found.index,
                    "term": found.term,
                    "configuration": found.configuration.hex(),
                    "record_count": found.record_count,
                    "state_hash": f"{found.state_hash:032x}",
                    "digest": found.digest.hex(),
                }
            case ["dump", state, stream]:
                dump_file(state, stream)
                report = {}
            case ["load", stream, state]:
                load_file(stream, state)
                report = {}
            case _:
                sys.exit(__doc__)
    except StateDamaged as error:
        report = {"damaged": str(error)}
    sys.stdout.write(json.dumps(report) + "\n")


if __name__ == "__main__":
    main(sys.argv[1:])
