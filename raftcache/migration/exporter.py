"""The reading side of every plain export: which namespaces it takes, and their keys as lines.

It reports what an export must leave out, so that each kind of export names the same losses.
"""

import math
from collections.abc import Callable, Iterable, Iterator
from fnmatch import fnmatchcase
from typing import Any

from raftcache.admin.v1 import admin_pb2, auth_pb2
from raftcache.client.model import ops
from raftcache.client.model.expiry import TTL_SECONDS_MAX
from raftcache.client.model.results import Entry
from raftcache.client.sync_client import Client
from raftcache.clock import SystemClock
from raftcache.config.settings import VALUE_BYTES_CEILING
from raftcache.errors import InvalidRequest, PermissionDenied
from raftcache.migration.databases import is_database
from raftcache.migration.keys.collection_reader import (
    READS_MAX,
    UnreadableKey,
    read_exact_expiries,
    read_parts,
    read_small,
)
from raftcache.migration.keys.namespace_commands import Command, ErrorReply, NamespaceCommands, RunCommands
from raftcache.migration.libraries import HIDDEN_UNKNOWN, LIST_LIBRARIES, copy_libraries, hidden_libraries
from raftcache.migration.lines import KeyLine
from raftcache.migration.markers import MARKER_MEANING, MARKER_PREFIX
from raftcache.migration.report import MigrationReport
from raftcache.rdb.parts import COLLECTION_TYPES, CollectionPart, bitmap_parts
from raftcache.toolkit.admin_client import AdminClient
from raftcache.toolkit.connect import open_client
from raftcache.toolkit.exits import CliError
from raftcache.toolkit.losses import may_hold_keys
from raftcache.toolkit.options import Target
from raftcache.toolkit.output import join_names, note, plural, printable

GROUP_KEYS = 64
"""The most keys that an export handles as one group. A single call reads the first elements of all collections in the
group.
"""
_SLIDING_TTL = ops.TTL._replace(parse_result=lambda response, _: response.entry.sliding_ttl_ms)
"""Like `ops.ttl`, which renews nothing, but its result is the key's sliding TTL in milliseconds, or 0."""


def list_databases(admin: AdminClient, report: MigrationReport) -> dict[int, admin_pb2.Namespace]:
    """Returns the namespaces that an export of all databases takes, by database number.

    It names the other namespaces that have keys. They belong to applications that do not use Redis, so they are a loss
    only if no database has keys: the user must have meant them.
    """
    listed = admin.namespaces("")
    databases = {int(each.name.removeprefix("redis-")): each for each in listed if is_database(each.name)}
    if others := [each.name for each in listed if may_hold_keys(each) and not is_database(each.name)]:
        text = f"left out: {join_names(others)}; to export a namespace that is not a Redis database, use --namespace"
        if any(map(may_hold_keys, databases.values())):
            note(text)
        else:
            report.lose("namespace", text)
    rights = _restricted_rights(admin)
    if rights is not None and "monitor" not in rights.privileges:
        unlisted = (f"redis-{number}" for number in range(16) if number not in databases)
        if not all(_may_read(rights, name, b"") for name in unlisted):
            hint = "export one database at a time, or as a user who may read the namespaces redis-*"
            report.lose("permission", "other databases may have keys, which this user may not see", hint)
    return dict(sorted(databases.items()))


def show_total(namespaces: Iterable[admin_pb2.Namespace], prefix: bytes | None, report: MigrationReport) -> None:
    """Adds the number of keys in `namespaces` to the lines of progress, unless a `prefix` selects only some of them."""
    total = sum(each.keys for each in namespaces)
    report.position = lambda: f", of about {plural(total, 'key')}" if total and prefix is None else ""


def list_libraries(admin: AdminClient) -> Any:
    """Returns the cluster's reply to `LIST_LIBRARIES`, or the error with which it refuses that."""
    try:
        return NamespaceCommands(admin, "").read([LIST_LIBRARIES])[0]
    except (InvalidRequest, PermissionDenied) as error:
        return error


