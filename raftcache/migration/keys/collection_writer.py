"""Writes collections into a namespace or a Redis database. Each replaces its key in one step, so a transfer may be
interrupted and repeated.

    one part    DEL key, add the elements, set the TTL      one transaction, together with other small collections
                or RESTORE a stream
    more        add each part to a temporary key; then set the TTL, and RENAME it

The temporary key is in the slot of the real one and begins like it, so the same rights cover both. It expires if the
transfer dies. A small stream uses one only if RESTORE is refused, because each of its entries is then a command that can
fail.

The parts wait in a temporary file until the last one has come.

A call whose outcome is unknown is repeated if that is harmless. A RENAME, or an addition to a list or a stream, cannot
be repeated, so the collection is then built again from the file.
"""

import marshal
import secrets
import weakref
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from itertools import count
from tempfile import SpooledTemporaryFile
from typing import Any, NamedTuple

from raftcache.clock import NS_PER_MS, SystemClock
from raftcache.errors import (
    InvalidRequest,
    OutcomeUnknown,
    PermissionDenied,
    PreconditionFailed,
    RaftCacheError,
    ReadOnly,
)
from raftcache.migration.keys.background import BackgroundCall
from raftcache.migration.keys.collection_commands import (
    SPOOL_MEMORY_BYTES,
    add_commands,
    small_stream_payload,
    spooled_elements,
    stream_commands,
)
from raftcache.migration.keys.namespace_commands import Command, RunCommands
from raftcache.rdb.parts import (
    PART_BYTES_MAX,
    PART_ELEMENTS_MAX,
    CollectionPart,
    Element,
    batch_elements,
    bytes_of,
    fits_one_part,
)
from raftcache.statemachine.model.slots import slot_of, tag_of
from raftcache.statemachine.model.ttl import TTL_MS_MAX

TEMPORARY_MARK = b":raftcache-import:"
TEMPORARY_PREFIX_BYTES = 400
"""A temporary key begins with at most this many bytes of the real key, so that it stays within the key size limit."""
TEMPORARY_TTL_MS = 600_000
"""The TTL of the temporary key under which a large collection is built. Each part that is written renews it."""
BATCH_WORDS_MAX = 6000
"""The most arguments in a batch of small collections. `PART_BYTES_MAX` limits it too, and `PART_ELEMENTS_MAX` its commands."""
ATTEMPTS_MAX = 3
"""The most attempts of a write whose outcome stays unknown."""


def is_refusal(error: RaftCacheError) -> bool:
    """Returns whether `error` refuses only the keys of its request. Any other error ends the transfer."""
    return isinstance(error, InvalidRequest | PermissionDenied | PreconditionFailed) and not isinstance(error, ReadOnly)


@dataclass(slots=True, frozen=True)
class KeyTtl:
    """When a key expires: `left_ms` after `since_ns` on the monotonic clock, at `at_ms` since 1970, or never."""

    left_ms: int | None = None
    at_ms: int | None = None
    since_ns: int = field(default_factory=SystemClock().monotonic_ns)

    def left_now_ms(self) -> int | None:
        return (
            None if self.left_ms is None else self.left_ms - (SystemClock().monotonic_ns() - self.since_ns) // NS_PER_MS
        )

    def is_far(self) -> bool:
        """Returns whether the key lives for more than 100 years, as keys do whose expiry means "never"."""
        return (self.left_ms or (self.at_ms or 0) - SystemClock().wall_ms()) > TTL_MS_MAX

    def command(self, key: bytes) -> Command:
        """Returns the Redis command that gives `key` this TTL."""
        if (left_ms := self.left_now_ms()) is not None:
            return [b"PEXPIRE", key, b"%d" % left_ms]
        return [b"PERSIST", key] if self.at_ms is None else [b"PEXPIREAT", key, b"%d" % self.at_ms]

    def restore_command(self, key: bytes, payload: bytes) -> Command:
        """Returns the Redis command that replaces `key` by `payload`, with this TTL."""
        if (left_ms := self.left_now_ms()) is not None:
            return [b"RESTORE", key, b"%d" % max(1, left_ms), payload, b"REPLACE"]
        absolute = [] if self.at_ms is None else [b"ABSTTL"]
        return [b"RESTORE", key, b"%d" % (self.at_ms or 0), payload, b"REPLACE", *absolute]


class _SmallKey(NamedTuple):
    """A key that is written together with others."""

    commands: list[Command]
    otherwise: Callable[[], None] | None
    """Writes the key in another way, if its commands are refused."""


