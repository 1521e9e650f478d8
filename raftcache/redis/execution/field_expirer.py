"""Removes the expired fields of hashes in the shards that this node leads.

Only a leader understands the pages of a hash, so no operation of the state machine can do that. Each hash gets a leader
call that opens it (`SlotView.hash`). The call waits in the queue of its slot, so it conflicts with no client's write.

A shard has one *round* of such calls at a time. The next follows at once while fields are left that were due at the
last tick. It also removes as many fields as have got a TTL meanwhile, so that removal keeps up with writes.
"""

from functools import partial
from typing import Final

from raftcache.errors import RaftCacheError
from raftcache.model.ids import ShardId
from raftcache.node.replica_reader import ReplicaReader
from raftcache.redis.execution.executor import CallExecutor
from raftcache.redis.runtime.env import ExecutionEnv
from raftcache.redis.runtime.leader_call import LeaderCall
from raftcache.redis.runtime.leader_codec import decode_leader_result
from raftcache.statemachine.model.slots import slot_in
from raftcache.statemachine.tables.namespaces import ANY_EPOCH

ROUND_FIELDS_MIN: Final = 128
"""The fields that a round removes if none have got a TTL. A client's write may wait for them, which takes about 10 ms."""
ROUND_FIELDS_MAX: Final = 8192
"""Each field changes two pages, which must fit into `limits.redis_call_bytes_max`."""
ROUND_HASHES_MAX: Final = 512


class _Round:
    """The progress of the calls that run in one shard."""

    def __init__(self, *, due_ms: int, calls: int, added: int) -> None:
        self.due_ms = due_ms
        """The shard time of the last tick."""
        self.calls_left = calls
        self.added = added
        """`ExpiryIndex.added_fields` when the round began."""
        self.has_removed = False


class FieldExpirer:
    """Runs the rounds of this node's shards."""

    def __init__(self, env: ExecutionEnv, executor: CallExecutor) -> None:
        self._env = env
        self._executor = executor
        self._rounds: dict[ShardId, _Round] = {}

    def on_fields_due(self, shard: ShardId, due_ms: int, last: _Round | None = None) -> None:
        """Has the fields removed that expire by the shard time `due_ms`. `last` is the round that has just ended."""
        if shard in self._rounds:
            self._rounds[shard].due_ms = due_ms
            return
        env, now_ns = self._env, self._env.clock.monotonic_ns()
        try:
            reader = ReplicaReader(env.node.require_engine(), shard, now_ns)
            added = reader.added_field_ttls()
            fields = min(ROUND_FIELDS_MIN + (0 if last is None else max(0, added - last.added)), ROUND_FIELDS_MAX)
            hashes = reader.hashes_due(due_ms, min(fields // 2, ROUND_HASHES_MAX))
        except RaftCacheError:
            return  # The next tick tries again.
        if hashes:
            self._rounds[shard] = _Round(due_ms=due_ms, calls=len(hashes), added=added)
        for namespace, key in hashes:
            slot, commands = slot_in(namespace, key), [[b"HLEN", key]]
            call = LeaderCall(shard, slot, namespace, ANY_EPOCH, 2, False, None, [], commands, 0)
            call.deadline_ns = now_ns + env.settings.deadline_ns
            self._executor.expire_fields(call, fields // len(hashes), partial(self._on_response, shard))

    def _on_response(self, shard: ShardId, response: bytes | RaftCacheError) -> None:
        ended = self._rounds[shard]
        ended.calls_left -= 1
        # A hash without any live field is an expired key, which `KeyExpirer` removes.
        if isinstance(response, bytes) and decode_leader_result(response).hits:
            ended.has_removed = True
        if not ended.calls_left:
            del self._rounds[shard]
            if ended.has_removed:
                self._env.loop.call_soon(partial(self.on_fields_due, shard, ended.due_ms, ended))
