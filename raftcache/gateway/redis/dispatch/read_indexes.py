"""Gets the read indexes at which Redis reads run on this node's replicas (Raft thesis §6.4).

All reads of a shard and database that arrive in one event-loop iteration share one request. A read never joins a request
that has already been submitted, because a write may have been acknowledged between that request and the read's arrival.
"""

from raftcache.errors import RaftCacheError
from raftcache.gateway.redis.dispatch.attempts import Attempt, AttemptTracker
from raftcache.gateway.redis.dispatch.senders import error_in
from raftcache.gateway.redis.state.env import RedisEnv
from raftcache.model.ids import ShardId, Slot
from raftcache.shard.request import Consistency, ReadIndex, Reply, Request
from raftcache.statemachine.operations import CheckUnchanged, CheckUnchangedResult


class WaitingRead:
    """A read, or several, that waits for a read index. It is a base class and not a `Protocol`, because compiled code
    calls the methods of a class directly.
    """

    def on_read_index(self, read_index: ReadIndex) -> None:
        """Receives the read index. The leader may have sent it, so this node's replica need not have applied it."""
        raise NotImplementedError

    def on_failed(self, error: RaftCacheError) -> None:
        raise NotImplementedError


class ReadGroup:
    """The reads of one shard and namespace that share the request for a read index."""

    def __init__(self, read_index: ReadIndex, namespace: int, slot: Slot, consistency: Consistency) -> None:
        self.read_index = read_index
        """It is unconfirmed until the request has its reply."""
        self.reads: list[WaitingRead] = []
        self.keys: list[bytes] = []
        """The keys of the reads, for the statistics of load and hot keys."""
        check = CheckUnchanged([], namespace, self.keys)
        self.request = Request(None, check, slot, 0, read_index.shard, None, consistency)
        self.request.namespaces_epoch = read_index.namespaces_epoch

    def add(self, read: WaitingRead, deadline_ns: int) -> None:
        """Adds a read. The request fails for all reads at the earliest of their deadlines."""
        self.request.deadline_ns = min(self.request.deadline_ns, deadline_ns) if self.reads else deadline_ns
        self.reads.append(read)


class ReadIndexes:
    """Requests read indexes for the reads of all Redis connections of a node."""

    def __init__(self, env: RedisEnv, attempts: AttemptTracker) -> None:
        self._env = env
        self._attempts = attempts
        self._groups: dict[tuple[int, int, bool], ReadGroup] = {}
        """The groups that have not been submitted, by shard, namespace and whether their reads are stale."""

    def group(self, shard: ShardId, namespace: int, slot: Slot, consistency: Consistency) -> ReadGroup | None:
        """Returns the group that a new read must join, or None if this node has no replica that can serve it.

        `namespace` must have been looked up in this node's current list of namespaces. Raises: `Unavailable` outside a
        cluster.
        """
        name = shard, namespace, consistency is Consistency.STALE
        group = self._groups.get(name)
        if group is None:
            read_index = self._env.node.require_engine().router.begin_read(shard, consistency)
            if read_index is None:
                return None
            group = self._groups[name] = ReadGroup(read_index, namespace, slot, consistency)
        return group

    def submit(self) -> None:
        """Requests the read indexes for the groups that have formed since the last call."""
        if not self._groups:
            return
        requests: list[Request] = []
        for group in self._groups.values():
            if group.reads:
                attempt = self._attempts.begin(group, group.read_index.shard)
                group.request.token, attempt.request = attempt, group.request
                requests.append(group.request)
        self._groups.clear()
        self._env.gateway.node.submit(requests, self)

    def deliver(self, replies: list[Reply]) -> None:
        for reply in replies:
            attempt: Attempt = reply.token
            group = attempt.owner
            assert isinstance(group, ReadGroup), f"{type(group).__name__} is not a group of reads"
            self._attempts.end(attempt)
            group.request.token = None  # The cycle would be left to the garbage collector.
            if isinstance(reply.result, CheckUnchangedResult):
                group.read_index.confirm(reply.index, group.request.shard_time_ms)
                for read in group.reads:
                    read.on_read_index(group.read_index)
            else:
                for read in group.reads:
                    read.on_failed(error_in(reply))
        self._env.schedule()
