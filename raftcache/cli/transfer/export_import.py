"""`raftcache export` and `raftcache import`: the keys of one namespace as JSON lines, in the format of `lines`."""

import re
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
from raftcache.cli.transfer.databases import (
    check_no_evictions,
    eviction_count,
    has_databases,
    is_database,
    prepare_namespace,
)
from raftcache.cli.transfer.exporter import Exporter
from raftcache.cli.transfer.importer import ClusterClock, Importer
from raftcache.cli.transfer.lines import KeyLine, encode_line, parse_line
from raftcache.cli.transfer.namespace_commands import NamespaceCommands
from raftcache.cli.transfer.parts import CollectionPart
from raftcache.clock import SystemClock

LINE_BYTES_MAX = 256 << 20
"""The longest line that is read. It fits the largest element even if JSON escapes every byte as six characters."""
CHANGED_SHOWN = 20
_REDIS_FILE = re.compile(rb"REDIS\d{4}|VALKEY\d{3}|\*\d+\r\n")
"""The beginning of an RDB file, or of an append-only file, of Redis or Valkey."""


@click.command()
@click.option("--prefix", type=text_bytes, metavar="TEXT", help="Only keys that begin with it.")
@keys_options
def export(prefix: bytes | None, target: Target) -> None:
    """Write keys as JSON lines.

    Exports one namespace, in key order. It is a scan, not a snapshot: `raftcache backup save` makes those. Keys with a lease are left
    out, and a sliding TTL becomes a fixed one. If a large Redis collection changes while it is read, it is named, and the exit code is 1.
    Here --timeout is the time for each request.

    \b
    raftcache export > keys.jsonl
    raftcache export --namespace sessions --prefix user: | gzip > users.jsonl.gz
    """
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
@click.option("--resume", default="", metavar="TOKEN", help="Continue an import from Redis that printed TOKEN.")
@yes_option
@keys_options
@output_option
def import_keys(source: str, resume: str, yes: bool, target: Target, output: str) -> None:
    """Read keys from JSON lines or Redis.

    Takes what `raftcache export` writes, from FILE or standard input, and overwrites keys that exist. Lines that have expired are
    skipped. It is not atomic, and may be repeated. Here --timeout is the time for each request. The file names no namespace:
    for Redis clients, give --namespace redis-N, which is created if it is missing.

    From redis[s]://[USER@]HOST[:PORT][/N] it copies the keys of database N with their TTLs, by default to the namespace
    redis-N, where Redis clients find them. It asks for the password of USER, unless that is in REDISCLI_AUTH. This needs the extra `redis`.

    It asks first if the namespace may evict stored keys to make room.

    Exit code 1: keys were evicted, or something could not be copied, such as a hash whose fields have TTLs.

    \b
    raftcache import keys.jsonl
    raftcache import keys.jsonl --namespace redis-0
    raftcache import redis://localhost:6379/0
    zcat users.jsonl.gz | raftcache import --namespace sessions
    echo '{"key": "greeting", "value": "hello"}' | raftcache import --namespace staging
    """
    if source.startswith(("redis://", "rediss://")):
        from raftcache.cli.transfer.redis_import import import_redis

        import_redis(source, resume, target, output, yes=yes)
    elif "://" in source:
        # The error for a missing file would quote the URL, with its password.
        raise click.UsageError("a URL begins with redis:// or rediss://")
    elif resume:
        raise click.UsageError("--resume is for an import from Redis")
    else:
        _import_lines(click.File("rb")(source, ctx=click.get_current_context()), target, output, yes=yes)


def _import_lines(file: IO[bytes], target: Target, output: str, *, yes: bool) -> None:
    """Writes the keys in a file of JSON lines into the cluster, skips those that have expired, and prints both counts.

    Raises: `CliError` that names the first line or key that fails.
    """
    changed = _ChangedCollections()
    first = file.readline(LINE_BYTES_MAX)
    if _REDIS_FILE.match(first):
        raise CliError(
            "this is an RDB or append-only file of Redis, which raftcache cannot read; nothing is imported",
            hint="load it into a Redis, as with `redis-server --port 6390 --dir . --dbfilename dump.rdb`\n"
            "then run `raftcache import redis://localhost:6390/0`",
        )
    lines = chain([first], iter(partial(file.readline, LINE_BYTES_MAX), b"")) if first else ()
    namespace = target.namespace or "default"
    with translate_errors(writes=True), open_client(target) as client, AdminClient(target) as admin:
        prepare_namespace(admin, namespace, yes=yes)
        evicted_before = eviction_count(target)
        importer = Importer(client, NamespaceCommands(admin, target.namespace), ClusterClock(client))
        importer.run(None if line.isspace() else changed.check(parse_line(line)) for line in lines)
        if not is_database(namespace) and (importer.collections or (not target.namespace and has_databases(admin))):
            note("Redis clients see only the namespaces redis-N: for database 0, import with --namespace redis-0")
    imported, expired = importer.imported, importer.expired
    skipped = f"; skipped {plural(expired, 'expired key')}" if expired else ""
    document = {"imported": str(imported), "expired": str(expired), "namespace": namespace}
    show(output, "import", document, f"imported {plural(imported, 'key')} into namespace {namespace}{skipped}")
    check_no_evictions(target, evicted_before)
    changed.raise_if_any()


class _ChangedCollections:
    """Names and counts the collections that were changed while they were exported."""

    def __init__(self) -> None:
        self._count = 0

    def check(self, line: KeyLine) -> KeyLine:
        """Passes `line` through. If the line flags a changed collection, it counts that, and names the first few."""
        if isinstance(line.content, CollectionPart) and line.content.changed:
            self._count += 1
            if self._count <= CHANGED_SHOWN:
                note(f"the {line.content.type} {printable(line.key[:80])} changed while it was exported")
        return line

    def raise_if_any(self) -> None:
        """Raises `CliError` if any collection changed while it was exported."""
        if self._count:
            raise CliError(
                f"{plural(self._count, 'collection')} may lack or repeat elements",
                hint="all other keys are right; stop the writers and export again, or save a backup",
            )
