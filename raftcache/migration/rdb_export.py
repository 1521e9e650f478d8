"""`raftcache export FILE.rdb`: writes an RDB file that Redis and Valkey load. Its TTLs are times of day.

The keys are read one after another, so the file is a snapshot of one moment only if nothing writes meanwhile.
"""

import errno
import os
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from io import BufferedRandom, FileIO
from itertools import chain, groupby
from pathlib import Path
from tempfile import mkstemp
from typing import IO, Any

import click

from raftcache.admin.v1.admin_pb2 import Namespace
from raftcache.migration.databases import is_database
from raftcache.migration.exporter import export_libraries, export_namespace, list_databases, show_total
from raftcache.migration.keys.namespace_commands import Command
from raftcache.migration.lines import KeyLine
from raftcache.migration.report import MigrationReport
from raftcache.rdb.encoding import VALKEY_VERSION
from raftcache.rdb.file_writer import RdbFileWriter
from raftcache.rdb.parts import CollectionPart
from raftcache.storage.fs.disk import OsDisk
from raftcache.toolkit.admin_client import AdminClient
from raftcache.toolkit.exits import CliError, ExitCode
from raftcache.toolkit.failures import translate_errors
from raftcache.toolkit.options import Target
from raftcache.toolkit.output import note, printable

_BUFFER_BYTES = 256 << 10
_REQUIREMENTS = {
    11: "the file needs Redis 7.2 or later, or Valkey, because it has consumers of streams",
    12: "the file needs Redis 7.4 or later, because hash fields have TTLs; for Valkey 9, export with --for-valkey",
    VALKEY_VERSION: "the file needs Valkey 9 or later, because hash fields have TTLs; for Redis, omit --for-valkey",
}
"""What the user must know about each RDB version that Redis 7.0 does not load."""
_DISPUTED_STRING = (
    "a stream has a string of exactly 16,378 or 2,097,146 bytes, which servers encode in two incompatible ways: "
    "export with --for-valkey for Valkey 9 and for Redis 8.8 to 8.10, and without it for any other Redis"
)


def export_rdb(path: str, prefix: bytes | None, target: Target, *, for_valkey: bool) -> None:
    """Writes the keys that begin with `prefix` from the cluster `target` to the file `path`, and prints a summary.
    `for_valkey` chooses Valkey's encoding where it differs from that of Redis.

    Raises: `CliError`. If only some keys were left out or copied in part, the file is written nevertheless.
    """
    report = MigrationReport()

    def report_altered(key: bytes, difference: str) -> None:
        report.lose("altered", f"the key {printable(key[:80])} differs in the file: {difference}")

    with translate_errors(writes=False), _replacing(path) as file, AdminClient(target) as admin:
        writer = RdbFileWriter(file, report_altered, for_valkey=for_valkey)
        chosen = _choose_namespaces(admin, target, report)
        show_total(chosen.values(), prefix, report)
        if not target.namespace:
            _write_libraries(admin, writer, report)
        for number, each in chosen.items():
            writer.select(number)
            source = replace(target, namespace=each.name)
            _write_keys(export_namespace(admin, source, prefix, report, for_redis=True), writer, report)
        writer.finish()
    click.echo(f"exported {report.summary(report.keys)} to {path}")
    if writer.version in _REQUIREMENTS:
        note(_REQUIREMENTS[writer.version])
    if writer.has_disputed_string:
        note(_DISPUTED_STRING)
    report.raise_if_lost()


def _choose_namespaces(admin: AdminClient, target: Target, report: MigrationReport) -> dict[int, Namespace]:
    """Returns the namespaces to export, by their database in the file."""
    if not (name := target.namespace):
        return list_databases(admin, report)
    return {int(name.removeprefix("redis-")) if is_database(name) else 0: admin.namespaces(name)[0]}


def _write_libraries(admin: AdminClient, writer: RdbFileWriter, report: MigrationReport) -> None:
    def load(commands: list[Command]) -> list[Any]:
        for *_, code in commands:
            writer.add_library(code)
        return [b"OK"] * len(commands)

    export_libraries(admin, load, report)


def _write_keys(lines: Iterable[KeyLine], writer: RdbFileWriter, report: MigrationReport) -> None:
    def parts_in(own_lines: Iterable[KeyLine]) -> Iterator[CollectionPart]:
        for line in own_lines:
            assert isinstance(line.content, CollectionPart), "all lines of a key have the same type"
            report.count(line.content)
            yield line.content

    for key, own_lines in groupby(lines, lambda line: line.key):
        first = next(own_lines)
        if isinstance(first.content, bytes):
            report.count(first.content)
            writer.add_string(key, first.content, first.expire_at_ms)
        else:
            writer.add_collection(parts_in(chain([first], own_lines)), first.expire_at_ms)  # noqa: B031 # its rest


@contextmanager
def _replacing(path: str) -> Iterator[IO[bytes]]:
    """Yields a new file that only its owner may read. It durably replaces `path` if the block succeeds, and is deleted
    otherwise. Raises: `CliError`, also for an `OSError` of the block.
    """
    try:
        final = Path(os.path.realpath(path))
        if final.exists() and not final.is_file():
            raise CliError(f"{path} is not a regular file", code=ExitCode.USAGE, hint="name a file such as dump.rdb")
        descriptor, draft = mkstemp(dir=final.parent, prefix=f"{final.name[:50]}.", suffix=".partial")
        try:
            # Only the raw file is closed, because closing the buffer would repeat a write that has failed.
            with FileIO(descriptor, "r+") as raw:
                file = BufferedRandom(raw, _BUFFER_BYTES)
                yield file
                file.flush()
                os.fsync(descriptor)
            os.replace(draft, final)
        finally:
            Path(draft).unlink(missing_ok=True)
        OsDisk().fsync_directory(str(final.parent))
    except OSError as error:
        is_full = error.errno in (errno.ENOSPC, errno.EDQUOT, errno.EFBIG)
        hint = "free some space or choose another disk, and export again; an earlier file is unchanged" * is_full
        raise CliError(f"{path} cannot be written: {error.strerror or error}", hint=hint) from error
