"""Point reads: the commands that only look up keys, or fields of a hash, by name.

They are most of a cache's traffic, and a lookup costs much less than the `SlotView` on which commands normally run. So
they have a second implementation here, which works straight on a replica. It covers only the usual case. For a key of
another type, or a large reply, it raises `NeedsView`. The command's general implementation then runs, and produces
Redis' errors and enforces the limits. The tests compare the two.
"""

from collections.abc import Sequence
from contextlib import suppress
from typing import Final

from raftcache.config.settings import LimitsSection
from raftcache.errors import NotCached
from raftcache.model.ids import ShardId
from raftcache.redis.commands.fast_paths import ttl_reply
from raftcache.redis.execution.inline_reader import InlineReader
from raftcache.redis.protocol.replies import array, encode
from raftcache.redis.runtime.pausing import AT_ONCE_MAX
from raftcache.statemachine.collections.hash import Hash
from raftcache.statemachine.model.results import KeyEntry, ValueType
from raftcache.statemachine.model.slots import slot_in

STEP_BYTES_MAX: Final = 2 << 20
"""A command that has read this much makes no further lookup, because it has taken a few milliseconds."""
NAME_BYTES_MAX: Final = 4096
"""The longest key or field of a point read. Longer ones are rare, and cost time that only a `SlotView` accounts for."""


class NeedsView(Exception):
    """The command has met a case that only its general implementation handles."""


