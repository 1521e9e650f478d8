"""The options of SCAN, and what the commands that list keys on the client's node share."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from raftcache.auth.permissions import PrefixSet
from raftcache.config.settings import LimitsSection
from raftcache.errors import BatchTooLarge
from raftcache.gateway.fanout import Rounds, result_as
from raftcache.gateway.redis.dispatch.client import RedisClient
from raftcache.gateway.redis.dispatch.multi_shard import shards_served
from raftcache.model.ids import ShardId
from raftcache.model.key_range import KeyRange, prefix_end
from raftcache.redis.commands.arguments import NOVALUES_ERROR
from raftcache.redis.protocol.patterns import GlobPattern, check_pattern
from raftcache.redis.protocol.replies import SYNTAX_ERROR, CommandError
from raftcache.redis.runtime.limits import command_memory
from raftcache.redis.runtime.syntax import ArgumentReader
from raftcache.statemachine.model.results import TYPE_NAMES, ValueType
from raftcache.statemachine.operations import Scan, ScanResult
from raftcache.statemachine.operations.ranges.keyspace import PAGE_KEY_BYTES_MAX, PAGE_KEYS_MAX

SCAN_PAGES_MAX: Final = 32
"""The most pages that one SCAN reads, whatever its COUNT, even if it has found no key."""


@dataclass(slots=True)
class ScanOptions:
    """The options of one SCAN."""

    pattern: GlobPattern
    count: int
    type_name: bytes | None
    """The value of the option TYPE in lower case, or None if keys of all types are wanted."""

    def wants(self, value_type: ValueType) -> bool:
        """Returns whether keys that hold `value_type` belong in the reply."""
        return self.type_name is None or self.type_name == TYPE_NAMES[value_type]


def parse_scan(options: ArgumentReader) -> ScanOptions:
    """Reads the options MATCH, COUNT and TYPE of SCAN. Raises: `CommandError` if they are invalid."""
    glob, count, type_name = b"*", 10, None
    while options.left():
        if options.accept(b"MATCH"):
            glob = options.take()
        elif options.accept(b"NOVALUES"):
            raise CommandError(NOVALUES_ERROR)
        elif options.accept(b"TYPE"):
            type_name = options.take().lower()
        elif not options.accept(b"COUNT") or (count := options.integer()) < 1:
            raise CommandError(SYNTAX_ERROR)
    return ScanOptions(GlobPattern(glob), count, type_name)


def check_pattern_length(argument: bytes, limits: LimitsSection) -> None:
    """Raises `InvalidRequest` if any argument is longer than a pattern may be. No other valid one is that long."""
    check_pattern(argument)


class ReplyMemory:
    """Counts the keys for one reply of SCAN or KEYS as the client's memory, until `release` is called."""

    def __init__(self, client: RedisClient) -> None:
        self._client = client
        self._size = 0

    def charge(self, size: int) -> None:
        """Adds `size` bytes, which may be negative. Raises: `BatchTooLarge` beyond `limits.batch_reply_bytes_max`."""
        bytes_max = self._client.env.limits.batch_reply_bytes_max
        if self._size + size > bytes_max:
            raise BatchTooLarge(
                f"the keys exceed limits.batch_reply_bytes_max ({bytes_max} bytes): use SCAN with a small COUNT"
            )
        self._size += size
        self._client.charge(size)

    def release(self) -> None:
        self._client.charge(-self._size)


class FoundKeys(ReplyMemory):
    """Collects the keys for one reply."""

    def __init__(self, client: RedisClient) -> None:
        super().__init__(client)
        self.keys: list[bytes] = []

    def add(self, keys: list[bytes]) -> None:
        """Appends `keys`, and raises as `charge` does."""
        self.charge(command_memory(keys))
        self.keys += keys


def keys_per_page(pattern: GlobPattern) -> int:
    """Returns how many keys can be matched against `pattern` in one event-loop iteration."""
    return max(1, PAGE_KEYS_MAX // pattern.match_cost)


def namespace_of(client: RedisClient) -> int:
    """Returns the number of the client's namespace. Raises: `NamespaceNotFound` if this node does not know it yet."""
    return client.env.gateway.routes.namespace(client.namespace)


def readable_keys(client: RedisClient) -> PrefixSet:
    """Returns the keys of the client's selected database that its user may read."""
    return client.access.permissions.in_namespace(client.namespace).readable


def readable_parts(client: RedisClient, prefix: bytes) -> list[tuple[ShardId, KeyRange]]:
    """Returns `(shard, key range)` for each shard to scan and each range under `prefix` that the client may read."""
    ranges = readable_keys(client).intersect(prefix, prefix_end(prefix))
    return [(shard, each) for shard in shards_served(client, namespace_of(client)) for each in ranges]


def read_in_key_order(
    client: RedisClient,
    parts: list[tuple[ShardId, KeyRange]],
    page_keys: int,
    on_page: Callable[[ScanResult], bool],
) -> Rounds[bool]:
    """Passes the pages of each key range of `parts` to `on_page`. Returns False as soon as `on_page` does."""
    namespace = namespace_of(client)
    for shard, (lo, hi) in parts:
        start, more = b"", True
        while more:
            scan = Scan(lo, hi, page_keys, PAGE_KEY_BYTES_MAX, True, False, namespace, start)
            replies = yield [(shard, scan)]
            page = result_as(ScanResult, replies[0])
            if not on_page(page):
                return False
            start, more = page.next_key, page.more
    return True
