"""The building blocks of calls that read from all shards, such as scans, which the gRPC and Redis servers share.

A call asks the shards of this node's shard map by name. If a split has closed one, that shard refuses, so no key is
missed. The call then waits until the map shows the split (`follow_split`), and begins again. What a client keeps between
two calls names ranges of slots, because a split changes their shards (`shards_in`).
"""

from collections.abc import Callable, Generator, Sequence
from random import Random

from raftcache.auth.permissions import PrefixSet
from raftcache.errors import InvalidRequest, NamespaceNotFound, RaftCacheError, Unavailable
from raftcache.gateway.gateway import Gateway, failure_of
from raftcache.gateway.routes import SlotRange
from raftcache.ids import ShardId, Slot
from raftcache.shard.request import CallbackSink, Reply, Request
from raftcache.statemachine.model.slots import SLOT_COUNT, is_pinned, pinned_slot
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


class OutdatedMap(Exception):
    """Raised if a client's token names a part of a shard's slots, so that the node which issued it knew of a split that
    this node's shard map lacks.
    """

    def __init__(self, shard: ShardId) -> None:
        super().__init__(f"a token says that shard {shard} was split")
        self.shard = shard


def owned_slots(gateway: Gateway, shard: ShardId) -> SlotRange:
    """Returns the slots of a shard that is in this node's shard map."""
    slots = gateway.routes.slots_of(shard)
    assert slots is not None, f"shard {shard} is in the shard map, and has no slots"
    return slots


def shards_in(gateway: Gateway, slots: SlotRange) -> list[ShardId]:
    """Returns the shards that together own exactly `slots`, in the order of their slots.

    Raises: `OutdatedMap` if one of them owns other slots too; `Unavailable` if a slot has no owner.
    """
    owners, shards = gateway.routes.slot_owners(), list[ShardId]()
    at, end = slots
    while at < end:
        shard = owners[at]
        if shard < 0:
            raise Unavailable(
                f"this node knows no shard for slot {at}: the cluster is not initialised, or it has not joined yet"
            )
        lo, hi = owned_slots(gateway, shard)
        if lo < at or hi > end:
            raise OutdatedMap(shard)
        shards.append(shard)
        at = hi
    return shards


def are_ascending(ranges: Sequence[SlotRange]) -> bool:
    """Returns whether the ranges of slots in a client's token are valid: none is empty, and each begins at or after the
    end of the one before.
    """
    end = 0
    for lo, hi in ranges:
        if not end <= lo < hi <= SLOT_COUNT:
            return False
        end = hi
    return True


def require_same_namespace(*, of_token: int, current: int) -> None:
    """Raises `NamespaceNotFound` unless the numbers are equal. A token's slots and revisions fit only its own namespace."""
    if of_token != current:
        raise NamespaceNotFound("the namespace was flushed or replaced meanwhile: start again without a token")


def follow_split(
    gateway: Gateway, shard: ShardId, deadline_ns: int, done: Callable[[RaftCacheError | None], None]
) -> None:
    """Calls `done` with None, perhaps at once, when this node's shard map shows that a split has replaced `shard`. It
    calls `done` with an error if the deadline passes, or if the shard turns out not to have been split.
    """
    if not gateway.routes.owns_slots(shard):
        done(None)
        return

    def on_reply(reply: Reply) -> None:
        if not gateway.routes.owns_slots(shard):
            done(None)
        else:
            forged = InvalidRequest("this cluster did not issue the token: start again without one")
            done(failure_of(reply) or forged)

    # The node keeps a read that goes by its slot until it knows the open shard that owns the slot.
    slot = Slot(owned_slots(gateway, shard)[0])
    gateway.node.submit([Request(None, Scan(b"", limit=1, count_only=True), slot, deadline_ns)], CallbackSink(on_reply))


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
