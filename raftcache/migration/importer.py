"""Writes the lines of an export into a namespace."""

import math
import uuid
from collections.abc import Callable, Iterable
from datetime import UTC, datetime
from functools import cache

from raftcache.client.model.ops import get, put
from raftcache.client.model.results import Entry
from raftcache.client.sync_client import Client
from raftcache.clock import NS_PER_MS, SystemClock
from raftcache.errors import InvalidRequest, PermissionDenied, RaftCacheError
from raftcache.migration.keys.collection_writer import CollectionWriter, KeyTtl
from raftcache.migration.keys.namespace_commands import NamespaceCommands
from raftcache.migration.keys.value_writer import BATCH_KEYS_MAX, ValueWriter
from raftcache.migration.lines import KeyLine
from raftcache.rdb.parts import CollectionPart
from raftcache.statemachine.model.ttl import EXPIRY_MS_MAX, TIME_OF_DAY_MS_MIN
from raftcache.toolkit.exits import CliError, ExitCode
from raftcache.toolkit.failures import TOO_LARGE, TOO_LARGE_HINT, to_cli_error
from raftcache.toolkit.output import printable

PROBE_EXPIRY_MS = 4_102_444_800_000
"""The expiry time (the year 2100) of the temporary key from whose TTL an import learns the cluster's clock."""
_PARTLY_IMPORTED = "all earlier lines were imported, and possibly some later ones"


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


