"""KEYS, RANDOMKEY, CLUSTER COUNTKEYSINSLOT and CLUSTER GETKEYSINSLOT, and DBSIZE for a user who may read only some keys.

They read pages in key order, which in a pinned database add up to one moment for KEYS and DBSIZE (see `snapshot`). KEYS
reads only the keys that begin with its pattern's literal prefix. There is no index by slot, so the commands on one slot
read the keys of its whole shard.
"""

from bisect import bisect_right
from contextlib import closing
from functools import partial
from itertools import islice
from random import Random
from typing import Final

from raftcache.gateway.fanout import Rounds, draw_key
from raftcache.gateway.redis.commands.definition import gateway_command
from raftcache.gateway.redis.commands.listing.pages import (
    FoundKeys,
    ReplyMemory,
    check_pattern_length,
    keys_per_page,
    namespace_of,
    read_in_key_order,
    readable_keys,
    readable_parts,
)
from raftcache.gateway.redis.commands.listing.snapshot import KeyChange, SnapshotListing
from raftcache.gateway.redis.dispatch.client import RedisClient
from raftcache.gateway.redis.dispatch.multi_shard import FanoutRounds, fan_out, fan_out_with_known_slots, shards_served
from raftcache.redis.commands.listing import key_prefix, run_keys, run_random_key
from raftcache.redis.protocol.parser import arguments_memory
from raftcache.redis.protocol.patterns import GlobPattern
from raftcache.redis.protocol.replies import CommandError
from raftcache.redis.runtime.command_table import RedisCommand, RequiredRight
from raftcache.redis.runtime.syntax import INTEGER, NO_ARGUMENTS, STRING
from raftcache.statemachine.model.long_keys import scan_order
from raftcache.statemachine.model.slots import SLOT_COUNT, is_pinned, pinned_slot, slot_of
from raftcache.statemachine.operations import KeyEntry, PickKey, ScanResult
from raftcache.statemachine.operations.ranges.keyspace import PAGE_KEYS_MAX

TIME_PROBES_MAX: Final = 8
"""The most keys that KEYS reads again to learn the shard time. One suffices unless it has just been removed."""


class _KeyCounter:
    """The `Listing` that counts keys. As in Redis, a key that expires after its page counts until it is removed."""

    def __init__(self) -> None:
        self.count = 0
        self._ends: list[bytes] = []
        """The stored key at which each page ends, except a page that reaches the end of the database."""
        self._pages: list[tuple[int, int]] = []
        """The revision of each page, and its `_shard_time_of`."""

    def wants(self, key: bytes) -> bool:
        return True

    def add_page(self, page: ScanResult, end: bytes | None) -> None:
        self.count += page.count
        self._pages.append((page.revision, _shard_time_of(page.entries)))
        if end is not None:
            self._ends.append(end)

    def add_change(self, change: KeyChange) -> None:
        at = bisect_right(self._ends, scan_order(change.key))
        if at >= len(self._pages) or change.revision <= self._pages[at][0]:
            return
        (revision, time_ms), before = self._pages[at], change.before
        if before is not None:
            # The page has left out a key that had expired, but was not removed yet.
            was_on_page = max(before.mod_revision, before.touch_revision) <= revision
            self.count -= not (was_on_page and before.expiry_ms and not 0 < time_ms < before.expiry_ms)
        self.count += change.after is not None


