"""`raftcache export` and `raftcache import`: the keys of one namespace as JSON lines, in the format of `lines`."""

from functools import partial
from typing import IO

import click

from raftcache.cli.toolkit.connect import open_client
from raftcache.cli.toolkit.exits import CliError
from raftcache.cli.toolkit.failures import translate_errors
from raftcache.cli.toolkit.options import Target, keys_options, text_bytes
from raftcache.cli.toolkit.output import JSON, note, output_option, plural, printable, write_json
from raftcache.cli.transfer.lines import KeyLine, encode_line, parse_line
from raftcache.cli.transfer.parts import CollectionPart
from raftcache.clock import SystemClock

LINE_BYTES_MAX = 256 << 20
"""The longest line that is read. It fits the largest element with every byte escaped as six."""
CHANGED_SHOWN = 20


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
    from raftcache.cli.toolkit.admin_client import AdminClient
    from raftcache.cli.transfer.exporter import Exporter
    from raftcache.cli.transfer.namespace_commands import NamespaceCommands

    changed = _ChangedCollections()
    with translate_errors(writes=False), open_client(target) as client, AdminClient(target) as admin:
        exporter = Exporter(client, NamespaceCommands(admin, target.namespace), SystemClock().wall_ms)
        for line in exporter.lines(exporter.entries(prefix)):
            click.echo(encode_line(changed.check(line)))
    leased = exporter.leased
    note(f"exported {plural(exporter.exported, 'key')}" + (f"; left out {leased:,} with a lease" if leased else ""))
    changed.raise_if_any()


@click.command("import")
@click.argument("source", metavar="[FILE|URL]", default="-")
@click.option("--resume", default="", metavar="TOKEN", help="Continue an import from Redis that printed TOKEN.")
@keys_options
@output_option
def import_keys(source: str, resume: str, target: Target, output: str) -> None:
    """Read keys from JSON lines or Redis.

    Takes what `raftcache export` writes, from FILE or standard input, and overwrites keys that exist. Lines that have expired are
    skipped. It is not atomic, and may be repeated. Here --timeout is the time for each request.

    From redis[s]://[USER@]HOST[:PORT][/N] it copies the keys of database N with their TTLs, by default to the namespace
    redis-N, where Redis clients find them. It asks for the password of USER, unless that is in REDISCLI_AUTH. This needs the extra `redis`.

    \b
    raftcache import keys.jsonl
    raftcache import redis://localhost:6379/0
    zcat users.jsonl.gz | raftcache import --namespace sessions
    echo '{"key": "greeting", "value": "hello"}' | raftcache import --namespace staging
    """
    if source.startswith(("redis://", "rediss://")):
        from raftcache.cli.transfer.redis_import import import_redis

        import_redis(source, resume, target, output)
    elif "://" in source:
        # The error for a missing file would quote the URL, with its password.
        raise click.UsageError("a URL begins with redis:// or rediss://")
    elif resume:
        raise click.UsageError("--resume is for an import from Redis")
    else:
        _import_lines(click.File("rb")(source, ctx=click.get_current_context()), target, output)


def _import_lines(file: IO[bytes], target: Target, output: str) -> None:
    """Writes the keys in a file of JSON lines into the cluster, skips those that have expired, and prints both counts.

    Raises: `CliError` that names the first line or key that fails.
    """
    from raftcache.cli.toolkit.admin_client import AdminClient
    from raftcache.cli.transfer.importer import ClusterClock, Importer
    from raftcache.cli.transfer.namespace_commands import NamespaceCommands

    changed = _ChangedCollections()
    lines = iter(partial(file.readline, LINE_BYTES_MAX), b"")
    with translate_errors(writes=True), open_client(target) as client, AdminClient(target) as admin:
        importer = Importer(client, NamespaceCommands(admin, target.namespace), ClusterClock(client))
        importer.run(None if line.isspace() else changed.check(parse_line(line)) for line in lines)
    imported, expired = importer.imported, importer.expired
    if output == JSON:
        write_json("import", {"imported": str(imported), "expired": str(expired)})
    else:
        click.echo(
            f"imported {plural(imported, 'key')}" + (f"; skipped {plural(expired, 'expired key')}" if expired else "")
        )
    changed.raise_if_any()


class _ChangedCollections:
    """Names and counts the collections that were changed while they were exported."""

    def __init__(self) -> None:
        self._count = 0

    def check(self, line: KeyLine) -> KeyLine:
        """Returns `line` unchanged. If it is the last line of a collection that changed during the export, it counts
        that collection, and names the first few on standard error.
        """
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
