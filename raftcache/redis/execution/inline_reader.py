"""Runs short read-only commands at this node's replica, without the batches of the executor."""

from typing import Final

from raftcache.errors import Unavailable
from raftcache.flow_control.time_budget import WorkBudget
from raftcache.model.ids import ShardId
from raftcache.node.replica_reader import ReplicaReader
from raftcache.redis.execution.hash_cache import HashCache
from raftcache.redis.runtime.batch_view import BatchView
from raftcache.redis.runtime.command_table import CommandTable, RequiredRight
from raftcache.redis.runtime.env import ExecutionEnv
from raftcache.redis.runtime.leader_call import LeaderCall
from raftcache.redis.runtime.limits import CostMeter
from raftcache.redis.runtime.pacing import SteppedReply
from raftcache.redis.runtime.pausing import AT_ONCE_MAX
from raftcache.redis.runtime.slot_view import SlotView
from raftcache.shard.request import NO_NAMESPACE, ReadIndex
from raftcache.statemachine.collections.hash import Hash
from raftcache.statemachine.model.results import ValueType
from raftcache.statemachine.operations import KeyEntry

STEPS_MAX: Final = 16
"""A command that takes more steps, such as HGETALL of some thousand fields, begins again in the `CallExecutor`."""


class NeedsExecutor(Exception):
    """The commands may need more than one turn of the event loop, so the `CallExecutor` must run them."""


class InlineReader:
    """Serves the reads that share a read index, and so a namespace. Its owner must call `close` before the replica can
    apply anything more, which means within the same callback of the event loop.

    All methods may raise a `RaftCacheError`, such as `NotCached` for a cold page.
    """

    def __init__(self, env: ExecutionEnv, read_index: ReadIndex, hashes: HashCache) -> None:
        self.read_index = read_index
        self.shard: ShardId = read_index.shard
        self._env = env
        self._reader = ReplicaReader(env.node.require_engine(), self.shard, env.clock.monotonic_ns(), read_index)
        self.shard_time_ms: int = self._reader.shard_time_ms
        self.view: SlotView | None = None
        """The view of the last `open_view`. Later reads of its slot may share it, and then decode a collection once."""
        self._checked_namespace = NO_NAMESPACE
        self._hashes = hashes

    def entry(self, key: bytes, namespace: int, *, counts_as_use: bool) -> KeyEntry | None:
        """Returns the entry of a key of any type, or None if it is absent. See `ReplicaReader.look_up`."""
        if namespace != self._checked_namespace:
            self._reader.check_namespace(namespace)
            self._checked_namespace = namespace
        return self._reader.look_up(key, namespace, counts_as_use=counts_as_use)

    def hash(self, entry: KeyEntry, namespace: int) -> Hash:
        """Returns the hash under a key, whose `entry` this reader has returned. It is valid until the next call of this
        method on any reader, and its methods may raise `FieldsDue`.
        """
        collection = self._hashes.get(self._reader, self.shard, namespace, entry)
        return Hash(collection, self.shard_time_ms, is_strict=not self._reader.allows_stale)

    def work_bytes(self) -> int:
        """Returns a counter that each lookup increases by its cost: the bytes of the record, and an overhead."""
        return self._reader.work_bytes()

    def request_page(self, key: bytes, namespace: int) -> None:
        """Starts loading the page of a key that a later read will need."""
        self._reader.request(key, namespace)

    def cached_hash(self, key: bytes, namespace: int) -> Hash | None:
        """Returns the hash under `key`, only to request its pages. It is None if the key is no hash, or if the key's own
        page had to be requested.
        """
        entry = self._reader.peek(key, namespace) if self._reader.request(key, namespace) else None
        return self.hash(entry, namespace) if entry is not None and entry.value_type is ValueType.HASH else None

    def open_view(self, call: LeaderCall) -> SlotView:
        """Replaces `view` by one on the slot of `call`, whose user is charged for its memory."""
        if self.view is not None:
            self.view.meter.close()
        view = self.view = SlotView(BatchView(self._reader, [call]), call, CostMeter(self._env, call.user, 0))
        return view

    def check_valid(self) -> None:
        """Raises `Unavailable` if the replies so far must not be sent before a log entry, such as an expiry, is applied."""
        if not self._reader.is_snapshot:
            raise Unavailable("the read must wait for a log entry")

    def close(self) -> None:
        if self.view is not None:
            self.view.meter.close()
        self._reader.report_hits()


class InlineReaders:
    """The open `InlineReader` of each shard. Consecutive reads that have the same read index share it."""

    def __init__(self, env: ExecutionEnv) -> None:
        self._env = env
        self._open: dict[ShardId, InlineReader] = {}
        self._hashes = HashCache(env.limits.collection_page_bytes)

    def at(self, read_index: ReadIndex) -> InlineReader:
        """Returns a reader at `read_index`. Raises: `Unavailable` if this node's replica has not applied that."""
        reader = self._open.get(read_index.shard)
        if reader is None or reader.read_index is not read_index:
            if reader is not None:
                self._open.pop(read_index.shard).close()
            reader = self._open[read_index.shard] = InlineReader(self._env, read_index, self._hashes)
        return reader

    def close(self) -> None:
        """Closes all readers. Call it at the end of the callback, and after an error, which may have invalidated one."""
        if self._open:
            for reader in self._open.values():
                reader.close()
            self._open.clear()
            self._hashes.release_reader()


def run_inline(table: CommandTable, view: SlotView, commands: list[list[bytes]], budget: WorkBudget) -> list[bytes]:
    """Runs `commands` on a view of an `InlineReader`, and returns their encoded replies. Afterwards `view.result` has
    their hits and misses. Raises: `NeedsExecutor`, `RaftCacheError`.
    """
    view.call.commands, view.result.hits, view.result.misses = commands, 0, 0
    replies: list[bytes] = []
    for position, arguments in enumerate(commands):
        is_on_keys = table.find(arguments).needs is RequiredRight.KEYS
        if not is_on_keys or len(commands) > AT_ONCE_MAX or (position and budget.spent()):
            raise NeedsExecutor
        view.position = position
        reply = table.run(view, arguments)
        if isinstance(reply, SteppedReply):
            paused = reply
            if (reply := paused.run_until(budget.spent, STEPS_MAX)) is paused:
                raise NeedsExecutor
        assert not view.keys.changed, f"{arguments[0]!r} has changed a key, so it needs the flag `write`"
        replies.append(view.meter.encode(reply, view.protocol, kept=True))
        budget.charge(len(replies[-1]))
    return replies
