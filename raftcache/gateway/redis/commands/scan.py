"""The commands that find keys: SCAN, KEYS, RANDOMKEY, and those of CLUSTER on one slot.

A cursor is the place (`statemachine.indexes.slot_index`) of the next key. KEYS reads in key order instead, and only the keys that begin as its pattern
does. Every page is a linearizable read; pages have no common snapshot.

Caveat: as in `gateway/grpc/kv/scan.py`, the shards are those of this node's shard map.
"""

from __future__ import annotations

import re
from functools import partial
from random import Random
from typing import TYPE_CHECKING, Final

from raftcache.errors import BatchTooLarge
from raftcache.gateway.grpc.kv.ranges import draw_key, page_of
from raftcache.gateway.redis.dispatch.multi_shard import Rounds, in_rounds, shards_of
from raftcache.gateway.redis.dispatch.slot_request import bytes_of
from raftcache.gateway.redis.execution.command_table import Command, integer
from raftcache.gateway.redis.protocol.patterns import Pattern, check_pattern
from raftcache.gateway.redis.protocol.replies import SYNTAX, CommandError, keyword
from raftcache.ids import ShardId
from raftcache.statemachine.indexes.slot_index import HASH_BITS
from raftcache.statemachine.model.limits import KvLimits
from raftcache.statemachine.model.slots import SLOT_COUNT
from raftcache.statemachine.operations import ListKeys, PickKey, Scan
from raftcache.statemachine.operations.ranges.keyspace import PAGE_KEYS_MAX

if TYPE_CHECKING:
    from raftcache.gateway.redis.dispatch.client import Client

SCAN_PAGES_MAX: Final = 32
"""Of one SCAN, whatever its COUNT. It then returns what it has, be it nothing."""


class _Found:
    """Keys for one reply. They count as the client's memory until `release`."""

    def __init__(self, client: Client) -> None:
        self.keys: list[bytes] = []
        self._client = client
        self._size = 0

    def add(self, keys: list[bytes]) -> None:
        """Raises: `BatchTooLarge`."""
        size, bytes_max = bytes_of(keys), self._client.front.gateway.settings.batch_reply_bytes_max
        if self._size + size > bytes_max:
            raise BatchTooLarge(
                f"the keys take more than limits.batch_reply_bytes_max, {bytes_max} bytes: use SCAN with a small COUNT"
            )
        self.keys += keys
        self._size += size
        self._client.hold(size)

    def release(self) -> None:
        self._client.hold(-self._size)


def _namespace(client: Client) -> int:
    return client.front.gateway.routes.namespace(client.namespace)


