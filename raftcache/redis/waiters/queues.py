"""The queues of blocked clients (waiters) at the leader of a shard, and the choice of which to wake.

Rules of this file:
- A key wakes its oldest waiters, until those that it has woken will take all its elements. A stream does so for each
  consumer group. A woken waiter *claims* its elements until its attempt has run, or its node removes it or adds it again.
  So a waiter that takes nothing passes its turn on, and keeps its place.
- A waiter that removes nothing, as in XREAD, is woken by every write that it has not seen.
- The decision rests on what a key holds now, not on the event that prompted the look. So a write between a client's
  attempt and its arrival here is not missed.
"""

from bisect import bisect_left, insort
from collections.abc import Callable
from typing import Final

from raftcache.errors import CollectionChanged, InvalidRequest, NotCached, RaftCacheError
from raftcache.model.ids import NodeId
from raftcache.node.replica_reader import ReplicaReader
from raftcache.redis.waiters.handoff import Handoff
from raftcache.redis.waiters.messages import KeyWaiter, WaiterUpdate
from raftcache.shard.rpc.endpoint import OnResponse
from raftcache.statemachine.collections.collection import Collection, decode_collection
from raftcache.statemachine.collections.consumer_groups import find_group
from raftcache.statemachine.collections.stream import EntryStream
from raftcache.statemachine.model.results import ValueType

SWEPT_QUEUES_MAX: Final = 32
"""How many queues the leader checks in each tick, in round-robin order. That finds the rare writes which no
Redis command reports, such as a commit that is applied after its deadline, and deleted streams.
"""
_FOR_ALL: Final = 1 << 128
"""More elements than all waiters of a queue can claim."""

_Demand = tuple[int, bool, bytes]
"""What the waiters of one queue want of their key: its `ValueType`, whether they take elements, and for which group."""


class NodeWaiters:
    """A leader's record of one node's blocked clients (waiters) in a shard.

    The node reports its waiters in a numbered series of `WaiterUpdate`s. These are long polls: the leader holds the
    latest one open, and responds with the ids of the waiters that it wakes.
    """

    def __init__(self, node_id: NodeId, series: int) -> None:
        self.id = node_id
        self.series = series
        self.next_sequence = 0
        self.waiters: dict[int, Registration] = {}
        self.woken: list[int] = []
        """The ids of the woken waiters of which the node has not been told yet."""
        self.respond: OnResponse[list[int]] | None = None
        """The callback that responds to the node's latest update, or None once the response is sent."""
        self.active_ns = 0
        """The monotonic time of the last update or response."""
        self.ended = False
        """Whether the leader has ended this series of updates, and is removing its waiters. They are no longer woken.
        """
        self.late_until_ns = 0
        """Until this monotonic time no batch waits for the node's attempts, because one has come too late."""
        self.newest_id = 0
        self.newest_since_ns = 0
        """The time at which the waiter with `newest_id`, the highest id so far, began to wait."""

    def answer(self, now_ns: int) -> None:
        """Responds to the node's open long poll, if any, with the ids of its woken waiters."""
        respond = self.respond
        if respond is not None:
            woken, self.woken, self.respond, self.active_ns = self.woken, [], None, now_ns
            respond(woken)


class Registration:
    """A leader's record of one blocked client. It is in the queue of each key for which the client waits."""

    def __init__(self, node: NodeWaiters, waiter: KeyWaiter, since_ns: int, arrival: int) -> None:
        self.node = node
        self.id: int = waiter.id
        self.namespace: int = waiter.namespace
        self.destinations: list[bytes] = waiter.destinations
        self.count: int = waiter.count
        self.revision: int = waiter.revision
        self.seniority: tuple[int, int] = (since_ns, arrival)
        """The sort key in the queues: (start of the wait by this node's clock, unique tie-breaker). The client with the
        lowest is woken first.
        """
        self.queues: list[KeyQueue] = []
        self.is_woken = False
        self.claimed: KeyQueue | None = None
        """The queue of the key whose elements are reserved for this client since it was woken, or None."""
        self.handoff: Handoff | None = None
        """The handoff of the batch that has woken this client, until the claim ends."""


def _seniority(registration: Registration) -> tuple[int, int]:
    return registration.seniority


class KeyQueue:
    """The blocked clients that want the same of one key."""

    def __init__(self, namespace: int, key: bytes, demand: _Demand) -> None:
        self.namespace = namespace
        self.key = key
        self.demand = demand
        self.takes: bool = demand[1]
        self.waiters: list[Registration] = []
        """The clients, oldest first, including the woken ones."""
        self.claimed_count = 0
        """The number of the key's elements that woken clients are expected to take."""
        self.is_postponed = False
        """Whether the key could not be read, and will be read again later."""

    def available(self, collection: Collection | None) -> int:
        """Returns how many elements these clients can take from the key's `collection`, which is None if it has none. It
        may read pages. If their consumer group is gone, it returns enough to wake them all, so that each gets the error.
        """
        value_type, _, group_name = self.demand
        matches = collection is not None and int(collection.value_type) == value_type
        if not (self.takes and value_type == int(ValueType.STREAM)):
            return collection.length() if collection is not None and matches else 0
        if collection is None or not matches or (group := find_group(collection, group_name)) is None:
            return _FOR_ALL
        return collection.length() - EntryStream(collection).count_up_to(group.last_id)

    def wake(self, available: int, revision: int, count_max: int) -> list[Registration]:
        """Wakes and returns up to `count_max` clients for `available` elements, or for a write at `revision`."""
        woken: list[Registration] = []
        for each in self.waiters:
            if self.claimed_count >= available or len(woken) >= count_max:
                break
            if not (each.is_woken or each.node.ended) and (self.takes or each.revision < revision):
                if self.takes:
                    self.claimed_count += each.count
                    each.claimed = self
                each.is_woken = True
                each.node.woken.append(each.id)
                woken.append(each)
        return woken