def export_libraries(admin: AdminClient, run: RunCommands, report: MigrationReport) -> None:
    """Loads the cluster's function libraries through `run`, and reports those that it cannot read."""
    copy_libraries(list_libraries(admin), run, report)
    if (hidden := hidden_libraries(admin)) is None:
        note(HIDDEN_UNKNOWN)
    for name, reason in (hidden or {}).items():
        hint = "let the application load it again with FUNCTION LOAD"
        report.lose("library", f"left out the function library {printable(name)}, which {reason}", hint)


def export_namespace(
    admin: AdminClient, source: Target, prefix: bytes | None, report: MigrationReport, *, for_redis: bool
) -> Iterator[KeyLine]:
    """Yields the keys of the namespace of `source` that begin with `prefix`, and reports those that it leaves out. The
    caller passes each line to `report.count`. `for_redis` says that the destination has no sliding TTLs.

    Raises: `RaftCacheError`, `CliError`.
    """
    name, rights = source.namespace or "default", _restricted_rights(admin)
    if rights is not None and not _may_read(rights, name, prefix or b""):
        hint = "use --prefix to export only keys that you may read; `raftcache auth whoami` shows your permissions"
        report.lose("permission", f"left out: the keys of {name} that this user may not read, if there are any", hint)
    with open_client(source) as client:
        exporter = Exporter(client, NamespaceCommands(admin, source.namespace), SystemClock().wall_ms, report)
        for line in exporter.lines(exporter.entries(prefix)):
            if for_redis and line.sliding_ttl_ms and (isinstance(line.content, bytes) or not line.content.more):
                text = f"the key {printable(line.key[:80])} gets a fixed TTL, because Redis has no sliding TTLs"
                report.lose("sliding", text, "to keep such a key alive in Redis, read it with GETEX or call EXPIRE")
            yield line


def _restricted_rights(admin: AdminClient) -> auth_pb2.Rights | None:
    """Returns the user's rights, or None without access control. Scans and lists skip what a user may not see."""
    caller = admin.call_with_retries(auth_pb2.WhoAmIRequest())
    return caller.rights if caller.enabled else None


def _may_read(rights: auth_pb2.Rights, namespace: str, prefix: bytes) -> bool:
    """Returns whether `rights` allow reading every key of `namespace` that begins with `prefix`."""
    base = namespace.partition(".")[0]  # The grants for a namespace also cover its copies, such as `NAME.old`.
    return any(
        grant.access in ("read", "admin") and fnmatchcase(base, grant.namespace) and prefix.startswith(grant.prefix)
        for grant in rights.keys
    )


