"""Carries opaque messages from a protocol server (front), such as the Redis port, to its counterpart on another
node.

A message has a topic, which selects its handler, and gets one answer: bytes, or an error. A definite error means that the message had
no effect. Nothing is retried here.
"""

from collections.abc import Callable
from typing import Final

from raftcache.errors import NotLeader, OutcomeUnknown, RaftCacheError, Unavailable, UnsupportedVersion
from raftcache.ids import NodeId, ShardId
from raftcache.node.engine import Engine
from raftcache.shard.env import Surroundings
from raftcache.shard.rpc.answers import Respond
from raftcache.shard.rpc.kinds import KIND_RELAY
from raftcache.statemachine.model.result_codec import decode_outcome, encode_outcome

Done = Callable[[bytes | RaftCacheError], None]

_ANSWER: Final = b"+"
_ERROR: Final = b"-"


class Relay:
    """See the module. One per node."""

    def __init__(self, node: NodeId, surroundings: Surroundings, running: Callable[[], Engine]) -> None:
        self.handlers: dict[bytes, Callable[[bytes, Done], None]] = {}
        """By topic, a word. Fronts add theirs."""
        self.node = node
        self._network = surroundings.network
        self._clock = surroundings.clock
        self.running = running
        """Raises `Unavailable` outside a cluster."""

    def require_cluster(self) -> None:
        """Raises `Unavailable` unless this node belongs to a cluster."""
        self.running()

    def leads(self, shard: ShardId) -> bool:
        """Whether this node does. Raises: `Unavailable` outside a cluster."""
        replica = self.running().local(shard)
        return replica is not None and replica.leads

    def leader_of(self, shard: ShardId) -> NodeId | None:
        """Returns the node that is believed to lead the shard, which may be this one. Raises: `Unavailable` outside a cluster."""
        return self.running().places.known_leader(shard)

    def doubt_leader(self, shard: ShardId) -> None:
        """Reports that the believed leader of the shard does not serve it. A node without a replica then asks who leads."""
        engine = self.running()
        engine.places.learned_leader(shard, None, engine.router.retry)

    def time_of_day_ms(self, shard: ShardId) -> int:
        """The time of day by the wall clocks of a majority of the shard's voters, in milliseconds since 1970.

        It is the time by which this leader would judge a key that is to expire at a time of day (see `clock_sync`).

        Raises: `Unavailable` unless this node leads the shard and has asked the voters in its term.
        """
        replica = self.running().local(shard)
        if replica is None or not replica.leads or replica.time.settled_term != replica.raft.term:
            raise Unavailable(f"node {self.node} does not lead shard {shard}, or has only just been elected")
        return replica.time.time_of_day(self._clock.monotonic_ns())[0]

    def reaches(self, node: NodeId) -> bool:
        """Whether the connection to another node is up."""
        return self._network.connected(node)

    def ask(self, node: NodeId, topic: bytes, message: bytes, done: Done, deadline_ns: int) -> None:
        """Sends a message to a node. If that is this one, `done` may be called at once."""
        if node == self.node:
            self._handle(topic, message, done)
        else:
            payload = topic + b" " + message
            self._network.request(node, KIND_RELAY, payload, lambda answer: done(_unwrap(answer)), deadline_ns)

    def ask_leader(self, shard: ShardId, topic: bytes, message: bytes, done: Done, deadline_ns: int) -> None:
        """Sends a message to the node that is believed to lead the shard. Raises: `Unavailable` outside a cluster."""
        engine = self.running()

        def answered(outcome: bytes | RaftCacheError) -> None:
            if isinstance(outcome, (NotLeader, Unavailable, OutcomeUnknown)):
                engine.places.learned_leader(shard, None, engine.router.retry)
            done(outcome)

        leader = self.leader_of(shard)
        if leader is None:
            answered(Unavailable(f"shard {shard} has no reachable leader"))
        else:
            self.ask(leader, topic, message, answered, deadline_ns)

    def on_request(self, from_node: NodeId, payload: bytes, respond: Respond) -> None:
        """Answers `KIND_RELAY`."""
        topic, _, message = payload.partition(b" ")
        self._handle(topic, message, lambda outcome: respond(_wrap(outcome)))

    def _handle(self, topic: bytes, message: bytes, done: Done) -> None:
        handler = self.handlers.get(topic)
        if handler is None:
            done(Unavailable(f"node {self.node} does not serve {topic!r} yet"))
        else:
            handler(message, done)


def _wrap(outcome: bytes | RaftCacheError) -> bytes:
    return _ANSWER + outcome if isinstance(outcome, bytes) else _ERROR + encode_outcome(outcome)


def _unwrap(answer: bytes | RaftCacheError) -> bytes | RaftCacheError:
    if isinstance(answer, RaftCacheError):
        return answer
    if answer.startswith(_ANSWER):
        return answer[1:]
    try:
        error = decode_outcome(answer[1:]) if answer.startswith(_ERROR) else None
    except (ValueError, UnsupportedVersion):
        error = None
    return error if isinstance(error, RaftCacheError) else OutcomeUnknown("the other node's answer could not be read")
