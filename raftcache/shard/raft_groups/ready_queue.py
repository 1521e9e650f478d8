"""Which replicas have something to do, and when: what the engine's next turn is made of.

    touch ──► now          in the next round of this turn, or in the next turn
              after_sync   when the sync that is in flight has ended
              next_turn    in the next turn, after the loop has done I/O

Whoever gives a replica work touches it here; nobody needs the engine for that.
"""

from collections.abc import Callable

from raftcache.ids import ReplicaId
from raftcache.shard.env import Scheduler
from raftcache.shard.replica.replica import Replica


class ReadyQueue:
    """See the module. One per node; everything runs on the loop."""

    def __init__(self, scheduler: Scheduler, turn: Callable[[], None]) -> None:
        """`turn` does the work. The scheduler is asked for it once until it runs."""
        self.now: dict[ReplicaId, Replica] = {}
        self.after_sync: dict[ReplicaId, Replica] = {}
        """Leaders that got writes during a sync. Proposed when it ends, all these writes share the next sync, on every node."""
        self.next_turn: dict[ReplicaId, Replica] = {}
        """Replicas with more to apply, or to read, than one turn does."""
        self._scheduler = scheduler
        self._turn = turn
        self._turn_scheduled = False

    def add(self, replica: Replica) -> None:
        """The replica has something to do."""
        replica.unquiesce()
        self.now[replica.replica_id] = replica
        self.schedule_turn()

    def schedule_turn(self) -> None:
        """A turn is wanted."""
        if not self._turn_scheduled:
            self._turn_scheduled = True
            self._scheduler.call_soon(self._turn)

    def on_turn_started(self) -> None:
        """From now on another turn may be wanted."""
        self._turn_scheduled = False

    def remove(self, replica_id: ReplicaId) -> None:
        """The replica is gone, or another object has taken its place."""
        for waiting in (self.now, self.after_sync, self.next_turn):
            waiting.pop(replica_id, None)
