"""Writes collections into a namespace. Each replaces its key in one step, so an import may be interrupted and repeated.

    one part    DEL key, add the elements, set the TTL      one transaction, together with other small collections
    more        add each part to a temporary key; then set the TTL, and RENAME it

The temporary key is in the slot of the real one and begins like it, so the same rights cover both. It expires if the
import dies. A stream always uses one, because each of its entries is a command that can fail. A temporary
hash also has a field of its key's name, so that it stays when the fields that were written so far expire.
"""

import secrets
from collections.abc import Callable
from dataclasses import dataclass
from itertools import count
from typing import Any

from raftcache.cli.transfer.namespace_commands import Command, ErrorReply, NamespaceCommands
from raftcache.cli.transfer.parts import (
    PART_BYTES_MAX,
    CollectionPart,
    Element,
    StreamCounters,
    batch_elements,
    bytes_of,
)
from raftcache.errors import InvalidRequest, PermissionDenied, PreconditionFailed, RaftCacheError
from raftcache.statemachine.model.slots import slot_of, tag_of

TEMPORARY_MARK = b":raftcache-import:"
TEMPORARY_PREFIX_BYTES = 400
"""A temporary key begins with at most this many bytes of the real key, so that it stays within the key size limit."""
TEMPORARY_TTL_MS = 600_000
"""The TTL of the temporary key under which a large collection is built. Each part that is written renews it."""
BATCH_KEYS_MAX = 100
BATCH_ELEMENTS_MAX = 2000
"""The most elements in one batch of small collections. `BATCH_KEYS_MAX` and `PART_BYTES_MAX` limit it too."""

FIELD_EXPIRY_MS_MAX = (1 << 46) - 1
"""The latest time that HPEXPIREAT accepts, in the year 4199."""

_ADD = {"hash": b"HSET", "set": b"SADD", "list": b"RPUSH", "zset": b"ZADD"}
_REFUSALS = (InvalidRequest, PermissionDenied, PreconditionFailed)
"""The errors that refuse only one key. Any other error ends the import."""


@dataclass(slots=True, frozen=True)
class CollectionTtl:
    """When an imported collection expires: `left_ms` from now, at `at_ms` since 1970, or never if both are None."""

    left_ms: int | None = None
    at_ms: int | None = None

    def command(self, key: bytes) -> Command:
        """Returns the Redis command that gives `key` this TTL."""
        if self.left_ms is not None:
            return [b"PEXPIRE", key, b"%d" % self.left_ms]
        return [b"PERSIST", key] if self.at_ms is None else [b"PEXPIREAT", key, b"%d" % self.at_ms]


