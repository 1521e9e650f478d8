"""Warms up a replica's eviction order, so that any replica can take over as leader and evict the right keys.

Every replica keeps an `EvictionPolicy` in memory for each LRU or S3-FIFO namespace. After a restart, a snapshot,
a split or a change of policy, it lacks the keys that are already stored. It gets them from two sources:

    1. a replica whose order is complete      order and use counts,  the next victims first
    2. the stored records                     all remaining keys, by the time of their last write

Rules of this file:
- an order is created only when its replica has caught up, because replayed entries would look like recent use;
- a node takes one step of about a millisecond at a time, with I/O in between, round-robin over its orders;
- another replica decides only the order: each key that it names is looked up here;
- just after a split no replica of a new shard has an order, so they copy that of the closed parent.
"""

from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from itertools import islice
from typing import Final

from raftcache.clock import NS_PER_MS
from raftcache.errors import NotCached, RaftCacheError
from raftcache.ids import CATALOG_SHARD, NodeId, ReplicaId
from raftcache.shard.cache.read_gossip import peers_of
from raftcache.shard.env import Env
from raftcache.shard.raft_groups.lifecycle import ReplicaLifecycle
from raftcache.shard.raft_groups.registry import ReplicaRegistry
from raftcache.shard.replica.replica import Replica
from raftcache.shard.rpc.endpoint import OnResponse
from raftcache.shard.rpc.messages import EVICTION_ORDER, EvictionOrderRequest
from raftcache.statemachine.indexes.eviction_policy import AGES, EvictionPolicy, S3FifoPolicy
from raftcache.statemachine.model.layout import DATA_PREFIX_BYTES, data_prefix, decode_record
from raftcache.statemachine.model.records import require_cached
from raftcache.statemachine.tables.keys import KeyTable, is_tracked_by
from raftcache.statemachine.tables.namespaces import Eviction

STEP_KEYS: Final = 256
"""The most keys in one warm-up step, and in one page for another replica."""
STEP_BYTES: Final = 2 << 20
"""The most record bytes that one warm-up step reads."""
READY_VICTIMS: Final = 4096
"""While memory is short, a warm-up reads only this many keys ahead of eviction. A whole order may triple the memory."""
EXPORT_IDLE_NS: Final = 30_000 * NS_PER_MS
"""The transfer of an eviction order to another node is dropped when that node has requested no page for this long."""

_POLICY_CLASSES: Final[dict[Eviction, type[EvictionPolicy]]] = {
    Eviction.LRU: EvictionPolicy,
    Eviction.S3FIFO: S3FifoPolicy,
    Eviction.VOLATILE_LRU: EvictionPolicy,
    Eviction.VOLATILE_S3FIFO: S3FifoPolicy,
}


@dataclass(slots=True)
class WarmupTask:
    """The progress of warming up one replica's eviction order for one namespace."""

    replica: Replica
    table: KeyTable
    namespace: int
    policy: EvictionPolicy
    revision: int
    """The shard's revision when the warm-up began."""
    sources: list[tuple[ReplicaId, NodeId]]
    """The replicas, with their nodes, from which the order may still be copied. The first one is being used."""
    received: deque[tuple[bytes, int]]
    """The keys from another replica that wait to be added to the eviction order, with their `EvictionPolicy.score`."""
    has_first_page: bool = False
    """Whether the replica that is being asked, `sources[0]`, has already sent a page of keys."""
    next_key: bytes = b""
    """The stored key at which the scan of the stored records continues."""


