"""The blocked clients of all nodes at the leader of a shard, and the updates by which their nodes report them.

Nothing is stored or replicated. It is all dropped when the term ends, and a node's part when that node falls silent.
"""

from collections.abc import Iterable
from functools import partial
from itertools import islice
from typing import Final

from raftcache.clock import NS_PER_SECOND
from raftcache.errors import NotCached, RaftCacheError, Unavailable
from raftcache.model.ids import NodeId, ShardId
from raftcache.node.replica_reader import ReplicaReader
from raftcache.redis.runtime.env import ExecutionEnv
from raftcache.redis.runtime.leader_call import LeaderCall
from raftcache.redis.runtime.pacing import Steps
from raftcache.redis.waiters.handoff import Handoff
from raftcache.redis.waiters.messages import HOLD_NS, SILENCE_NS, TICK_NS, WOKEN_ATTEMPTS_MAX, WaiterUpdate
from raftcache.redis.waiters.queues import KeyQueue, NodeWaiters, Registration, ShardWaiters, release_claim
from raftcache.shard.rpc.endpoint import OnResponse
from raftcache.statemachine.collections.collection import Collection

HANDOFF_QUEUES_MAX: Final = 16
"""The most consumer groups of a stream for which a batch wakes clients, because it looks at each for every XADD."""
HANDOFF_READERS_MAX: Final[int] = WOKEN_ATTEMPTS_MAX // 2
"""A batch hands off to the clients in XREAD only if the stream has at most this many. The attempts of more would queue
on their nodes, while the slot stands still.
"""
_UNCOMMITTED: Final = 1 << 62
"""The revision of a write that no client can have seen."""


