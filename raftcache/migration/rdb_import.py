"""`raftcache import FILE` for an RDB file. Its TTLs are times of day, which the cluster's clocks interpret.

The whole file is checked before any key is written, so that a damaged one cannot replace good values.
"""

import tempfile
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from io import SEEK_END
from itertools import chain, groupby
from typing import IO

from raftcache.migration.keys.collection_writer import KeyTtl
from raftcache.migration.libraries import copy_library
from raftcache.migration.loader import DatabaseImport, NamespaceLoader
from raftcache.migration.report import MigrationReport
from raftcache.migration.temporary_files import append_checked
from raftcache.rdb.encoding import InvalidRdbValue, RdbError, TruncatedRdb
from raftcache.rdb.files import FileKey, check_file, read_file
from raftcache.toolkit.admin_client import AdminClient
from raftcache.toolkit.exits import CliError
from raftcache.toolkit.failures import translate_errors
from raftcache.toolkit.options import Target
from raftcache.toolkit.output import format_bytes, note, plural, printable

_SPOOL_STEP_BYTES = 1 << 20
_SPOOL_HINT = "nothing was imported; set TMPDIR to a directory with space for the whole input, or import a regular file"
_LARGE_FILE_BYTES = 256 << 20
"""From this size on, the check may take long enough to need a note."""


def import_rdb(head: bytes, file: IO[bytes], database: int | None, target: Target, output: str, *, yes: bool) -> None:
    """Copies the keys of an RDB file into the cluster `target`, and prints a summary. `head` has been read from `file`.

    Raises: `CliError`, also if some keys were left out or evicted.
    """
    try:
        with _seekable(head, file) as whole:
            if (size := whole.seek(0, SEEK_END)) >= _LARGE_FILE_BYTES:
                note(f"checking the file, which has {format_bytes(size)}")
            try:
                check_file(whole)
            except RdbError as error:
                raise _unreadable(error, "nothing was imported") from error
            _copy_file(whole, size, database, target, output, yes=yes)
    except OSError as error:
        raise CliError(f"the RDB file cannot be read: {error.strerror or error}") from error


@contextmanager
def _seekable(head: bytes, file: IO[bytes]) -> Iterator[IO[bytes]]:
    """Yields `file` if it can be read twice, and otherwise a temporary copy. Raises: `DiskFull`, `OSError`."""
    if file.seekable() and file.tell() == len(head):
        yield file
        return
    with tempfile.TemporaryFile() as spool:
        try:
            for data in chain([head], iter(partial(file.read, _SPOOL_STEP_BYTES), b"")):
                append_checked(spool, data, _SPOOL_HINT)
            yield spool
        finally:
            spool.raw.close()  # Closing the buffer would repeat a write that has failed.


def _copy_file(file: IO[bytes], size: int, database: int | None, target: Target, output: str, *, yes: bool) -> None:
    with translate_errors(writes=True), AdminClient(target) as admin:
        run, sizes, libraries = DatabaseImport(admin, target, database, yes=yes), Counter[int](), list[bytes]()
        run.report.position = lambda: f", {file.tell() / size:.0%} of the file"
        saved_keys = read_file(file, libraries.append, partial(_report_omitted, run))
        try:
            for number, keys in groupby(saved_keys, lambda each: each.database):
                if not run.takes(number):
                    for _ in keys:
                        sizes[number] += 1
                        run.report.maybe_show_progress()
                    continue
                with run.loading(number) as loader:
                    for each in keys:
                        _copy_key(each, loader, run.report)
        except RdbError as error:
            raise _unreadable(error, f"stopped after {plural(run.written(), 'key')}") from error
        for code in libraries if run.only is None else ():
            copy_library(code, run.run_command, run.report)
        run.finish(sizes, len(libraries), output)


def _unreadable(error: RdbError, outcome: str) -> CliError:
    hint = "the file is incomplete: copy it again, and repeat the import\n" * isinstance(error, TruncatedRdb)
    hint += "if Redis can load it, import from that Redis: raftcache import redis://HOST"
    return CliError(f"the RDB file cannot be read: {error}; {outcome}", hint=hint)


def _report_omitted(run: DatabaseImport, saved: FileKey | None, feature: str) -> None:
    """Names a `feature` of a key or of the whole file that raftcache lacks. It is a loss if it was to be imported."""
    if saved is not None:
        if run.takes(saved.database):
            run.report.lose(feature, f"left out of the key {printable(saved.key[:80])}: {feature}")
    elif run.only is None:
        run.report.lose(feature, f"left out: {feature}")
    else:
        note(f"left out: {feature}")


def _copy_key(saved: FileKey, loader: NamespaceLoader, report: MigrationReport) -> None:
    if isinstance(saved.content, str):
        report.leave_out(saved.key, saved.content)
    elif isinstance(saved.content, bytes):
        loader.write(saved.key, saved.content, KeyTtl(at_ms=saved.expire_at_ms))
    else:
        try:
            for part in saved.content:
                loader.write(saved.key, part, KeyTtl(at_ms=saved.expire_at_ms))
        except InvalidRdbValue as error:
            loader.collections.abandon()
            report.refuse(saved.key, error)
