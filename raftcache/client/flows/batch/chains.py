"""Decides which operations of a batch or pipeline may be sent together, and which must wait.

A *chain* is some operations of one slot that travel in one request: any writes, and then any reads. It is *active*
from when it is taken until it is released.

Rules of this file:
- the writes of a slot keep their order, and only one of its active chains has any;
- a read keeps its order with the operations on its own key, and only one active chain names a key;
- a write waits until the earlier reads of its keys are settled, because a repeated read would see it.
"""

from bisect import bisect
from collections import deque
from collections.abc import Collection, Iterable
from operator import attrgetter
from typing import Any

from raftcache.client.flows.routes import ClientRoutes
from raftcache.client.flows.sessions import ReservedSequence
from raftcache.client.flows.unary import NO_SLOT
from raftcache.client.model.ops import Operation

CHUNK_OPERATIONS = 500
"""The maximum number of operations in one request of a batch: half of the default of `limits.batch_operations_max`."""
CHUNK_BYTES = 1 << 20
"""The maximum bytes of keys and values in one request and its expected response. A larger operation is sent alone."""
_INDEX = attrgetter("index")


class BatchItem:
    """One operation, with its position in its batch or pipeline and its retry state."""

    __slots__ = ("index", "operation", "reserved", "settled", "unknown", "writes")

    def __init__(self, index: int, operation: Operation[Any]) -> None:
        self.index = index
        self.operation = operation
        self.writes = operation.kind.writes
        self.reserved: ReservedSequence | None = None
        self.unknown = False
        """Whether an earlier attempt of this write may have been applied."""
        self.settled = False
        """Whether the operation has its final result or error."""


class Chain:
    """The unsettled operations of an active chain."""

    __slots__ = ("added", "held", "items", "size", "slot")

    def __init__(
        self, items: list[BatchItem], held: Collection[bytes | int], *, slot: int, size: int, added: int
    ) -> None:
        self.items = items
        self.held = held
        """The chain's keys, and its slot if it writes."""
        self.slot = slot
        self.size = size
        self.added = added
        """How many operations the queue had received when the chain was taken."""