class EvictionWarmup:
    """Creates the eviction orders of this node's replicas, and serves complete ones to other nodes.

    An *order* ranks the keys of one namespace for eviction. A *warm-up* fills a new one, from another replica's order
    and from the stored records.
    """

    def __init__(
        self, env: Env, registry: ReplicaRegistry, lifecycle: ReplicaLifecycle, on_progress: Callable[[Replica], None]
    ) -> None:
        """`on_progress` is called with a replica whenever its order has gained keys, and so may have more to evict."""
        self._env = env
        self._registry = registry
        self._lifecycle = lifecycle
        self._on_progress = on_progress
        self._tasks: deque[WarmupTask] = deque()
        """The unfinished warm-ups, served round-robin.
        Invariant: if there are any, one step or one request is under way for the first.
        """
        self._paused: list[WarmupTask] = []
        """The warm-ups that wait for the next tick, because memory is short."""
        self._exports: dict[tuple[ReplicaId, EvictionPolicy], tuple[Iterator[bytes], int]] = {}
        """The orders that remote replicas are copying. It maps `(remote replica, order)` to `(iterator over the
        remaining keys, monotonic time of the last request)`.
        """

    def tick(self) -> None:
        """Retries the paused warm-ups, and forgets the transfers of orders that have been idle for `EXPORT_IDLE_NS`."""
        while self._paused:
            self._enqueue(self._paused.pop())
        if self._exports:
            since_ns = self._env.clock.monotonic_ns() - EXPORT_IDLE_NS
            self._exports = {name: walk for name, walk in self._exports.items() if walk[1] > since_ns}

    def close(self) -> None:
        """Stops filling eviction orders in the background, because the node is shutting down."""
        self._tasks.clear()

    def sync_policies(self, replica: Replica, table: KeyTable) -> None:
        """Creates and drops the replica's eviction orders, so that they match the policies of its namespaces."""
        namespaces, policies = table.namespaces, table.eviction_policies
        wanted = {
            number: _POLICY_CLASSES[eviction]
            for number, eviction in namespaces.evicting.items()
            if eviction in _POLICY_CLASSES
        }
        for number, policy in list(policies.items()):
            has_same_keys = number in wanted and policy.is_volatile == (number in namespaces.volatile)
            if not has_same_keys or type(policy) is not wanted[number]:
                del policies[number]
        is_caught_up = replica.is_clock_synced or replica.staleness.caught_up_ns is not None
        for number, kind in wanted.items():
            if number not in policies and is_caught_up and replica.is_open:
                policies[number] = kind(is_volatile=number in namespaces.volatile)
                self._begin(replica, table, number)

    # --- Warming up ---------------------------------------------------------------------------------------------------

    def _begin(self, replica: Replica, table: KeyTable, namespace: int) -> None:
        """Starts to warm up a new order, from the leader's order if possible. Without evictable keys it needs none."""
        policy = table.eviction_policies[namespace]
        policy.complete = not table.namespaces.evictable(namespace).keys
        if not policy.complete:
            sources = sorted(peers_of(replica, self._registry), key=lambda peer: peer[0] != replica.raft.leader)
            sources += self._parent_replicas(replica)
            self._enqueue(WarmupTask(replica, table, namespace, policy, table.revision, sources, deque()))

    def _enqueue(self, task: WarmupTask) -> None:
        self._tasks.append(task)
        if len(self._tasks) == 1:
            self._env.scheduler.call_soon(self._step)

    def _lacks_memory(self, task: WarmupTask) -> bool:
        """Returns whether the warm-up must wait for evictions before it adds more keys."""
        queues, env = task.policy.queues, self._env
        return (
            queues.count < task.table.namespaces.evictable(task.namespace).keys
            and sum(queues.lengths[:AGES]) >= READY_VICTIMS
            and env.memory_free() < env.settings.memory_reserve_bytes * 3 // 2
        )

    def _parent_replicas(self, replica: Replica) -> list[tuple[ReplicaId, NodeId]]:
        """Returns the replicas of the shard's parent, if any, with their nodes. The parent's leader comes first,
        because it has seen the most reads.
        """
        parent = CATALOG_SHARD if replica.machine is None else replica.machine.ownership.parent
        listed = self._registry.metadata.shards.get(parent)
        if parent == CATALOG_SHARD or listed is None:
            return []
        leader = self._registry.known_leader(parent)
        found = [(placed.replica, placed.node) for placed in listed.replicas]
        return [each for each in found if each[1] == leader] + [each for each in found if each[1] != leader]

    def _is_wanted(self, task: WarmupTask) -> bool:
        """Returns whether the replica still runs here and still uses the eviction order that this task fills."""
        replica, table = task.replica, task.table
        if replica.machine is None or not self._registry.is_running(replica):
            return False
        return replica.machine.table is table and table.eviction_policies.get(task.namespace) is task.policy

    def _step(self) -> None:
        """Advances the first warm-up by one page request or one batch of keys. The next step is then scheduled."""
        if not self._tasks:
            return
        task = self._tasks[0]
        if self._is_wanted(task) and self._lacks_memory(task):
            task.policy.backfilled = task.policy.queues.count  # Eviction must not wait for more keys.
            self._paused.append(task)
        elif self._is_wanted(task):
            if task.sources and not task.received:
                self._request_page(task)
                return
            try:
                if task.received:
                    _add_received(task)
                else:
                    _add_stored(task)
                self._on_progress(task.replica)
            except NotCached:
                self._env.prefetcher.wait_in_background(self._step)
                return
            except Exception as error:  # noqa: BLE001 - the supervisor of replicas
                self._lifecycle.on_error(task.replica, error)
            if not task.policy.complete:
                self._tasks.append(task)
        self._tasks.popleft()
        if self._tasks:
            self._env.scheduler.call_soon(self._step)

    def _request_page(self, task: WarmupTask) -> None:
        peer, node = task.sources[0]
        request = EvictionOrderRequest(peer, task.namespace, not task.has_first_page, task.replica.replica_id)
        self._env.rpc.call(node, EVICTION_ORDER, request, partial(self._on_page, task, node))
        self._env.network.flush()

    def _on_page(self, task: WarmupTask, node: NodeId, page: list[tuple[bytes, int]] | RaftCacheError) -> None:
        """Queues the keys that `node` has sent. If it has failed or has no complete order, the next source is tried."""
        self._env.scheduler.call_soon(self._step)
        if isinstance(page, RaftCacheError):
            # Every warm-up waits while one request times out, so none of them tries this node again.
            for each in self._tasks:
                each.has_first_page = each.has_first_page and each.sources[0][1] != node
                each.sources = [source for source in each.sources if source[1] != node]
        elif page:
            task.received.extend(page)
            task.has_first_page = True
        else:
            task.sources = [] if task.has_first_page else task.sources[1:]
            task.has_first_page = False

    # --- Serving other nodes ------------------------------------------------------------------------------------------

    def on_page_request(
        self, from_node: NodeId, request: EvictionOrderRequest, respond: OnResponse[list[tuple[bytes, int]]]
    ) -> None:
        """Responds with the next keys of a replica's eviction order, if that is complete. It serves `EVICTION_ORDER`."""
        replica = self._registry.replicas.get(request.replica)
        machine = replica.machine if replica is not None else None
        policy = machine.table.eviction_policies.get(request.namespace) if machine is not None else None
        if policy is None or not policy.complete:
            respond([])
        else:
            respond(self._next_page(request.reader, policy, from_start=request.from_start))

    def _next_page(self, reader: ReplicaId, policy: EvictionPolicy, *, from_start: bool) -> list[tuple[bytes, int]]:
        """Returns the next keys, with their scores, of the eviction order that `reader` is copying; none at its end."""
        begun = self._exports.pop((reader, policy), None)
        if begun is None and not from_start:
            return []
        walk = policy.queues.walk() if from_start or begun is None else begun[0]
        page = [(key, policy.score(key)) for key in islice(walk, STEP_KEYS)]
        if page:
            self._exports[reader, policy] = walk, self._env.clock.monotonic_ns()
        return page


