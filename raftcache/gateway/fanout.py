"""Runs the calls that ask whole shards, such as scans, for both the gRPC and the Redis server.

Such a call is a generator (`Rounds`). `Fanout` drives it, and the protocol's `FanoutPolicy` decides about retries.

A call asks the shards of this node's shard map by name. If a split has closed one, that shard refuses, so no key is
missed. The call then waits until the map shows the split (`follow_split`), and begins again. What a client keeps between
two calls names ranges of slots, because a split changes their shards (`shards_in`).
"""

from collections.abc import Callable, Generator
from functools import partial
from random import Random
from typing import Protocol, TypeVar

from raftcache.auth.login import Login
from raftcache.auth.permissions import PrefixSet
from raftcache.errors import InvalidRequest, NamespaceNotFound, RaftCacheError, Unavailable, WrongShard
from raftcache.gateway.gateway import Gateway, in_flight_limit_error, share_of
from raftcache.gateway.routes import SlotRange
from raftcache.model.ids import ShardId, Slot
from raftcache.shard.request import CallbackSink, Consistency, Reply, Request, failure_of
from raftcache.statemachine.model.slots import SHARD_WIDE, is_pinned, pinned_slot
from raftcache.statemachine.operations import Operation, PickKey, PickKeyResult, Scan, ScanResult
from raftcache.statemachine.operations.ranges.scan import read_barrier

T = TypeVar("T")

ShardOperations = list[tuple[ShardId, Operation]]
"""One round of a call: each operation with the shard that is to run it."""
Rounds = Generator[ShardOperations, list[Reply], T]
"""A call on several shards, as a generator. It yields each round of operations, receives their successful replies in
the same order, and returns the call's result.
"""


class FanoutPolicy(Protocol):
    """Decides when the rounds of one `Fanout` run and whether they are retried, and responds to its client."""

    def next_deadline_ns(self) -> int | None:
        """Returns the deadline of a round that is sent now, or None to end the call with the result None."""

    def on_round_done(self, proceed: Callable[[], None]) -> None:
        """Handles a successful round. It must call `proceed`, now or later, to continue the call."""

    def on_error(self, fanout: "Fanout", error: RaftCacheError, shard: int) -> None:
        """Handles a failed round: it either fails the call, or retries it with `fanout.attempt`. `shard` is the source
        of the error, or -1.
        """

    def on_result(self, result: object) -> None:
        """Responds to the client with the result of the call."""


class Fanout:
    """Drives one call that asks several shards, such as a scan. `begin` creates the call's generator, which yields
    *rounds*: lists of operations that are submitted together. Their replies are sent back into it.
    """

    def __init__(
        self,
        gateway: Gateway,
        login: Login,
        begin: Callable[[], Rounds[object]],
        policy: FanoutPolicy,
        consistency: Consistency = Consistency.LINEARIZABLE,
        traceparent: str = "",
    ) -> None:
        self.round: ShardOperations = []
        self._gateway = gateway
        self._share = share_of(gateway.in_flight, login)
        self._begin = begin
        self._policy = policy
        self._consistency = consistency
        self._traceparent = traceparent
        self._rounds: Rounds[object] | None = None
        self._namespaces_epoch = 0
        """The epoch of the namespace list when the call began and looked up its namespace."""
        self._replies: dict[int, Reply] = {}
        """The replies that have arrived, by their position in the round."""
        self._buffered_bytes = 0
        """The bytes of the keys and values in `_replies`, which count as in flight."""
        self._dropped = False
        """Whether the scan results of this round were dropped for lack of memory, so that it will fail."""

    def attempt(self) -> None:
        """Submits the current round. If the call has not begun, it creates and starts the generator first."""
        deadline_ns = self._policy.next_deadline_ns()
        if deadline_ns is None:
            self.reset()
            self._policy.on_result(None)
        elif self._rounds is None:
            self._advance([])
        else:
            requests = [
                Request(
                    position,
                    operation,
                    SHARD_WIDE,
                    deadline_ns,
                    shard,
                    consistency=self._consistency,
                    namespaces_epoch=self._namespaces_epoch,
                    traceparent=self._traceparent,
                )
                for position, (shard, operation) in enumerate(self.round)
            ]
            self._gateway.node.submit(requests, self)

    def reset(self) -> None:
        """Discards the call's progress and frees its memory. The next `attempt` starts from the beginning."""
        rounds, self._rounds = self._rounds, None
        if rounds is not None:
            rounds.close()

    def deliver(self, replies: list[Reply]) -> None:
        """Implements `ReplySink`. A round ends with its last reply, and fails with the first error that has arrived."""
        for reply in replies:
            self._replies[reply.token] = reply
        if len(self._replies) < len(self.round):
            self._buffer_pages(replies)
            return
        arrived = self._replies
        self._share.add(-self._buffered_bytes)
        self._replies, self._buffered_bytes, self._dropped = {}, 0, False
        for position, reply in arrived.items():
            failure = failure_of(reply)
            if failure is not None:
                shard = self.round[position][0] if isinstance(failure, WrongShard) else reply.shard
                self._policy.on_error(self, failure, shard)
                return
        self._policy.on_round_done(partial(self._advance, [arrived[each] for each in range(len(arrived))]))

    def _buffer_pages(self, replies: list[Reply]) -> None:
        """Counts waiting scan results as in flight, and fails the round beyond `limits.in_flight_bytes_max`."""
        share, bytes_max = self._share, self._gateway.limits.in_flight_bytes_max
        size = sum([_page_bytes(each) for each in replies])
        # A call that is alone passes even above the limit, or it could never end.
        others = share.resource.total - self._buffered_bytes
        if self._dropped or (size and others and not share.allows(size, bytes_max)):
            share.add(-self._buffered_bytes)
            self._buffered_bytes, self._dropped = 0, True
            refusal = in_flight_limit_error("page", bytes_max)
            for reply in self._replies.values():
                if failure_of(reply) is None:
                    reply.result = refusal
        else:
            share.add(size)
            self._buffered_bytes += size

    def _advance(self, replies: list[Reply]) -> None:
        """Runs the generator up to its next round that has operations, or to its end."""
        rounds, self._rounds = self._rounds, None
        try:
            if rounds is None:
                self._namespaces_epoch = self._gateway.routes.namespaces_epoch()
                rounds = self._begin()
                self.round = next(rounds)
            else:
                self.round = rounds.send(replies)
            while not self.round:
                self.round = rounds.send([])
        except StopIteration as end:
            self._policy.on_result(end.value)
        except OutdatedMap as outdated:
            self._policy.on_error(self, WrongShard(str(outdated)), outdated.shard)
        except RaftCacheError as error:
            self._policy.on_error(self, error, -1)
        else:
            self._rounds = rounds
            self.attempt()