class ChainQueue:
    """The operations that are in no chain yet."""

    def __init__(self, routes: ClientRoutes) -> None:
        self._routes = routes
        self._added = 0
        self._waiting: dict[int, list[BatchItem]] = {}
        """The operations of each slot, in order. Without a shard map, all are under `NO_SLOT`."""
        self._held: dict[int, Collection[bytes | int]] = {}
        """What the active chains of each slot hold."""
        self._pinning = self._current_pinning()
        self._blocked: set[int] = set()
        """The slots whose operations wait for an active chain."""
        self.ready: dict[int, deque[int]] = {}
        """The other slots of `_waiting`, by shard."""

    def __bool__(self) -> bool:
        return bool(self._waiting)

    def add(self, operations: Iterable[Operation[Any]]) -> None:
        """Queues operations, and numbers them from 0 on."""
        for operation in operations:
            self._append(BatchItem(self._added, operation))
            self._added += 1

    def is_outdated(self) -> bool:
        """Returns whether keys have other slots now: the first shard map has come, or the namespace was created anew."""
        return self._pinning != self._current_pinning()

    def regroup(self) -> None:
        """Sorts the operations into their current slots. No chain may be active."""
        items = [item for waiting in self._waiting.values() for item in waiting]
        self._pinning, self._waiting, self.ready = self._current_pinning(), {}, {}
        for item in sorted(items, key=_INDEX):
            self._append(item)

    def take(self, shard: int, read_bytes: int) -> Chain | None:
        """Returns a chain of the next ready slot of `shard`, if it has one. A read is expected to return `read_bytes`."""
        slot = self.ready[shard].popleft()
        if not self.ready[shard]:
            del self.ready[shard]
        if len(self._waiting[slot]) != 1 or slot in self._held:
            return self._take_free(slot, read_bytes)
        # Most operations of a sharded namespace are alone on their slot.
        [item] = items = self._waiting.pop(slot)
        held = self._held[slot] = _needs(item, slot)
        size = item.operation.size + (0 if item.writes else read_bytes)
        return Chain(items, held, slot=slot, size=size, added=self._added)

    def _take_free(self, slot: int, read_bytes: int) -> Chain | None:
        """Returns a chain of those of the slot's first operations that need not wait."""
        waiting, size, active = self._waiting[slot], 0, self._held.get(slot, ())
        writes: list[BatchItem] = []
        reads: list[BatchItem] = []
        skipped: list[BatchItem] = []
        held: set[bytes | int] = set()
        read_keys: set[bytes | int] = set()
        awaited = set(active)
        for item in waiting[:CHUNK_OPERATIONS]:
            needs = _needs(item, slot)
            if not awaited.isdisjoint(needs) or (item.writes and not read_keys.isdisjoint(needs)):
                skipped.append(item)
                awaited.update(needs)
                continue
            item_bytes = item.operation.size + (0 if item.writes else read_bytes)
            if held and size + item_bytes > CHUNK_BYTES:
                break
            size += item_bytes
            held.update(needs)
            (writes if item.writes else reads).append(item)
            if not item.writes:
                read_keys.update(needs)
        waiting[: len(writes) + len(reads) + len(skipped)] = skipped
        if held:
            self._held[slot] = held.union(active)
        if not waiting:
            del self._waiting[slot]
        elif held:
            self._make_ready(slot)
        else:
            self._blocked.add(slot)
        return Chain(writes + reads, held, slot=slot, size=size, added=self._added) if held else None

    def take_behind(self, chain: Chain) -> list[BatchItem]:
        """Removes and returns the operations of a chain's slot that have waited since it was taken."""
        waiting = self._waiting.get(chain.slot, [])
        behind = [item for item in waiting if item.index < chain.added]
        del waiting[: len(behind)]
        return behind

    def release(self, chain: Chain) -> None:
        """Ends a chain, and queues the operations that it has left again."""
        held = self._held.pop(chain.slot)
        if held is not chain.held and (rest := set(held).difference(chain.held)):
            self._held[chain.slot] = rest
        if chain.slot in self._blocked or (chain.items and chain.slot not in self._waiting):
            self._make_ready(chain.slot)
        if chain.items:
            waiting = self._waiting.setdefault(chain.slot, [])
            end = bisect(waiting, max(map(_INDEX, chain.items)), key=_INDEX)
            waiting[:end] = sorted(waiting[:end] + chain.items, key=_INDEX)

    def _append(self, item: BatchItem) -> None:
        # The routes may change and change back without a `regroup`, so all operations follow `_pinning`.
        pinning = self._pinning
        slot = NO_SLOT if pinning is None else item.operation.slot if pinning == NO_SLOT else pinning
        if slot not in self._waiting or (slot in self._blocked and not (item.writes and slot in self._held[slot])):
            self._make_ready(slot)
        self._waiting.setdefault(slot, []).append(item)

    def _make_ready(self, slot: int) -> None:
        self._blocked.discard(slot)
        if (shard := self._routes.shard_of(slot, of_key=False)) not in self.ready:
            self.ready[shard] = deque()
        self.ready[shard].append(slot)

    def _current_pinning(self) -> int | None:
        """Returns the namespace's pinned slot, `NO_SLOT` if it is sharded, or None without a shard map."""
        return None if self._routes.table is None else self._routes.slot_in_namespace(NO_SLOT)


def _needs(item: BatchItem, slot: int) -> tuple[bytes | int, ...]:
    """Returns what the chain of `item` holds for it. All hold `NO_SLOT`, so that one attempt fetches the shard map."""
    return (slot, *item.operation.keys) if item.writes or slot == NO_SLOT else item.operation.keys
