"""`raftcache import FILE`: recognizes the kind of file."""

import re
from functools import partial
from itertools import chain
from typing import IO

import click

from raftcache.migration.line_import import import_lines
from raftcache.migration.rdb_import import import_rdb
from raftcache.rdb.files import HEADER
from raftcache.toolkit.exits import CliError
from raftcache.toolkit.options import Target
from raftcache.toolkit.output import note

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
        import_lines(lines, "standard input" if name == "<stdin>" else name, target, output, yes=yes)