class Exporter:
    """Reads the keys of one namespace in order. `now_ms` returns the Unix time."""

    def __init__(
        self, client: Client, commands: NamespaceCommands, now_ms: Callable[[], int], report: MigrationReport
    ) -> None:
        self._client = client
        self._commands = commands
        self._now_ms = now_ms
        self._report = report

    def entries(self, prefix: bytes | None = None) -> Iterator[list[tuple[Entry, KeyLine]]]:
        """Scans the keys that begin with `prefix`, and yields lists of up to `GROUP_KEYS` pairs: a key's entry, and its
        line, which lacks the elements if the key is a collection.
        """
        for page in self._client._scan_pages(prefix):
            timed = self._with_lines(page)
            for at in range(0, len(timed), GROUP_KEYS):
                yield timed[at : at + GROUP_KEYS]

    def _with_lines(self, entries: list[Entry]) -> list[tuple[Entry, KeyLine]]:
        """Pairs those `entries` that can be exported with their lines. They must have been read just now."""
        now_ms = self._now_ms()  # TTLs count from here, however long the output blocks.
        entries = list(filter(self._is_exported, entries))
        exact = read_exact_expiries(self, [each.key for each in entries if TTL_SECONDS_MAX < each.ttl < math.inf])
        sliding = self._sliding_ttls_ms([each.key for each in entries if each.ttl <= TTL_SECONDS_MAX])

        def line_of(entry: Entry) -> KeyLine:
            at_ms = None if entry.ttl == math.inf else exact.get(entry.key, now_ms + round(entry.ttl * 1000))
            return KeyLine(entry.key, entry.value, at_ms, sliding_ttl_ms=sliding.get(entry.key, 0))

        return [(each, line_of(each)) for each in entries]

    def _is_exported(self, entry: Entry) -> bool:
        """Returns whether the key of `entry` can be exported, and otherwise reports it. Raises: `CliError`."""
        if entry.type == "unknown":
            name = printable(entry.key[:80])
            raise CliError(f"{name} has a type from a newer release: upgrade the `raftcache` command")
        if entry.lease:
            hint = "a key with a lease belongs to a running client, which must write it again"
            self._report.lose("lease", f"left out the key {printable(entry.key[:80])}: it has a lease", hint)
            return False
        if entry.key.startswith(MARKER_PREFIX):
            hint = f"export again after the import has finished; if it was killed, delete {printable(entry.key[:80])}"
            self._report.lose("follower", MARKER_MEANING, hint)
            return False
        return True

    def _sliding_ttls_ms(self, keys: list[bytes]) -> dict[bytes, int]:
        reads = [ops.Operation[int](_SLIDING_TTL, each.message, each.keys, each.size) for each in map(ops.ttl, keys)]
        return dict(zip(keys, self._client.batch(reads), strict=True))

    def lines(self, groups: Iterable[list[tuple[Entry, KeyLine]]]) -> Iterator[KeyLine]:
        """Yields the complete lines for what `entries` yields. Raises: `RaftCacheError`, `CliError`."""
        for group in groups:
            small = read_small(self, {entry.key: entry.type for entry, _ in group if entry.type in COLLECTION_TYPES})
            for entry, line in group:
                yield from self._lines_of(entry, line, small.get(entry.key))

    def _lines_of(self, entry: Entry, line: KeyLine, parts: list[CollectionPart] | None) -> Iterator[KeyLine]:
        """Yields the lines of one key. `parts` has its elements, if they are read already. A collection that seems to
        be gone is looked up again, because it may have been replaced by a key of another type.
        """
        for _ in range(READS_MAX):
            if entry.type == "string":
                yield line
                return
            part, at_ms = None, line.expire_at_ms
            for part in self._parts(entry) if parts is None else parts:
                # An import skips a collection that has expired meanwhile.
                part.changed = part.changed and (at_ms is None or at_ms > self._now_ms())
                yield KeyLine(line.key, part, at_ms, sliding_ttl_ms=line.sliding_ttl_ms)
            if part is not None:
                return
            found = self._with_lines(list(self._client.scan(start=entry.key, end=entry.key + b"\0")))
            if not found or found[0][0].type == entry.type:
                return
            (entry, line), parts = found[0], None
        self._report.lose_changing(entry.key)

    def _parts(self, entry: Entry) -> Iterator[CollectionPart]:
        """Yields the collection of `entry` in parts. Raises: `CliError`."""
        if entry.type == "bitmap" and (value := self._whole_string(entry.key)):
            yield from bitmap_parts(entry.key, len(value), [(0, value)])
            return
        try:
            yield from read_parts(self, entry.key, entry.type)
        except UnreadableKey as error:
            raise CliError(f"the {entry.type} {printable(entry.key[:80])} cannot be read: {error}") from error

    def _whole_string(self, key: bytes) -> bytes | None:
        """Returns a bitmap if one command can read it, because concurrent writes then cannot make it inconsistent."""
        (length,) = self.read([[b"STRLEN", key]])
        if isinstance(length, ErrorReply) or length > VALUE_BYTES_CEILING:
            return None
        (value,) = self.read([[b"GET", key]])
        return value if isinstance(value, bytes) else None

    def read(self, commands: list[Command]) -> list[Any]:
        return self._commands.try_read(commands)

    def watch(self, key: bytes) -> Callable[[], bool]:

        def versions() -> list[tuple[int, int]]:
            # The revision would also change when a field of a hash expires.
            entries = self._client.scan(start=key, end=key + b"\0", keys_only=True)
            return [(entry.create_revision, entry.version) for entry in entries]

        before = versions()
        return lambda: versions() != before
