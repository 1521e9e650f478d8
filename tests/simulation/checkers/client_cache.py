"""The invariants of the client cache. A *hit* is a read that a client answers from its own memory.

cache: stale hit        a hit differs from the newest version of its key that any replica has applied
cache: expired hit      a hit found a key whose expiry the log, the newest leader or a possible successor has reached
cache: early absence    a hit found no key, although the log has not reached its expiry
cache: sliding TTL      a hit found a key whose sliding TTL a read had to renew
cache: namespace        a hit came from a namespace that its shard has dropped
cache: long wait        one leader held a write back for longer than a delegation and `SLACK_TICKS`
cache: previous stream  a node kept the copies of a stream after the client had replaced it

The first is stricter than linearizability, which would allow the old value until somebody has seen the new one.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING

from raftcache.client.model.results import Entry
from raftcache.clock import NS_PER_MS
from raftcache.model.ids import CATALOG_SHARD, Index, ReplicaId, Revision, ShardId
from raftcache.shard.client_cache.recall_gate import RecallGate
from raftcache.shard.request import Request
from raftcache.statemachine.machine import StateMachine
from raftcache.statemachine.model.collection_records import field_times_of_root
from raftcache.statemachine.model.lease_records import LEASES, key_of
from raftcache.statemachine.model.ttl import RENEW_BELOW_PERCENT
from raftcache.statemachine.operations import GetResult, KeyEntry, Operation
from raftcache.statemachine.tables.changes import ChangeList

if TYPE_CHECKING:
    from tests.simulation.world.nodes import SimulatedNode
    from tests.simulation.world.world import World

SLACK_TICKS = 3
"""What a write may wait beyond a delegation: the tick in which it began, the one that ends the delegation, and one for
a late event loop. Waits are counted in the leader's ticks, so that its own pauses do not count.
"""
SLIDING_SLACK_MS = 250
"""How far a new leader with a faster clock may be ahead of the one that granted the copy of a key with a sliding TTL."""


class ClientCacheChecker:
    """Knows the newest applied version of every key, and checks the hits of caching clients and the waits of writers."""

    def __init__(self, world: World) -> None:
        self.on_changed: list[Callable[[str, bytes], None]] = []
        """Called with the namespace's name and the key, right after the event in which a change was first applied."""
        self.ticks: Counter[SimulatedNode] = Counter()
        self.namespaces: dict[ShardId, dict[str, int]] = {}
        """The number of each namespace by its name, in the newest state of each shard that has opened."""
        self._world = world
        self._followed: dict[ReplicaId, StateMachine] = {}
        self._stamps: dict[ShardId, tuple[int, ...]] = {}
        self._revisions: dict[ShardId, Revision] = {}
        self._newest: dict[tuple[int, bytes], tuple[tuple[int, ...], KeyEntry | None]] = {}
        """For each namespace and key, the shard, index and revision of its last change, and the entry after that."""
        self._waited_ticks: Counter[tuple[RecallGate, Request]] = Counter()

    def look(self, node: SimulatedNode) -> None:
        """Notes what the node's replicas have applied. Call it after each event of the node."""
        for replica in node.engine.replicas.values() if node.engine is not None and not node.impostor else ():
            machine, shard = replica.machine, replica.shard
            if machine is None or shard == CATALOG_SHARD:
                continue
            if self._followed.get(replica.replica_id) is not machine:
                self._followed[replica.replica_id] = machine
                machine.subscribe(partial(self._on_changes, machine))
            if machine.table.is_filling:
                continue
            self._revisions[shard] = max(self._revisions.get(shard, 0), machine.revision)
            allocation = machine.namespaces.allocation
            if shard not in self._stamps or allocation.stamp > self._stamps[shard]:
                self._stamps[shard] = allocation.stamp
                self.namespaces[shard] = {each.namespace.name: each.namespace.number for each in allocation.shares}

    def _on_changes(self, machine: StateMachine, index: Index, changes: ChangeList) -> None:
        for change in () if machine.table.is_filling else changes:
            # The children of a split have higher numbers than their parent.
            position, name = (machine.shard, index, change.revision), (change.namespace, change.key)
            known, _ = self._newest.get(name, ((), None))
            if position >= known:
                self._newest[name] = position, change.after()
            if position > known and (share := machine.namespaces.shares.get(change.namespace)):
                for callback in self.on_changed:
                    self._world.after(0, partial(callback, share.namespace.name, change.key))

    def shard_of(self, key: bytes) -> ShardId:
        """Returns the last shard that has opened with the slot of `key`."""
        shards = self._world.shards_of(key)
        return next((shard for shard in reversed(shards) if shard in self.namespaces), shards[0])

    def on_hit(self, namespace: str, key: bytes, found: Entry | None) -> GetResult:
        """Checks what a client has just read from its cache. Returns it as the result of a `Get` at the shard's newest
        revision, for the checks of other workloads.
        """
        world, shard = self._world, self.shard_of(key)
        world.checker.count("cache hits")
        number, logged_ms = self.namespaces[shard].get(namespace), world.checker.clocks_ms[shard]
        _, newest = self._newest.get((number, key), ((), None))
        problem = ""
        if number is None:
            problem = "namespace"
        elif found is None:
            if newest is not None and not self._is_expired(newest, logged_ms):
                problem = "early absence" if self._is_expired(newest, self._time_ms(shard)) else "stale hit"
        elif newest is None or (newest.mod_revision, newest.value) != (found.revision, found.value):
            problem = "stale hit"
        elif newest.expiry_ms:
            world.checker.count(f"cache hits with a {'sliding' if newest.sliding_ms else 'fixed'} TTL")
            left_ms = newest.expiry_ms - self._time_ms(shard)
            if left_ms <= 0 or newest.expiry_ms <= self._successor_time_ms(shard):
                problem = "expired hit"
            elif left_ms + SLIDING_SLACK_MS < newest.sliding_ms * RENEW_BELOW_PERCENT // 100:
                problem = "sliding TTL"
        if problem:
            truth = f"shard {shard} has {newest} at the time {self._time_ms(shard)}"
            world.fail(f"cache: {problem}", f"{key!r} of {namespace!r} is read as {found}, and {truth}")
        return GetResult(revision=self._revisions[shard], entry=None if found is None else newest)

    def _is_expired(self, entry: KeyEntry, time_ms: int) -> bool:
        """Returns whether a stored key's TTL, its lease or all its fields have run out at the shard time `time_ms`."""
        if entry.root and (times := field_times_of_root(entry.root)) and times.last_ms:
            if times.shard_time_of(times.last_ms) <= time_ms:
                return True
        _, lease = self._newest.get((LEASES, key_of(entry.lease)), ((), None))
        return any(each is not None and 0 < each.expiry_ms <= time_ms for each in (entry, lease))

    def _time_ms(self, shard: ShardId) -> int:
        """Returns the shard time of the newest leader if that runs, and at least the time that the log has reached."""
        checker = self._world.checker
        term = max(checker.log(shard).leaders)
        estimates_ms = [
            replica.clock.now_ms(node.clock.monotonic_ns())
            for node, replica in self._world.leaders_of(shard)
            if replica.raft.term == term and replica.is_clock_synced
        ]
        return max([checker.clocks_ms[shard], *estimates_ms])

    def _successor_time_ms(self, shard: ShardId) -> int:
        """Returns the highest shard time among the replicas that know of every commit. A new leader may go on from it."""
        estimates_ms = [
            replica.clock.now_ms(node.clock.monotonic_ns())
            for node in self._world.nodes.values()
            if node.engine is not None and (replica := node.engine.local(shard)) is not None
            if replica.raft.log.commit >= self._world.checker.log(shard).top
        ]
        return max(estimates_ms, default=0)

    def on_hello(self, node: SimulatedNode, *, token: bytes, previous_token: bytes) -> None:
        """Checks that a node which has accepted the stream `token` has freed the copies of the one before."""
        clients = node.engine.caching.client_caches.clients
        if token in clients and previous_token in clients and clients[previous_token].delegations:
            self._world.fail(
                "cache: previous stream", f"node {node.node} keeps {clients[previous_token].usage.copies} copies"
            )

    def on_tick(self, node: SimulatedNode) -> None:
        """Counts a tick for each write that the node's leaders hold back for caching clients."""
        self.ticks[node] += 1
        for leader in node.engine.caching.client_caches.leaders.values():
            # While resumed writes are queued, the others wait for the log, and not for clients.
            for request in leader.gate._waiting if leader.is_current and not leader.gate._resumed else ():
                self._waited_ticks[leader.gate, request] += 1
                self.check_wait(request.operation, self._waited_ticks[leader.gate, request])

    def check_wait(self, operation: Operation, ticks: int) -> None:
        """Checks that one leader may hold a write back for so many of its ticks."""
        world = self._world
        if (ticks - SLACK_TICKS) * world.settings.raft.tick_ns > world.plan.delegation_ms * NS_PER_MS:
            world.fail("cache: long wait", f"{operation} has waited for {ticks} ticks")

    def leftovers(self) -> list[str]:
        """Returns what the nodes still keep for caching clients. It must become empty after the last one has gone."""
        left = []
        for node in self._world.nodes.values():
            if node.engine is not None:
                hub = node.engine.caching.client_caches
                counts = {
                    name: getattr(hub.totals, name)
                    for name in ("copies", "fetches", "cooldowns", "unsent_bytes", "clients")
                }
                counts |= {"streams": len(hub.clients), "leaders": len(hub.leaders)}
                if any(counts.values()):
                    left.append(f"the client cache of node {node.node} still counts {counts}")
        return left
