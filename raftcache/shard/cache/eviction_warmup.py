"""Warms up a replica's eviction order, so that any replica can take over as leader and evict the right keys.

Every replica keeps an `EvictionPolicy` in memory for each LRU or LFU namespace. After a restart, a snapshot or a change
of policy, it lacks the keys that are already stored. It gets them from two sources:

    1. a replica whose order is complete      order and frequencies, the next victims first
    2. the stored records                     all remaining keys, by the time of their last write

Rules of this file:
- an order is created only when its replica has caught up, because replayed entries would look like recent use;
- a node takes one step of about a millisecond at a time, with I/O in between, round-robin over its orders;
- another replica decides only the order: each key that it names is looked up here.
"""

from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from itertools import islice
from struct import Struct
from typing import Final

from raftcache.errors import RaftCacheError
from raftcache.ids import NodeId, ReplicaId
from raftcache.shard.cache.read_gossip import TIMEOUT_NS, encode_keys, peers_of, read_keys
from raftcache.shard.env import Env
from raftcache.shard.raft_groups.lifecycle import ReplicaLifecycle
from raftcache.shard.raft_groups.registry import ReplicaRegistry
from raftcache.shard.replica.replica import Replica
from raftcache.shard.rpc.answers import Respond
from raftcache.shard.rpc.kinds import KIND_RANKING
from raftcache.shard.settings import MS
from raftcache.statemachine.indexes.eviction_policy import EvictionPolicy, TinyLfuPolicy
from raftcache.statemachine.model.layout import data_prefix, decode_record
from raftcache.statemachine.tables.keys import KeyTable
from raftcache.statemachine.tables.namespaces import Eviction

STEP_KEYS: Final = 256
"""The most keys in one warm-up step, and in one page for another replica."""
STEP_BYTES: Final = 2 << 20
"""The most record bytes that one warm-up step reads."""
EXPORT_IDLE_NS: Final = 30_000 * MS
"""An export of an eviction order is dropped when the other node has requested no page for this long."""

_POLICY_CLASSES: Final[dict[Eviction, type[EvictionPolicy]]] = {
    Eviction.LRU: EvictionPolicy,
    Eviction.LFU: TinyLfuPolicy,
}
_QUESTION = Struct(">QI?")
"""The receiver's replica, a namespace, and whether to begin anew. The answer: `_MORE`, keys, and a merit for each; or nothing."""
_MORE: Final = b"\1"


@dataclass(slots=True)
class WarmupTask:
    """The progress of filling one replica's eviction order, for one namespace, with the keys that are already
    stored.
    """

    replica: Replica
    table: KeyTable
    namespace: int
    ranking: EvictionPolicy
    revision: int
    """The shard's revision when the warm-up began."""
    sources: list[tuple[ReplicaId, NodeId]]
    """The replicas, with their nodes, from which the order may still be copied. The first one is being used."""
    received: deque[tuple[bytes, int]]
    """The keys received from a source, with their frequency scores, that are not yet looked up here."""
    copying: bool = False
    """Whether the first source has already sent a page of keys."""
    next_key: bytes = b""
    """The key at which the scan of the stored records continues."""


