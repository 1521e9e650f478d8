"""The queue of replicas that have work to do. The engine steps them in its next *turn* (one callback of the event
loop).

    add ──► now          stepped in the next round of this turn, or in the next turn
            after_sync   stepped when the fdatasync that is in flight has ended
            parked       stepped when the pages that are being read have arrived
            next_turn    stepped in the next turn, after the event loop has done I/O

A component that gives a replica work adds it here, and so needs no reference to the engine.
"""

from collections.abc import Callable

from raftcache.model.ids import ReplicaId
from raftcache.shard.env import Scheduler
from raftcache.shard.replica.replica import Replica


class ReadyQueue:
    """The replicas on this node that have Raft work or requests to process."""

    def __init__(self, scheduler: Scheduler, turn: Callable[[], None]) -> None:
        """The queue schedules `turn` on the event loop, at most one call at a time."""
        self.now: dict[ReplicaId, Replica] = {}
        """The replicas to step as soon as possible."""
        self.after_sync: dict[ReplicaId, Replica] = {}
        """Leaders that got writes during an fdatasync. They propose when it ends, so that all those writes share the
        next sync on every node.
        """
        self.parked: dict[ReplicaId, Replica] = {}
        """The replicas that apply nothing until the disk has read pages. They are still stepped for other work."""
        self.next_turn: dict[ReplicaId, Replica] = {}
        """The replicas that have more to apply or read than one turn allows."""
        self._scheduler = scheduler
        self._turn = turn
        self._turn_scheduled = False

    def add(self, replica: Replica) -> None:
        """Unquiesces and queues a replica, and schedules a turn."""
        replica.unquiesce()
        self.now[replica.replica_id] = replica
        self.schedule_turn()

    def schedule_turn(self) -> None:
        """Schedules a turn of the engine, unless one is scheduled already."""
        if not self._turn_scheduled:
            self._turn_scheduled = True
            self._scheduler.call_soon(self._turn)

    def on_turn_started(self) -> None:
        """Notes that the scheduled turn has started, so that work that arrives from now on schedules another."""
        self._turn_scheduled = False

    def remove(self, replica_id: ReplicaId) -> None:
        """Removes a replica from all queues, because it was destroyed or a new object replaces it."""
        for waiting in (self.now, self.after_sync, self.parked, self.next_turn):
            waiting.pop(replica_id, None)
