"""`raftcache export` without a destination: prints JSON lines in the format of `lines`."""

import click

from raftcache.clock import SystemClock
from raftcache.migration.exporter import Exporter
from raftcache.migration.keys.namespace_commands import NamespaceCommands
from raftcache.migration.lines import KeyLine, encode_line
from raftcache.migration.report import LOSSES_SHOWN
from raftcache.rdb.parts import CollectionPart
from raftcache.toolkit.admin_client import AdminClient
from raftcache.toolkit.connect import open_client, redis_hint
from raftcache.toolkit.exits import CliError
from raftcache.toolkit.failures import translate_errors
from raftcache.toolkit.options import Target
from raftcache.toolkit.output import note, plural, printable


def export_lines(prefix: bytes | None, target: Target) -> None:
    """Prints the keys that begin with `prefix`. Raises: `CliError`, also if some were left out or changed meanwhile."""
    changed = ChangedCollections()
    with translate_errors(writes=False), open_client(target) as client, AdminClient(target) as admin:
        exporter = Exporter(client, NamespaceCommands(admin, target.namespace), SystemClock().wall_ms)
        for line in exporter.lines(exporter.entries(prefix)):
            click.echo(encode_line(changed.check(line)))
    leased = exporter.leased
    note(f"exported {plural(exporter.exported, 'key')}" + (f"; left out {leased:,} with a lease" if leased else ""))
    if not exporter.exported and (hint := redis_hint(target)):
        note(hint)
    changed.raise_if_any()


class ChangedCollections:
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
