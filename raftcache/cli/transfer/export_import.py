"""`raftcache export` and `raftcache import`: JSON lines in the format of `lines`, or else a `migration`."""

import re
from collections.abc import Iterable, Iterator
from functools import partial
from itertools import chain
from typing import IO

import click

from raftcache.cli.toolkit.admin_client import AdminClient
from raftcache.cli.toolkit.connect import open_client, redis_hint
from raftcache.cli.toolkit.exits import CliError
from raftcache.cli.toolkit.failures import translate_errors
from raftcache.cli.toolkit.options import Target, keys_options, text_bytes, yes_option
from raftcache.cli.toolkit.output import note, output_option, plural, printable, show
from raftcache.cli.transfer.databases import check_no_evictions, has_databases, is_database, prepare_namespace
from raftcache.cli.transfer.exporter import Exporter
from raftcache.cli.transfer.importer import Importer
from raftcache.cli.transfer.lines import KeyLine, encode_line, parse_line
from raftcache.cli.transfer.migration.rdb_import import import_rdb
from raftcache.cli.transfer.migration.report import LOSSES_SHOWN
from raftcache.cli.transfer.namespace_commands import NamespaceCommands
from raftcache.clock import SystemClock
from raftcache.errors import ConfigError
from raftcache.formats.text import decode_text
from raftcache.rdb.files import HEADER
from raftcache.rdb.parts import CollectionPart

LINE_BYTES_MAX = 256 << 20
"""The longest line that is read. It fits the largest element even if JSON escapes every byte as six characters."""
_SCHEMES = ("redis://", "rediss://")
_APPEND_ONLY_FILE = re.compile(rb"(\*|#TS:)\d+\r\n|file .+ seq \d+ type ")
"""The first line of an append-only file, or of its manifest."""
_GZIP = b"\x1f\x8b"


@click.command()
@click.argument("url", required=False)
@click.option("--prefix", type=text_bytes, metavar="TEXT", help="Export only keys with this prefix.")
@keys_options
def export(url: str | None, prefix: bytes | None, target: Target) -> None:
    """Write keys as JSON lines or to Redis.

    The command exports one namespace, in key order. An export is a scan rather than a consistent snapshot; for a
    snapshot, use `raftcache backup save`. Keys with a lease are skipped, and a sliding TTL becomes a fixed TTL.
    --timeout applies to each request.

    Given a URL of the form redis[s]://[USER@]HOST[:PORT], the command copies all Redis databases and function libraries
    to that server, and overwrites existing keys. If the URL ends in /N, it copies only the namespace redis-N, or the
    one given by --namespace, into database N. Authentication works as for `raftcache import`.

    The exit code is 1 if a key was rejected or evicted, or if a large collection changed while it was being read.

    \b
    raftcache export > keys.jsonl
    raftcache export --namespace sessions --prefix user: | gzip > users.jsonl.gz
    raftcache export redis://localhost:6379
    """
    if url is not None:
        if not url.startswith(_SCHEMES):
            raise click.UsageError("the URL must begin with redis:// or rediss://; for a file, redirect the output")
        from raftcache.cli.transfer.migration.redis_export import export_to_redis

        export_to_redis(url, prefix, target)
        return
    changed = _ChangedCollections()
    with translate_errors(writes=False), open_client(target) as client, AdminClient(target) as admin:
        exporter = Exporter(client, NamespaceCommands(admin, target.namespace), SystemClock().wall_ms)
        for line in exporter.lines(exporter.entries(prefix)):
            click.echo(encode_line(changed.check(line)))
    leased = exporter.leased
    note(f"exported {plural(exporter.exported, 'key')}" + (f"; left out {leased:,} with a lease" if leased else ""))
    if not exporter.exported and (hint := redis_hint(target)):
        note(hint)
    changed.raise_if_any()


