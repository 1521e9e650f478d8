"""`raftcache export redis://...`: copies namespaces into a running Redis. A key's TTL is copied as a duration."""

from dataclasses import replace

import click

from raftcache.admin.v1.admin_pb2 import Namespace
from raftcache.clock import SystemClock
from raftcache.errors import RaftCacheError
from raftcache.migration.exporter import export_libraries, export_namespace, list_databases, show_total
from raftcache.migration.keys.collection_writer import CollectionWriter, KeyTtl
from raftcache.migration.keys.namespace_commands import NamespaceCommands
from raftcache.migration.remote import RemoteRedis, open_remote, reject_same_database
from raftcache.migration.report import MigrationReport
from raftcache.toolkit.admin_client import AdminClient
from raftcache.toolkit.connect import first_key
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
        chosen = _choose_namespaces(remote, admin, target, report)
        show_total(chosen.values(), prefix, report)
        writer = CollectionWriter(report.with_progress(remote.write), report.refuse)
        sizes = remote.database_sizes(info) or {}
        for number, each in chosen.items():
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
        if remote.database is None and not target.namespace:
            export_libraries(admin, remote.write, report)
        click.echo(f"exported {report.summary(writer.written)}; skipped {plural(report.expired, 'expired key')}")
        _check_no_evictions(info, remote.info())
        report.raise_if_lost()


def _choose_namespaces(
    remote: RemoteRedis, admin: AdminClient, target: Target, report: MigrationReport
) -> dict[int, Namespace]:
    """Returns the namespaces to export, by their database in Redis. An export of all databases leaves out the empty ones,
    because the server may have fewer.
    """
    if remote.database is not None or target.namespace:
        return {remote.database or 0: admin.namespaces(target.namespace or f"redis-{remote.database}")[0]}
    listed = list_databases(admin, report)
    if sum(map(may_hold_keys, listed.values())) > 1:
        remote.check_has_databases()
    return {number: each for number, each in listed.items() if first_key(target, each.name) is not None}


def _check_no_evictions(before: dict[str, str], after: dict[str, str]) -> None:
    """Raises `CliError` if Redis' INFO from before and after the export shows an eviction."""
    if not before:
        note("Redis may have evicted keys unnoticed: this user may not call INFO")
    if before.get("evicted_keys") != after.get("evicted_keys"):
        raise CliError(
            "Redis is full, and has evicted keys during the export", hint="raise its maxmemory, and export again"
        )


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
