"""The commands that list keys: SCAN, KEYS, RANDOMKEY, CLUSTER COUNTKEYSINSLOT and CLUSTER GETKEYSINSLOT.

A SCAN cursor is the position of the next key in slot order, which sorts keys by slot and then by hash. KEYS reads in
key order instead, and only the keys that begin with its pattern's literal prefix. Every page is a linearizable read,
but the pages have no common snapshot.

A user who may read only some keys of the database sees only those. A cursor holds the hash of a key, so the replies to
such a user, cursors included, depend on none of the other keys.

A cursor names no shard, so it stays valid when a shard is split.
"""

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from random import Random
from typing import Final

from raftcache.auth.permissions import PrefixSet
from raftcache.config.settings import LimitsSection
from raftcache.errors import BatchTooLarge
from raftcache.gateway.fanout import Rounds, draw_key, result_as, shards_of_namespace
from raftcache.gateway.redis.commands.arguments import CURSOR
from raftcache.gateway.redis.commands.key_listing import (
    CURSOR_END,
    SCAN_PAGES_MAX,
    ScanOptions,
    key_prefix,
    parse_scan,
    run_keys,
    run_random_key,
    run_scan,
)
from raftcache.gateway.redis.dispatch.client import RedisClient
from raftcache.gateway.redis.dispatch.multi_shard import (
    FanoutRounds,
    covers_own_slots_only,
    fan_out,
    fan_out_with_known_slots,
    require_known_slots,
    shards_served,
)
from raftcache.gateway.redis.execution.command_table import RedisCommand, RequiredRight
from raftcache.gateway.redis.execution.limits import command_memory
from raftcache.gateway.redis.execution.syntax import INTEGER, NO_ARGUMENTS, OPTIONS, STRING, ArgumentReader
from raftcache.gateway.redis.protocol.patterns import GlobPattern, check_pattern
from raftcache.gateway.redis.protocol.replies import CommandError
from raftcache.gateway.redis.state.topology import ScanPosition
from raftcache.ids import ShardId
from raftcache.key_range import KeyRange, prefix_end
from raftcache.statemachine.indexes.slot_index import HASH_BITS, cursor_of
from raftcache.statemachine.model.long_keys import stored_key
from raftcache.statemachine.model.slots import SLOT_COUNT, is_pinned, pinned_slot
from raftcache.statemachine.operations import KeyEntry, ListKeys, ListKeysResult, PickKey, Scan, ScanResult
from raftcache.statemachine.operations.ranges.keyspace import PAGE_KEY_BYTES_MAX, PAGE_KEYS_MAX

SCAN_WINDOW_SLOTS: Final = 256
"""The most slots that one SCAN covers for a user who may read only some keys. This bounds the work on forbidden keys to
a 64th of them. The cursor advances by whole windows, so it reveals nothing about those keys.
"""


class _FoundKeys:
    """Collects the keys for one reply of SCAN or KEYS. They count as the client's memory until `release` is called."""

    def __init__(self, client: RedisClient) -> None:
        self.keys: list[bytes] = []
        self._client = client
        self._size = 0

    def add(self, keys: list[bytes]) -> None:
        """Appends `keys`. Raises: `BatchTooLarge` if the reply would exceed `limits.batch_reply_bytes_max`."""
        size, bytes_max = command_memory(keys), self._client.env.gateway.limits.batch_reply_bytes_max
        if self._size + size > bytes_max:
            raise BatchTooLarge(
                f"the keys take more than limits.batch_reply_bytes_max, {bytes_max} bytes: use SCAN with a small COUNT"
            )
        self.keys += keys
        self._size += size
        self._client.charge(size)

    def release(self) -> None:
        self._client.charge(-self._size)