def _page_keys(pattern: Pattern) -> int:
    """A page is matched in one turn of the event loop."""
    return max(1, PAGE_KEYS_MAX // pattern.effort)


def _check_patterns(arguments: list[bytes], limits: KvLimits) -> None:
    """Raises `InvalidRequest` if a pattern among the arguments is too long. It checks the longest argument, because no
    other valid argument reaches that limit.
    """
    check_pattern(max(arguments, key=len))


def _scan(client: Client, arguments: list[bytes]) -> object:
    # Redis reads it with `strtoul`. Clients that keep a cursor in a signed integer send negative ones.
    if not re.fullmatch(rb"([+-]?\d{1,20})?", arguments[1]) or abs(int(arguments[1] or b"0")) >> 64:
        raise CommandError("ERR invalid cursor")
    cursor = int(arguments[1] or b"0") % (1 << 64)
    options = {b"MATCH": b"*", b"COUNT": b"10", b"TYPE": b"string"}
    for at in range(2, len(arguments), 2):
        if keyword(arguments[at]) not in options or at + 1 == len(arguments):
            raise CommandError(SYNTAX)
        options[keyword(arguments[at])] = arguments[at + 1]
        if integer(options[b"COUNT"]) < 1:
            raise CommandError(SYNTAX)
    count = integer(options[b"COUNT"])
    if keyword(options[b"TYPE"]).lower() != b"string":
        return [b"0", []]
    pattern = Pattern(options[b"MATCH"])
    return in_rounds(client, "redis.scan", partial(_scan_pages, client, cursor, pattern, count))


def _scan_pages(client: Client, cursor: int, pattern: Pattern, count: int) -> Rounds:
    namespace, stretches, found = _namespace(client), _stretches(client, cursor), _Found(client)
    try:
        for _ in range(SCAN_PAGES_MAX):
            if not stretches or count <= 0:
                break
            lo, hi, shard = stretches.pop()
            replies = yield [(shard, ListKeys(lo, hi, min(count, _page_keys(pattern)), namespace))]
            page = page_of(replies[0])
            found.add([entry.key for entry in page.entries if pattern.matches(entry.key)])
            count -= page.count
            if page.more:
                stretches.append((int.from_bytes(page.next_key, "big"), hi, shard))
    finally:
        found.release()
    return [b"%d" % (stretches[-1][0] if stretches else 0), found.keys]


def _stretches(client: Client, cursor: int) -> list[tuple[int, int, ShardId]]:
    """The places `[lo, hi)` that are left to scan, and their shards; the next one last."""
    shards = set(shards_of(client))
    stretches = [
        (max(1, cursor, lo << HASH_BITS), hi << HASH_BITS, route.shard)
        for route in client.front.gateway.routes.table().shards
        for lo, hi in route.ranges
        if route.shard in shards and cursor < hi << HASH_BITS
    ]
    return sorted(stretches, reverse=True)


def _keys(client: Client, arguments: list[bytes]) -> object:
    pattern = Pattern(arguments[1])
    prefix = pattern.prefix[: client.front.gateway.kv_limits.key_bytes_max]
    return in_rounds(client, "redis.keys", partial(_matching, client, prefix, pattern))


def _matching(client: Client, prefix: bytes, pattern: Pattern) -> Rounds:
    namespace, found, stem = _namespace(client), _Found(client), prefix.rstrip(b"\xff")
    end = stem[:-1] + bytes([stem[-1] + 1]) if stem else None
    try:
        for shard in shards_of(client):
            begin, more = prefix, True
            while more:
                replies = yield [(shard, Scan(begin, end, _page_keys(pattern), keys_only=True, namespace=namespace))]
                page = page_of(replies[0])
                found.add([entry.key for entry in page.entries if pattern.matches(entry.key)])
                begin, more = page.next_key, page.more
    finally:
        found.release()
    return found.keys


def _random_key(client: Client, arguments: list[bytes]) -> object:
    return in_rounds(client, "redis.randomkey", partial(_draw, client))


def _draw(client: Client) -> Rounds:
    random = Random(client.front.gateway.clock.monotonic_ns())
    rounds = draw_key(shards_of(client), PickKey(random.getrandbits(64), _namespace(client)), random)
    questions = next(rounds)
    while True:
        replies = yield list(questions.items())
        try:
            questions = rounds.send(dict(zip(questions, replies, strict=True)))
        except StopIteration as end:
            return end.value or None


def _count_in_slot(client: Client, arguments: list[bytes]) -> object:
    slot = integer(arguments[2])
    if not 0 <= slot < SLOT_COUNT:
        raise CommandError("ERR Invalid slot")
    return in_rounds(client, "redis.cluster|countkeysinslot", partial(_of_slot, client, slot, None))


def _keys_in_slot(client: Client, arguments: list[bytes]) -> object:
    slot, most = integer(arguments[2]), integer(arguments[3])
    if not 0 <= slot < SLOT_COUNT or most < 0:
        raise CommandError("ERR Invalid slot or number of keys")
    return in_rounds(client, "redis.cluster|getkeysinslot", partial(_of_slot, client, slot, most))


def _of_slot(client: Client, slot: int, most: int | None) -> Rounds:
    """So many keys of a slot; None: the number of all."""
    namespace, shard, found = _namespace(client), client.front.gateway.routes.slot_owners()[slot], _Found(client)
    lo, hi, count = slot << HASH_BITS, (slot + 1) << HASH_BITS, 0
    try:
        while lo < hi and (most is None or count < most):
            replies = yield [(shard, ListKeys(lo, hi, most or PAGE_KEYS_MAX, namespace))]
            page = page_of(replies[0])
            lo, count = int.from_bytes(page.next_key, "big"), count + page.count
            if most:
                found.add([entry.key for entry in page.entries])
    finally:
        found.release()
    return count if most is None else found.keys[:most]


_FLAGS: Final = "readonly"

COMMANDS: Final[list[Command]] = [
    Command("scan", -2, _FLAGS, check=_check_patterns, serve=_scan, in_multi="between"),
    Command("keys", 2, _FLAGS, check=_check_patterns, serve=_keys, in_multi="between"),
    Command("randomkey", 1, _FLAGS, serve=_random_key, in_multi="between"),
]
SLOT_COMMANDS: Final[list[Command]] = [
    Command("cluster|countkeysinslot", 3, _FLAGS, serve=_count_in_slot, in_multi="between"),
    Command("cluster|getkeysinslot", 4, _FLAGS, serve=_keys_in_slot, in_multi="between"),
]
"""Of the cluster port."""
