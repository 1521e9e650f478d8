"""Removes the expired fields of hashes in the shards that this node leads.

Only a leader understands the pages of a hash, so no operation of the state machine can do that. Each hash gets a leader
call that opens it (`SlotView.hash`). The call waits in the queue of its slot, so it conflicts with no client's write.

A shard has one *round* of such calls at a time. The next follows at once while fields are left that were due at the
last tick, so removal keeps up with any writer.
"""

from functools import partial
from typing import Final

from raftcache.errors import RaftCacheError
from raftcache.gateway.redis.execution.executor import CallExecutor
from raftcache.gateway.redis.execution.leader_call import LeaderCall
from raftcache.gateway.redis.execution.leader_codec import LEADER_RESULT
from raftcache.gateway.redis.state.env import RedisEnv
from raftcache.ids import ShardId
from raftcache.node.replica_reader import ReplicaReader
from raftcache.statemachine.model.slots import slot_in
from raftcache.statemachine.tables.namespaces import ANY_EPOCH

ROUND_FIELDS_MAX: Final = 256
"""The most fields that one round removes. A client's write may wait for that long, which is about 10 ms."""
ROUND_HASHES_MAX: Final = 64


class _Round:
    """The progress of the calls that run in one shard."""

    def __init__(self, due_ms: int, calls: int) -> None:
        self.due_ms = due_ms
        """The shard time of the last tick."""
        self.calls_left = calls
        self.has_removed = False


class FieldExpirer:
    """Runs the rounds of this node's shards."""

    def __init__(self, env: RedisEnv, executor: CallExecutor) -> None:
        self._env = env
        self._executor = executor
        self._rounds: dict[ShardId, _Round] = {}

    def on_fields_due(self, shard: ShardId, due_ms: int) -> None:
        """Has the fields removed that expire by the shard time `due_ms`."""
        if shard in self._rounds:
            self._rounds[shard].due_ms = due_ms
            return
        env, now_ns = self._env, self._env.gateway.clock.monotonic_ns()
        try:
            hashes = ReplicaReader(env.node.require_engine(), shard, now_ns).hashes_due(due_ms, ROUND_HASHES_MAX)
        except RaftCacheError:
            return  # The next tick tries again.
        if hashes:
            self._rounds[shard] = _Round(due_ms, len(hashes))
        for namespace, key in hashes:
            slot, commands = slot_in(namespace, key), [[b"HLEN", key]]
            call = LeaderCall(shard, slot, namespace, ANY_EPOCH, 2, False, None, [], commands, 0)
            call.deadline_ns = now_ns + env.settings.deadline_ns
            self._executor.expire_fields(call, ROUND_FIELDS_MAX // len(hashes), partial(self._on_response, shard))

    def _on_response(self, shard: ShardId, response: bytes | RaftCacheError) -> None:
        ended = self._rounds[shard]
        ended.calls_left -= 1
        # A hash without any live field is an expired key, which `KeyExpirer` removes.
        if isinstance(response, bytes) and LEADER_RESULT.decode(response).hits:
            ended.has_removed = True
        if not ended.calls_left:
            del self._rounds[shard]
            if ended.has_removed:
                self._env.loop.call_soon(partial(self.on_fields_due, shard, ended.due_ms))
