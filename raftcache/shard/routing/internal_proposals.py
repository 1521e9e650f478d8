"""What a shard's leader proposes by itself: keys that expire or are evicted, a new owner of slots.

Such a proposal is a request like a client's, with one answer and one rule for what that says (`requests`). But:
- only the leader makes it: it is never forwarded, and waits for no other leader;
- it ends with the term. What was not appended when leadership is lost never is: before the same replica leads again there is a
  turn in which it does not, and which empties its queue;
- it passes where clients' writes are refused for lack of space, since it may be what makes room;
- there is a bound of its own, so that neither clients nor leaders can shut the others out.
"""

from collections.abc import Callable
from typing import Final

from raftcache.errors import Overloaded, RaftCacheError
from raftcache.ids import ShardId
from raftcache.shard.env import Env
from raftcache.shard.raft_groups.ready_queue import ReadyQueue
from raftcache.shard.raft_groups.registry import ReplicaRegistry
from raftcache.shard.replica.pending_requests import PendingRequests
from raftcache.shard.request import CallbackSink, Reply, Request
from raftcache.statemachine.model.slots import SHARD_WIDE
from raftcache.statemachine.operations import Operation, Result

IN_FLIGHT_MAX: Final = 4096
"""Of all leaders on this node: four for each of 1,024 shards. Whoever has more to do waits for results."""


class InternalProposals:
    """See the module. One per node; everything runs on the loop."""

    def __init__(self, env: Env, registry: ReplicaRegistry, ready_queue: ReadyQueue, requests: PendingRequests) -> None:
        self._clock = env.clock
        self._timeout_ns = env.settings.leader_timeout_ns
        self._registry = registry
        self._ready_queue = ready_queue
        self._pending = requests
        self._in_flight = 0

    def propose(self, shard: ShardId, operation: Operation, done: Callable[[Result | RaftCacheError], None]) -> None:
        """Proposes `operation` if `shard` is led here. `done` is called once, at the end of a turn, with the result or an error.

        `NotLeader`, `Overloaded` (`IN_FLIGHT_MAX`): nothing was proposed. `OutcomeUnknown`: look at the state before trying again.
        A node that is shutting down proposes nothing, and calls nobody.
        """
        if self._pending.closed:
            return

        def on_reply(reply: Reply) -> None:
            self._in_flight -= 1
            done(reply.result)

        deadline_ns = self._clock.monotonic_ns() + self._timeout_ns
        request = Request(None, operation, SHARD_WIDE, deadline_ns, shard=shard, local_only=True)
        request.cost_bytes = operation.request_bytes()
        self._pending.add(request, CallbackSink(on_reply))
        self._in_flight += 1
        replica = self._registry.local(shard)
        if replica is None or not replica.is_leader:
            self._pending.refuse(request, self._registry.not_leader_error(shard), shard)
        elif self._in_flight > IN_FLIGHT_MAX:
            refusal = Overloaded(f"{IN_FLIGHT_MAX} proposals of leaders on this node are in flight")
            self._pending.refuse(request, refusal, shard)
        else:
            replica.enqueue([request])
            self._ready_queue.add(replica)
        self._ready_queue.schedule_turn()
