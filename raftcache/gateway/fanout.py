"""The building blocks of calls that read from all shards, such as scans, which the gRPC and Redis servers share."""

from collections.abc import Generator
from random import Random

from raftcache.auth.permissions import PrefixSet
from raftcache.errors import Unavailable
from raftcache.gateway.gateway import Gateway
from raftcache.ids import ShardId
from raftcache.shard.request import Reply
from raftcache.statemachine.model.slots import is_pinned, pinned_slot
from raftcache.statemachine.operations import Operation, PickKey, Scan, ScanResult


def all_shards(gateway: Gateway) -> list[ShardId]:
    """Returns the ids of all shards that hold client keys, according to this node's shard map. Raises: `Unavailable` if
    there are none.
    """
    shards = [route.shard for route in gateway.routes.table().shards]
    if not shards:
        raise Unavailable("this node knows no shards: the cluster is not initialised, or it has not joined yet")
    return shards


def shards_of_namespace(gateway: Gateway, namespace: int) -> list[ShardId]:
    """Returns the ids of the shards that may hold keys of the namespace with this number: one if it is pinned, and
    otherwise all. Raises: `Unavailable` if this node knows no shards.
    """
    if is_pinned(namespace) and (owner := gateway.routes.slot_owners()[pinned_slot(namespace)]) >= 0:
        return [owner]
    return all_shards(gateway)


Rounds = Generator[dict[ShardId, Operation], dict[ShardId, Reply], bytes]
"""A generator that implements a call in several rounds. It yields an operation per shard, is sent the replies by shard,
and returns bytes.
"""


def draw_key_within(shards: list[ShardId], namespace: int, readable: PrefixSet, random: Random) -> Rounds:
    """Picks a random key of the namespace that is in the set `readable`, as a generator like `draw_key`. Each of the
    set's ranges that has keys is equally likely. It returns empty bytes if there is no such key.
    """
    for lo, hi in random.sample(readable.ranges, len(readable.ranges)):
        key = yield from draw_key(shards, PickKey(random.getrandbits(64), namespace, lo, hi), random)
        if key:
            return key
    return b""


def draw_key(shards: list[ShardId], pick: PickKey, random: Random) -> Rounds:
    """Picks a random key in the range of `pick` from all of `shards`, for RANDOMKEY and the gRPC method `RandomKey`. It returns empty bytes if
    there is no key.

    It is a generator that yields one operation per shard and is sent their replies. Each shard answers `pick` with a
    candidate key and its number of keys, and one shard is drawn, weighted by that number.
    """
    replies = yield dict.fromkeys(shards, pick)
    picks = {shard: page_of(reply) for shard, reply in replies.items() if page_of(reply).count}
    while picks:
        shard = random.choices(list(picks), [each.count for each in picks.values()])[0]
        # If the picked key has expired, take the next live one, and wrap around after the last.
        for start_key in (picks.pop(shard).next_key, b""):
            more = True
            while more:
                scan = Scan(pick.lo, pick.hi, limit=1, keys_only=True, namespace=pick.namespace, start=start_key)
                replies = yield {shard: scan}
                page = page_of(replies[shard])
                if page.entries:
                    return page.entries[0].key
                more, start_key = page.more, page.next_key
    return b""


def page_of(reply: Reply) -> ScanResult:
    """Returns the `ScanResult` of a reply to a range read. The reply must not be a failure."""
    result = reply.result
    assert isinstance(result, ScanResult), f"a range read returned {result}"
    return result
