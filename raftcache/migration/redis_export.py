"""`raftcache export redis://...`: copies namespaces into a running Redis. A key's TTL is copied as a duration."""

from dataclasses import replace

import click

from raftcache.clock import SystemClock
from raftcache.errors import RaftCacheError
from raftcache.migration.exporter import export_libraries, export_namespace, list_databases
from raftcache.migration.keys.collection_writer import CollectionWriter, KeyTtl
from raftcache.migration.keys.namespace_commands import NamespaceCommands
from raftcache.migration.remote import open_remote, reject_same_database
from raftcache.migration.report import MigrationReport
from raftcache.toolkit.admin_client import AdminClient
from raftcache.toolkit.connect import open_client
from raftcache.toolkit.exits import CliError, ExitCode
from raftcache.toolkit.failures import translate_errors
from raftcache.toolkit.losses import may_hold_keys
from raftcache.toolkit.options import Target
from raftcache.toolkit.output import note, plural


def export_to_redis(url: str, prefix: bytes | None, target: Target) -> None:
    """Copies the keys that begin with `prefix` from the cluster `target` into the Redis at `url`, and prints a summary.

    Raises: `CliError`, also if some keys were refused, evicted or copied in part.
    """
    with translate_errors(writes=False), open_remote(url, target.timeout) as remote, AdminClient(target) as admin:
        report, info = MigrationReport(), remote.info()
        if remote.is_cluster_node(info):
            hint = "export to a standalone Redis, and move the keys from there with `redis-cli --cluster import`"
            raise CliError("this is a node of a Redis Cluster", code=ExitCode.USAGE, hint=hint)
        takes_all = remote.database is None and not target.namespace
        if takes_all:
            chosen = list_databases(admin, report)
        else:
            chosen = {remote.database or 0: admin.namespaces(target.namespace or f"redis-{remote.database}")[0]}
        if sum(map(may_hold_keys, chosen.values())) > 1:
            remote.check_has_databases()
        total = sum(each.keys for each in chosen.values())
        report.position = lambda: f", of about {plural(total, 'key')}" if total and prefix is None else ""
        writer = CollectionWriter(report.with_progress(remote.write), report.refuse)
        sizes = remote.database_sizes(info) or {}
        for number, each in chosen.items():
            if takes_all and not _has_keys(target, each.name):
                continue  # The server may have fewer databases.
            remote.select(number)
            reject_same_database(info, remote.write, NamespaceCommands(admin, each.name).read)
            if size := sizes.get(number):
                note(
                    f"Redis already has {plural(size, 'key')} in database {number}; "
                    "keys that the export does not overwrite are kept"
                )
            try:
                _copy_namespace(admin, replace(target, namespace=each.name), prefix, writer, report)
            except KeyboardInterrupt:
                remote.reconnect()
                writer.abandon()
                raise
            except (CliError, RaftCacheError):
                note(f"stopped after {plural(writer.written, 'key')}; it is safe to repeat the export")
                raise
        if takes_all:
            export_libraries(admin, remote.write, report)
        click.echo(f"exported {report.summary(writer.written)}; skipped {plural(report.expired, 'expired key')}")
        if not info:
            note("Redis may have evicted keys unnoticed: this user may not call INFO")
        if info.get("evicted_keys") != remote.info().get("evicted_keys"):
            raise CliError(
                "Redis is full, and has evicted keys during the export", hint="raise its maxmemory, and export again"
            )
        report.raise_if_lost()


def _has_keys(target: Target, namespace: str) -> bool:
    """Looks for a key, because the statistics may miss the latest writes."""
    with open_client(replace(target, namespace=namespace)) as client:
        return any(True for _ in client.scan(limit=1, keys_only=True))


def _copy_namespace(
    admin: AdminClient, source: Target, prefix: bytes | None, writer: CollectionWriter, report: MigrationReport
) -> None:
    now_ms = SystemClock().wall_ms
    for line in export_namespace(admin, source, prefix, report, for_redis=True):
        key, content = line.key, line.content
        ttl = KeyTtl(None if line.expire_at_ms is None else line.expire_at_ms - now_ms())
        ttl = KeyTtl(at_ms=line.expire_at_ms) if ttl.is_far() else ttl
        is_expired = ttl.left_ms is not None and ttl.left_ms <= 0
        report.count(content, is_expired=is_expired)
        if is_expired:
            writer.abandon()
        elif isinstance(content, bytes):
            writer.write_string(key, content, ttl)
        else:
            writer.write(content, ttl)
    writer.flush()
