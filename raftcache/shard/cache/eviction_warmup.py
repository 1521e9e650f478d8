"""Every replica has a `EvictionPolicy` for each namespace that evicts by use, so a new leader goes on where the old one stood.

A new ranking lacks the keys that are there already: after a restart, after a snapshot, or when a policy is switched on. It learns them:

    1. from a replica whose ranking is complete      order and frequencies, the next victims first
    2. from the records                              whatever is left, by the time of its last write

Rules of this file:
- a ranking begins when its replica has caught up. Old entries that are applied again would pass for recent use;
- a node takes one step of about a millisecond at a time, with I/O in between, and its rankings take turns;
- another replica's word decides the order only: each key is looked up here.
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
STEP_BYTES: Final = 2 << 20
"""Of the records that one step reads."""
EXPORT_IDLE_NS: Final = 30_000 * MS
"""A copy that nobody has continued for so long is given up."""

_POLICY_CLASSES: Final[dict[Eviction, type[EvictionPolicy]]] = {
    Eviction.LRU: EvictionPolicy,
    Eviction.LFU: TinyLfuPolicy,
}
_QUESTION = Struct(">QI?")
"""The receiver's replica, a namespace, and whether to begin anew. The answer: `_MORE`, keys, and a merit for each; or nothing."""
_MORE: Final = b"\1"


@dataclass(slots=True)
class WarmupTask:
    """Of one ranking that is not complete."""

    replica: Replica
    table: KeyTable
    namespace: int
    ranking: EvictionPolicy
    revision: int
    """The shard's when it began."""
    sources: list[tuple[ReplicaId, NodeId]]
    """Who is still to be asked; the first one now."""
    received: deque[tuple[bytes, int]]
    """Keys and their merits, still to be looked up."""
    copying: bool = False
    """Whether the first source has answered with keys."""
    next_key: bytes = b""
    """Of the records."""


class EvictionWarmup:
    """See the module. One per node; everything runs on the loop."""

    def __init__(
        self, env: Env, registry: ReplicaRegistry, lifecycle: ReplicaLifecycle, learned: Callable[[Replica], None]
    ) -> None:
        """`learned` is told when a replica knows more victims."""
        self._env = env
        self._registry = registry
        self._lifecycle = lifecycle
        self._on_progress = learned
        self._tasks: deque[WarmupTask] = deque()
        """Invariant: if there are any, one step or one question is under way for the first."""
        self._exports: dict[tuple[NodeId, EvictionPolicy], tuple[Iterator[bytes], int]] = {}
        """Copies that other nodes take, and when each was last continued."""

    def tick(self) -> None:
        """Forgets copies that were given up."""
        if self._exports:
            since_ns = self._env.clock.monotonic_ns() - EXPORT_IDLE_NS
            self._exports = {name: walk for name, walk in self._exports.items() if walk[1] > since_ns}

    def close(self) -> None:
        """Ends the steps."""
        self._tasks.clear()

    def sync_policies(self, replica: Replica, table: KeyTable) -> None:
        """Gives the replica the rankings that its namespaces ask for, in the sizes of their shares."""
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

    # --- Learning -----------------------------------------------------------------------------------------------------

    def _begin(self, replica: Replica, table: KeyTable, namespace: int) -> None:
        ranking = table.eviction_policies[namespace]
        ranking.complete = not table.namespaces.usage(namespace).keys
        if not ranking.complete:
            sources = sorted(peers_of(replica, self._registry), key=lambda peer: peer[0] != replica.raft.leader)
            self._tasks.append(WarmupTask(replica, table, namespace, ranking, table.revision, sources, deque()))
            if len(self._tasks) == 1:
                self._env.scheduler.call_soon(self._step)

    def _is_wanted(self, task: WarmupTask) -> bool:
        replica, table = task.replica, task.table
        if replica.stopped or replica.machine is None or self._registry.replicas.get(replica.replica_id) is not replica:
            return False
        return replica.machine.table is table and table.eviction_policies.get(task.namespace) is task.ranking

    def _step(self) -> None:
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
            # All rankings wait for each timeout, so none asks this node again.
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

    # --- Teaching -----------------------------------------------------------------------------------------------------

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
    """One step. Raises: `Corruption`, `StateLost`."""
    ranking, size = task.ranking, 0
    while task.received and size < STEP_BYTES:
        key, merit = task.received.popleft()
        entry = task.table.stored(key, task.namespace)
        if entry is not None and not entry.lease:
            size += len(entry.value)
            ranking.add_copied(key, merit)


def _add_stored(task: WarmupTask) -> None:
    """One step. Raises: `Corruption`, `StateLost`."""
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