class Importer:
    """Writes the lines of an export into a namespace, in batches. It overwrites existing keys, and skips expired ones.

    A line holds a key with either its plain value or one part of its collection.
    """

    def __init__(self, client: Client, commands: NamespaceCommands, on_rejected: Callable[[CliError], None]) -> None:
        """`on_rejected` is told of each line or key that is invalid, too large or forbidden. That key stays unchanged,
        and the import continues unless the callback raises the error.
        """
        self.expired = 0
        self._on_rejected = on_rejected
        self._clock = ClusterClock(client)
        self._default_ttl_ms = cache(commands.default_ttl_ms)
        self._collections = CollectionWriter(commands.write, self._on_collection_failure)
        self._values = ValueWriter(client, self._on_value_failure)
        self._recent: dict[bytes, tuple[int, int]] = {}
        """Maps each key read since the last flush to `(line number, bytes of its plain value)`, for error messages. A
        key that appears again forces a flush, so that its lines are written in order.
        """
        self._previous: CollectionPart | None = None
        """The collection part that was read last, or None if no further part of that collection is expected."""
        self._left_out: bytes | None = None
        """The key of a collection that was reported as incomplete. Its remaining parts cause no further errors."""
        self._far_strings = 0
        """The number of plain values that were passed to `_collections`, because of their expiry."""
        self._skips = False
        """Whether the key of the latest line has expired, so that its lines are skipped."""

    @property
    def imported(self) -> int:
        """The number of keys that are written."""
        return self._values.written + self._collections.written

    @property
    def collections(self) -> int:
        """The number of collections among the keys that are written."""
        return max(0, self._collections.written - self._far_strings)

    def run(self, lines: Iterable[KeyLine | Exception | None]) -> None:
        """Imports `lines`, among which None stands for a blank line, and an exception for a malformed one.

        Raises: `CliError` or `RaftCacheError` for a failure that is not about one key.
        """
        number = 0
        try:
            for number, line in enumerate(lines, 1):
                if isinstance(line, Exception):
                    self._reject_line(number, line)
                elif line is not None:
                    try:
                        self._add(number, line)
                    except ValueError as error:
                        self._reject_line(number, error)
            self._check_order(number + 1, None)
        except KeyboardInterrupt:
            self._collections.abandon()
            raise
        self._flush()

    def _reject_line(self, number: int, reason: object) -> None:
        """Reports line `number`, and drops the unfinished collection, to which it may belong."""
        previous, self._previous = self._previous, None
        self._collections.abandon()
        lost = ""
        if previous is not None:
            self._left_out, lost = previous.key, f"; left out the {previous.type} {printable(previous.key[:80])}"
        self._on_rejected(CliError(f"line {number}: {reason}{lost}"))

    def _add(self, number: int, line: KeyLine) -> None:
        """Imports or buffers line `number`. Raises: `ValueError` if it is invalid."""
        content, at_ms = line.content, line.expire_at_ms
        part = content if isinstance(content, CollectionPart) else None
        self._check_order(number, part)
        if part is not None and part.key == self._left_out:
            return
        _check_line(line)
        if part is None or not part.number:
            if line.key in self._recent or len(self._recent) >= BATCH_KEYS_MAX:
                self._flush()
            self._recent[line.key] = number, len(content) if isinstance(content, bytes) else 0
            self._skips = at_ms is not None and self._clock.has_passed(at_ms)
            self.expired += self._skips
        if self._skips:
            return
        if isinstance(content, CollectionPart):
            left_ms = (self._default_ttl_ms() or None) if line.has_default_ttl else None
            self._collections.write(content, KeyTtl(left_ms, at_ms))
            return
        if KeyTtl(at_ms=at_ms).is_far():
            self._collections.write_string(line.key, content, KeyTtl(at_ms=at_ms))
            self._far_strings += 1
            return
        forever = None if line.has_default_ttl else math.inf
        ttl = forever if at_ms is None else datetime.fromtimestamp(at_ms / 1000, UTC)
        self._values.write(line.key, content, ttl=ttl)

    def _check_order(self, number: int, part: CollectionPart | None) -> None:
        """Rejects an unfinished collection that `part` does not continue. None stands for a plain value or the end.

        Raises: `ValueError` if the parts before `part` are missing.
        """
        if (previous := self._previous) is not None:
            if part is None or (part.key, part.type, part.number) != (previous.key, previous.type, previous.number + 1):
                self._reject_line(number, f"part {previous.number + 1} is missing")
        if part is None or not part.number or self._previous is not None:
            self._previous, self._left_out = (part if part is not None and part.more else None), None
        elif part.key != self._left_out:
            self._left_out = part.key
            raise ValueError(
                f"a line before part {part.number} of the {part.type} {printable(part.key[:80])} is missing"
            )

    def _flush(self) -> None:
        """Sends the buffered plain values and small collections."""
        self._values.flush()
        self._collections.flush()
        self._recent.clear()

    def _on_value_failure(self, key: bytes, error: RaftCacheError) -> None:
        """Rejects a plain value. Raises: `CliError` if the cause is not the key, as when the namespace is full."""
        (number, size), code = self._recent[key], to_cli_error(error, writes=True).code
        if isinstance(error, TOO_LARGE):
            message = f"line {number}: the value has {size} bytes, more than limits.value_bytes_max allows"
            self._on_rejected(CliError(message, code=ExitCode.USAGE, hint=TOO_LARGE_HINT))
        elif isinstance(error, InvalidRequest | PermissionDenied):
            self._on_rejected(CliError(f"line {number}: {error.message}", code=code))
        else:
            self._collections.flush()
            raise CliError(f"line {number}: {error.message}", code=code, hint=_PARTLY_IMPORTED)

    def _on_collection_failure(self, key: bytes, error: RaftCacheError) -> None:
        self._on_rejected(CliError(f"key {printable(key[:80])}: {error.message}", code=to_cli_error(error).code))


def _check_line(line: KeyLine) -> None:
    """Raises `ValueError` if the line's key or expiry is invalid."""
    if not line.key:
        raise ValueError("the key is empty")
    if line.expire_at_ms is not None and not TIME_OF_DAY_MS_MIN <= line.expire_at_ms <= EXPIRY_MS_MAX:
        raise ValueError(
            f"the key is to expire at {line.expire_at_ms}, which is before the year 2001 or too large: count milliseconds since 1970"
        )
