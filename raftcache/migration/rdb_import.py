"""`raftcache import FILE` for an RDB file. Its TTLs are times of day, which the cluster's clocks interpret."""

import os
from collections import Counter
from contextlib import suppress
from itertools import groupby
from typing import IO

from raftcache.migration.keys.collection_writer import KeyTtl
from raftcache.migration.libraries import copy_library
from raftcache.migration.loader import DatabaseImport, NamespaceLoader
from raftcache.migration.report import MigrationReport
from raftcache.rdb.encoding import RdbError, TruncatedRdb
from raftcache.rdb.files import FileKey, InvalidRdbValue, read_file
from raftcache.toolkit.admin_client import AdminClient
from raftcache.toolkit.exits import CliError
from raftcache.toolkit.failures import translate_errors
from raftcache.toolkit.options import Target
from raftcache.toolkit.output import plural


def import_rdb(head: bytes, file: IO[bytes], database: int | None, target: Target, output: str, *, yes: bool) -> None:
    """Copies the keys of an RDB file into the cluster `target`, and prints a summary. `head` has been read from `file`.

    Raises: `CliError`, also if some keys were left out or evicted.
    """
    with translate_errors(writes=True), AdminClient(target) as admin:
        run, sizes, libraries = DatabaseImport(admin, target, database, yes=yes), Counter[int](), list[bytes]()
        with suppress(OSError):
            if file.seekable() and (size := os.fstat(file.fileno()).st_size):
                run.report.position = lambda: f", {file.tell() / size:.0%} of the file"
        try:
            for number, keys in groupby(read_file(head, file, libraries.append), lambda each: each.database):
                if not run.takes(number):
                    for _ in keys:
                        sizes[number] += 1
                        run.report.maybe_show_progress()
                    continue
                with run.loading(number) as loader:
                    for each in keys:
                        _copy_key(each, loader, run.report)
        except RdbError as error:
            raise CliError(
                f"the RDB file cannot be read: {error}; stopped after {plural(run.written(), 'key')}",
                hint="the file is incomplete: copy it again, and repeat the import\n" * isinstance(error, TruncatedRdb)
                + "if the file is damaged, imported keys may be wrong too\n" * bool(run.written())
                + "if Redis can load it, import from that Redis: raftcache import redis://HOST",
            ) from error
        for code in libraries if run.only is None else ():
            copy_library(code, run.run_command, run.report)
        run.finish(sizes, len(libraries), output)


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
            report.refuse(saved.key, f"its value is malformed: {error}")
