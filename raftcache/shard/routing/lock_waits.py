"""Requests that wait for a lock to pass on. They wait at the node that took them, and cost the leader nothing meanwhile.

This node's replica only says *when* to ask. The answer is an ordinary linearizable read, so a replica that lags, is cut off or is
replaced delays it by `WAIT_MS_MAX` at most, and never makes it wrong. A release wakes the next waiter, and no other.
"""

from dataclasses import dataclass
from typing import Final

from raftcache.ids import ShardId
from raftcache.shard.raft_groups.ready_queue import ReadyQueue
from raftcache.shard.raft_groups.registry import ReplicaRegistry
from raftcache.shard.replica.replica import Replica
from raftcache.shard.request import Request
from raftcache.shard.settings import MS
from raftcache.statemachine.machine import StateMachine
from raftcache.statemachine.model.results import LockResult
from raftcache.statemachine.model.slots import slot_of
from raftcache.statemachine.operations import ObserveLock
from raftcache.statemachine.tables.leases import token_of

WAIT_MS_MAX: Final = 1000
"""Callers ask again. About an election timeout: silence for longer would hide a node that is cut off."""


@dataclass(slots=True)
class LockWaiter:
    """One request."""

    request: Request
    observe: ObserveLock
    until_ns: int

    def is_over(self, holder: int, revision: int) -> bool:
        """Whether the wait is over, by a state that has this holder at this revision."""
        lease, known = self.observe.lease, self.observe.known_token
        if lease:
            return revision >= token_of(lease) and not 0 < holder < lease
        return revision >= known and token_of(holder) != known


class LockWaits:
    """See the module. One per node. `PendingRequests` bounds their number."""

    def __init__(self, registry: ReplicaRegistry, ready_queue: ReadyQueue) -> None:
        self._registry = registry
        self._ready_queue = ready_queue
        self._waiters: dict[bytes, list[LockWaiter]] = {}
        """By the name of the lock."""
        self.unchecked: dict[ShardId, dict[bytes, None]] = {}
        """The names at which `check` is to look."""
        self.finished: list[Request] = []
        """The router takes these to the leader."""

    def __len__(self) -> int:
        return sum(map(len, self._waiters.values()))

    def add(self, request: Request, observe: ObserveLock, now_ns: int) -> None:
        """Without a replica on this node it waits for the next tick. Half of the time to its deadline is left for the read."""
        waiting = LockWaiter(request, observe, now_ns)
        self._waiters.setdefault(observe.name, []).append(waiting)
        replica = self._registry.local(self._registry.owner(request.slot))
        if replica is not None and replica.machine is not None:
            waiting.until_ns += min(min(observe.wait_ms, WAIT_MS_MAX) * MS, (request.deadline_ns - now_ns) // 2)
            self.unchecked.setdefault(replica.shard, {})[observe.name] = None
            self._ready_queue.add(replica)

    def on_applied(self, replica: Replica) -> None:
        """The replica has applied entries. Raises: as `check`."""
        machine = replica.machine
        if machine is not None and machine.changed_locks:
            self.unchecked.setdefault(replica.shard, {}).update(
                {name: None for name in machine.changed_locks if name in self._waiters}
            )
            machine.changed_locks.clear()
            self.check(machine)
            if replica.is_leader:
                # Waiters at followers would else hear of it with the next heartbeat.
                replica.raft.push_commit()
                self._ready_queue.add(replica)

    def check(self, machine: StateMachine) -> None:
        """Ends the waits for which this state has news. Raises: `Corruption`, `StateLost`."""
        for name in self.unchecked.pop(machine.shard, {}):
            found = machine.read(ObserveLock(name), slot_of(name))
            if isinstance(found, LockResult):
                for waiting in self._waiters.get(name, []):
                    if waiting.is_over(found.holder, found.revision):
                        waiting.until_ns = 0
                self._finish_due(name, 0)

    def tick(self, now_ns: int) -> None:
        """Ends the waits whose time is over."""
        for name in list(self._waiters):
            self._finish_due(name, now_ns)

    def _finish_due(self, name: bytes, through_ns: int) -> None:
        for waiting in self._waiters.pop(name, []):
            if waiting.until_ns > through_ns:
                self._waiters.setdefault(name, []).append(waiting)
            else:
                self.finished.append(waiting.request)
                self._ready_queue.schedule_turn()
