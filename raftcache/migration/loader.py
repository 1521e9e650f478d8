"""Writes the keys of Redis' databases into their namespaces, for the imports from a server and from a file."""

import math
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from datetime import UTC, datetime

from raftcache.client.sync_client import Client
from raftcache.config.settings import VALUE_BYTES_CEILING
from raftcache.errors import InvalidRequest, PermissionDenied, RaftCacheError
from raftcache.migration.databases import DatabaseMapping, check_no_evictions, prepare_namespace
from raftcache.migration.importer import ClusterClock
from raftcache.migration.keys.collection_writer import CollectionWriter, KeyTtl
from raftcache.migration.keys.namespace_commands import NamespaceCommands
from raftcache.migration.keys.value_writer import ValueWriter
from raftcache.migration.report import MigrationReport
from raftcache.rdb.encoding import RdbError
from raftcache.rdb.parts import CollectionPart, bitmap_parts
from raftcache.toolkit.admin_client import AdminClient
from raftcache.toolkit.connect import open_client
from raftcache.toolkit.options import Target
from raftcache.toolkit.output import note, plural, printable, show


def string_as_bitmap(key: bytes, value: bytes) -> Iterator[CollectionPart]:
    """Returns the parts of a string that exceeds the limit on values, and warns that it can be read only in ranges."""
    note(f"the string {printable(key[:80])} is too long for GET: only GETRANGE and bit commands can read it")
    return bitmap_parts(key, len(value), [(0, value)])


class NamespaceLoader:
    """Writes keys into one namespace. It counts those that have expired or are refused, and goes on.

    The methods raise `RaftCacheError` and `CliError` for a failure that is not about one key.
    """

    def __init__(self, client: Client, commands: NamespaceCommands, report: MigrationReport) -> None:
        self.values = ValueWriter(client, self._refuse)
        self.collections = CollectionWriter(report.with_progress(commands.write), report.refuse)
        self._report = report
        self._clock = ClusterClock(client)

    def write(self, key: bytes, content: bytes | CollectionPart, ttl: KeyTtl) -> None:
        """Writes or buffers a string or the next part of a collection."""
        left_ms, at_ms = ttl.left_now_ms(), ttl.at_ms
        if (left_ms is not None and left_ms <= 0) or (at_ms is not None and self._clock.has_passed(at_ms)):
            self._report.count(content, is_expired=True)
            self.collections.abandon()
            return
        self._report.count(content)
        if isinstance(content, CollectionPart):
            self.collections.write(content, ttl)
        elif not key:
            self._report.refuse(key, "the key is empty")
        elif len(content) > VALUE_BYTES_CEILING:
            for part in string_as_bitmap(key, content):
                self.collections.write(part, ttl)
        elif ttl.is_far():
            self.collections.write_string(key, content, ttl)
        else:
            seconds = (left_ms or math.inf) / 1000
            self.values.write(key, content, ttl=datetime.fromtimestamp(at_ms / 1000, UTC) if at_ms else seconds)

    def flush(self) -> None:
        """Sends all buffered keys."""
        self.values.flush()
        self.collections.flush()

    def _refuse(self, key: bytes, error: RaftCacheError) -> None:
        if not isinstance(error, InvalidRequest | PermissionDenied):
            raise error
        self._report.refuse(key, error)


class DatabaseImport:
    """One run of an import into the cluster `target`, of the databases that `DatabaseMapping.of` chooses."""

    def __init__(self, admin: AdminClient, target: Target, database: int | None, *, yes: bool) -> None:
        self._mapping = DatabaseMapping.of(target, database)
        self.only = self._mapping.only
        self.report = MigrationReport()
        self.run_command = NamespaceCommands(admin, "").write
        """Runs a command that belongs to no database."""
        self._admin = admin
        self._target = target
        self._yes = yes
        self._loaders: list[NamespaceLoader] = []
        self._evictions_before: dict[str, int] = {}

    def takes(self, database: int) -> bool:
        """Returns whether `database` is to be imported, and has a namespace."""
        return self._mapping.includes(database) and self._mapping.has_namespace(database)

    def written(self) -> int:
        """Returns the number of keys that the cluster has acknowledged."""
        return sum(loader.values.written + loader.collections.written for loader in self._loaders)

    @contextmanager
    def loading(self, database: int) -> Iterator[NamespaceLoader]:
        """Prepares the namespace of `database`, yields its loader, and flushes that. Raises: `CliError`, `RaftCacheError`."""
        target = replace(self._target, namespace=self._mapping.namespace(database))
        self._admin.restart_deadline()
        evictions = prepare_namespace(self._admin, target, yes=self._yes)
        self._evictions_before.setdefault(target.namespace, evictions)
        with open_client(target) as client:
            self._loaders.append(NamespaceLoader(client, NamespaceCommands(self._admin, target.namespace), self.report))
            try:
                yield self._loaders[-1]
            except (KeyboardInterrupt, RdbError) as error:
                self._loaders[-1].collections.abandon()
                if isinstance(error, RdbError):
                    self._loaders[-1].flush()
                raise
            self._loaders[-1].flush()

    def finish(self, sizes: dict[int, int] | None, libraries: int, output: str) -> None:
        """Prints the result. `sizes` has the number of keys in each database of the source, if that is known, and
        `libraries` its number of function libraries.

        Raises: `CliError` if anything was left out, evicted or copied in part.
        """
        report = self.report
        others = sizes and {number: size for number, size in sizes.items() if not self.takes(number)}
        for number, size in (others or {}).items():
            text = f"left out: database {number} with {plural(size, 'key')}"
            if self._mapping.includes(number):
                report.lose(
                    "database", f"{text}; raftcache has only 16 databases, so import it separately with --namespace"
                )
            else:
                note(f"{text}; to import all databases, do not specify a database or a namespace")
        if libraries and self.only is not None:
            note(
                f"left out: the function libraries ({libraries:,}), which are copied only when you import all databases"
            )
        names = list(self._evictions_before)
        text = f"imported {report.summary(self.written())}"
        text += f" into namespace{'s' * (len(names) > 1)} {', '.join(names)}" if names else ""
        text += (
            f"; skipped {plural(report.other_types, 'key')} of other types and {plural(report.expired, 'expired key')}"
        )
        counts = {"imported": self.written(), "expired": report.expired, "other_types": report.other_types}
        counts |= {"refused": report.refused, "libraries": report.libraries}
        left = None if others is None else {str(number): str(size) for number, size in others.items()}
        show(output, "import", {name: str(count) for name, count in counts.items()} | {"other_databases": left}, text)
        for name, count_before in self._evictions_before.items():
            check_no_evictions(replace(self._target, namespace=name), count_before)
        report.raise_if_lost()
