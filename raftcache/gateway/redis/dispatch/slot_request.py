"""Work: commands of one client on one slot that take effect together. It passes through `slot_queues` and `dispatcher`."""

from __future__ import annotations

from itertools import chain
from typing import TYPE_CHECKING

from raftcache.errors import RaftCacheError
from raftcache.gateway.redis.execution.command_table import NativeOp
from raftcache.ids import ShardId, Slot
from raftcache.statemachine.operations import KeyOperation

if TYPE_CHECKING:
    from raftcache.gateway.redis.dispatch.client import RedisClient


class GatewaySession:
    """The front's session in one shard; see `statemachine.tables.sessions`."""

    def __init__(self, shard: ShardId, number: int) -> None:
        self.shard = shard
        self.id = number
        self.next_sequence = 1
        self.first_unacked = 1
        self.in_flight_bytes = 0
        """The `SlotRequest.size` of all writes that have a number."""
        self._released: set[int] = set()
        """Sequence numbers above `first_unacked` that were given back."""

    def assign_sequence(self, request: SlotRequest) -> None:
        """Gives a write the next sequence number."""
        request.session, request.sequence = self, self.next_sequence
        self.next_sequence += 1
        self.in_flight_bytes += request.size

    def release_sequence(self, request: SlotRequest) -> None:
        """Releases the sequence number of a write whose result is no longer needed, and advances `first_unacked` if
        possible.
        """
        sequence, request.session = request.sequence, None
        self.in_flight_bytes -= request.size
        if sequence != self.first_unacked:
            self._released.add(sequence)
            return
        self.first_unacked += 1
        while self._released and self.first_unacked in self._released:
            self._released.remove(self.first_unacked)
            self.first_unacked += 1


class SlotRequest:
    """See the module. Subclasses say where the replies go. The client's namespace and protocol stay as they are meanwhile."""

    def __init__(
        self, client: RedisClient, slot: Slot, commands: list[list[bytes]], native_op: NativeOp | None, *, writes: bool
    ) -> None:
        self.client = client
        self.slot = slot
        self.commands = commands
        self.native_op = native_op
        """Only of a single command."""
        self.writes = writes
        self.watch_versions: list[bytes] | None = None
        """See `Job.expected`."""
        self.unmergeable = False
        """It must not be merged with other work."""
        self.merged = False
        """It consists of works that could as well run one by one."""
        self.timed_out = False
        """It is to fail without an attempt."""

        # The courier's.
        self.begun_ns = 0
        self.namespace = 0
        self.operation: KeyOperation | None = None
        """What the shortcut made of it."""
        self.size = 0
        """The bytes that a write takes on its way to the leader, roughly."""
        self.small_reply = False
        """Whether the reply of a write is small whatever is stored; see `write_queue`."""
        self.session: GatewaySession | None = None
        self.sequence = 0
        self.oldest_unacked = False
        """Its last attempt acknowledged all lower numbers."""
        self.in_doubt = False
        """An attempt under `sequence` may have taken effect, or may still."""

    def succeed(self, replies: list[bytes]) -> None:
        """Takes the encoded replies of its commands."""
        raise NotImplementedError

    def fail(self, error: RaftCacheError) -> None:
        """There will be no replies."""
        raise NotImplementedError


def command_memory(arguments: list[bytes]) -> int:
    """Memory that a command holds, roughly."""
    size = 64
    for argument in arguments:
        size += 48 + len(argument)
    return size


def commands_memory(commands: list[list[bytes]]) -> int:
    """Estimates the bytes of memory that the commands hold. It equals the sum of `command_memory`, but is faster."""
    return 64 * len(commands) + 48 * sum(map(len, commands)) + sum(map(len, chain.from_iterable(commands)))
