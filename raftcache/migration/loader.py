"""Writes keys into namespaces, for every plain import: from a server, from an RDB file and from lines."""

import math
import uuid
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from datetime import UTC, datetime

from raftcache.client.model.ops import get, put, touch
from raftcache.client.model.results import Entry
from raftcache.client.sync_client import Client
from raftcache.clock import NS_PER_MS, SystemClock
from raftcache.config.settings import VALUE_BYTES_CEILING
from raftcache.errors import RaftCacheError
from raftcache.migration.databases import DatabaseMapping, check_no_evictions, prepare_namespace
from raftcache.migration.keys.collection_writer import TEMPORARY_TTL_MS, CollectionWriter, KeyTtl, is_refusal
from raftcache.migration.keys.namespace_commands import NamespaceCommands
from raftcache.migration.keys.value_writer import ValueWriter
from raftcache.migration.report import MigrationReport
from raftcache.rdb.encoding import RdbError
from raftcache.rdb.parts import CollectionPart, bitmap_parts
from raftcache.toolkit.admin_client import AdminClient
from raftcache.toolkit.connect import open_client
from raftcache.toolkit.options import Target
from raftcache.toolkit.output import note, plural, printable, show

PROBE_EXPIRY_MS = 4_102_444_800_000
"""The expiry time (the year 2100) of the temporary key from whose TTL an import learns the cluster's clock."""


def string_as_bitmap(key: bytes, value: bytes) -> Iterator[CollectionPart]:
    """Returns the parts of a string that exceeds the limit on values, and warns that it can be read only in ranges."""
    note(f"the string {printable(key[:80])} is too long for GET: only GETRANGE and bit commands can read it")
    return bitmap_parts(key, len(value), [(0, value)])


class ClusterClock:
    """The cluster's wall clock, because the local one may be wrong. Its first use writes and deletes a key."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self._clock = SystemClock()
        self._offset_ms: int | None = None
        """The cluster's time of day minus the local monotonic time, once it is known."""

    def has_passed(self, at_ms: int) -> bool:
        """Returns whether `at_ms`, in milliseconds since 1970, has passed in the cluster. It does not ask for the
        cluster's time until an `at_ms` has passed by the local clock. Raises: `RaftCacheError`.
        """
        return (self._offset_ms is not None or at_ms <= self._clock.wall_ms()) and at_ms <= self._now_ms()

    def _now_ms(self) -> int:
        """Returns the cluster's time in milliseconds since 1970. The API has no call for the time, so it is computed
        from the TTL of a temporary key that expires at a known time. Raises: `RaftCacheError`.
        """
        if self._offset_ms is None:
            key = f"raftcache-import-clock:{uuid.uuid4().hex}"
            probe = put(key, b"", ttl=datetime.fromtimestamp(PROBE_EXPIRY_MS / 1000, UTC))
            _, entry = self._client.txn(then=[probe, get(key)]).results
            assert isinstance(entry, Entry), "the transaction reads the key that it has written"
            self._offset_ms = PROBE_EXPIRY_MS - round(entry.ttl * 1000) - self._clock.monotonic_ns() // NS_PER_MS
            self._client.delete(key)
        return self._offset_ms + self._clock.monotonic_ns() // NS_PER_MS


class NamespaceLoader:
    """Writes keys into one namespace. It counts those that have expired or are refused, and goes on.

    The methods raise `RaftCacheError` and `CliError` for a failure that is not about one key.
    """

    def __init__(
        self,
        client: Client,
        commands: NamespaceCommands,
        report: MigrationReport,
        on_refused: Callable[[bytes, RaftCacheError], None] | None = None,
    ) -> None:
        """`on_refused` replaces `report.refuse` for the keys that the cluster refuses."""
        self.values = ValueWriter(client, self._refuse)
        self.collections = CollectionWriter(report.with_progress(commands.write), self._refuse)
        self._client = client
        self._report = report
        self._on_refused = on_refused or report.refuse
        self._clock = ClusterClock(client)
        self._sliding_ttls_ms: dict[bytes, int] = {}
        """The collections whose TTL `flush` must make slide, because no Redis command can."""

    @property
    def written(self) -> int:
        """The number of keys that the cluster has acknowledged."""
        return self.values.written + self.collections.written

    def write(self, key: bytes, content: bytes | CollectionPart, ttl: KeyTtl, sliding_ttl_ms: int = 0) -> None:
        """Writes or buffers a string or the next part of a collection. Unless `ttl` has run out, a key with a
        `sliding_ttl_ms` gets that TTL instead.
        """
        left_ms, at_ms = ttl.left_now_ms(), ttl.at_ms
        if (left_ms is not None and left_ms <= 0) or (at_ms is not None and self._clock.has_passed(at_ms)):
            self._report.count(content, is_expired=True)
            self.collections.abandon()
            return
        self._report.count(content)
        if isinstance(content, CollectionPart):
            if sliding_ttl_ms and not content.more:
                self._sliding_ttls_ms[key], ttl = sliding_ttl_ms, KeyTtl(max(sliding_ttl_ms, TEMPORARY_TTL_MS))
            self.collections.write(content, ttl)
        elif not key:
            self._report.refuse(key, "the key is empty")
        elif len(content) > VALUE_BYTES_CEILING:
            for part in string_as_bitmap(key, content):
                self.collections.write(part, ttl)
        elif sliding_ttl_ms:
            self.values.write(key, content, ttl=sliding_ttl_ms / 1000, sliding=True)
        elif ttl.is_far():
            self.collections.write_string(key, content, ttl)
        else:
            seconds = (left_ms or math.inf) / 1000
            self.values.write(key, content, ttl=datetime.fromtimestamp(at_ms / 1000, UTC) if at_ms else seconds)

    def flush(self) -> None:
        """Sends all buffered keys."""
        self.values.flush()
        self.collections.flush()
        sliding, self._sliding_ttls_ms = self._sliding_ttls_ms, {}
        touches = [touch(key, ttl_ms / 1000, sliding=True) for key, ttl_ms in sliding.items()]
        for key, outcome in zip(sliding, self._client.batch(touches, return_exceptions=True), strict=True):
            if isinstance(outcome, RaftCacheError):
                self._refuse(key, outcome)

    def _refuse(self, key: bytes, error: RaftCacheError) -> None:
        if not is_refusal(error):
            raise error
        self._sliding_ttls_ms.pop(key, None)
        self._on_refused(key, error)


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

    def commands(self, database: int) -> NamespaceCommands:
        """Returns the way to run Redis commands in the namespace of `database`."""
        return NamespaceCommands(self._admin, self._mapping.namespace(database))

    def written(self) -> int:
        """Returns the number of keys that the cluster has acknowledged."""
        return sum(loader.written for loader in self._loaders)

    @contextmanager
    def loading(self, database: int) -> Iterator[NamespaceLoader]:
        """Prepares the namespace of `database`, yields its loader, and flushes that. Raises: `CliError`, `RaftCacheError`."""
        target = replace(self._target, namespace=self._mapping.namespace(database))
        self._admin.restart_deadline()
        evictions = prepare_namespace(self._admin, target, yes=self._yes)
        self._evictions_before.setdefault(target.namespace, evictions)
        with open_client(target) as client:
            self._loaders.append(NamespaceLoader(client, self.commands(database), self.report))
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
