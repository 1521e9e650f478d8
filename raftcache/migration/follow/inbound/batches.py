"""Applies commands to one database in batches, each of which takes effect exactly once.

A command such as INCR must not be repeated, but a call whose node has died or hangs has an unknown outcome. Reading a
position afterwards would not settle it, because a hung node may still run the call later. So each batch is a
compare-and-swap on a *marker* key, and is simply sent until a node responds:

    MIGRATION EXPECT marker "batch 7"    rejects the whole call otherwise, and also if a later command fails
    ...                                  the commands of the batch
    SET marker "batch 8"

So a marker that names a batch proves that all its commands have succeeded, even if the response was lost.
"""

import secrets
from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

from raftcache.clock import SystemClock
from raftcache.errors import InvalidRequest, PreconditionFailed
from raftcache.migration.follow.inbound.replication import PLAIN_IMPORT_HINT
from raftcache.migration.follow.server_time import ServerTime
from raftcache.migration.keys.background import BackgroundCall
from raftcache.migration.keys.namespace_commands import Command, RunCommands
from raftcache.migration.markers import HELD_DEADLINE_MS, MARKER_PREFIX
from raftcache.migration.remote import without_arguments
from raftcache.toolkit.exits import CliError
from raftcache.toolkit.output import printable

BATCH_WEIGHT_MAX = 500
"""The limit of a batch. A command weighs 1, and 1 more for every 24 words and for every 2 KiB. So a batch stays within the
512 commands of a call, and within 1 MiB unless it is a single command.
"""
STALE_ATTEMPTS_MAX = 50
"""How often a batch is sent again if a new leader, which has yet to apply the previous batch, rejects it."""
_MARKER_VALUE = b"`raftcache import --follow` is writing to this database, or was interrupted: batch %d"


class _QueuedCommand(NamedTuple):
    command: Command
    weight: int
    on_reply: Callable[[Any], None] | None
    may_fail: bool


class BatchWriter:
    """Buffers the commands for one database, and applies them in order. Its methods raise `CliError` and `RaftCacheError`.

    `run` runs commands in the database, and retries until it gets a response. It is called in a thread of this writer, so
    that the databases commit at the same time. `on_commit` is called there after each batch, with the cluster's time.
    """

    def __init__(self, run: RunCommands, on_commit: Callable[[ServerTime], None]) -> None:
        self.run = run
        self._on_commit = on_commit
        self._background = BackgroundCall()
        self._marker = MARKER_PREFIX + secrets.token_hex(8).encode()
        self._sent = 0
        """The number of batches so far. It includes rejected ones, so that no two batches write the same value."""
        self._applied: bytes | None = None
        """The value of the marker, or None before the first batch."""
        self._queue: list[_QueuedCommand] = []
        self._weight = 0
        self._complete_commands = 0
        """How many of the queued commands belong to transactions that have ended."""

    def delete_marker(self) -> None:
        """Ends the writing. A batch that some node still holds can no longer take effect."""
        self.wait()
        self.run([[b"DEL", self._marker]])

    def write(self, command: Command, on_reply: Callable[[Any], None] | None = None, *, may_fail: bool = False) -> None:
        """Queues `command`, after sending earlier ones if the batch is full. `on_reply` is called in the background with its
        reply, unless that is lost. An error reply is fatal, unless the command `may_fail`.
        """
        weight = 1 + len(command) // 24 + sum(map(len, command)) // 2048
        if may_fail and self._queue and not self._queue[-1].may_fail:
            self.send()  # Such commands must precede the batch's precondition.
        while self._queue and self._weight + weight > BATCH_WEIGHT_MAX:
            self._send_first(self._complete_commands or len(self._queue))
        self._queue.append(_QueuedCommand(command, weight, on_reply, may_fail))
        self._weight += weight

    def end_transaction(self) -> None:
        """Notes that a batch may end here. It ends elsewhere only if one transaction does not fit."""
        self._complete_commands = len(self._queue)

    def send(self, *, even_if_empty: bool = False) -> None:
        """Starts to apply all queued commands. An empty batch only writes the marker, which tells the cluster's time."""
        if self._queue or even_if_empty:
            self._send_first(len(self._queue))

    def wait(self) -> None:
        """Waits until all that was sent is applied."""
        self._background.wait()

    def _send_first(self, count: int) -> None:
        batch, self._queue = self._queue[:count], self._queue[count:]
        self._weight, self._complete_commands = sum(each.weight for each in self._queue), 0
        self._background.start(partial(self._apply, batch))

    def _apply(self, batch: list[_QueuedCommand]) -> None:
        """Applies `batch`. If the cluster rejects it, this applies its halves, to find the command at fault."""
        self._sent += 1
        now_ns, value = SystemClock().monotonic_ns, _MARKER_VALUE % self._sent
        asked_ns = now_ns()
        try:
            replies, ttl_ms = self._commit(batch, value)
        except InvalidRequest as error:
            if len(batch) < 2:
                raise rejection_error(
                    batch[0].command if batch else [b"SET", self._marker], without_arguments(error.message)
                ) from error
            self._apply(batch[: len(batch) // 2])
            self._apply(batch[len(batch) // 2 :])
            return
        self._applied = value
        for queued, reply in zip(batch, replies, strict=False):
            if queued.on_reply is not None:
                queued.on_reply(reply)
        self._on_commit(ServerTime(HELD_DEADLINE_MS - ttl_ms, asked_ns, now_ns()))

    def _commit(self, batch: list[_QueuedCommand], value: bytes) -> tuple[list[Any], int]:
        """Applies `batch`, and sets the marker to `value`. Returns the replies, or [] if they are lost, and the marker's
        TTL, for lack of a call that tells the time of a shard. Raises: `InvalidRequest` if the batch has had no effect.
        """
        commands, at = [each.command for each in batch], sum(each.may_fail for each in batch)
        commands.insert(at, [b"MIGRATION", b"EXPECT", self._marker, *filter(None, [self._applied])])
        commands += [[b"SET", self._marker, value, b"PXAT", b"%d" % HELD_DEADLINE_MS], [b"PTTL", self._marker]]
        for _ in range(STALE_ATTEMPTS_MAX):
            try:
                *replies, _, ttl_ms = self.run(commands)
                return replies[:at] + replies[at + 1 :], ttl_ms
            except (InvalidRequest, PreconditionFailed) as error:
                found, ttl_ms = self.run([[b"GET", self._marker], [b"PTTL", self._marker]])
                if found == value:
                    return [], ttl_ms
                if found != self._applied:
                    break
                if isinstance(error, InvalidRequest):
                    raise
        raise CliError("the destination no longer has what this import has written", hint="start again")


def describe(command: Command) -> str:
    """Returns the name and the key of a command, for a message. It leaves out values, which may be secret."""
    words = command[:3] if command[0] in (b"XGROUP", b"BITOP") else command[:2]
    return " ".join(printable(word[:80]) for word in words)


def rejection_error(command: Command, reason: object) -> CliError:
    """Returns the error that ends the run because `command` cannot be applied."""
    hint = f"remove that key or avoid that command, or leave out its database, and start again\n{PLAIN_IMPORT_HINT}"
    return CliError(f"cannot apply `{describe(command)}`: {reason}", hint=hint)
