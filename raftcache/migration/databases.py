"""Finds and creates the namespaces that Redis clients know as their databases, and notices evictions by an import."""

import re
from contextlib import suppress
from dataclasses import dataclass

from raftcache.admin.v1 import admin_pb2
from raftcache.errors import NamespaceNotFound, PermissionDenied, RaftCacheError
from raftcache.migration.markers import MARKER_PREFIX
from raftcache.toolkit import losses
from raftcache.toolkit.admin_client import AdminClient
from raftcache.toolkit.connect import first_key
from raftcache.toolkit.exits import CliError, ExitCode
from raftcache.toolkit.options import Target, confirm
from raftcache.toolkit.output import note


def is_database(namespace: str) -> bool:
    return re.fullmatch(r"redis-([0-9]|1[0-5])", namespace) is not None


@dataclass(frozen=True, slots=True)
class DatabaseMapping:
    """Which of Redis' databases a migration takes, and which namespaces hold them."""

    only: int | None
    """The one database that is copied, or None for all and the function libraries."""
    chosen_namespace: str
    """The namespace that the user has named for that database, or ""."""

    @classmethod
    def of(cls, target: Target, database: int | None) -> "DatabaseMapping":
        """Takes `database`, or else database 0 if `target` names a namespace, or else all."""
        return cls(0 if database is None and target.namespace else database, target.namespace)

    def includes(self, database: int) -> bool:
        return self.only is None or self.only == database

    def has_namespace(self, database: int) -> bool:
        return bool(self.chosen_namespace) or is_database(f"redis-{database}")

    def namespace(self, database: int) -> str:
        """Returns the name of the namespace of `database`. Raises: `CliError` if there is none."""
        if not self.has_namespace(database):
            hint = "specify one database at a time in the URL, and use --namespace to choose a namespace for this one"
            raise CliError(f"Redis has keys in database {database}, but raftcache has only 16 databases", hint=hint)
        return self.chosen_namespace or f"redis-{database}"

    def existing(self, admin: AdminClient) -> dict[int, admin_pb2.Namespace]:
        """Returns the namespaces that exist for the included databases, by database. Raises: `CliError`, `RaftCacheError`."""
        numbers = {self.namespace(each): each for each in (range(16) if self.only is None else [self.only])}
        listed = admin.query(admin_pb2.ListNamespacesRequest()).namespaces
        return {numbers[each.name]: each for each in listed if each.name in numbers}


def has_databases(admin: AdminClient) -> bool:
    """Returns whether the cluster has a Redis database that the user may see. It returns False if the request fails."""
    try:
        listed = admin.read(admin_pb2.ListNamespacesRequest())
    except (CliError, RaftCacheError):
        return False
    return any(is_database(each.name) for each in listed.namespaces)


def prepare_namespace(admin: AdminClient, target: Target, *, yes: bool) -> int:
    """Prepares the target's namespace for an import, and creates it if it is a missing Redis database. If the import
    may evict stored keys, the user must confirm that. Returns the count of evictions for `check_no_evictions`.

    Raises: `CliError`, `RaftCacheError`.
    """
    name = target.namespace or "default"
    _create_missing_database(admin, name)
    confirm(losses.of_import(admin.namespaces(name)[0]), yes=yes)
    _reject_failed_copy(target, name)
    admin.restart_deadline()
    # The namespace is fetched again, because evictions while the prompt was waiting are not caused by the import.
    return _eviction_count(target)


def _create_missing_database(admin: AdminClient, name: str) -> None:
    """Creates the namespace `name`, with no quota, if it is a Redis database that does not exist yet.

    Raises: `CliError` if the user may not create it; `RaftCacheError`.
    """
    if not is_database(name):
        return
    try:
        admin.namespaces(name)
    except NamespaceNotFound:
        try:
            admin.send(admin_pb2.CreateNamespaceRequest(name=name, settings=admin_pb2.NamespaceSettings()))
        except PermissionDenied as error:
            raise CliError(
                f"namespace {name} does not exist yet, and {error.message}",
                code=ExitCode.PERMISSION,
                hint=f"have an operator run `raftcache namespace create {name}`, or write a first key to it with a Redis client",
            ) from error
        note(f"created namespace {name} without a limit; for a cache: raftcache namespace set {name} --evict s3fifo")


def _reject_failed_copy(target: Target, name: str) -> None:
    """Raises `CliError` if a follower has left its keys in the namespace, because an import would keep the stale ones."""
    with suppress(PermissionDenied):
        if first_key(target, target.namespace, MARKER_PREFIX) is not None:
            raise CliError(
                f"{name} has the unfinished copy of an import with --follow, whose keys and TTLs may be wrong",
                code=ExitCode.PRECONDITION,
                hint=f"if that import is no longer running, empty {name} with FLUSHDB, and import again",
            )


def _eviction_count(target: Target) -> int:
    """Returns how many keys the target's namespace has evicted so far, plus one if it is over its quota and about to
    evict. It returns 0 to a user who may not see the statistics.
    """
    with AdminClient(target) as admin:
        (found,) = admin.namespaces(target.namespace or "default")
    keys_max, bytes_max = found.settings.keys_max, found.settings.bytes_max
    return found.evictions + (0 < keys_max < found.keys or 0 < bytes_max < found.used_bytes)


def check_no_evictions(target: Target, count_before: int) -> None:
    """Raises `CliError` if the target's namespace has evicted keys since `prepare_namespace` returned `count_before`."""
    if _eviction_count(target) > count_before:
        hint = (
            "to keep all keys, raise the limit or disable eviction with "
            f"`raftcache namespace set {target.namespace or 'default'}`, and import again"
        )
        raise CliError("the namespace is full, and has evicted keys during the import", hint=hint)
