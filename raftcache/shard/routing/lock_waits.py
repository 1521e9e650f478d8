"""Long polls for a lock: `ObserveLock` requests that wait until the lock changes its holder. They wait on the node that
received them, and cost the leader nothing meanwhile.

This node's replica only decides *when* a wait ends. The reply then comes from an ordinary linearizable read. So a
replica that lags, is cut off or is replaced delays the reply by at most `WAIT_MS_MAX`, and never makes it wrong.
Releasing a lock wakes the next waiter and no other. A split ends the waits of its shard, whose callers then wait at the
new shards.

Waiting at the leader would be simpler. But forwarded requests are answered in batches, so one that waits would delay
its whole batch.
"""

from dataclasses import dataclass
from typing import Final

from raftcache.clock import NS_PER_MS
from raftcache.model.ids import ShardId
from raftcache.shard.raft_groups.ready_queue import ReadyQueue
from raftcache.shard.raft_groups.registry import ReplicaRegistry
from raftcache.shard.replica.replica import Replica
from raftcache.shard.request import Request
from raftcache.statemachine.machine import StateMachine
from raftcache.statemachine.model.lease_records import lock_key, token_of
from raftcache.statemachine.model.results import LockResult
from raftcache.statemachine.model.slots import slot_in
from raftcache.statemachine.operations import ObserveLock

WAIT_MS_MAX: Final = 1000
"""The longest time for which one request waits for a lock; the caller then sends another. It is about an election
timeout, so that the caller soon notices if its node is cut off.
"""


@dataclass(slots=True)
class LockWaiter:
    """One `ObserveLock` request that waits for its lock to change, until `until_ns` at the latest."""

    request: Request
    observe: ObserveLock
    shard: ShardId
    until_ns: int

    def is_over(self, holder: int, revision: int) -> bool:
        """Returns whether the wait is over, given that the lease `holder` (0 for none) holds the lock at `revision`.

        A request that names a lease waits until no older lease holds the lock. Any other request waits until the lock's
        fencing token differs from its `known_token`.
        """
        lease, known = self.observe.lease, self.observe.known_token
        if lease:
            return revision >= token_of(lease) and not 0 < holder < lease
        return revision >= known and token_of(holder) != known


class LockWaits:
    """Holds `ObserveLock` requests until their lock changes or their time is up. `PendingRequests` bounds them."""

    def __init__(self, registry: ReplicaRegistry, ready_queue: ReadyQueue) -> None:
        self._registry = registry
        self._ready_queue = ready_queue
        self._waiters: dict[bytes, list[LockWaiter]] = {}
        """The waiting requests, by the `lock_key` of their lock."""
        self.unchecked: dict[ShardId, dict[bytes, None]] = {}
        """For each shard, the locks that the next `check` must read, because they have changed or have a new waiter."""
        self.finished: list[Request] = []
        """The requests whose wait has ended. The router takes them from here to the leader."""
        registry.owner_subscribers.append(self._on_owners_changed)

    def __len__(self) -> int:
        return sum(map(len, self._waiters.values()))

    def add(self, request: Request, observe: ObserveLock, now_ns: int) -> None:
        """Lets `request` wait for a change of its lock, for at most half of the time to its deadline; the other half is
        left for the read. If this node has no open replica of the shard, the wait ends at the next tick.
        """
        waiting = LockWaiter(request, observe, self._registry.owner(request.slot), now_ns)
        lock = lock_key(observe.namespace, observe.name)
        self._waiters.setdefault(lock, []).append(waiting)
        replica = self._registry.local(waiting.shard)
        if replica is not None and replica.is_open:
            waiting.until_ns += min(min(observe.wait_ms, WAIT_MS_MAX) * NS_PER_MS, (request.deadline_ns - now_ns) // 2)
            self.unchecked.setdefault(replica.shard, {})[lock] = None
            replica.note_reader(now_ns)
            self._ready_queue.add(replica)

    def on_applied(self, replica: Replica) -> None:
        """Checks the locks that the entries just applied by `replica` have changed, and ends the waits that are over.

        Raises: `Corruption` or `StateLost` if the replica's state is damaged or gone.
        """
        machine = replica.machine
        if machine is not None and machine.table.changed_locks:
            self.unchecked.setdefault(replica.shard, {}).update(
                {lock: None for lock in machine.table.changed_locks if lock in self._waiters}
            )
            machine.table.changed_locks.clear()
            self.check(machine)
            if replica.is_leader:
                # Otherwise waiters at followers would learn of the change only with the next heartbeat.
                replica.raft.push_commit()
                self._ready_queue.add(replica)

    def check(self, machine: StateMachine) -> None:
        """Reads the shard's `unchecked` locks from `machine`, and ends the waits that are over.

        Raises: `Corruption` or `StateLost` if the state is damaged or gone.
        """
        for lock in self.unchecked.pop(machine.shard, {}):
            waiters = self._waiters.get(lock)
            if not waiters:
                continue
            name, namespace = waiters[0].observe.name, waiters[0].observe.namespace
            found = machine.read(ObserveLock(name, namespace=namespace), slot_in(namespace, name))
            if isinstance(found, LockResult):
                for waiting in waiters:
                    if waiting.is_over(found.holder, found.revision):
                        waiting.until_ns = 0
                self._finish_due(lock, 0)

    def tick(self, now_ns: int) -> None:
        """Ends the waits whose time is up."""
        for lock in list(self._waiters):
            self._finish_due(lock, now_ns)

    def _on_owners_changed(self) -> None:
        """Ends the waits in the shards that a split has closed, because their replicas see no more changes of locks."""
        owners = self._registry.owners
        self.unchecked = {shard: locks for shard, locks in self.unchecked.items() if shard in owners}
        for lock, waiters in list(self._waiters.items()):
            for waiting in waiters:
                if waiting.shard not in owners:
                    waiting.until_ns = 0
            self._finish_due(lock, 0)

    def _finish_due(self, lock: bytes, through_ns: int) -> None:
        """Moves the waiters of `lock` whose time limit is at most `through_ns` to `finished`."""
        for waiting in self._waiters.pop(lock, []):
            if waiting.until_ns > through_ns:
                self._waiters.setdefault(lock, []).append(waiting)
            else:
                self.finished.append(waiting.request)
                self._ready_queue.schedule_turn()