class _MatchingKeys(ReplyMemory):
    """The `Listing` that collects the keys which match a pattern."""

    def __init__(self, client: RedisClient, pattern: GlobPattern) -> None:
        super().__init__(client)
        self.expiries: dict[bytes, int] = {}
        """Each key with the shard time at which its fixed TTL ends, or 0. Renewals of other TTLs are no changes."""
        self._last_to_expire = 0, b""
        """The highest expiry that `expiries` has had, and its key."""
        self.time_ms = 0
        """The latest shard time that a read has shown, or 0."""
        self._pattern = pattern

    def wants(self, key: bytes) -> bool:
        return self._pattern.matches(key)

    def add_page(self, page: ScanResult, end: bytes | None) -> None:
        self.time_ms = max(self.time_ms, _shard_time_of(page.entries))
        self._put({entry.key: _fixed_expiry(entry) for entry in page.entries if self._pattern.matches(entry.key)})

    def add_change(self, change: KeyChange) -> None:
        if change.after is not None:
            self._put({change.key: _fixed_expiry(change.after)})
        elif self.expiries.pop(change.key, None) is not None:
            self.charge(-arguments_memory([change.key]))

    def _put(self, expiries: dict[bytes, int]) -> None:
        self.charge(arguments_memory([key for key in expiries if key not in self.expiries]))
        self.expiries.update(expiries)
        if any(expiries.values()):
            self._last_to_expire = max(self._last_to_expire, *zip(expiries.values(), expiries, strict=True))

    def some_expiring(self) -> list[tuple[int, bytes]]:
        """Returns up to `TIME_PROBES_MAX` expiries with their keys, beginning with the last to expire."""
        if not self._last_to_expire[0]:
            return []
        others = ((expiry_ms, key) for key, expiry_ms in self.expiries.items() if expiry_ms)
        return [self._last_to_expire, *islice(others, TIME_PROBES_MAX - 1)]

    def alive_at(self, time_ms: int) -> list[bytes]:
        """Returns the keys that have not expired by the shard time `time_ms`."""
        if not self._last_to_expire[0]:
            return list(self.expiries)
        return [key for key, expiry_ms in self.expiries.items() if not 0 < expiry_ms <= time_ms]


def _fixed_expiry(entry: KeyEntry) -> int:
    return 0 if entry.sliding_ms else entry.expiry_ms


def _shard_time_of(entries: list[KeyEntry]) -> int:
    """Returns the shard time at which `entries` were read, or 0 if none has a TTL that shows it."""
    return next((entry.expiry_ms - entry.ttl_ms for entry in entries if entry.expiry_ms), 0)


def count_readable_keys(client: RedisClient) -> FanoutRounds:
    """Counts the keys of the client's database that its user may read, one page per round, and returns their number."""
    counter = _KeyCounter()
    with closing(SnapshotListing(client, b"", counter)) as reader:
        yield from reader.read_pages(PAGE_KEYS_MAX)
        yield from reader.finish()
    return counter.count


def _keys(client: RedisClient, glob: bytes) -> object:
    return fan_out_with_known_slots(client, partial(_keys_rounds, client, GlobPattern(glob)))


def _keys_rounds(client: RedisClient, pattern: GlobPattern) -> Rounds[list[bytes]]:
    """Returns the readable keys that match `pattern`. It reads one page per round.

    A key of an early page may expire before the last one, and its removal can come much later. So the last read is that
    of a key with a TTL, which shows the shard time. If that key is absent although nobody has deleted it, the time has
    passed its expiry.
    """
    found, is_one_shard = _MatchingKeys(client, pattern), is_pinned(namespace_of(client))
    reader = SnapshotListing(client, key_prefix(pattern), found)
    absent: list[tuple[int, bytes]] = []
    try:
        yield from reader.read_pages(keys_per_page(pattern))
        for expiry_ms, key in found.some_expiring() if is_one_shard and reader.read_count > 1 else []:
            entry = yield from reader.read_key(key)
            if entry is None:
                absent.append((expiry_ms, key))
            elif entry.expiry_ms:
                found.time_ms = _shard_time_of([entry])
                break
        yield from reader.finish()
    finally:
        reader.close()
        found.release()
    passed = [expiry_ms for expiry_ms, key in absent if found.expiries.get(key) == expiry_ms]
    return found.alive_at(max([found.time_ms, *passed]) if is_one_shard else 0)


def _random_key(client: RedisClient) -> object:
    return fan_out(client, partial(_confirmed_random_key_rounds, client))


