"""KEYS, RANDOMKEY, CLUSTER COUNTKEYSINSLOT and CLUSTER GETKEYSINSLOT, and DBSIZE for a user who may read only some keys.

They read pages in key order. KEYS reads only the keys that begin with its pattern's literal prefix. There is no index
by slot, so the commands on one slot read the keys of its whole shard.
"""

from functools import partial
from random import Random
from typing import Final

from raftcache.gateway.fanout import draw_key
from raftcache.gateway.redis.commands.definition import gateway_command
from raftcache.gateway.redis.commands.listing.pages import (
    FoundKeys,
    check_pattern_length,
    keys_per_page,
    namespace_of,
    read_in_key_order,
    readable_keys,
    readable_parts,
)
from raftcache.gateway.redis.dispatch.client import RedisClient
from raftcache.gateway.redis.dispatch.multi_shard import FanoutRounds, fan_out, fan_out_with_known_slots, shards_served
from raftcache.redis.commands.listing import key_prefix, run_keys, run_random_key
from raftcache.redis.protocol.patterns import GlobPattern
from raftcache.redis.protocol.replies import CommandError
from raftcache.redis.runtime.command_table import RedisCommand, RequiredRight
from raftcache.redis.runtime.syntax import INTEGER, NO_ARGUMENTS, STRING
from raftcache.statemachine.model.slots import SLOT_COUNT, is_pinned, pinned_slot, slot_of
from raftcache.statemachine.operations import PickKey, ScanResult
from raftcache.statemachine.operations.ranges.keyspace import PAGE_KEYS_MAX


def count_readable_keys(client: RedisClient) -> FanoutRounds:
    """Counts the keys of the client's database that its user may read, one page per round, and returns their number."""
    count = 0

    def add(page: ScanResult) -> bool:
        nonlocal count
        count += page.count
        return True

    yield from read_in_key_order(client, readable_parts(client, b""), PAGE_KEYS_MAX, add, count_only=True)
    return count


def _keys(client: RedisClient, glob: bytes) -> object:
    return fan_out_with_known_slots(client, partial(_keys_rounds, client, GlobPattern(glob)))


def _keys_rounds(client: RedisClient, pattern: GlobPattern) -> FanoutRounds:
    """Returns the readable keys that match `pattern`. It reads one page per round."""
    parts, found = readable_parts(client, key_prefix(pattern)), FoundKeys(client)

    def add(page: ScanResult) -> bool:
        found.add([entry.key for entry in page.entries if pattern.matches(entry.key)])
        return True

    try:
        yield from read_in_key_order(client, parts, keys_per_page(pattern), add)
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
