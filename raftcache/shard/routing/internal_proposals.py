"""Writes that a shard's leader proposes on its own account: removing expired or evicted keys, or closing the shard
for a split.

Such a proposal is a request like a client's, and gets exactly one reply (`pending_requests`). It differs in four ways:
- only the leader makes it. It is never forwarded, and does not wait for another leader;
- it ends with the term. If it is not appended when leadership is lost, it never is: before the same replica leads
  again, the engine steps it as a follower, which empties its queue;
- it passes while clients' writes are refused for lack of space, because it may be what frees space;
- it has a limit of its own, so that clients and leaders cannot shut each other out.
"""

from collections.abc import Callable
from typing import Final

from raftcache.errors import Overloaded, RaftCacheError
from raftcache.model.ids import ShardId
from raftcache.shard.env import Env
from raftcache.shard.raft_groups.ready_queue import ReadyQueue
from raftcache.shard.raft_groups.registry import ReplicaRegistry
from raftcache.shard.replica.pending_requests import PendingRequests
from raftcache.shard.request import CallbackSink, Reply, Request
from raftcache.statemachine.model.slots import SHARD_WIDE
from raftcache.statemachine.operations import Operation, Result

IN_FLIGHT_MAX: Final = 4096
"""The most internal proposals that all leaders on this node may have in flight: four for each of 1,024 shards."""


class InternalProposals:
    """Proposes the leaders' own writes, such as evictions. It is used only on the event loop."""

    def __init__(self, env: Env, registry: ReplicaRegistry, ready_queue: ReadyQueue, pending: PendingRequests) -> None:
        self._clock = env.clock
        self._timeout_ns = env.settings.limits.leader_timeout_ns
        self._registry = registry
        self._ready_queue = ready_queue
        self._pending = pending
        self._in_flight = 0

    def propose(self, shard: ShardId, operation: Operation, done: Callable[[Result | RaftCacheError], None]) -> None:
        """Proposes `operation` to `shard`, whose leader must be on this node. `done` is called once, later, with the
        result or an error.

        After `NotLeader` or `Overloaded`, nothing was proposed. After `OutcomeUnknown`, check the state before
        retrying. A node that is shutting down proposes nothing, and never calls `done`.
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
