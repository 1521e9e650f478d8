"""The blocked clients of all nodes at the leader of a shard, and the choice of which to wake.

Rules of this file:
- A key wakes its oldest waiters, until those that it has woken will take all its elements. Each of them keeps its claim
  until its node removes it or adds it again, and the key is then looked at again. So a waiter that takes nothing passes
  its turn on, and keeps its place.
- A waiter that removes nothing, such as a reader of a stream, is woken by every write that it has not seen.
- The decision rests on what a key holds now, not on the event that prompted the look. So a write between a client's
  attempt and its arrival here is not missed.
- Nothing is stored or replicated. It is all dropped when the term ends, and a node's part when that node falls silent.
"""

from bisect import bisect_left, insort
from collections.abc import Callable, Iterable
from functools import partial
from typing import Final

from raftcache.clock import NS_PER_SECOND
from raftcache.errors import NotCached, Unavailable
from raftcache.gateway.redis.blocking.messages import (
    HOLD_NS,
    SILENCE_NS,
    TICK_NS,
    KeyWaiter,
    WaiterUpdate,
)
from raftcache.gateway.redis.execution.pacing import Steps
from raftcache.gateway.redis.state.env import RedisEnv
from raftcache.ids import NodeId, ShardId
from raftcache.node.replica_reader import ReplicaReader
from raftcache.shard.rpc.endpoint import OnResponse
from raftcache.statemachine.collections.collection import length_of_root

SWEPT_KEYS_MAX: Final = 32
"""How many keys with waiters the leader checks in each tick, in round-robin order. That finds the rare writes which no
Redis command reports, such as a commit that is applied after its deadline.
"""


class _NodeWaiters:
    """A leader's record of one node's blocked clients (waiters) in a shard.

    The node reports its waiters in a numbered series of `WaiterUpdate`s. These are long polls: the leader holds the
    latest one open, and responds with the ids of the waiters that it wakes.
    """

    def __init__(self, series: int) -> None:
        self.series = series
        self.next_sequence = 0
        self.waiters: dict[int, _Registration] = {}
        self.woken: list[int] = []
        """The ids of the woken waiters of which the node has not been told yet."""
        self.respond: OnResponse[list[int]] | None = None
        """The callback that responds to the node's latest update, or None once the response is sent."""
        self.active_ns = 0
        """The monotonic time of the last update or response."""
        self.ended = False
        """Whether the leader has ended this series of updates, and is removing its waiters. They are no longer woken.
        """
        self.newest_id = 0
        self.newest_since_ns = 0
        """The time at which the waiter with `newest_id`, the highest id so far, began to wait."""

    def answer(self, now_ns: int) -> None:
        """Responds to the node's open long poll, if any, with the ids of its woken waiters."""
        respond = self.respond
        if respond is not None:
            woken, self.woken, self.respond, self.active_ns = self.woken, [], None, now_ns
            respond(woken)


class _Registration:
    """A leader's record of one blocked client. It is in the queue of each key for which the client waits."""

    def __init__(self, node: _NodeWaiters, waiter: KeyWaiter, since_ns: int, arrival: int) -> None:
        self.node = node
        self.id: int = waiter.id
        self.namespace: int = waiter.namespace
        self.value_type: int = waiter.value_type
        self.count: int = waiter.count
        self.revision: int = waiter.revision
        self.seniority: tuple[int, int] = (since_ns, arrival)
        """The sort key in the queues: (start of the wait by this node's clock, unique tie-breaker). The client with the
        lowest is woken first.
        """
        self.queues: list[_KeyQueue] = []
        self.is_woken = False
        self.claimed: _KeyQueue | None = None
        """The queue of the key whose elements are reserved for this client since it was woken, or None."""


def _seniority(registration: _Registration) -> tuple[int, int]:
    return registration.seniority


class _KeyQueue:
    """The blocked clients that wait for one key."""

    def __init__(self, namespace: int, key: bytes) -> None:
        self.namespace = namespace
        self.key = key
        self.waiters: list[_Registration] = []
        """The clients, oldest first, including the woken ones."""
        self.claimed_count = 0
        """The number of the key's elements that woken clients are expected to take."""
        self.awaits_pages = False


