"""Checks each read index that a leader sends to a follower, whether or not a client would notice a wrong one.

    read index too low        the index misses an entry that was committed before the follower asked
    read without a quorum     no quorum of the leader's voters has shown, since the follower asked, that it is in that term

A replica shows its term by the request itself, or by a response to a heartbeat.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftcache.model.ids import ReplicaId, ShardId, Term
from raftcache.raft.messages import HeartbeatReply, Message, ReadIndexReply, ReadIndexRequest

if TYPE_CHECKING:
    from tests.simulation.world.nodes import SimulatedNode
    from tests.simulation.world.world import World


class ReadIndexChecker:
    """Watches the messages by which followers get read indexes, and calls `World.fail` for an unsafe response."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._sequence = 0
        """The number of requests for a read index that were sent so far."""
        self._requests: dict[tuple[ReplicaId, int], tuple[int, int]] = {}
        """For each request, by follower and context: its `_sequence`, and the shard's commit index when it was sent."""
        self._echoes: dict[tuple[ReplicaId, Term], int] = {}
        """The `_sequence` at which each replica last responded to a heartbeat of each term."""

    def on_send(self, node: SimulatedNode, shard: ShardId, message: Message) -> None:
        """Records or checks a Raft message of `shard` that `node` is about to send."""
        if node.impostor:
            return
        if isinstance(message, HeartbeatReply):
            self._echoes[message.from_, message.term] = self._sequence
        elif isinstance(message, ReadIndexRequest):
            self._sequence += 1
            self._requests[message.from_, message.context] = self._sequence, self._world.checker.log(shard).top
        elif isinstance(message, ReadIndexReply):
            self._check(node, shard, message)

    def _check(self, node: SimulatedNode, shard: ShardId, reply: ReadIndexReply) -> None:
        sequence, committed = self._requests[reply.to, reply.context]
        if reply.index < committed:
            self._world.fail("read index too low", f"shard {shard}: {reply}, and {committed} was committed before")
        assert node.engine is not None, "nobody else sends"
        raft = node.engine.replicas[reply.from_].raft
        if raft.term != reply.term:
            return  # It was deposed since it decided, and may have lost the configuration by which it did.

        def is_majority(voters: tuple[ReplicaId, ...]) -> bool:
            heard = [v in (reply.from_, reply.to) or self._echoes.get((v, reply.term), 0) >= sequence for v in voters]
            return not voters or 2 * sum(heard) > len(voters)

        # It may have appended a configuration since it decided.
        if not any(is_majority(each.voters) and is_majority(each.voters_outgoing) for _, each in raft._configurations):
            self._world.fail("read without a quorum", f"shard {shard}: {reply} in {raft.configuration}")
