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
from raftcache.shard.env import Surroundings
from raftcache.shard.raft_groups.ready_queue import Agenda
from raftcache.shard.raft_groups.registry import Places
from raftcache.shard.replica.pending_requests import Requests
from raftcache.shard.request import OneReply, Reply, Request
from raftcache.statemachine.model.slots import SHARD_WIDE
from raftcache.statemachine.operations import Operation, Result

IN_FLIGHT_MAX: Final = 4096
"""Of all leaders on this node: four for each of 1,024 shards. Whoever has more to do waits for results."""


class OwnProposals:
    """See the module. One per node; everything runs on the loop."""

    def __init__(self, surroundings: Surroundings, places: Places, agenda: Agenda, requests: Requests) -> None:
        self._clock = surroundings.clock
        self._timeout_ns = surroundings.settings.patience_ns
        self._places = places
        self._agenda = agenda
        self._requests = requests
        self._in_flight = 0

    def propose(self, shard: ShardId, operation: Operation, done: Callable[[Result | RaftCacheError], None]) -> None:
        """Proposes `operation` if `shard` is led here. `done` is called once, at the end of a turn, with the result or an error.

        `NotLeader`, `Overloaded` (`IN_FLIGHT_MAX`): nothing was proposed. `OutcomeUnknown`: look at the state before trying again.
        A node that is shutting down proposes nothing, and calls nobody.
        """
        if self._requests.closed:
            return

        def answered(reply: Reply) -> None:
            self._in_flight -= 1
            done(reply.result)

        deadline_ns = self._clock.monotonic_ns() + self._timeout_ns
        request = Request(None, operation, SHARD_WIDE, deadline_ns, shard=shard, here_only=True)
        request.cost = operation.request_bytes()
        self._requests.take(request, OneReply(answered))
        self._in_flight += 1
        replica = self._places.local(shard)
        if replica is None or not replica.leads:
            self._requests.refuse(request, self._places.not_leader(shard), shard)
        elif self._in_flight > IN_FLIGHT_MAX:
            refusal = Overloaded(f"{IN_FLIGHT_MAX} proposals of leaders on this node are in flight")
            self._requests.refuse(request, refusal, shard)
        else:
            replica.offer([request])
            self._agenda.touch(replica)
        self._agenda.wake()