class _ShardWaiters:
    """The blocked clients (waiters) of all nodes for keys of one shard, during one term of this node as its leader.

    A woken waiter *claims* the elements that it is expected to take. Claimed elements wake no other waiter. The methods
    that read keys raise `Unavailable` once the term has ended.
    """

    def __init__(self, reader: ReplicaReader, wake_later: Callable[[_KeyQueue], None]) -> None:
        """`wake_later` gets each queue whose key is being read from the disk."""
        self._wake_later = wake_later
        self.reader = reader
        self.nodes: dict[NodeId, _NodeWaiters] = {}
        self.queues: dict[tuple[int, bytes], _KeyQueue] = {}
        """The queue of each key that has waiters, by namespace and key."""
        self._unswept: list[_KeyQueue] = []
        self._arrivals = 0

    def apply(self, node: _NodeWaiters, update: WaiterUpdate, now_ns: int) -> None:
        """Removes and adds the waiters that `update` lists, and calls `wake` for the affected keys."""
        affected: dict[_KeyQueue, None] = {}
        for waiter_id in update.removed:
            self.remove(node, waiter_id, affected)
        for waiter in update.added:
            registration = node.waiters.get(waiter.id)
            if registration is None or registration.namespace != waiter.namespace:
                self.remove(node, waiter.id, affected)
                registration = self._add(node, waiter, now_ns)
            _release_claim(registration, affected)
            registration.revision, registration.is_woken = waiter.revision, waiter.at_once
            if waiter.at_once:
                node.woken.append(waiter.id)
            for queue in registration.queues:
                affected[queue] = None
        for queue in affected:
            self.wake(queue)

    def _add(self, node: _NodeWaiters, waiter: KeyWaiter, now_ns: int) -> _Registration:
        """Inserts a new waiter into the queue of each of its keys, behind those that have waited longer."""
        since_ns: int = now_ns - waiter.waited_ns
        if waiter.id > node.newest_id:
            # Updates take different times to arrive, which must not reorder the waiters of one node.
            since_ns = max(since_ns, node.newest_since_ns) if node.newest_id else since_ns
            node.newest_id, node.newest_since_ns = waiter.id, since_ns
        self._arrivals += 1
        registration = _Registration(node, waiter, since_ns, self._arrivals)
        node.waiters[waiter.id] = registration
        for key in waiter.keys:
            queue = self.queues.get((waiter.namespace, key))
            if queue is None:
                queue = self.queues[waiter.namespace, key] = _KeyQueue(waiter.namespace, key)
            insort(queue.waiters, registration, key=_seniority)
            registration.queues.append(queue)
        return registration

    def remove(self, node: _NodeWaiters, waiter_id: int, affected: dict[_KeyQueue, None]) -> None:
        """Removes a waiter, if it is known. If it had a claim on a key, that key's queue is added to `affected`."""
        registration = node.waiters.pop(waiter_id, None)
        if registration is None:
            return
        _release_claim(registration, affected)
        for queue in registration.queues:
            del queue.waiters[bisect_left(queue.waiters, registration.seniority, key=_seniority)]
            if not queue.waiters:
                del self.queues[queue.namespace, queue.key]

    def wake(self, queue: _KeyQueue) -> None:
        """Marks the waiters in `queue` as woken if their key has unclaimed elements, or a change that they wait for.
        `send_wake_ups` tells their nodes.
        """
        try:
            entry = self.reader.peek(queue.key, queue.namespace) if queue.waiters else None
        except NotCached:
            self._wake_later(queue)
            return
        if entry is None or not entry.root:
            return
        length, value_type = length_of_root(entry.root), int(entry.value_type)
        for each in queue.waiters:
            if each.is_woken or each.node.ended or each.value_type != value_type:
                continue
            if each.count:
                if queue.claimed_count >= length:
                    break
                queue.claimed_count += each.count
                each.claimed = queue
            elif each.revision >= entry.mod_revision:
                continue
            each.is_woken = True
            each.node.woken.append(each.id)

    def sweep(self) -> None:
        """Checks the next `SWEPT_KEYS_MAX` keys for missed wake-ups, in round-robin order."""
        self._unswept = self._unswept or list(self.queues.values())
        for _ in range(min(SWEPT_KEYS_MAX, len(self._unswept))):
            self.wake(self._unswept.pop())

    def send_wake_ups(self, now_ns: int) -> None:
        """Tells each node which of its waiters were woken, in response to its pending update or else its next."""
        for node in self.nodes.values():
            if node.woken:
                node.answer(now_ns)


def _release_claim(registration: _Registration, affected: dict[_KeyQueue, None]) -> None:
    """Frees the elements that are reserved for a woken client, if any, and adds their key's queue to `affected`."""
    queue = registration.claimed
    if queue is not None:
        queue.claimed_count -= registration.count
        registration.claimed = None
        affected[queue] = None