class CollectionWriter:
    """Writes collections part by part, and overwrites existing keys. Call `flush` at the end.

    A key that is invalid, too large or forbidden keeps its old value, and is passed to `on_refused` with the error. The
    methods raise every other `RaftCacheError`, and `CliError`.
    """

    def __init__(self, run: RunCommands, on_refused: Callable[[bytes, RaftCacheError], None]) -> None:
        self.written = 0
        """The number of keys that have been written completely."""
        self._run = run
        self._on_refused = on_refused
        self._batch: dict[bytes, _SmallKey] = {}
        """The small collections that are not sent yet, by key."""
        self._batch_bytes = self._batch_commands = self._batch_words = 0
        self._background = BackgroundCall()
        self._refusals: list[tuple[bytes, _SmallKey, RaftCacheError]] = []
        """The keys of the batch in the background that were refused. The caller's thread reports them."""
        self._expects_parts = False
        """Whether a large collection has begun, and is neither written nor abandoned yet."""
        self._temporary = b""
        """The key under which the latest attempt builds a large collection."""
        self._is_created = False
        """Whether `_temporary` has been written, and is neither renamed nor abandoned yet."""
        self._spool = SpooledTemporaryFile(SPOOL_MEMORY_BYTES)  # noqa: SIM115 # it is closed with this object
        """The elements of the large collection that is being written."""
        weakref.finalize(self, self._spool.close)

    def write(self, part: CollectionPart, ttl: KeyTtl) -> None:
        """Writes the next part of a collection. A small collection may be buffered until a later `write` or `flush`.
        Only the `ttl` that comes with the last part is used.
        """
        is_whole = not part.number and not part.more
        if is_whole and part.type != "stream" and fits_one_part(part.elements):
            commands = add_commands(part.key, part.type, part.elements)
            self.add_to_batch(part.key, [[b"DEL", part.key], *commands, ttl.command(part.key)])
            return
        if payload := small_stream_payload(part):
            build = partial(self._build_or_refuse, part, partial(iter, part.elements), ttl)
            self.add_to_batch(part.key, [ttl.restore_command(part.key, payload)], otherwise=build)
            return
        if not part.number:
            self.flush()
            self._end_collection()
            self._expects_parts = True
        if not self._expects_parts:
            return
        marshal.dump(part.elements, self._spool)
        if not part.more:
            self._build_or_refuse(part, partial(spooled_elements, self._spool), ttl)

    def write_string(self, key: bytes, value: bytes, ttl: KeyTtl) -> None:
        """Buffers a plain value. Unlike `ValueWriter`, it accepts every TTL that Redis does."""
        self.add_to_batch(key, [[b"SET", key, value], ttl.command(key)])

    def add_to_batch(self, key: bytes, commands: list[Command], otherwise: Callable[[], None] | None = None) -> None:
        """Buffers the `commands` that replace `key`, after sending the buffer if that is full. If they are refused,
        `otherwise` is called to write the key.
        """
        size, words = bytes_of(commands), sum(map(len, commands))
        if (
            self._batch_bytes + size > PART_BYTES_MAX
            or self._batch_commands + len(commands) > PART_ELEMENTS_MAX
            or self._batch_words + words > BATCH_WORDS_MAX
        ):
            self.start_batch()
        self._batch[key] = _SmallKey(commands, otherwise)
        self._batch_bytes += size
        self._batch_commands += len(commands)
        self._batch_words += words

    def abandon(self) -> None:
        """Drops the large collection that is under way, if any. `write` then ignores its remaining parts."""
        was_created = self._is_created
        self._end_collection()
        if was_created:
            self._run([[b"DEL", self._temporary]])

    def flush(self) -> None:
        """Writes the buffered collections, and waits until all are written."""
        self.start_batch()
        self._finish_batch()

    def start_batch(self) -> None:
        """Waits until the previous batch is written, and starts to write the buffered collections in the background."""
        self._finish_batch()
        batch, self._batch = self._batch, {}
        self._batch_bytes = self._batch_commands = self._batch_words = 0
        if batch:
            self._background.start(partial(self._write_batch, batch))

    def _finish_batch(self) -> None:
        self._background.wait()
        while self._refusals:
            key, small, error = self._refusals.pop(0)
            if small.otherwise is None:
                self._on_refused(key, error)
            else:
                small.otherwise()

    def _write_batch(self, batch: dict[bytes, _SmallKey]) -> None:
        """Writes small collections. If that is refused, it writes them one by one to find the key at fault."""
        if len(batch) > 1 and self._try([command for each in batch.values() for command in each.commands]) is None:
            self.written += len(batch)
            return
        for key, small in batch.items():
            if (error := self._try(small.commands)) is None:
                self.written += 1
            else:
                self._refusals.append((key, small, error))

    def _build_or_refuse(self, part: CollectionPart, read: Callable[[], Iterator[Element]], ttl: KeyTtl) -> None:
        """Writes the collection whose last part is `part` through a temporary key. `read` yields all its elements."""
        try:
            _repeat_if_unknown(lambda: self._build(part, read(), ttl))
        except RaftCacheError as error:
            if not is_refusal(error):
                raise
            self.abandon()
            self._on_refused(part.key, error)

    def _build(self, part: CollectionPart, elements: Iterator[Element], ttl: KeyTtl) -> None:
        """Makes one attempt of `_build_or_refuse`, with a temporary key of its own."""
        if self._is_created:
            self._run([[b"DEL", self._temporary]])
        key = self._temporary = temporary_key(part.key)
        self._is_created = False
        # A further field keeps a hash from vanishing when all its fields so far have expired.
        keep = [[b"HSET", key, key, b""]] if part.type == "hash" else []
        if part.type == "stream":
            for commands in batch_elements(stream_commands(key, elements, part.stream)):
                self._extend(commands)
        else:
            for batch in batch_elements(elements):
                add = partial(self._extend, [*keep, *add_commands(key, part.type, batch)])
                _repeat_if_unknown(add, attempts=1 if part.type == "list" else ATTEMPTS_MAX)
        self._finish(part.key, [[b"HDEL", key, key]] if keep else [], ttl)

    def _extend(self, commands: list[Command]) -> None:
        """Runs `commands` on the temporary key, and renews its TTL. Raises: `PreconditionFailed` if it is gone."""
        renew = KeyTtl(TEMPORARY_TTL_MS).command(self._temporary)
        existed, *replies = self._run([renew, *commands, renew])
        was_created, self._is_created = self._is_created, True
        _check(replies)
        if was_created and existed != 1:
            raise _vanished_error()

    def _finish(self, real_key: bytes, last_commands: list[Command], ttl: KeyTtl) -> None:
        """Runs `last_commands`, sets the TTL, and renames the temporary key to the real one."""
        key = self._temporary
        existed, *_, rename_reply = self._run(
            [[b"EXISTS", key], *last_commands, ttl.command(key), [b"RENAME", key, real_key]]
        )
        if existed != 1:
            raise _vanished_error()
        # RENAME finds no key if the TTL has just run out.
        if "no such key" not in str(rename_reply):
            _check([rename_reply])
            self.written += 1
        self._end_collection()

    def _end_collection(self) -> None:
        self._spool.truncate(self._spool.seek(0))
        self._expects_parts = self._is_created = False

    def _try(self, commands: list[Command]) -> RaftCacheError | None:
        """Runs `commands`. Returns the error if a key is invalid, too large or forbidden, and raises any other error."""
        try:
            _repeat_if_unknown(lambda: _check(self._run(commands)))
        except RaftCacheError as error:
            if not is_refusal(error):
                raise
            return error
        return None


def temporary_key(key: bytes) -> bytes:
    """Returns a random key that begins like `key` and has the same slot."""
    head, slot = key[:TEMPORARY_PREFIX_BYTES] + TEMPORARY_MARK + secrets.token_hex(8).encode(), slot_of(key)
    if b"{" not in head:
        # The key is its own tag where possible, because clients that list keys may expect text.
        return head + (b"{%b}" % key if key and key in head and b"}" not in key else tag_of(slot))
    return next(each for each in (head + b"%x" % number for number in count()) if slot_of(each) == slot)


def _repeat_if_unknown(write: Callable[[], None], attempts: int = ATTEMPTS_MAX) -> None:
    for _ in range(attempts - 1):
        with suppress(OutcomeUnknown):
            return write()
    return write()


def _check(replies: list[Any]) -> None:
    """Raises `InvalidRequest` with the text of the first error among `replies`, if there is one."""
    for reply in replies:
        if isinstance(reply, Exception):
            raise InvalidRequest(str(reply))


def _vanished_error() -> PreconditionFailed:
    return PreconditionFailed("its temporary key was evicted, deleted or expired before it was complete")
