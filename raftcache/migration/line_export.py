"""`raftcache export` without a destination: prints JSON lines in the format of `lines`."""

import click

from raftcache.migration.exporter import export_namespace
from raftcache.migration.lines import encode_line
from raftcache.migration.report import MigrationReport
from raftcache.toolkit.admin_client import AdminClient
from raftcache.toolkit.connect import redis_hint
from raftcache.toolkit.failures import translate_errors
from raftcache.toolkit.options import Target
from raftcache.toolkit.output import note, plural


def export_lines(prefix: bytes | None, target: Target) -> None:
    """Prints the keys that begin with `prefix`. Raises: `CliError`, also if some were left out or changed meanwhile."""
    report = MigrationReport(shows_progress=False)
    with translate_errors(writes=False), AdminClient(target) as admin:
        for line in export_namespace(admin, target, prefix, report, for_redis=False):
            report.count(line.content)
            click.echo(encode_line(line))
    note(f"exported {plural(report.keys, 'key')}")
    if not report.keys and (hint := redis_hint(target)):
        note(hint)
    report.raise_if_lost()
