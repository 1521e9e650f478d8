"""Every request that this node has taken and not answered yet.

    front ──submit──► Router ──take──► Requests ──answer──► one list of replies for each sink and turn

What a caller is told if the request ends without a result, because of its deadline, a lost leader, a replaced state, a lost
connection, a shutdown or a bug:

    read                                                        a definite error: it had no effect
    write that was only queued                                  a definite error
    write that was proposed, or sent to another node            `OutcomeUnknown`: it may still take effect (Raft §8)
    ... until another term's entry is committed in its place    a definite error

Rules of this file:
- a request stays here until it is answered, wherever else it waits. Queues only keep order: they skip answered requests, and
  if a queue loses one, it is answered at its deadline all the same;
- a definite refusal that the shard's next leader may not repeat does not reach the caller yet: the router tries that leader.

Invariant: `len(requests)` and `bytes` count exactly what was taken and is not answered.
"""

from collections.abc import Callable
from typing import Final

from raftcache.errors import DeadlineExpired, NotLeader, OutcomeUnknown, RaftCacheError, Unavailable, WrongShard
from raftcache.ids import NO_REPLICA, Index, ReplicaId, ShardId
from raftcache.shard.env import Env
from raftcache.shard.request import Consistency, Reply, ReplySink, Request
from raftcache.statemachine.operations import Result

NO_SHARD: Final = ShardId(-1)
NO_INDEX: Final = Index(0)


class PendingRequests:
    """See the module. One per node; everything runs on the loop."""

    def __init__(self, env: Env, schedule_turn: Callable[[], None]) -> None:
        """`schedule_turn` asks for another turn of the engine."""
        self._clock = env.clock
        self._observer = env.observer
        self._schedule_turn = schedule_turn
        self._sinks: dict[Request, ReplySink] = {}
        """The requests in the order of their arrival, each with the sink of its answer."""
        self._outbox: dict[ReplySink, list[Reply]] = {}
        self.to_retry: list[tuple[ShardId, Request]] = []
        """Requests that the router is to try again, each with the shard that refused it."""
        self.bytes = 0
        """Memory that the requests take, roughly."""
        self.closed = False
        """The node is shutting down: new requests are refused, and none is tried again."""

    def __len__(self) -> int:
        return len(self._sinks)

    def add(self, request: Request, sink: ReplySink) -> None:
        """Registers a request. `sink` gets exactly one answer, at the latest one tick after the deadline."""
        assert not request.replied, f"a request is submitted twice: {request}"
        self._sinks[request] = sink
        self.bytes += request.cost_bytes

    def at_replica(self, replica: ReplicaId) -> list[Request]:
        """The requests that wait at a replica of this node, in the order of their arrival."""
        return [request for request in self._sinks if request.replica == replica]

    # --- How a request ends -------------------------------------------------------------------------------------------

    def reply(
        self,
        request: Request,
        result: Result | RaftCacheError,
        shard: ShardId = NO_SHARD,
        index: Index = NO_INDEX,
        age_ms: int = 0,
        steps: int = 0,
    ) -> None:
        """Answers the request. Later answers to it are dropped."""
        sink = self._sinks.pop(request, None)
        if sink is None:
            return
        request.replied = True
        self.bytes -= request.cost_bytes
        reply = Reply(request.token, result, shard, index, age_ms, steps)
        replies = self._outbox.get(sink)
        if replies is None:
            self._outbox[sink] = [reply]
        else:
            replies.append(reply)

    def fail(self, request: Request, refusal: RaftCacheError, shard: ShardId = NO_SHARD) -> None:
        """The request ends without a result; see the module for what its caller is told."""
        if request.started and request.operation.writes():
            self.reply(
                request, OutcomeUnknown(f"{refusal.message}; the write was in flight and may still take effect"), shard
            )
        else:
            self.refuse(request, refusal, shard)

    def refuse(self, request: Request, refusal: RaftCacheError, shard: ShardId = NO_SHARD) -> None:
        """The request certainly had no effect. If the shard's next leader may accept it, it is tried again; else it is refused."""
        if (
            isinstance(refusal, (NotLeader, Unavailable, WrongShard))
            and not (request.replied or request.local_only or request.ordered or self.closed)
            and request.retry_until_ns > self._clock.monotonic_ns()
        ):
            request.replica, request.started, request.shard_time_ms = NO_REPLICA, False, 0
            request.consistency = Consistency.LINEARIZABLE
            self.to_retry.append((shard, request))
            self._schedule_turn()
        else:
            self.reply(request, refusal, shard)

    def expire(self, now_ns: int) -> bool:
        """Ends requests whose deadline has passed; whether there were any. Called with each tick.

        It looks at all requests. That takes a millisecond for the 20,000 that there may be. Keeping them sorted by
        deadline would cost more.
        """
        late = [request for request in self._sinks if request.deadline_ns <= now_ns]
        for request in late:
            where = (
                "before there was an answer" if request.started or request.replica else "while its shard had no leader"
            )
            self.fail(request, DeadlineExpired(f"the deadline passed {where}"))
        return bool(late)

    def close(self) -> None:
        """Answers all requests, and hands the answers out."""
        self.closed = True
        for request in list(self._sinks):
            self.fail(request, Unavailable("the node is shutting down"))
        while self._outbox:
            self.flush()

    # --- Out ----------------------------------------------------------------------------------------------------------

    def flush(self) -> None:
        """Hands each sink its replies of this turn, as one list. A sink that raises loses its own replies and nobody else's."""
        outbox, self._outbox = self._outbox, {}
        for sink, replies in outbox.items():
            try:
                sink.deliver(replies)
            except Exception as error:  # noqa: BLE001 - the supervisor of sinks: what a caller sent must end no node
                self._observer.event("replies_lost", reason=f"{type(error).__name__}: {error}")
        if self._outbox:
            # Who asks again at once, and is refused again, gets that in the next turn: else this one might never end.
            self._schedule_turn()