class CollectionWriter:
    """Writes collections into one namespace, part by part, and overwrites existing keys. Call `flush` at the end.

    Small collections, which have a single part, are sent in batches. A large one is built under a temporary key, which
    is then renamed to the real one.

    A key that is invalid, too large or forbidden keeps its old value, and is passed to `on_refused` with the error. The
    methods raise every other `RaftCacheError`, and `CliError`.
    """

    def __init__(self, commands: NamespaceCommands, on_refused: Callable[[bytes, RaftCacheError], None]) -> None:
        self.written = 0
        """The number of collections that have been written completely."""
        self._commands = commands
        self._on_refused = on_refused
        self._batch: dict[bytes, list[Command]] = {}
        """The commands that write each small collection that is not sent yet, by key."""
        self._batch_bytes = self._batch_elements = 0
        self._temporary = b""
        """The key under which a large collection is being built, or empty if there is none or it was refused."""
        self._is_created = False
        """Whether the temporary key has been written yet."""

    def write(self, part: CollectionPart, ttl: CollectionTtl) -> None:
        """Writes the next part of a collection. A small collection may be buffered until a later `write` or `flush`.
        Only the `ttl` that comes with the last part is used.
        """
        groups = list(batch_elements(part.elements))
        if not part.number and not part.more and len(groups) == 1 and part.type != "stream":
            self._add_to_batch(part, ttl)
            return
        if not part.number:
            self.flush()
            self._temporary, self._is_created = temporary_key(part.key), False
        if not self._temporary:
            return
        try:
            placeholder = [[self._temporary, b""]] if part.type == "hash" else []
            for elements in groups:
                self._extend(_add_commands(self._temporary, part.type, placeholder + elements))
            if not part.more:
                self._finish(part, ttl)
        except _REFUSALS as error:
            self.abandon()
            self._on_refused(part.key, error)

    def abandon(self) -> None:
        """Deletes the temporary key, if there is one. `write` then ignores the remaining parts of its collection."""
        temporary, self._temporary = self._temporary, b""
        if temporary and self._is_created:
            self._commands.write([[b"DEL", temporary]])

    def flush(self) -> None:
        """Writes the buffered collections. If that is refused, it writes them one by one to find the key at fault."""
        batch, self._batch, self._batch_bytes, self._batch_elements = self._batch, {}, 0, 0
        if len(batch) > 1 and self._try([command for commands in batch.values() for command in commands]) is None:
            self.written += len(batch)
            return
        for key, commands in batch.items():
            if (error := self._try(commands)) is None:
                self.written += 1
            else:
                self._on_refused(key, error)

    def _add_to_batch(self, part: CollectionPart, ttl: CollectionTtl) -> None:
        """Buffers a collection of a single part, and sends the buffer when that is full."""
        key, adding = part.key, _add_commands(part.key, part.type, part.elements)
        size = 2 * len(key) + bytes_of(adding)
        if self._batch_bytes + size > PART_BYTES_MAX:
            self.flush()
        self._batch[key] = [[b"DEL", key], *adding, ttl.command(key)]
        self._batch_bytes += size
        self._batch_elements += len(part.elements) + 3 * (len(adding) - 1)
        if len(self._batch) >= BATCH_KEYS_MAX or self._batch_elements >= BATCH_ELEMENTS_MAX:
            self.flush()

    def _extend(self, commands: list[Command]) -> None:
        """Runs `commands` on the temporary key, and renews its TTL. Raises: `PreconditionFailed` if it is gone."""
        renew = CollectionTtl(TEMPORARY_TTL_MS).command(self._temporary)
        existed, *replies = self._commands.write([renew, *commands, renew])
        was_created, self._is_created = self._is_created, True
        _check(replies)
        if was_created and existed != 1:
            raise _vanished_error()

    def _finish(self, part: CollectionPart, ttl: CollectionTtl) -> None:
        """Sets a stream's counters and the TTL after the last `part`, and renames the temporary key to the real one."""
        key = self._temporary
        if part.stream is not None:
            # XSETID needs a stream, and only XADD creates one.
            create = [] if self._is_created else [[b"XADD", key, b"MAXLEN", b"0", b"0-1", b"", b""]]
            self._extend([*create, _state_command(key, part.stream)])
        tidy = [[b"HDEL", key, key]] if part.type == "hash" else []
        commands = [[b"EXISTS", key], *tidy, ttl.command(key), [b"RENAME", key, part.key]]
        existed, *_, rename_reply = self._commands.write(commands)
        if existed != 1:
            raise _vanished_error()
        # RENAME finds no key if the TTL, or that of every field, has just run out.
        if "no such key" not in str(rename_reply):
            _check([rename_reply])
            self.written += 1
        self._temporary = b""

    def _try(self, commands: list[Command]) -> RaftCacheError | None:
        """Runs `commands`. Returns the error if a key is invalid, too large or forbidden, and raises any other error."""
        try:
            _check(self._commands.write(commands))
        except _REFUSALS as error:
            return error
        return None


def temporary_key(key: bytes) -> bytes:
    """Returns a random key that begins like `key` and has the same slot."""
    head, slot = key[:TEMPORARY_PREFIX_BYTES] + TEMPORARY_MARK + secrets.token_hex(8).encode(), slot_of(key)
    if b"{" not in head:
        return head + tag_of(slot)
    return next(each for each in (head + b"%x" % number for number in count()) if slot_of(each) == slot)


def _check(replies: list[Any]) -> None:
    """Raises `InvalidRequest` with the text of the first error among `replies`, if there is one."""
    for reply in replies:
        if isinstance(reply, ErrorReply):
            raise InvalidRequest(str(reply))


def _vanished_error() -> PreconditionFailed:
    return PreconditionFailed("its temporary key was evicted, was deleted or has expired before it was complete")


def _add_commands(key: bytes, type_name: str, elements: list[Element]) -> list[Command]:
    """Returns the commands that add `elements` to the collection under `key`."""
    if type_name == "stream":
        return [[b"XADD", key, *entry] for entry in elements]
    step = -1 if type_name == "zset" else 1
    commands = [[_ADD[type_name], key, *(word for element in elements for word in element[:2][::step])]]
    expiring: dict[int, list[bytes]] = {}
    for field, _, at_ms in [element for element in elements if len(element) == 3]:
        expiring.setdefault(min(int(at_ms), FIELD_EXPIRY_MS_MAX), []).append(field)
    for time_ms, fields in expiring.items():
        commands.append([b"HPEXPIREAT", key, b"%d" % time_ms, b"FIELDS", b"%d" % len(fields), *fields])
    return commands


def _state_command(key: bytes, state: StreamCounters) -> Command:
    """Returns the command that sets a stream's last id and counters."""
    added = [] if state.entries_added is None else [b"ENTRIESADDED", b"%d" % state.entries_added]
    deleted = [] if state.max_deleted_id is None else [b"MAXDELETEDID", state.max_deleted_id]
    return [b"XSETID", key, state.last_id, *added, *deleted]
