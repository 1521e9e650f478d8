"""Runs short read-only commands at this node's replica, without the batches of the executor."""

from typing import Final

from raftcache.errors import Unavailable
from raftcache.flow_control.time_budget import WorkBudget
from raftcache.model.ids import ShardId, Slot
from raftcache.node.replica_reader import ReplicaReader
from raftcache.redis.runtime.batch_view import BatchView
from raftcache.redis.runtime.command_table import CommandTable, RequiredRight
from raftcache.redis.runtime.env import ExecutionEnv
from raftcache.redis.runtime.leader_call import LeaderCall
from raftcache.redis.runtime.limits import CostMeter
from raftcache.redis.runtime.pacing import SteppedReply
from raftcache.redis.runtime.pausing import AT_ONCE_MAX
from raftcache.redis.runtime.slot_view import SlotView
from raftcache.shard.request import ReadIndex
from raftcache.statemachine.operations import GetResult, KeyOperation

STEPS_MAX: Final = 16
"""A command that takes more steps, such as HGETALL of some thousand fields, begins again in the `CallExecutor`."""


class NeedsExecutor(Exception):
    """The commands may need more than one turn of the event loop, so the `CallExecutor` must run them."""


class InlineReader:
    """Serves the reads that share a read index, within one turn of the event loop. Its owner must call `close`.

    All methods may raise a `RaftCacheError`, such as `NotCached` for a cold page.
    """

    def __init__(self, env: ExecutionEnv, shard: ShardId, read_index: ReadIndex) -> None:
        self.read_index = read_index
        self._env = env
        self._reader = ReplicaReader(env.node.require_engine(), shard, env.clock.monotonic_ns(), read_index)
        self.view: SlotView | None = None
        """The view of the last `open_view`. Later reads of its slot may share it, and then decode a collection once."""

    def read_key(self, operation: KeyOperation, slot: Slot) -> GetResult:
        """Executes the operation of a fast path."""
        return self._reader.read_key(operation, slot)

    def request_page(self, key: bytes, namespace: int) -> None:
        """Starts loading the page of a key that a later read will need."""
        self._reader.request(key, namespace)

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