class WaiterRegistry:
    """The blocked clients (waiters) of all nodes that wait for keys of the shards that this node leads."""

    def __init__(self, env: RedisEnv) -> None:
        self._env = env
        self._shards: dict[ShardId, _ShardWaiters] = {}
        self._ticking = False

    def on_update(self, from_node: NodeId, update: WaiterUpdate, done: OnResponse[list[int]]) -> None:
        """Adds and removes waiters of `from_node`, as `update` says. `done` later gets the ids of that node's woken
        waiters, or an error. After an error, the node must report all its waiters again.
        """
        now_ns = self._env.gateway.clock.monotonic_ns()
        shard = self._leading(update.shard, now_ns)
        if not update.sequence:
            self._end_series(shard, from_node)
            shard.nodes[from_node] = _NodeWaiters(update.series)
        node = shard.nodes.get(from_node)
        if node is None or node.series != update.series or node.next_sequence != update.sequence:
            done(Unavailable(f"the leader of shard {update.shard} does not know the node's earlier waiters"))
            return
        node.answer(now_ns)
        node.next_sequence, node.respond, node.active_ns = node.next_sequence + 1, done, now_ns
        try:
            shard.apply(node, update, now_ns)
        except Unavailable:
            self._drop(update.shard)
        if not update.sequence:
            node.answer(now_ns)
        shard.send_wake_ups(now_ns)

    def on_written(self, shard_id: ShardId, namespace: int, keys: Iterable[bytes]) -> None:
        """Wakes the waiters of `keys`, which this node has just written as the shard's leader."""
        shard = self._shards.get(shard_id)
        if shard is None:
            return
        try:
            for key in sorted([key for key in keys if (namespace, key) in shard.queues]):
                shard.wake(shard.queues[namespace, key])
        except Unavailable:
            self._drop(shard_id)
        shard.send_wake_ups(self._env.gateway.clock.monotonic_ns())

    def _wake_later(self, shard_id: ShardId, queue: _KeyQueue) -> None:
        if not queue.awaits_pages:
            queue.awaits_pages = True
            self._env.node.env.prefetcher.wait(partial(self._on_pages_loaded, shard_id, queue))

    def _on_pages_loaded(self, shard_id: ShardId, queue: _KeyQueue) -> None:
        queue.awaits_pages = False
        self.on_written(shard_id, queue.namespace, [queue.key])

    def _leading(self, shard_id: ShardId, now_ns: int) -> _ShardWaiters:
        """Returns the waiters of a shard that this node leads. Each term starts with none.

        Raises: `Unavailable` if this node does not lead the shard.
        """
        shard = self._shards.get(shard_id)
        if shard is not None:
            try:
                shard.reader.check_replica()
            except Unavailable:
                self._drop(shard_id)
            else:
                return shard
        reader = ReplicaReader(self._env.node.require_engine(), shard_id, now_ns)
        shard = _ShardWaiters(reader, partial(self._wake_later, shard_id))
        self._shards[shard_id] = shard
        self._keep_ticking()
        return shard

    def _keep_ticking(self) -> None:
        if self._shards and not self._ticking:
            self._ticking = True
            self._env.loop.call_later(TICK_NS / NS_PER_SECOND, self._tick)

    def _tick(self) -> None:
        """Looks for missed wake-ups, answers the long polls that are due, and drops outdated waiters."""
        self._ticking = False
        self._keep_ticking()
        now_ns = self._env.gateway.clock.monotonic_ns()
        for shard_id, shard in list(self._shards.items()):
            try:
                shard.reader.check_replica()
                shard.sweep()
            except Unavailable:
                self._drop(shard_id)
            for node_id, node in list(shard.nodes.items()):
                if node.woken or now_ns - node.active_ns >= HOLD_NS:
                    node.answer(now_ns)
                if now_ns - node.active_ns >= SILENCE_NS:
                    self._end_series(shard, node_id)
            if not shard.nodes:
                self._drop(shard_id)

    def _drop(self, shard_id: ShardId) -> None:
        """Forgets all clients that are blocked on keys of a shard, and tells their nodes."""
        shard = self._shards.pop(shard_id, None)
        if shard is not None:
            for node in shard.nodes.values():
                node.ended = True
            for node_id in list(shard.nodes):
                self._end_series(shard, node_id)

    def _end_series(self, shard: _ShardWaiters, node_id: NodeId) -> None:
        """Ends a node's series of updates, and forgets its waiters. The node's open long poll gets an error, so the
        node reports all its waiters again in a new series.
        """
        node = shard.nodes.pop(node_id, None)
        if node is not None:
            respond, node.respond, node.ended = node.respond, None, True
            if respond is not None:
                respond(Unavailable("the leader has dropped the node's waiters"))
            self._env.pacer.start(self._remove_all(shard, node))

    def _remove_all(self, shard: _ShardWaiters, node: _NodeWaiters) -> Steps:
        """Removes all waiters of `node`, and wakes others for the elements that they had claimed."""
        affected: dict[_KeyQueue, None] = {}
        for waiter_id in list(node.waiters):
            shard.remove(node, waiter_id, affected)
            yield
        for queue in affected:
            shard.wake(queue)
            yield
        shard.send_wake_ups(self._env.gateway.clock.monotonic_ns())
        return None
