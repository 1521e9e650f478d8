"""Reads the keys of a namespace, with the elements of its collections, as the lines of an export."""

import math
from collections.abc import Callable, Iterable, Iterator
from typing import Any

from raftcache.client.model.expiry import TTL_SECONDS_MAX
from raftcache.client.model.results import Entry
from raftcache.client.sync_client import Client
from raftcache.config.settings import VALUE_BYTES_CEILING
from raftcache.errors import InvalidRequest
from raftcache.migration.keys.collection_reader import UnreadableKey, read_parts, read_small
from raftcache.migration.keys.namespace_commands import Command, ErrorReply, NamespaceCommands
from raftcache.migration.lines import KeyLine
from raftcache.rdb.parts import COLLECTION_TYPES, CollectionPart, bitmap_parts
from raftcache.toolkit.exits import CliError
from raftcache.toolkit.output import printable

GROUP_KEYS = 64
"""The most keys that an export handles as one group. A single call reads the first elements of all collections in the
group.
"""


class Exporter:
    """Reads the keys of one namespace in order, and counts them. `now_ms` returns the Unix time."""

    def __init__(self, client: Client, commands: NamespaceCommands, now_ms: Callable[[], int]) -> None:
        self.exported = 0
        self.leased = 0
        """The number of keys that were left out because they have a lease."""
        self._client = client
        self._commands = commands
        self._now_ms = now_ms

    def entries(self, prefix: bytes | None = None) -> Iterator[list[tuple[Entry, int | None]]]:
        """Scans the keys that begin with `prefix`, and yields lists of up to `GROUP_KEYS` pairs: a key's entry, and its
        expiry in milliseconds since 1970, or None if it never expires.
        """
        for page in self._client._scan_pages(prefix):
            now_ms = self._now_ms()  # TTLs count from here, however long the output blocks.
            exact = self._far_expiries([each.key for each in page if TTL_SECONDS_MAX < each.ttl < math.inf])
            timed = [
                (each, None if each.ttl == math.inf else exact.get(each.key, now_ms + round(each.ttl * 1000)))
                for each in page
            ]
            for at in range(0, len(timed), GROUP_KEYS):
                yield timed[at : at + GROUP_KEYS]

    def _far_expiries(self, keys: list[bytes]) -> dict[bytes, int]:
        """Returns the exact expiries of `keys`. Programs compare those that mean "never", and a float may not hold them."""
        replies = self.read([[b"PEXPIRETIME", key] for key in keys]) if keys else []
        return {key: at_ms for key, at_ms in zip(keys, replies, strict=True) if isinstance(at_ms, int) and at_ms > 0}

    def lines(self, groups: Iterable[list[tuple[Entry, int | None]]]) -> Iterator[KeyLine]:
        """Yields the lines of the export file. `groups` is what `entries` yields. Keys with a lease are counted and
        left out.

        Raises: `RaftCacheError`, `CliError`.
        """
        for group in groups:
            if unknown := [entry.key for entry, _ in group if entry.type == "unknown"]:
                raise CliError(
                    f"{printable(unknown[0][:80])} has a type from a newer release: upgrade the `raftcache` command"
                )
            small = read_small(self, {entry.key: entry.type for entry, _ in group if entry.type in COLLECTION_TYPES})
            for entry, at_ms in group:
                if entry.lease:
                    self.leased += 1
                elif entry.type == "string":
                    self.exported += 1
                    yield KeyLine(entry.key, entry.value, at_ms)
                else:
                    for part in small[entry.key] if entry.key in small else self._parts(entry):
                        self.exported += not part.more
                        # An import skips a collection that has expired meanwhile.
                        part.changed = part.changed and (at_ms is None or at_ms > self._now_ms())
                        yield KeyLine(entry.key, part, at_ms)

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
        """Runs read-only commands. If they exceed a limit together, every reply is an `ErrorReply`."""
        try:
            return self._commands.read(commands)
        except InvalidRequest as error:
            return [ErrorReply(error.message)] * len(commands)

    def watch(self, key: bytes) -> Callable[[], bool]:

        def versions() -> list[tuple[int, int]]:
            # The revision would also change when a field of a hash expires.
            entries = self._client.scan(start=key, end=key + b"\0", keys_only=True)
            return [(entry.create_revision, entry.version) for entry in entries]

        before = versions()
        return lambda: versions() != before
