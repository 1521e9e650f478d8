"""Applies commands to one database in batches, each of which takes effect exactly once.

A command such as INCR must not be repeated, but a call whose node has died or hangs has an unknown outcome. Reading a
position afterwards would not settle it, because a hung node may still run the call later. So each batch is a
compare-and-swap on the name of a *marker* key, and is simply sent until a node responds:

    SETBIT  marker:8 2147483648 1    makes the next marker a sparse string of 256 MiB
    RENAME  marker:7 marker:8        replaces that string, if the previous marker is still there
    GET     marker:8                 otherwise the string is too long, and the cluster rejects the whole call
    ...                              the commands of the batch

WATCH or a script would be the usual way, but only the Redis port has them. The follower would then need that port's
address and credentials, and a failover of its own.

Caveat: if the response to a batch is lost, so are the replies of its commands, and an error among them goes unnoticed.
"""

import secrets
from collections.abc import Callable
from datetime import UTC, datetime
from functools import partial
from typing import Any, NamedTuple

from raftcache.client.sync_client import Client
from raftcache.clock import SystemClock
from raftcache.errors import InvalidRequest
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
512 commands and 16,384 fields of a call, and within 1 MiB unless it is a single command.
"""
_MARKER_VALUE = b"`raftcache import --follow` is writing to this database, or was interrupted"
_LONG_STRING_BITS = b"%d" % (1 << 31)


class _QueuedCommand(NamedTuple):
    command: Command
    weight: int
    on_reply: Callable[[Any], None] | None


class BatchWriter:
    """Buffers the commands for one database, and applies them in order. Its methods raise `CliError` and `RaftCacheError`.

    `run` runs commands in the database, and retries until it gets a response. Batches are sent by `background`, which
    calls `on_commit` after each, with the time of the cluster's clock.
    """

    def __init__(self, run: RunCommands, background: BackgroundCall, on_commit: Callable[[ServerTime], None]) -> None:
        self.run = run
        self._background = background
        self._on_commit = on_commit
        self._prefix = MARKER_PREFIX + secrets.token_hex(8).encode()
        self._sent = 0
        """The number of batches so far. It includes rejected ones, so that no two batches have the same marker."""
        self._marker = self._prefix
        self._queue: list[_QueuedCommand] = []
        self._weight = 0
        self._complete_commands = 0
        """How many of the queued commands belong to transactions that have ended."""

    def create_marker(self, client: Client) -> None:
        """Writes the first marker into an empty database. `client` belongs to it, and never applies a retry twice."""
        # The marker's TTL tells the cluster's time, for which there is no other call.
        client.put(self._marker, _MARKER_VALUE, ttl=datetime.fromtimestamp(HELD_DEADLINE_MS / 1000, UTC))
        # Of two followers that start together, at least one sees the other's marker.
        if other := [entry.key for entry in client.scan(limit=2, keys_only=True) if entry.key != self._marker]:
            client.delete(self._marker)
            hint = "another import or an application is writing to it; stop that writer, and start again"
            raise CliError(f"the destination is no longer empty: it has the key {printable(other[0][:80])}", hint=hint)

    def delete_marker(self) -> None:
        """Ends the writing. A batch that some node still holds can no longer take effect."""
        self.run([[b"DEL", self._marker]])

    def write(self, command: Command, on_reply: Callable[[Any], None] | None = None) -> None:
        """Queues `command`, after sending earlier ones if the batch is full. `on_reply` is called in the background with its
        reply, unless that is lost. Without `on_reply`, an error reply is fatal.
        """
        weight = 1 + len(command) // 24 + sum(map(len, command)) // 2048
        while self._queue and self._weight + weight > BATCH_WEIGHT_MAX:
            self._send_first(self._complete_commands or len(self._queue))
        self._queue.append(_QueuedCommand(command, weight, on_reply))
        self._weight += weight

    def end_transaction(self) -> None:
        """Notes that a batch may end here. It ends elsewhere only if one transaction does not fit."""
        self._complete_commands = len(self._queue)

    def flush(self, *, even_if_empty: bool = False) -> None:
        """Applies all queued commands. An empty batch only renames the marker."""
        if self._queue or even_if_empty:
            self._send_first(len(self._queue))
        self._background.wait()

    def _send_first(self, count: int) -> None:
        batch, self._queue = self._queue[:count], self._queue[count:]
        self._weight, self._complete_commands = sum(each.weight for each in self._queue), 0
        self._background.start(partial(self._apply, batch))

    def _apply(self, batch: list[_QueuedCommand]) -> None:
        """Applies `batch`. If the cluster rejects it, this applies its halves, to find the command at fault."""
        self._sent += 1
        previous, marker = self._marker, b"%b:%d" % (self._prefix, self._sent)
        swap = [[b"SETBIT", marker, _LONG_STRING_BITS, b"1"], [b"RENAME", previous, marker], [b"GET", marker]]
        now_ns = SystemClock().monotonic_ns
        asked_ns, replies = now_ns(), list[Any]()
        try:
            *replies, ttl_ms = self.run([*swap, *(each.command for each in batch), [b"PTTL", marker]])[len(swap) :]
        except InvalidRequest as error:
            ttl_ms, has_previous = self.run([[b"PTTL", marker], [b"EXISTS", previous]])
            if has_previous and len(batch) > 1:
                self._apply(batch[: len(batch) // 2])
                self._apply(batch[len(batch) // 2 :])
                return
            if has_previous:
                reason = without_arguments(error.message)
                raise rejection_error(batch[0].command if batch else swap[0], reason) from error
        if ttl_ms < 0:
            hint = "nothing else may write to the destination; start again"
            raise CliError("the destination was flushed, or another import has taken it over", hint=hint)
        self._marker = marker
        for queued, reply in zip(batch, replies, strict=False):
            if queued.on_reply is not None:
                queued.on_reply(reply)
            elif isinstance(reply, Exception):
                raise rejection_error(queued.command, reply)
        self._on_commit(ServerTime(HELD_DEADLINE_MS - ttl_ms, asked_ns, now_ns()))


def describe(command: Command) -> str:
    """Returns the name and the key of a command, for a message. It leaves out values, which may be secret."""
    words = command[:3] if command[0] in (b"XGROUP", b"BITOP") else command[:2]
    return " ".join(printable(word[:80]) for word in words)


def rejection_error(command: Command, reason: object) -> CliError:
    """Returns the error that ends the run because `command` cannot be applied."""
    hint = f"remove that key or avoid that command, or leave out its database, and start again\n{PLAIN_IMPORT_HINT}"
    return CliError(f"cannot apply `{describe(command)}`: {reason}", hint=hint)
