"""The requests that wait in the router for their shard to have a leader. `router` explains their order and retries."""

from raftcache.errors import Unavailable
from raftcache.model.ids import ShardId
from raftcache.shard.raft_groups.ready_queue import ReadyQueue
from raftcache.shard.replica.pending_requests import PendingRequests
from raftcache.shard.request import Request


class ParkedRequests:
    """Keeps each shard's parked requests in order, and knows which shards are due for a retry before the next tick."""

    def __init__(self, pending: PendingRequests, ready_queue: ReadyQueue) -> None:
        self.by_shard: dict[ShardId, list[Request]] = {}
        """The parked requests, by the shard at which they were tried last. The router takes them out to retry them."""
        self.due: set[ShardId] = set()
        """The shards whose parked requests the next turn retries, because there is news of their leader."""
        self._tried: set[ShardId] = set()
        """The shards whose parked requests `retry_soon` has retried since the last tick. Each gets only one such retry
        per tick, or else nodes with wrong leader hints could retry in a busy loop.
        """
        self._pending = pending
        self._ready_queue = ready_queue

    def has(self, shard: ShardId) -> bool:
        """Returns whether requests of `shard` are parked, so that new ones must wait behind them."""
        return bool(self.by_shard.get(shard))

    def add(self, shard: ShardId, waiting: list[Request], now_ns: int) -> None:
        """Keeps requests, in order, until the shard has a leader. Those that have waited too long are refused."""
        parked = self.by_shard.setdefault(shard, [])
        for request in waiting:
            if request.retry_until_ns > now_ns:
                parked.append(request)
            else:
                self._pending.refuse(request, _no_leader_error(shard), shard)

    def add_first(self, shard: ShardId, released: list[Request]) -> None:
        """Parks the requests that a replica has given back. They go first, because the parked ones arrived later."""
        self.by_shard[shard] = released + self.by_shard.get(shard, [])
        self.retry_soon(shard)

    def add_refused(self, shard: ShardId, request: Request) -> None:
        """Parks a request that `shard` has refused, behind all others."""
        self.by_shard.setdefault(shard, []).append(request)
        self.retry_soon(shard)

    def retry_soon(self, shard: ShardId) -> None:
        """Schedules a retry of the shard's parked requests after news of its leader, at most once between two ticks."""
        if shard not in self._tried and self.has(shard):
            self._tried.add(shard)
            self.due.add(shard)
            self._ready_queue.schedule_turn()

    def retry_all_soon(self) -> None:
        """Schedules a retry of all parked requests, because slots have got other owners."""
        self.due.update(self.by_shard)
        self._ready_queue.schedule_turn()

    def take_due(self) -> list[ShardId]:
        """Returns the shards that are `due`, in ascending order, and forgets them."""
        due, self.due = sorted(self.due), set()
        return due

    def tick(self) -> None:
        """Allows each shard another retry by `retry_soon`."""
        self._tried.clear()


def _no_leader_error(shard: ShardId) -> Unavailable:
    """Returns the error for a request that found no leader in time. A negative `shard` means a slot without an owner."""
    if shard < 0:
        return Unavailable("no shard owns this slot, according to this node's newest cluster metadata")
    return Unavailable(
        f"shard {shard} has no reachable leader: a majority of its voters must be up and connected "
        "(`raftcache status` shows which are not)",
        metadata={"shard": str(shard)},
    )
