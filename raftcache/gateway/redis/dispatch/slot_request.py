"""Work: commands of one client on one slot that take effect together. It passes through `slot_queues` and `dispatcher`."""

from __future__ import annotations

from itertools import chain
from typing import TYPE_CHECKING

from raftcache.errors import RaftCacheError
from raftcache.gateway.redis.execution.command_table import Shortcut
from raftcache.ids import ShardId, Slot
from raftcache.statemachine.operations import KeyOperation

if TYPE_CHECKING:
    from raftcache.gateway.redis.dispatch.client import Client


class Session:
    """The front's session in one shard; see `statemachine.tables.sessions`."""

    def __init__(self, shard: ShardId, number: int) -> None:
        self.shard = shard
        self.id = number
        self.next = 1
        self.first_unacked = 1
        self.in_flight_bytes = 0
        """The `Work.size` of all writes that have a number."""
        self._returned: set[int] = set()
        """Sequence numbers above `first_unacked` that were given back."""

    def number(self, work: Work) -> None:
        """Gives a write the next sequence number."""
        work.session, work.sequence = self, self.next
        self.next += 1
        self.in_flight_bytes += work.size

    def give_back(self, work: Work) -> None:
        """Releases the sequence number of a write whose result is no longer needed, and advances `first_unacked` if
        possible.
        """
        sequence, work.session = work.sequence, None
        self.in_flight_bytes -= work.size
        if sequence != self.first_unacked:
            self._returned.add(sequence)
            return
        self.first_unacked += 1
        while self._returned and self.first_unacked in self._returned:
            self._returned.remove(self.first_unacked)
            self.first_unacked += 1


class Work:
    """See the module. Subclasses say where the replies go. The client's namespace and protocol stay as they are meanwhile."""

    def __init__(
        self, client: Client, slot: Slot, commands: list[list[bytes]], shortcut: Shortcut | None, *, writes: bool
    ) -> None:
        self.client = client
        self.slot = slot
        self.commands = commands
        self.shortcut = shortcut
        """Only of a single command."""
        self.writes = writes
        self.expected: list[bytes] | None = None
        """See `Job.expected`."""
        self.alone = False
        """It must not be merged with other work."""
        self.merged = False
        """It consists of works that could as well run one by one."""
        self.late = False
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
        self.session: Session | None = None
        self.sequence = 0
        self.oldest = False
        """Its last attempt acknowledged all lower numbers."""
        self.in_doubt = False
        """An attempt under `sequence` may have taken effect, or may still."""

    def succeed(self, replies: list[bytes]) -> None:
        """Takes the encoded replies of its commands."""
        raise NotImplementedError

    def fail(self, error: RaftCacheError) -> None:
        """There will be no replies."""
        raise NotImplementedError


def bytes_of(arguments: list[bytes]) -> int:
    """Memory that a command holds, roughly."""
    size = 64
    for argument in arguments:
        size += 48 + len(argument)
    return size


def bytes_of_all(commands: list[list[bytes]]) -> int:
    """Estimates the bytes of memory that the commands hold. It equals the sum of `bytes_of`, but is faster."""
    return 64 * len(commands) + 48 * sum(map(len, commands)) + sum(map(len, chain.from_iterable(commands)))
