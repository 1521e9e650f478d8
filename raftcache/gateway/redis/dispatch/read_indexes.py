"""Gets the read indexes at which Redis reads run on this node's replicas (Raft thesis §6.4).

All reads of a shard and database that arrive in one event-loop iteration share one request. A read never joins a request
that has already been submitted, because a write may have been acknowledged between that request and the read's arrival.
A leader that holds a lease needs no request, and checks the lease once for all those reads.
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

    def __init__(self, read_index: ReadIndex, namespace: int, slot: Slot) -> None:
        self.read_index = read_index
        """It is unconfirmed until the lease has been checked, or the request has its reply."""
        self.reads: list[WaitingRead] = []
        self.keys: list[bytes] = []
        """The keys of the reads, for the statistics of load and hot keys."""
        self.check = CheckUnchanged([], namespace, self.keys)
        """The operation that gets the read index. It compares nothing, and shares the list `keys`."""
        self._slot = slot
        self._deadline_ns = 0

    def add(self, read: WaitingRead, deadline_ns: int) -> None:
        """Adds a read. The request fails for all reads at the earliest of their deadlines."""
        self._deadline_ns = min(self._deadline_ns, deadline_ns) if self.reads else deadline_ns
        self.reads.append(read)

    def build_request(self, attempt: Attempt) -> Request:
        consistency = Consistency.STALE if self.read_index.allows_stale else Consistency.LINEARIZABLE
        request = Request(attempt, self.check, self._slot, self._deadline_ns, self.read_index.shard, None, consistency)
        request.namespaces_epoch = self.read_index.namespaces_epoch
        return request

    def on_confirmed(self) -> None:
        for read in self.reads:
            read.on_read_index(self.read_index)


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
            group = self._groups[name] = ReadGroup(read_index, namespace, slot)
        return group

    def has_new_groups(self) -> bool:
        """Returns whether `submit` has anything to do."""
        return bool(self._groups)

    def confirm_by_lease(self) -> bool:
        """Confirms the new groups of the shards whose lease this node holds. Returns whether it has confirmed any."""
        engine, sampler = self._env.node.engine, self._env.gateway.key_sampler
        if not self._groups or engine is None or not engine.metadata.settings.read_leases:
            return False
        groups, self._groups = self._groups, {}
        for name, group in groups.items():
            if group.read_index.allows_stale or not engine.router.confirm_by_lease(group.read_index, group.check):
                self._groups[name] = group
                continue
            if sampler is not None:
                sampler.observe(group.check)
            group.on_confirmed()
        return len(self._groups) < len(groups)

    def submit(self) -> None:
        """Gets the read indexes for the groups that have formed since the last call."""
        if self.confirm_by_lease():
            self._env.schedule()
        if not self._groups:
            return
        requests: list[Request] = []
        for group in self._groups.values():
            attempt = self._attempts.begin(group, group.read_index.shard)
            request = attempt.request = group.build_request(attempt)
            requests.append(request)
        self._groups.clear()
        self._env.gateway.node.submit(requests, self)

    def deliver(self, replies: list[Reply]) -> None:
        for reply in replies:
            attempt: Attempt = reply.token
            group, request = attempt.owner, attempt.request
            assert isinstance(group, ReadGroup), f"{type(group).__name__} is not a group of reads"
            assert request is not None, "the request has had a reply already"
            self._attempts.end(attempt)
            request.token = None  # The cycle would be left to the garbage collector.
            if isinstance(reply.result, CheckUnchangedResult):
                group.read_index.confirm(reply.index, request.shard_time_ms)
                group.on_confirmed()
            else:
                for read in group.reads:
                    read.on_failed(error_in(reply))
        self._env.schedule()