class ShardWaiters:
    """The waiters of all nodes for keys of one shard, during one term of this node as its leader. The methods that read
    keys raise `Unavailable` once the term has ended.
    """

    def __init__(self, reader: ReplicaReader, wake_later: Callable[[KeyQueue, RaftCacheError], None]) -> None:
        """`wake_later` gets each queue whose key cannot be read yet, and the reason."""
        self._wake_later = wake_later
        self.reader = reader
        self.nodes: dict[NodeId, NodeWaiters] = {}
        self.queues: dict[tuple[int, bytes], dict[_Demand, KeyQueue]] = {}
        """The queues of each key that has waiters, by namespace and key."""
        self._unswept: list[KeyQueue] = []
        self._arrivals = 0

    def apply(self, node: NodeWaiters, update: WaiterUpdate, now_ns: int) -> None:
        """Removes and adds the waiters that `update` lists, and calls `wake` for the affected keys."""
        affected: dict[KeyQueue, None] = {}
        for waiter_id in update.removed:
            self.remove(node, waiter_id, affected)
        for waiter in update.added:
            registration = node.waiters.get(waiter.id)
            if registration is None or registration.namespace != waiter.namespace:
                self.remove(node, waiter.id, affected)
                registration = self._add(node, waiter, now_ns)
            release_claim(registration)
            registration.revision, registration.is_woken = waiter.revision, waiter.at_once
            if waiter.at_once:
                node.woken.append(waiter.id)
            for queue in registration.queues:
                affected[queue] = None
        for queue in affected:
            self.wake(queue)

    def _add(self, node: NodeWaiters, waiter: KeyWaiter, now_ns: int) -> Registration:
        """Inserts a new waiter into the queue of each of its keys, behind those that have waited longer."""
        since_ns: int = now_ns - waiter.waited_ns
        if waiter.id > node.newest_id:
            # Updates take different times to arrive, which must not reorder the waiters of one node.
            since_ns = max(since_ns, node.newest_since_ns) if node.newest_id else since_ns
            node.newest_id, node.newest_since_ns = waiter.id, since_ns
        self._arrivals += 1
        registration = Registration(node, waiter, since_ns, self._arrivals)
        node.waiters[waiter.id] = registration
        demand = waiter.value_type, waiter.count > 0, waiter.group
        for key in waiter.keys:
            queues = self.queues.setdefault((waiter.namespace, key), {})
            queue = queues[demand] = queues.get(demand) or KeyQueue(waiter.namespace, key, demand)
            insort(queue.waiters, registration, key=_seniority)
            registration.queues.append(queue)
        return registration

    def remove(self, node: NodeWaiters, waiter_id: int, affected: dict[KeyQueue, None]) -> None:
        """Removes a waiter, if it is known. If it was woken, its queues are added to `affected`."""
        registration = node.waiters.pop(waiter_id, None)
        if registration is None:
            return
        release_claim(registration)
        for queue in registration.queues:
            del queue.waiters[bisect_left(queue.waiters, registration.seniority, key=_seniority)]
            if queue.waiters and registration.is_woken and queue.takes:
                affected[queue] = None
            elif not queue.waiters:
                queues = self.queues[queue.namespace, queue.key]
                del queues[queue.demand]
                if not queues:
                    del self.queues[queue.namespace, queue.key]

    def wake(self, queue: KeyQueue) -> None:
        """Wakes the waiters in `queue` for what their key holds now. `send_wake_ups` tells their nodes."""
        if not queue.waiters:
            return
        reader, revision = self.reader, 0
        try:
            entry, collection = reader.peek(queue.key, queue.namespace), None
            if entry is not None and entry.root:
                revision = entry.mod_revision
                collection = decode_collection(entry.root, reader.pages_of(entry, queue.namespace), 0)
            available = queue.available(collection)
        except (NotCached, CollectionChanged) as reason:
            self._wake_later(queue, reason)
            return
        except InvalidRequest:
            available = _FOR_ALL  # Their attempts report the lost page.
        queue.wake(available, revision, len(queue.waiters))

    def sweep(self) -> None:
        """Checks the next `SWEPT_QUEUES_MAX` queues for missed wake-ups, in round-robin order."""
        self._unswept = self._unswept or [queue for queues in self.queues.values() for queue in queues.values()]
        for _ in range(min(SWEPT_QUEUES_MAX, len(self._unswept))):
            self.wake(self._unswept.pop())

    def send_wake_ups(self, now_ns: int) -> None:
        """Tells each node which of its waiters were woken, in response to its pending update or else its next."""
        for node in self.nodes.values():
            if node.woken:
                node.answer(now_ns)


def release_claim(registration: Registration) -> None:
    """Frees the elements that are reserved for a woken client, if any. No batch waits for it afterwards."""
    queue, handoff = registration.claimed, registration.handoff
    registration.claimed = registration.handoff = None
    if queue is not None:
        queue.claimed_count -= registration.count
    if handoff is not None:
        handoff.stop_waiting_for((registration.node.id, registration.id))