class EvictionWarmup:
    """Creates the LRU and LFU eviction orders of this node's replicas, and fills them in the background with the keys
    that are already stored. It also serves complete orders to other nodes.
    """

    def __init__(
        self, env: Env, registry: ReplicaRegistry, lifecycle: ReplicaLifecycle, learned: Callable[[Replica], None]
    ) -> None:
        """The callback is called with a replica whenever its eviction order has gained keys, and so may have more
        victims.
        """
        self._env = env
        self._registry = registry
        self._lifecycle = lifecycle
        self._on_progress = learned
        self._tasks: deque[WarmupTask] = deque()
        """The unfinished warm-ups, served round-robin.
        Invariant: if there are any, one step or one request is under way for the first.
        """
        self._exports: dict[tuple[NodeId, EvictionPolicy], tuple[Iterator[bytes], int]] = {}
        """For each node and order that it is copying from here: the iterator over the remaining keys, and the time of
        its last request.
        """

    def tick(self) -> None:
        """Drops the exports that other nodes have stopped reading."""
        if self._exports:
            since_ns = self._env.clock.monotonic_ns() - EXPORT_IDLE_NS
            self._exports = {name: walk for name, walk in self._exports.items() if walk[1] > since_ns}

    def close(self) -> None:
        """Cancels all warm-ups."""
        self._tasks.clear()

    def sync_policies(self, replica: Replica, table: KeyTable) -> None:
        """Creates, drops and resizes the replica's eviction orders, so that they match the policies and shares of its
        namespaces. A new order starts to warm up.
        """
        namespaces, rankings = table.namespaces, table.eviction_policies
        wanted = {
            number: _POLICY_CLASSES[policy]
            for number, policy in namespaces.evicting.items()
            if policy in _POLICY_CLASSES
        }
        for number in [number for number, ranking in rankings.items() if type(ranking) is not wanted.get(number)]:
            del rankings[number]
        for number, kind in wanted.items():
            if number not in rankings and (replica.is_clock_synced or replica.staleness.caught_up_ns is not None):
                rankings[number] = kind()
                self._begin(replica, table, number)
            if number in rankings:
                rankings[number].resize(namespaces.capacity(number), held=namespaces.usage(number).keys)

    # --- Warming up ---------------------------------------------------------------------------------------------------

    def _begin(self, replica: Replica, table: KeyTable, namespace: int) -> None:
        ranking = table.eviction_policies[namespace]
        ranking.complete = not table.namespaces.usage(namespace).keys
        if not ranking.complete:
            sources = sorted(peers_of(replica, self._registry), key=lambda peer: peer[0] != replica.raft.leader)
            self._tasks.append(WarmupTask(replica, table, namespace, ranking, table.revision, sources, deque()))
            if len(self._tasks) == 1:
                self._env.scheduler.call_soon(self._step)

    def _is_wanted(self, task: WarmupTask) -> bool:
        """Returns whether the replica still runs here and still uses the eviction order that this task fills."""
        replica, table = task.replica, task.table
        if replica.stopped or replica.machine is None or self._registry.replicas.get(replica.replica_id) is not replica:
            return False
        return replica.machine.table is table and table.eviction_policies.get(task.namespace) is task.ranking

    def _step(self) -> None:
        """Advances the first warm-up by one request or one batch of keys, and schedules the next step."""
        if not self._tasks:
            return
        task = self._tasks[0]
        if self._is_wanted(task):
            if task.sources and not task.received:
                self._request_page(task)
                return
            try:
                if task.received:
                    _add_received(task)
                else:
                    _add_stored(task)
                self._on_progress(task.replica)
            except Exception as error:  # noqa: BLE001 - the supervisor of replicas
                self._lifecycle.on_error(task.replica, error)
            if not task.ranking.complete:
                self._tasks.append(task)
        self._tasks.popleft()
        if self._tasks:
            self._env.scheduler.call_soon(self._step)

    def _request_page(self, task: WarmupTask) -> None:
        network, (peer, node) = self._env.network, task.sources[0]
        question = _QUESTION.pack(peer, task.namespace, not task.copying)
        deadline_ns = self._env.clock.monotonic_ns() + TIMEOUT_NS
        network.request(node, KIND_RANKING, question, partial(self._on_page, task, node), deadline_ns)
        network.flush()

    def _on_page(self, task: WarmupTask, node: NodeId, answer: bytes | RaftCacheError) -> None:
        self._env.scheduler.call_soon(self._step)
        if isinstance(answer, RaftCacheError):
            # Every warm-up waits while one request times out, so none of them tries this node again.
            for each in self._tasks:
                each.copying = each.copying and each.sources[0][1] != node
                each.sources = [source for source in each.sources if source[1] != node]
        elif answer.startswith(_MORE):
            keys, end = read_keys(answer, len(_MORE))
            task.received.extend(zip(keys, answer[end:], strict=True))
            task.copying = True
        else:
            task.sources = [] if task.copying else task.sources[1:]
            task.copying = False

    # --- Serving other nodes ------------------------------------------------------------------------------------------

    def on_asked(self, from_node: NodeId, payload: bytes, respond: Respond) -> None:
        """Answers a `KIND_RANKING`. Raises: `struct.error`."""
        replica_id, namespace, anew = _QUESTION.unpack(payload)
        replica = self._registry.replicas.get(replica_id)
        ranking = (
            None
            if replica is None or replica.machine is None
            else replica.machine.table.eviction_policies.get(namespace)
        )
        respond(self._next_page(from_node, ranking, anew=anew) if ranking is not None and ranking.complete else b"")

    def _next_page(self, node: NodeId, ranking: EvictionPolicy, *, anew: bool) -> bytes:
        begun = self._exports.pop((node, ranking), None)
        if begun is None and not anew:
            return b""
        walk = ranking.queues.walk() if anew or begun is None else begun[0]
        keys = list(islice(walk, STEP_KEYS))
        if not keys:
            return b""
        self._exports[node, ranking] = walk, self._env.clock.monotonic_ns()
        return _MORE + encode_keys(keys) + bytes([ranking.score(key) for key in keys])


def _add_received(task: WarmupTask) -> None:
    """Adds a batch of the keys received from another replica to the eviction order, skipping those that are not stored
    here or have a lease. Raises: `Corruption`, `StateLost`.
    """
    ranking, size = task.ranking, 0
    while task.received and size < STEP_BYTES:
        key, merit = task.received.popleft()
        entry = task.table.stored(key, task.namespace)
        if entry is not None and not entry.lease:
            size += len(entry.value)
            ranking.add_copied(key, merit)


def _add_stored(task: WarmupTask) -> None:
    """Adds the next batch of stored records to the eviction order, and marks the order complete after the last one.
    Raises: `Corruption`, `StateLost`.
    """
    ranking, namespace, size = task.ranking, task.namespace, 0
    if ranking.queues.count < task.table.namespaces.usage(namespace).keys:
        records = task.table.records.scan(data_prefix(namespace) + task.next_key, data_prefix(namespace + 1))
        for count, (record_key, record) in enumerate(records):
            entry = decode_record(record_key, record)
            if count == STEP_KEYS or size >= STEP_BYTES:
                task.next_key = entry.key
                return
            size += len(record)
            if not entry.lease:
                ranking.add_found(entry.key, max(0, task.revision - entry.mod_revision))
    ranking.complete = True
