"""Lets long scripts travel to the leader by their SHA-1.

The client's node sends a user's source to each leader once. A leader that has lost it since refuses the call on arrival,
before anything runs, and gets the same call again with all its sources. To the `Dispatcher` that is one slow attempt.
Limits apply to a call with its sources, so no outcome depends on what is cached.
"""

from functools import partial
from typing import Final

from raftcache.errors import RaftCacheError, ScriptNotCached
from raftcache.gateway.redis.execution.leader_call import LeaderCall
from raftcache.gateway.redis.execution.leader_codec import check_leader_call, encode_leader_call
from raftcache.gateway.redis.protocol.replies import keyword
from raftcache.gateway.redis.protocol.rpcs import LEADER_CALL
from raftcache.gateway.redis.state.env import RedisEnv
from raftcache.gateway.redis.state.script_cache import ScriptCache
from raftcache.ids import NodeId
from raftcache.shard.rpc.endpoint import OnResponse

SHORT_BYTES_MAX: Final = 512
"""A source of up to this size is always sent, which costs no more than looking it up."""
SENT_MAX: Final = 4096
"""The most scripts that a node remembers as sent. Beyond that, all are forgotten."""
_EVALS: Final = (b"EVAL", b"EVAL_RO")


class ScriptTransfer:
    """Replaces the sources in the leader calls that this node sends, and restores them in those that it receives."""

    def __init__(self, env: RedisEnv) -> None:
        self.cache: ScriptCache = ScriptCache()
        self._env = env
        self._sent: set[tuple[NodeId | None, int, bytes]] = set()
        """The leader, user and SHA-1 of each source that was sent."""

    def send(self, call: LeaderCall, now_ns: int, done: OnResponse[bytes]) -> None:
        """Sends `call` to its leader. Raises: `BatchTooLarge`; `Unavailable` outside a cluster."""
        check_leader_call(call, self._env.gateway.limits.transaction_bytes_max)
        commands = call.commands
        for position, arguments in enumerate(commands):
            if _has_long_source(arguments):
                name = self.cache.name_of(call.user, arguments[1])
                if self._note_sent(call, name):
                    if call.hashed is None:
                        call.commands, call.hashed = commands.copy(), []
                        done = partial(self._on_response, call, commands, done)
                    call.commands[position] = [arguments[0], name, *arguments[2:]]
                    call.hashed.append(position)
        self._env.call_leader(call.shard, LEADER_CALL, encode_leader_call(call, now_ns), done, call.deadline_ns)

    def _note_sent(self, call: LeaderCall, name: bytes) -> bool:
        """Notes that the call's leader gets the script `name`, and returns whether it has got it before."""
        sent = (self._env.leader_of(call.shard), call.user, name)
        if sent in self._sent:
            return True
        if len(self._sent) >= SENT_MAX:
            self._sent.clear()
        self._sent.add(sent)
        return False

    def _on_response(
        self, call: LeaderCall, commands: list[list[bytes]], done: OnResponse[bytes], outcome: bytes | RaftCacheError
    ) -> None:
        if not isinstance(outcome, ScriptNotCached):
            done(outcome)
            return
        call.commands, call.hashed = commands, None
        message = encode_leader_call(call, self._env.gateway.clock.monotonic_ns())
        try:
            self._env.call_leader(call.shard, LEADER_CALL, message, done, call.deadline_ns)
        except RaftCacheError as failure:
            done(failure)

    def restore(self, call: LeaderCall) -> None:
        """Caches the long sources of an arriving call, and replaces its hashes. Raises: `ScriptNotCached`."""
        for arguments in call.commands:
            if _has_long_source(arguments):
                self.cache.add(call.user, arguments[1])
        for position in call.hashed or []:
            source = self.cache.get(call.user, call.commands[position][1])
            if source is None:
                raise ScriptNotCached("the leader needs the source of a script")
            call.commands[position][1] = source


def _has_long_source(arguments: list[bytes]) -> bool:
    return len(arguments) > 2 and len(arguments[1]) > SHORT_BYTES_MAX and keyword(arguments[0]) in _EVALS