def _confirmed_random_key_rounds(client: RedisClient) -> FanoutRounds:
    """Returns a random key, or None if there is none. A draw can miss a key that is being renamed, so in a pinned
    database a full listing confirms an empty result.
    """
    key = yield from (_random_key_rounds if readable_keys(client).everything else _random_readable_key_rounds)(client)
    if key is None and is_pinned(namespace_of(client)):
        return next(iter((yield from _keys_rounds(client, GlobPattern(b"*")))), None)
    return key


def _random_readable_key_rounds(client: RedisClient) -> FanoutRounds:
    """Returns a random key that the client's user may read, or None if there is none. The key comes from the first page
    of a random shard and readable prefix, so keys that the user may not read never influence the choice.
    """
    random, parts = Random(client.env.clock.monotonic_ns()), readable_parts(client, b"")
    keys: list[bytes] = []

    def add(page: ScanResult) -> bool:
        keys.extend([entry.key for entry in page.entries])
        return not keys

    random.shuffle(parts)
    yield from read_in_key_order(client, parts, PAGE_KEYS_MAX, add)
    return random.choice(keys) if keys else None


def _random_key_rounds(client: RedisClient) -> FanoutRounds:
    """Returns a random key of the client's database, or None if it is empty."""
    random = Random(client.env.clock.monotonic_ns())
    namespace = namespace_of(client)
    key = yield from draw_key(shards_served(client, namespace), PickKey(random.getrandbits(64), namespace), random)
    return key or None


def _count_in_slot(client: RedisClient, slot: int) -> object:
    if not 0 <= slot < SLOT_COUNT:
        raise CommandError("ERR Invalid slot")
    return fan_out(client, partial(_slot_keys_rounds, client, slot, None))


def _keys_in_slot(client: RedisClient, slot: int, keys_max: int) -> object:
    if not 0 <= slot < SLOT_COUNT or keys_max < 0:
        raise CommandError("ERR Invalid slot or number of keys")
    return fan_out(client, partial(_slot_keys_rounds, client, slot, keys_max))


def _slot_keys_rounds(client: RedisClient, slot: int, keys_max: int | None) -> FanoutRounds:
    """Returns up to `keys_max` readable keys of `slot` or, if `keys_max` is None, their number."""
    namespace, found = namespace_of(client), FoundKeys(client)
    shard = client.env.gateway.routes.slot_owners()[pinned_slot(namespace) if is_pinned(namespace) else slot]
    parts, count = [(shard, each) for each in readable_keys(client).ranges], 0

    def add(page: ScanResult) -> bool:
        nonlocal count
        keys = [entry.key for entry in page.entries if slot_of(entry.key) == slot]
        count += len(keys)
        if keys_max:
            found.add(keys)
        return keys_max is None or count < keys_max

    try:
        yield from read_in_key_order(client, parts, PAGE_KEYS_MAX, add)
    finally:
        found.release()
    return count if keys_max is None else found.keys[:keys_max]


_FLAGS: Final = "readonly"

COMMANDS: Final[list[RedisCommand]] = [
    gateway_command(
        "keys",
        _FLAGS,
        STRING.checked(check_pattern_length),
        _keys,
        RequiredRight.SOME_READ,
        run=run_keys,
        in_multi="between",
    ),
    gateway_command(
        "randomkey", _FLAGS, NO_ARGUMENTS, _random_key, RequiredRight.SOME_READ, run=run_random_key, in_multi="between"
    ),
]
SLOT_COMMANDS: Final[list[RedisCommand]] = [
    gateway_command(
        "cluster|countkeysinslot", _FLAGS, INTEGER, _count_in_slot, RequiredRight.SOME_READ, in_multi="between"
    ),
    gateway_command(
        "cluster|getkeysinslot", _FLAGS, INTEGER + INTEGER, _keys_in_slot, RequiredRight.SOME_READ, in_multi="between"
    ),
]
"""The commands on the keys of one slot, which only the cluster port has."""