def keys_per_page(pattern: GlobPattern) -> int:
    """Returns how many keys can be matched against `pattern` in one event-loop iteration."""
    return max(1, PAGE_KEYS_MAX // pattern.match_cost)


def _namespace(client: RedisClient) -> int:
    """Returns the number of the client's namespace. Raises: `NamespaceNotFound` if this node does not know it yet."""
    return client.env.gateway.routes.namespace(client.namespace)


def readable_keys(client: RedisClient) -> PrefixSet:
    """Returns the keys of the client's selected database that its user may read."""
    return client.access.permissions.in_namespace(client.namespace).readable


def _readable_parts(client: RedisClient, prefix: bytes) -> list[tuple[ShardId, KeyRange]]:
    """Returns `(shard, key range)` for each shard to scan and each range under `prefix` that the client may read."""
    ranges = readable_keys(client).intersect(prefix, prefix_end(prefix))
    return [(shard, each) for shard in shards_served(client, _namespace(client)) for each in ranges]


def _read_in_key_order(
    client: RedisClient,
    parts: list[tuple[ShardId, KeyRange]],
    page_keys: int,
    on_page: Callable[[ScanResult], bool],
    *,
    count_only: bool = False,
) -> Rounds[bool]:
    """Passes the pages of each key range of `parts` to `on_page`. Returns False as soon as `on_page` does."""
    namespace = _namespace(client)
    for shard, (lo, hi) in parts:
        start, more = b"", True
        while more:
            scan = Scan(lo, hi, page_keys, PAGE_KEY_BYTES_MAX, True, count_only, namespace, start)
            replies = yield [(shard, scan)]
            page = result_as(ScanResult, replies[0])
            if not on_page(page):
                return False
            start, more = page.next_key, page.more
    return True


def count_readable_keys(client: RedisClient) -> FanoutRounds:
    """Counts the keys of the client's database that its user may read, one page per round, and returns their number."""
    counts: list[int] = []

    def add(page: ScanResult) -> bool:
        counts.append(page.count)
        return True

    yield from _read_in_key_order(client, _readable_parts(client, b""), PAGE_KEYS_MAX, add, count_only=True)
    return sum(counts)


def _check_pattern(argument: bytes, limits: LimitsSection) -> None:
    """Raises `InvalidRequest` if any argument is longer than a pattern may be. No other valid one is that long."""
    check_pattern(argument)


def _scan(client: RedisClient, cursor: int, options: ArgumentReader) -> object:
    """Runs SCAN. Raises: `CommandError` for invalid options."""
    return fan_out(client, partial(_scan_from_cursor, client, parse_scan(cursor, options)))


def _scan_from_cursor(client: RedisClient, options: ScanOptions) -> FanoutRounds:
    """Returns the reply of SCAN. A cluster client's scan covers the slots that this node had when it began."""
    rounds = _scan_rounds if readable_keys(client).everything else _filtered_scan_rounds
    topology, user = client.services.topology, client.access.permissions.user_id
    start = topology.scan_cursors.use(user, options.cursor)
    if start is None:
        if not covers_own_slots_only(client):
            return (yield from rounds(client, options))
        if options.cursor:
            raise CommandError(
                "ERR invalid cursor: this node has not issued it, or has forgotten it; scan again from 0"
            )
        require_known_slots(client)
        start = ScanPosition(0, topology.own_slots, 0)
    reply = yield from rounds(client, replace(options, cursor=start.position, slots=start.slots))
    assert isinstance(reply, list), f"a scan returned {reply!r}"
    if position := int(reply[0]):
        reply[0] = b"%d" % topology.scan_cursors.add(user, ScanPosition(position, start.slots, options.cursor))
    return reply


def _scan_rounds(client: RedisClient, options: ScanOptions) -> FanoutRounds:
    """Reads about COUNT keys from the cursor on, one page per round, and returns the reply of SCAN."""
    pattern, count = options.pattern, options.count
    namespace, ranges, found = _namespace(client), _remaining_ranges(client, options), _FoundKeys(client)
    try:
        for _ in range(SCAN_PAGES_MAX):
            if not ranges or count <= 0:
                break
            lo, hi, shard = ranges.pop()
            limit = min(count, keys_per_page(pattern))
            replies = yield [(shard, ListKeys(lo, hi, limit, namespace, options.type_name))]
            page = result_as(ListKeysResult, replies[0])
            found.add([key for key in page.keys if pattern.matches(key)])
            # Keys of other types count too, and a page that ends midway has passed `limit` keys.
            count -= limit if options.type_name is not None and lo < page.next_cursor < hi else len(page.keys)
            if page.next_cursor < hi:
                ranges.append((page.next_cursor, hi, shard))
    finally:
        found.release()
    return [b"%d" % (ranges[-1][0] if ranges else 0), found.keys]


def _filtered_scan_rounds(client: RedisClient, options: ScanOptions) -> FanoutRounds:
    """Returns the reply of SCAN for a user who may read only some keys. If the readable keys with the pattern's prefix
    fit in one page, a scan from cursor 0 returns them all at once.
    """
    pattern = options.pattern
    if options.cursor == 0:
        entries: list[KeyEntry] = []

        def add(page: ScanResult) -> bool:
            entries.extend(page.entries)
            return (
                len(entries) <= keys_per_page(pattern)
                and sum([len(each.key) for each in entries]) <= PAGE_KEY_BYTES_MAX
            )

        parts = _readable_parts(client, key_prefix(pattern))
        if (yield from _read_in_key_order(client, parts, keys_per_page(pattern), add)):
            return [
                b"0",
                [each.key for each in entries if options.wants(each.value_type) and pattern.matches(each.key)],
            ]
    return (yield from _scan_window_rounds(client, options))


def _scan_window_rounds(client: RedisClient, options: ScanOptions) -> FanoutRounds:
    """Runs one SCAN for a user who may read only some keys.

    It starts at the cursor, and stops after COUNT readable keys or `SCAN_WINDOW_SLOTS` slots. The reply has the
    readable keys that match `options`. The new cursor is just after a readable key or at the start of a slot, so it
    reveals nothing of other keys.
    """
    pattern, count = options.pattern, min(options.count, SCAN_PAGES_MAX * PAGE_KEYS_MAX)
    namespace, ranges, found = _namespace(client), _remaining_ranges(client, options), _FoundKeys(client)
    if not ranges:
        return [b"0", []]
    readable, (lo, end, shard) = readable_keys(client), ranges.pop()
    hi = min(end, ((lo >> HASH_BITS) + SCAN_WINDOW_SLOTS) << HASH_BITS)
    reached, page_keys, waits = lo, count + 1, 0
    try:
        while lo < hi:
            replies = yield [
                (shard, ListKeys(lo, hi, min(page_keys, keys_per_page(pattern)), namespace, options.type_name))
            ]
            page, keys = result_as(ListKeysResult, replies[0]), []
            for key in [each for each in page.keys if readable.contains(each)]:
                # Keys with the same cursor belong in one reply.
                if count > 0 or cursor_of(stored_key(key)) < reached:
                    count, reached = count - 1, cursor_of(stored_key(key)) + 1
                    keys.append(key)
            found.add([key for key in keys if pattern.matches(key)])
            # A replica makes no progress while it builds its index.
            waits += page.next_cursor == lo
            if count <= 0 or waits == SCAN_PAGES_MAX:
                return [b"%d" % reached, found.keys]
            lo, page_keys = page.next_cursor, min(2 * page_keys, PAGE_KEYS_MAX)
    finally:
        found.release()
    return [b"%d" % (hi if hi < end else ranges[-1][0] if ranges else 0), found.keys]


def _remaining_ranges(client: RedisClient, options: ScanOptions) -> list[tuple[int, int, ShardId]]:
    """Returns the cursor ranges `[lo, hi)` that a SCAN has still to read, as `(lo, hi, shard)` in descending order."""
    namespace, cursor = _namespace(client), options.cursor
    shards = set(shards_of_namespace(client.env.gateway, namespace))
    if is_pinned(namespace):
        # A cursor begins with the key's hash slot also here, so the only shard of the database has all cursors.
        return [(max(1, cursor), CURSOR_END, shard) for shard in shards if cursor < CURSOR_END]
    ranges = [
        (max(1, cursor, lo << HASH_BITS), hi << HASH_BITS, route.shard)
        for route in client.env.gateway.routes.table().shards
        for lo, hi in route.ranges
        if route.shard in shards and options.slots >> lo & 1 and cursor < hi << HASH_BITS
    ]
    return sorted(ranges, reverse=True)


def _keys(client: RedisClient, glob: bytes) -> object:
    return fan_out_with_known_slots(client, partial(_keys_rounds, client, GlobPattern(glob)))


def _keys_rounds(client: RedisClient, pattern: GlobPattern) -> FanoutRounds:
    """Returns the readable keys that match `pattern`. It reads one page per round."""
    parts, found = _readable_parts(client, key_prefix(pattern)), _FoundKeys(client)

    def add(page: ScanResult) -> bool:
        found.add([entry.key for entry in page.entries if pattern.matches(entry.key)])
        return True

    try:
        yield from _read_in_key_order(client, parts, keys_per_page(pattern), add)
    finally:
        found.release()
    return found.keys


def _random_key(client: RedisClient) -> object:
    rounds = _random_key_rounds if readable_keys(client).everything else _random_readable_key_rounds
    return fan_out(client, partial(rounds, client))


def _random_readable_key_rounds(client: RedisClient) -> FanoutRounds:
    """Returns a random key that the client's user may read, or None if there is none. The key comes from the first page
    of a random shard and readable prefix, so keys that the user may not read never influence the choice.
    """
    random, parts = Random(client.env.gateway.clock.monotonic_ns()), _readable_parts(client, b"")
    keys: list[bytes] = []

    def add(page: ScanResult) -> bool:
        keys.extend([entry.key for entry in page.entries])
        return not keys

    random.shuffle(parts)
    yield from _read_in_key_order(client, parts, PAGE_KEYS_MAX, add)
    return random.choice(keys) if keys else None


def _random_key_rounds(client: RedisClient) -> FanoutRounds:
    """Returns a random key of the client's database, or None if it is empty."""
    random = Random(client.env.gateway.clock.monotonic_ns())
    namespace = _namespace(client)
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
    namespace, found = _namespace(client), _FoundKeys(client)
    shard = client.env.gateway.routes.slot_owners()[pinned_slot(namespace) if is_pinned(namespace) else slot]
    lo, hi, count = slot << HASH_BITS, (slot + 1) << HASH_BITS, 0
    readable = readable_keys(client)
    page_keys = keys_max if keys_max and readable.everything else PAGE_KEYS_MAX
    try:
        while lo < hi and (keys_max is None or count < keys_max):
            replies = yield [(shard, ListKeys(lo, hi, page_keys, namespace))]
            page = result_as(ListKeysResult, replies[0])
            keys = [key for key in page.keys if readable.contains(key)]
            lo, count = page.next_cursor, count + len(keys)
            if keys_max:
                found.add(keys)
    finally:
        found.release()
    return count if keys_max is None else found.keys[:keys_max]


_FLAGS: Final = "readonly"

COMMANDS: Final[list[RedisCommand[RedisClient]]] = [
    RedisCommand(
        "scan",
        _FLAGS,
        CURSOR + OPTIONS.checked(_check_pattern),
        run_scan,
        serve=_scan,
        in_multi="between",
        needs=RequiredRight.SOME_READ,
    ),
    RedisCommand(
        "keys",
        _FLAGS,
        STRING.checked(_check_pattern),
        run_keys,
        serve=_keys,
        in_multi="between",
        needs=RequiredRight.SOME_READ,
    ),
    RedisCommand(
        "randomkey",
        _FLAGS,
        NO_ARGUMENTS,
        run_random_key,
        serve=_random_key,
        in_multi="between",
        needs=RequiredRight.SOME_READ,
    ),
]
SLOT_COMMANDS: Final[list[RedisCommand[RedisClient]]] = [
    RedisCommand(
        "cluster|countkeysinslot",
        _FLAGS,
        INTEGER,
        serve=_count_in_slot,
        in_multi="between",
        needs=RequiredRight.SOME_READ,
    ),
    RedisCommand(
        "cluster|getkeysinslot",
        _FLAGS,
        INTEGER + INTEGER,
        serve=_keys_in_slot,
        in_multi="between",
        needs=RequiredRight.SOME_READ,
    ),
]
"""The commands on the keys of one slot, which only the cluster port has."""