def _add_received(task: WarmupTask) -> None:
    """Adds a batch of the keys received from another replica to the eviction order, skipping those that are not stored
    here or may not be evicted. Raises: `NotCached`, `Corruption`, `StateLost`.
    """
    policy, size = task.policy, 0
    most = min(len(task.received), task.table.namespaces.keys_within(task.namespace, STEP_BYTES))
    prefix = data_prefix(task.namespace)
    task.table.records.require([prefix + key for key, _ in islice(task.received, most)])
    for _ in range(most):
        if size >= STEP_BYTES:
            return
        key, score = task.received.popleft()
        entry = task.table.get_by_stored_key(key, task.namespace)
        if entry is not None and is_tracked_by(policy, entry):
            size += len(entry.key) + len(entry.value)
            policy.add_from_peer(key, score)


def _add_stored(task: WarmupTask) -> None:
    """Adds the next batch of stored records to the eviction order, and marks the order complete after the last one.
    Raises: `NotCached`, `Corruption`, `StateLost`.
    """
    policy, namespace, size = task.policy, task.namespace, 0
    used = task.table.namespaces.usage(namespace)
    keys_to_track = used.volatile.keys + (0 if policy.is_volatile else used.permanent.keys)
    if policy.queues.count < keys_to_track:
        lo, hi = data_prefix(namespace) + task.next_key, data_prefix(namespace + 1)
        require_cached(task.table.records.request_range(lo, hi, STEP_KEYS + 1, 2 * STEP_BYTES))
        records = task.table.records.scan(lo, hi)
        for count, (record_key, record) in enumerate(records):
            key, entry = record_key[DATA_PREFIX_BYTES:], decode_record(record_key, record)
            if count == STEP_KEYS or size >= STEP_BYTES:
                task.next_key = key
                return
            size += len(record)
            if is_tracked_by(policy, entry):
                policy.add_by_age(key, max(0, task.revision - entry.mod_revision))
    policy.complete = True