class WaiterRegistry:
    """The blocked clients (waiters) of all nodes that wait for keys of the shards that this node leads."""

    def __init__(self, env: ExecutionEnv) -> None:
        self._env = env
        self._shards: dict[ShardId, ShardWaiters] = {}
        self._ticking = False

    def on_update(self, from_node: NodeId, update: WaiterUpdate, done: OnResponse[list[int]]) -> None:
        """Adds and removes waiters of `from_node`, as `update` says. `done` later gets the ids of that node's woken
        waiters, or an error. After an error, the node must report all its waiters again.
        """
        now_ns = self._env.clock.monotonic_ns()
        shard = self._leading(update.shard, now_ns)
        if not update.sequence:
            self._end_series(shard, from_node)
            shard.nodes[from_node] = NodeWaiters(from_node, update.series)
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

    def waited_keys(self, handoff: Handoff, keys: list[bytes]) -> list[bytes]:
        """Returns those of `keys` for which a client waits in the namespace of `handoff`, without duplicates."""
        shard = self._shards.get(handoff.shard)
        if shard is None:
            return []
        return list({key: None for key in keys if (handoff.namespace, key) in shard.queues})

    def hand_off(self, handoff: Handoff, key: bytes, collection: Collection) -> None:
        """Wakes the clients that will take or read elements of the uncommitted `collection`, and adds them to `handoff`."""
        shard = self._shards.get(handoff.shard)
        queues = None if shard is None else shard.queues.get((handoff.namespace, key))
        if shard is None or queues is None:
            return
        now_ns = self._env.clock.monotonic_ns()
        for queue in islice(queues.values(), HANDOFF_QUEUES_MAX):
            if not queue.takes and len(queue.waiters) > HANDOFF_READERS_MAX:
                continue
            try:
                available = queue.available(collection)
            except NotCached:
                available = 1  # The attempt waits for the page, and finds out.
            except RaftCacheError:
                available = 0  # The commit wakes the clients.
            for each in queue.wake(available, _UNCOMMITTED, WOKEN_ATTEMPTS_MAX - handoff.woken_count):
                each.handoff, node = handoff, each.node
                handoff.add((node.id, each.id), key, each.destinations, is_awaited=node.late_until_ns <= now_ns)
        shard.send_wake_ups(now_ns)

    def is_in_handoff(self, call: LeaderCall) -> bool:
        """Returns whether `call` is the attempt of a client that a batch has woken before its commit."""
        registration = self._registration_of(call)
        return registration is not None and registration.handoff is not None

    def on_attempt(self, call: LeaderCall) -> None:
        """Notes that the attempt of a woken client has run."""
        if (registration := self._registration_of(call)) is not None:
            release_claim(registration)

    def _registration_of(self, call: LeaderCall) -> Registration | None:
        shard = self._shards.get(call.shard)
        node = None if shard is None else shard.nodes.get(NodeId(call.from_node))
        return None if node is None else node.waiters.get(call.waiter)

    def on_late(self, handoff: Handoff, *, has_batch_ended: bool) -> None:
        """Makes `handoff` stop waiting. If it has waited in vain, no batch waits for those nodes for a while."""
        shard = self._shards.get(handoff.shard)
        for waiter, is_awaited in list(handoff.woken.items()):
            node = None if shard is None else shard.nodes.get(NodeId(waiter[0]))
            if is_awaited and node is not None and not has_batch_ended:
                node.late_until_ns = self._env.clock.monotonic_ns() + SILENCE_NS
            handoff.stop_waiting_for(waiter)

    def on_written(self, shard_id: ShardId, namespace: int, keys: list[bytes]) -> None:
        """Wakes the clients that wait for `keys`, which a commit has filled."""
        shard = self._shards.get(shard_id)
        if shard is not None:
            waited = {key: shard.queues[namespace, key] for key in keys if (namespace, key) in shard.queues}
            if waited:
                self._env.pacer.start(self._wake_all(shard, [q for queues in waited.values() for q in queues.values()]))

    def _wake_all(self, shard: ShardWaiters, queues: Iterable[KeyQueue]) -> Steps:
        """Wakes the waiters of `queues`. If the term has ended, it stops, and the next tick drops the waiters."""
        for at, queue in enumerate(queues):
            if at:
                yield
            shard.wake(queue)
        shard.send_wake_ups(self._env.clock.monotonic_ns())
        return None

    def _wake_later(self, shard_id: ShardId, queue: KeyQueue, reason: RaftCacheError) -> None:
        """Looks at the key of `queue` again when its pages are loaded, or a tick later if a large commit is changing it.
        A commit such as that of XREADGROUP or XACK wakes nobody at its end.
        """
        if queue.is_postponed:
            return
        queue.is_postponed = True
        look_again = partial(self._wake_postponed, shard_id, queue)
        if isinstance(reason, NotCached):
            self._env.node.env.prefetcher.wait(look_again)
        else:
            self._env.loop.call_later(TICK_NS / NS_PER_SECOND, look_again)

    def _wake_postponed(self, shard_id: ShardId, queue: KeyQueue) -> None:
        queue.is_postponed = False
        shard = self._shards.get(shard_id)
        if shard is not None:
            self._env.pacer.start(self._wake_all(shard, [queue]))

    def _leading(self, shard_id: ShardId, now_ns: int) -> ShardWaiters:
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
        shard = ShardWaiters(reader, partial(self._wake_later, shard_id))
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
        now_ns = self._env.clock.monotonic_ns()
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

    def _end_series(self, shard: ShardWaiters, node_id: NodeId) -> None:
        """Ends a node's series of updates, and forgets its waiters. The node's open long poll gets an error, so the
        node reports all its waiters again in a new series.
        """
        node = shard.nodes.pop(node_id, None)
        if node is not None:
            respond, node.respond, node.ended = node.respond, None, True
            if respond is not None:
                respond(Unavailable("the leader has dropped the node's waiters"))
            self._env.pacer.start(self._remove_all(shard, node))

    def _remove_all(self, shard: ShardWaiters, node: NodeWaiters) -> Steps:
        """Removes all waiters of `node`, and wakes others for the elements that they had claimed."""
        affected: dict[KeyQueue, None] = {}
        for waiter_id in list(node.waiters):
            shard.remove(node, waiter_id, affected)
            yield
        yield from self._wake_all(shard, affected)
        return None