@click.command("import")
@click.argument("source", metavar="[FILE|URL]", default="-")
@click.option("--database", type=click.IntRange(0), metavar="N", help="Only this database of an RDB file.")
@click.option("--resume", default="", metavar="TOKEN", help="Continue an import from Redis that printed TOKEN.")
@click.option("--follow", is_flag=True, help="Copy a Redis server, and then apply its writes until Ctrl-C.")
@click.option("--verify", is_flag=True, help="Compare a Redis server with the cluster, without importing.")
@yes_option
@keys_options
@output_option
def import_keys(
    source: str, database: int | None, resume: str, follow: bool, verify: bool, yes: bool, target: Target, output: str
) -> None:
    """Read keys from JSON lines, an RDB file or Redis.

    The import overwrites existing keys and skips expired keys. It is not atomic, but it is safe to repeat. If a
    namespace may evict existing keys to free space, the command asks for confirmation first. --timeout applies to each
    request.

    JSON lines are the format that `raftcache export` writes. They do not specify a namespace, so use --namespace
    redis-N if the keys are for Redis clients.

    From an RDB file or a URL of the form redis[s]://[USER@]HOST[:PORT], the command copies the function libraries, and
    copies each database N to the namespace redis-N, which it creates if necessary. To copy a single database, add /N to
    the URL or use --database. With --namespace, only database 0 is copied by default. The command prompts for the
    password of USER unless REDISCLI_AUTH is set. Importing from a URL requires the Python extra `redis`.

    If a key cannot be copied, for example because it is malformed or belongs to a module, the import reports it and
    continues. The exit code is 0 only if nothing was left out or evicted.

    With --follow, applications can keep writing to Redis during the copy. The command connects to Redis as a replica,
    empties the destination after asking for confirmation, and prints its lag. To switch to raftcache, wait for "in
    sync", stop the writers, and press Ctrl-C. With --follow or --verify, the exit code is 0 only if both sides have the
    same data, including TTLs.

    \b
    raftcache import keys.jsonl --namespace redis-0
    raftcache import dump.rdb
    raftcache import redis://localhost:6379
    raftcache import redis://localhost:6379 --follow
    raftcache import redis://localhost:6379 --verify
    redis-cli --rdb - | raftcache import
    zcat users.jsonl.gz | raftcache import --namespace sessions
    echo '{"key": "greeting", "value": "hello"}' | raftcache import --namespace staging
    """
    modes = [name for name, given in (("--follow", follow), ("--verify", verify), ("--resume", resume)) if given]
    if len(modes) > 1:
        raise click.UsageError(f"{modes[0]} and {modes[1]} cannot be combined; run one after the other")
    if source.startswith(_SCHEMES):
        if database is not None:
            raise click.UsageError("specify the database at the end of the URL, as in redis://localhost/2")
        from raftcache.cli.transfer.migration.follow.follower import follow_redis
        from raftcache.cli.transfer.migration.redis_import import import_redis
        from raftcache.cli.transfer.migration.verify import verify_redis

        if follow:
            follow_redis(source, target, output, yes=yes)
        elif verify:
            verify_redis(source, target, output)
        else:
            import_redis(source, resume, target, output, yes=yes)
        return
    if "://" in source:
        # The error for a missing file would quote the URL, with its password.
        raise click.UsageError("the URL must begin with redis:// or rediss://")
    if modes:
        raise click.UsageError(f"{modes[0]} is for an import from a URL, such as redis://localhost:6379")
    _import_file(click.File("rb")(source, ctx=click.get_current_context()), database, target, output, yes=yes)


def _import_file(file: IO[bytes], database: int | None, target: Target, output: str, *, yes: bool) -> None:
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
    changed, rejected = _ChangedCollections(), _RejectedLines()
    namespace = target.namespace or "default"
    with translate_errors(writes=True), open_client(target) as client, AdminClient(target) as admin:
        evicted_before = prepare_namespace(admin, target, yes=yes)
        importer = Importer(client, NamespaceCommands(admin, target.namespace), rejected.add)
        importer.run(changed.check(line) if isinstance(line, KeyLine) else line for line in lines)
        if not is_database(namespace) and (importer.collections or (not target.namespace and has_databases(admin))):
            note("Redis clients see only the namespaces redis-N: for database 0, import with --namespace redis-0")
    imported, expired = importer.imported, importer.expired
    skipped = f"; skipped {plural(expired, 'expired key')}" if expired else ""
    document = {"imported": str(imported), "expired": str(expired), "namespace": namespace}
    show(output, "import", document, f"imported {plural(imported, 'key')} into namespace {namespace}{skipped}")
    check_no_evictions(target, evicted_before)
    rejected.raise_if_any()
    changed.raise_if_any()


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


class _RejectedLines:
    """Counts the lines and keys that an import leaves out, and names the first few."""

    def __init__(self) -> None:
        self._count = 0
        self._first: CliError | None = None

    def add(self, error: CliError) -> None:
        self._count, self._first = self._count + 1, self._first or error
        if self._count <= LOSSES_SHOWN:
            note(error.message)

    def raise_if_any(self) -> None:
        """Raises `CliError` with the exit code of the first rejection, if there was one."""
        if (first := self._first) is not None:
            message = f"{plural(self._count, 'item')} could not be imported; everything else was imported"
            raise CliError(message, code=first.code, hint=first.hint)


class _ChangedCollections:
    """Names and counts the collections that were changed while they were exported."""

    def __init__(self) -> None:
        self._count = 0

    def check(self, line: KeyLine) -> KeyLine:
        """Passes `line` through. If the line flags a changed collection, it counts that, and names the first few."""
        if isinstance(line.content, CollectionPart) and line.content.changed:
            self._count += 1
            if self._count <= LOSSES_SHOWN:
                note(f"the {line.content.type} {printable(line.key[:80])} changed while it was exported")
        return line

    def raise_if_any(self) -> None:
        """Raises `CliError` if any collection changed while it was exported."""
        if self._count:
            raise CliError(
                f"{plural(self._count, 'collection')} may have missing or duplicate elements",
                hint="all other keys are correct; stop the writers and export again, or save a backup",
            )
