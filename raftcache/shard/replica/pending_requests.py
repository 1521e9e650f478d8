"""Tracks every request that this node has accepted until it has its one reply.

    gateway ──submit──► Router ──add──► PendingRequests ──reply, flush──► one list of replies per sink

A request may end without a result because of its deadline, a lost leader, a replaced state, a lost connection, a
shutdown or a bug. Its caller then gets:

    for a read                                                a definite error: it had no effect
    for a write that was only queued                          a definite error
    for a write that was proposed or forwarded                `OutcomeUnknown`: it may still take effect (Raft §8)
    for a write whose index another term's entry has taken    a definite error

Rules of this file:
- a request stays here until it has its reply, wherever else it waits. The queues only keep the order: they skip
  requests that have a reply, and a request that a queue loses still times out at its deadline;
- a definite error that the shard's next leader might not repeat does not reach the caller yet. The router first retries
  the request at that leader.

Invariant: `len(pending)` and `bytes` count exactly the requests that were added and have no reply.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from raftcache.errors import DeadlineExpired, NotLeader, OutcomeUnknown, RaftCacheError, Unavailable, WrongShard
from raftcache.flow_control.shares import NO_OWNER, Resource, Share
from raftcache.model.ids import NO_REPLICA, Index, ReplicaId, ShardId
from raftcache.shard.env import Env
from raftcache.shard.request import Consistency, Reply, ReplySink, Request
from raftcache.statemachine.operations import Result

NO_SHARD: Final = ShardId(-1)
NO_INDEX: Final = Index(0)


@dataclass(slots=True)
class ReadCounts:
    """How many reads the replicas of this node have served since it started, and how. The counts feed metrics."""

    by_leader: int = 0
    """Linearizable reads that a leader has served, including those that other nodes forwarded."""
    by_follower: int = 0
    """Linearizable reads that a follower or learner has served."""
    stale: int = 0
    """Stale reads, served by a replica of any role."""
    redirected: int = 0
    """Reads that a replica has accepted and then passed on to the leader."""


class PendingRequests:
    """All requests on this node that wait for their one reply. It is used only on the event loop."""

    def __init__(self, env: Env, schedule_turn: Callable[[], None]) -> None:
        """`schedule_turn` must make the engine run again soon, to deliver queued replies and make retries."""
        self._clock = env.clock
        self._observer = env.observer
        self._schedule_turn = schedule_turn
        self._sinks: dict[Request, ReplySink] = {}
        """The waiting requests in the order of their arrival, each with the sink that gets its reply."""
        self._outbox: dict[ReplySink, list[Reply]] = {}
        self.to_retry: list[tuple[ShardId, Request]] = []
        """Requests that were refused and that the router is to retry, each with the shard that refused it."""
        self.redirected: list[Request] = []
        """Reads that a replica on this node could not serve, and that the router is to take to the leader at once."""
        self.read_counts = ReadCounts()
        self.count = Resource()
        self.bytes = Resource()
        """The approximate memory that the waiting requests occupy."""
        self._shares: dict[int, tuple[Share, Share]] = {}
        self.closed = False
        """Whether the node is shutting down. New requests are then refused, and none is retried."""

    def __len__(self) -> int:
        return len(self._sinks)

    def add(self, request: Request, sink: ReplySink, owner: int = NO_OWNER) -> tuple[Share, Share]:
        """Registers a request, and returns its `shares`. `sink` gets its reply within a tick of its deadline."""
        assert not request.replied, f"a request is submitted twice: {request}"
        self._sinks[request] = sink
        shares = self._shares.get(owner)
        if shares is None:
            shares = self._shares[owner] = Share(self.count, owner), Share(self.bytes, owner)
        request.shares = shares
        shares[0].add(1)
        shares[1].add(request.cost_bytes)
        return shares

    def at_replica(self, replica: ReplicaId) -> list[Request]:
        """Returns the requests that wait at the given replica of this node, in the order of their arrival."""
        return [request for request in self._sinks if request.replica == replica]

    def by_replica(self) -> dict[ReplicaId, list[Request]]:
        """Returns the result of `at_replica` for all replicas, in one pass."""
        found: dict[ReplicaId, list[Request]] = {}
        for request in self._sinks:
            found.setdefault(request.replica, []).append(request)
        return found

    def is_lone_forwarded_write(self) -> bool:
        """Returns whether the only waiting request is a write that is at another node."""
        request = next(iter(self._sinks)) if len(self._sinks) == 1 else None
        return request is not None and request.started and request.replica == NO_REPLICA and request.operation.writes()

    # --- How a request ends -------------------------------------------------------------------------------------------

    def reply(
        self,
        request: Request,
        result: Result | RaftCacheError,
        shard: ShardId = NO_SHARD,
        index: Index = NO_INDEX,
        age_ms: int = 0,
    ) -> None:
        """Queues the reply to `request` for the next `flush`, unless it has had one already."""
        sink = self._sinks.pop(request, None)
        if sink is None:
            return
        request.replied = True
        assert request.shares is not None, "a request waits, and was not counted"
        request.shares[0].add(-1)
        request.shares[1].add(-request.cost_bytes)
        reply = Reply(request.token, result, shard, index, age_ms)
        replies = self._outbox.get(sink)
        if replies is None:
            self._outbox[sink] = [reply]
        else:
            replies.append(reply)

    def fail(self, request: Request, refusal: RaftCacheError, shard: ShardId = NO_SHARD) -> None:
        """Ends a request without a result. A write that was proposed or forwarded gets `OutcomeUnknown`, because it may
        still take effect. Any other request is refused with `refusal`, and may be retried.
        """
        if request.started and request.operation.writes():
            self.reply(
                request, OutcomeUnknown(f"{refusal.message}; the write was in flight and may still take effect"), shard
            )
        else:
            self.refuse(request, refusal, shard)

    def refuse(self, request: Request, refusal: RaftCacheError, shard: ShardId = NO_SHARD) -> None:
        """Ends an attempt that certainly had no effect. If the shard's next leader may accept the request and there is
        time left, the router retries it; otherwise the caller gets `refusal`.

        `WrongShard` is retried only for a request that is routed by its slot. A caller that has chosen the shard,
        explicitly or through a session, must choose again.
        """
        follows_slot = request.shard is None and request.stamp is None
        if (
            (isinstance(refusal, (NotLeader, Unavailable)) or (isinstance(refusal, WrongShard) and follows_slot))
            and not (request.replied or request.local_only or request.ordered or self.closed)
            and request.retry_until_ns > self._clock.monotonic_ns()
        ):
            _reset_attempt(request)
            self.to_retry.append((shard, request))
            self._schedule_turn()
        else:
            self.reply(request, refusal, shard)

    def redirect(self, read: Request, shard: ShardId) -> None:
        """Passes a read that this node's replica cannot serve to the router, which takes it to the leader as a
        linearizable read. Unlike a refused request, it waits for no retry and holds up no other request. A read that
        must not be forwarded is refused instead.
        """
        if read.local_only:
            self.reply(read, Unavailable(f"shard {shard}: this replica cannot serve the read; ask the leader"), shard)
        elif not read.replied:
            _reset_attempt(read)
            self.read_counts.redirected += 1
            self.redirected.append(read)
            self._schedule_turn()

    def expire(self, now_ns: int) -> bool:
        """Fails the requests whose deadline has passed, and returns whether there were any. The engine calls it at each
        tick.

        It scans all requests, which takes a millisecond for the 20,000 that there may be. Keeping them sorted by
        deadline would cost more.
        """
        self._shares = {owner: shares for owner, shares in self._shares.items() if shares[0].held}
        late = [request for request in self._sinks if request.deadline_ns <= now_ns]
        for request in late:
            where = (
                "before there was a reply" if request.started or request.replica else "while its shard had no leader"
            )
            self.fail(request, DeadlineExpired(f"the deadline passed {where}"))
        return bool(late)

    def close(self) -> None:
        """Fails all waiting requests because the node is shutting down, and delivers those replies."""
        self.closed = True
        for request in list(self._sinks):
            self.fail(request, Unavailable("the node is shutting down"))
        while self._outbox:
            self.flush()

    # --- Delivering replies -------------------------------------------------------------------------------------------

    def flush(self) -> None:
        """Delivers the queued replies, as one list per sink. If a sink raises, only its own replies are lost."""
        outbox, self._outbox = self._outbox, {}
        for sink, replies in outbox.items():
            try:
                sink.deliver(replies)
            except Exception as error:  # noqa: BLE001 - the supervisor of sinks: what a caller sent must end no node
                self._observer.event("replies_lost", reason=f"{type(error).__name__}: {error}")
        # A sink may have submitted again and been refused at once. Delivering that now might never end.
        self.flush_soon()

    def flush_soon(self) -> None:
        """Schedules a turn if any replies are queued."""
        if self._outbox:
            self._schedule_turn()


def _reset_attempt(request: Request) -> None:
    """Clears the state of a request's last attempt, and makes it linearizable, for a retry at the shard's leader."""
    request.replica, request.started, request.shard_time_ms = NO_REPLICA, False, 0
    request.consistency = Consistency.LINEARIZABLE
