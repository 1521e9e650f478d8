"""`raftcache import FILE`: recognizes the kind of file, and imports JSON lines in the format of `lines`."""

import re
from collections.abc import Iterable, Iterator
from functools import partial
from itertools import chain
from typing import IO

import click

from raftcache.errors import ConfigError
from raftcache.formats.text import decode_text
from raftcache.migration.databases import check_no_evictions, has_databases, is_database, prepare_namespace
from raftcache.migration.importer import Importer
from raftcache.migration.keys.namespace_commands import NamespaceCommands
from raftcache.migration.lines import KeyLine, parse_line
from raftcache.migration.rdb_import import import_rdb
from raftcache.migration.report import MigrationReport
from raftcache.rdb.files import HEADER
from raftcache.toolkit.admin_client import AdminClient
from raftcache.toolkit.connect import open_client
from raftcache.toolkit.exits import CliError
from raftcache.toolkit.failures import translate_errors
from raftcache.toolkit.options import Target
from raftcache.toolkit.output import note, plural, show

LINE_BYTES_MAX = 256 << 20
"""The longest line that is read. It fits the largest element even if JSON escapes every byte as six characters."""
_APPEND_ONLY_FILE = re.compile(rb"(\*|#TS:)\d+\r\n|file .+ seq \d+ type ")
"""The first line of an append-only file, or of its manifest."""
_GZIP = b"\x1f\x8b"


def import_file(file: IO[bytes], database: int | None, target: Target, output: str, *, yes: bool) -> None:
    """Imports JSON lines or an RDB file, whichever `file` begins with. Raises: `CliError`, `click.UsageError`."""
    first = file.readline(LINE_BYTES_MAX)
    if HEADER.match(first):
        import_rdb(first, file, database, target, output, yes=yes)
    elif _APPEND_ONLY_FILE.match(first):
        hint = "load it into a Redis server and import from there, or have Redis write an RDB file with BGSAVE"
        raise CliError("this is an append-only file, which raftcache cannot read; nothing was imported", hint=hint)
    elif first.startswith(_GZIP):
        raise CliError("the input is compressed; nothing was imported", hint="zcat FILE | raftcache import")
    elif database is not None:
        raise click.UsageError("--database is for an RDB file")
    else:
        if not first:
            note("the input is empty")
        lines = chain([first], iter(partial(file.readline, LINE_BYTES_MAX), b"")) if first else ()
        name = getattr(file, "name", "<stdin>")
        _import_lines(_parse_lines(lines, "standard input" if name == "<stdin>" else name), target, output, yes=yes)


def _import_lines(lines: Iterable[KeyLine | Exception | None], target: Target, output: str, *, yes: bool) -> None:
    """Runs an `Importer` on a file, and prints its counts. Raises: `CliError`, also if a line or key was left out."""
    report = MigrationReport(shows_progress=False)
    namespace = target.namespace or "default"
    with translate_errors(writes=True), open_client(target) as client, AdminClient(target) as admin:
        evicted_before = prepare_namespace(admin, target, yes=yes)
        importer = Importer(client, NamespaceCommands(admin, target.namespace), report)
        importer.run(lines)
        if not is_database(namespace) and (report.elements or (not target.namespace and has_databases(admin))):
            note("Redis clients see only the namespaces redis-N: for database 0, import with --namespace redis-0")
    imported, expired = importer.loader.written, report.expired
    skipped = f"; skipped {plural(expired, 'expired key')}" if expired else ""
    document = {"imported": str(imported), "expired": str(expired), "namespace": namespace}
    show(output, "import", document, f"imported {plural(imported, 'key')} into namespace {namespace}{skipped}")
    check_no_evictions(target, evicted_before)
    report.raise_if_lost()


def _parse_lines(lines: Iterable[bytes], source: str) -> Iterator[KeyLine | Exception | None]:
    """Yields the input of `Importer.run`. Raises: `CliError` if the first line shows that the file is of another kind."""
    for number, line in enumerate(lines, 1):
        try:
            text = decode_text(line, source, first_line=number)
            if number == 1 and text.lstrip().startswith("["):
                hint = "nothing was imported; convert it with: jq -c '.[]' FILE | raftcache import"
                raise CliError(f"{source} is a JSON array, but the import needs one object per line", hint=hint)
            yield parse_line(text) if text.strip() else None
        except (ConfigError, ValueError, RecursionError) as error:
            if number == 1 and b'"key"' not in line:
                hint = "nothing was imported; FILE must be uncompressed JSON lines, or an RDB file"
                raise CliError(f"line 1: {error}", hint=hint) from error
            yield error