def _page_bytes(reply: Reply) -> int:
    result = reply.result
    return sum([len(each.key) + len(each.value) for each in result.entries]) if isinstance(result, ScanResult) else 0


def all_shards(gateway: Gateway) -> list[ShardId]:
    """Returns the shards in this node's shard map, without the catalog. Raises: `Unavailable` if there are none."""
    shards = [route.shard for route in gateway.routes.table().shards]
    if not shards:
        raise Unavailable(
            "this node does not know of any shards, because the cluster is not initialized or the node has not joined "
            "it yet"
        )
    return shards


def shards_of_namespace(gateway: Gateway, namespace: int) -> list[ShardId]:
    """Returns the shards that may hold keys of the namespace. Raises: `Unavailable` if this node knows no shards."""
    if is_pinned(namespace) and (owner := gateway.routes.slot_owners()[pinned_slot(namespace)]) >= 0:
        return [owner]
    return all_shards(gateway)


class OutdatedMap(Exception):
    """Raised if a client's page token shows that this node's shard map lacks a split: the token names only a part of a
    shard's slots.
    """

    def __init__(self, shard: ShardId) -> None:
        super().__init__(f"the page token shows that shard {shard} was split")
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
                f"this node does not know of a shard for slot {at}, because the cluster is not initialized or the "
                "node has not joined it yet"
            )
        lo, hi = owned_slots(gateway, shard)
        if lo < at or hi > end:
            raise OutdatedMap(shard)
        shards.append(shard)
        at = hi
    return shards


def require_same_namespace(*, of_token: int, current: int) -> None:
    """Raises `NamespaceNotFound` if a page token is from another namespace, so that its slots and revisions are invalid
    here. `of_token` and `current` are namespace numbers.
    """
    if of_token != current:
        raise NamespaceNotFound("the namespace was flushed or replaced in the meantime: start again without a token")


def follow_split(
    gateway: Gateway, shard: ShardId, deadline_ns: int, done: Callable[[RaftCacheError | None], None]
) -> None:
    """Waits until this node's shard map shows the split of `shard`, and then calls `done(None)`, perhaps at once.
    `done` gets an error if the deadline passes, or if the shard turns out not to have been split.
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
    gateway.node.submit([Request(None, read_barrier(), slot, deadline_ns)], CallbackSink(on_reply))


def merge_in_order(items: dict[bytes, T], next_keys: list[bytes], limit: int) -> tuple[list[T], bytes]:
    """Merges the scan pages of several shards. Returns up to `limit` items in key order, and the key at which the next
    page starts, which is empty at the end.

    `items` has the pages' contents by stored key. `next_keys` has the key at which each unfinished shard continues. The
    result stops before the lowest of `next_keys`, because later keys may still be missing from `items`.
    """
    keys = sorted(items)
    end = min(next_keys + keys[limit : limit + 1], default=b"")
    return [items[key] for key in keys if not end or key < end], end


def draw_key_within(shards: list[ShardId], namespace: int, readable: PrefixSet, random: Random) -> Rounds[bytes]:
    """Returns a random key within `readable`, or b"" if there is none. Each key range of `readable` that has keys is
    equally likely to be picked.
    """
    for lo, hi in random.sample(readable.ranges, len(readable.ranges)):
        key = yield from draw_key(shards, PickKey(random.getrandbits(64), namespace, lo, hi), random)
        if key:
            return key
    return b""


def draw_key(shards: list[ShardId], pick: PickKey, random: Random) -> Rounds[bytes]:
    """Returns a random key in the range of `pick`, or empty bytes if there is none.

    Each shard answers `pick` with a candidate key and its number of keys. One shard is drawn, weighted by that number.
    """
    replies = yield [(each, pick) for each in shards]
    results = [result_as(PickKeyResult, reply) for reply in replies]
    picks = {shard: result for shard, result in zip(shards, results, strict=True) if result.weight}
    while picks:
        shard = random.choices(list(picks), [each.weight for each in picks.values()])[0]
        # If the picked key has expired, take the next live one, and wrap around after the last.
        for start_key in (picks.pop(shard).stored_key, b""):
            more = True
            while more:
                scan = Scan(pick.lo, pick.hi, limit=1, keys_only=True, namespace=pick.namespace, start=start_key)
                replies = yield [(shard, scan)]
                page = result_as(ScanResult, replies[0])
                if page.entries:
                    return page.entries[0].key
                more, start_key = page.more, page.next_key
    return b""


def result_as(kind: type[T], reply: Reply) -> T:
    """Returns the result of a successful `reply`, which must be of the class `kind`."""
    result: object = reply.result
    assert isinstance(result, kind), f"expected a {kind.__name__}, and got {result}"
    return result