class Lookups:
    """Looks up keys of one namespace, each at the replica of its shard, and counts the hits and misses.

    All methods may raise what an `InlineReader` raises.
    """

    def __init__(
        self, namespace: int, readers: list[InlineReader], owners: Sequence[ShardId], limits: LimitsSection
    ) -> None:
        """`readers` has one reader for each shard that owns one of the keys. `owners` has the shard of each slot, and may
        be empty if there is only one reader.
        """
        self.hits = 0
        """The number of keys that were found. `misses` counts those that were absent."""
        self.misses = 0
        self.ttl_ms = 0
        """The shortest TTL among the keys and fields that were found, or 0 if none has one."""
        self._reply_bytes_max: int = min(STEP_BYTES_MAX, limits.batch_reply_bytes_max // 2)
        self._namespace = namespace
        self._readers = readers
        self._owners = owners
        self._begun_bytes = 0

    def begin_command(self) -> None:
        self._begun_bytes = self._counter()

    def work_bytes(self) -> int:
        """Returns the cost of the lookups since `begin_command`: the bytes of their records, and an overhead for each."""
        return self._counter() - self._begun_bytes

    def _counter(self) -> int:
        total = 0
        for reader in self._readers:
            total += reader.work_bytes()
        return total

    def check_size(self, reply_bytes: int) -> None:
        """Raises `NeedsView` if a command with several lookups has read too much, or its reply is getting too large."""
        if reply_bytes > self._reply_bytes_max or self.work_bytes() > STEP_BYTES_MAX:
            raise NeedsView

    def entry(self, key: bytes, *, counts_as_use: bool = True) -> KeyEntry | None:
        """Returns the entry of a key of any type, or None if it is absent. See `ReplicaReader.look_up`."""
        entry = self._reader_of(key).entry(key, self._namespace, counts_as_use=counts_as_use)
        if entry is None:
            self.misses += 1
        else:
            self.hits += 1
            self._note_ttl(entry.ttl_ms)
        return entry

    def hash(self, key: bytes) -> Hash | None:
        """Returns the hash under `key`, or None if the key is absent. Raises: `NeedsView` if it has another type."""
        entry = self.entry(key)
        if entry is None:
            return None
        if entry.value_type is not ValueType.HASH:
            raise NeedsView
        reader = self._reader_of(key)
        fields = reader.hash(entry, self._namespace)
        if (times := fields.collection.field_times) is not None:
            self._note_ttl(max(1, times.shard_time_of(times.first_ms) - reader.shard_time_ms))
        return fields

    def request_key(self, key: bytes) -> None:
        """Starts loading the page of a key that will be looked up later."""
        self._reader_of(key).request_page(key, self._namespace)

    def request_fields(self, key: bytes, fields: list[bytes]) -> None:
        """Starts loading the next pages that the lookups of these fields of a hash will need."""
        stored = self._reader_of(key).cached_hash(key, self._namespace)
        for field in fields:
            if stored is not None and self.work_bytes() <= STEP_BYTES_MAX:
                with suppress(NotCached):
                    stored.get(field)

    def _note_ttl(self, ttl_ms: int) -> None:
        if ttl_ms and not 0 < self.ttl_ms < ttl_ms:
            self.ttl_ms = ttl_ms

    def _reader_of(self, key: bytes) -> InlineReader:
        if len(self._readers) == 1:
            return self._readers[0]
        shard = self._owners[slot_in(self._namespace, key)]
        for reader in self._readers:
            if reader.shard == shard:
                return reader
        raise AssertionError(f"shard {shard} has no reader")


class PointRead:
    """One of the commands of this module."""

    def __init__(self, name: str, count_min: int, count_max: int) -> None:
        """The command has from `count_min` to `count_max` arguments after its name."""
        self.name = name
        self.method = f"redis.{name}"
        self.count_min = count_min
        self.count_max = count_max

    def keys(self, arguments: list[bytes]) -> list[bytes]:
        return arguments[1:]

    def request_pages(self, lookups: Lookups, arguments: list[bytes]) -> None:
        """Starts loading the pages that `run` needs next, so that many reads can wait for the disk together."""
        for key in self.keys(arguments):
            lookups.request_key(key)

    def run(self, lookups: Lookups, arguments: list[bytes], protocol: int) -> bytes:
        """Returns the encoded reply. Afterwards `lookups.work_bytes` is the command's cost.

        Raises: `NeedsView`; what `Lookups` raises.
        """
        lookups.begin_command()
        return self._reply(lookups, arguments, protocol)

    def _reply(self, lookups: Lookups, arguments: list[bytes], protocol: int) -> bytes:
        raise NotImplementedError


class _GetRead(PointRead):
    def _reply(self, lookups: Lookups, arguments: list[bytes], protocol: int) -> bytes:
        entry = lookups.entry(arguments[1])
        if entry is not None and entry.root:
            raise NeedsView
        return encode(None if entry is None else entry.value, protocol)


class _MgetRead(PointRead):
    def _reply(self, lookups: Lookups, arguments: list[bytes], protocol: int) -> bytes:
        values: list[bytes] = []
        size = 0
        for at in range(1, len(arguments)):
            entry = lookups.entry(arguments[at])
            value = encode(None if entry is None or entry.root else entry.value, protocol)
            values.append(value)
            size += len(value)
            lookups.check_size(size)
            if entry is not None and entry.value_type is ValueType.BITMAP:
                raise NeedsView  # It is stored as a collection, but is a string to Redis.
        return array(values)


class _ExistsRead(PointRead):
    def _reply(self, lookups: Lookups, arguments: list[bytes], protocol: int) -> bytes:
        count = 0
        for at in range(1, len(arguments)):
            count += int(lookups.entry(arguments[at], counts_as_use=False) is not None)
            lookups.check_size(0)
        return encode(count, protocol)


class _TtlRead(PointRead):
    def __init__(self, name: str, unit_ms: int) -> None:
        super().__init__(name, 1, 1)
        self._unit_ms = unit_ms

    def _reply(self, lookups: Lookups, arguments: list[bytes], protocol: int) -> bytes:
        return encode(ttl_reply(lookups.entry(arguments[1], counts_as_use=False), self._unit_ms), protocol)


class _HashRead(PointRead):
    """A command whose arguments are a key and the names of fields."""

    def keys(self, arguments: list[bytes]) -> list[bytes]:
        return [arguments[1]]

    def request_pages(self, lookups: Lookups, arguments: list[bytes]) -> None:
        lookups.request_fields(arguments[1], arguments[2:])


class _HgetRead(_HashRead):
    def _reply(self, lookups: Lookups, arguments: list[bytes], protocol: int) -> bytes:
        fields = lookups.hash(arguments[1])
        return encode(None if fields is None else fields.get(arguments[2]), protocol)


class _HmgetRead(_HashRead):
    def _reply(self, lookups: Lookups, arguments: list[bytes], protocol: int) -> bytes:
        fields = lookups.hash(arguments[1])
        values: list[bytes] = []
        size = 0
        for at in range(2, len(arguments)):
            value = encode(None if fields is None else fields.get(arguments[at]), protocol)
            values.append(value)
            size += len(value)
            lookups.check_size(size)
        return array(values)


_POINT_READS: Final[dict[bytes, PointRead]] = {
    name.encode(): read
    for read in [
        _GetRead("get", 1, 1),
        _MgetRead("mget", 1, AT_ONCE_MAX),
        _ExistsRead("exists", 1, AT_ONCE_MAX),
        _TtlRead("ttl", 1000),
        _TtlRead("pttl", 1),
        _HgetRead("hget", 2, 2),
        _HmgetRead("hmget", 2, AT_ONCE_MAX),
    ]
    for name in (read.name, read.name.upper())
}
"""The commands by their names in lower and in upper case, which are the two ways in which client libraries send them."""


def point_read_of(arguments: list[bytes]) -> PointRead | None:
    """Returns the point read that `arguments` name, or None if they are another command, are invalid or are too long."""
    read = _POINT_READS.get(arguments[0]) if arguments else None
    if read is None or not read.count_min < len(arguments) <= read.count_max + 1:
        return None
    for argument in arguments:
        if len(argument) > NAME_BYTES_MAX:
            return None
    return read


def request_pages(lookups: Lookups, commands: list[list[bytes]]) -> None:
    """Starts loading the pages of the first point reads among `commands`, after one of them has raised `NotCached`."""
    count = 0
    lookups.begin_command()
    for arguments in commands:
        if (read := point_read_of(arguments)) is not None:
            read.request_pages(lookups, arguments)
        count += len(arguments) - 1
        if count >= AT_ONCE_MAX or lookups.work_bytes() > STEP_BYTES_MAX:
            return
