"""Encodes the values that commands return as RESP2 or RESP3.

None  nil          bytes  bulk string      list  array      `CommandError`  error
int   integer      str    simple string    dict  map        `EncodedReply`  anything else
float double       `NULL_ARRAY`  nil in place of an array
"""

import math
from decimal import Decimal
from typing import Final, cast

from raftcache.errors import (
    CacheQuotaExceeded,
    DeadlineExpired,
    KeyLost,
    PermissionDenied,
    QuotaExceeded,
    RaftCacheError,
    ReadOnly,
    RedisRefusal,
    StorageFull,
    Unauthenticated,
)

OK: Final = b"+OK\r\n"
QUEUED: Final = b"+QUEUED\r\n"
SYNTAX_ERROR: Final = "ERR syntax error"
SHARDED_HINT: Final = (
    "This database is sharded. A pinned one has no such limit: `raftcache namespace convert redis-N --pinned` makes "
    "database N one"
)
"""The hint that is appended to errors that occur only in a sharded database."""
CROSSSLOT: Final = f"CROSSSLOT Keys in request don't hash to the same slot. {SHARDED_HINT}"
OTHER_DATABASE_HINT: Final = (
    "databases may lie in different shards, so no command is atomic across them. Use DUMP here and RESTORE there, or "
    "keep both keys in one database"
)

WRONGTYPE: Final = "WRONGTYPE Operation against a key holding the wrong kind of value"

NULL_ARRAY: Final = object()
"""The nil reply of a command that normally returns an array. RESP2 encodes it as `*-1`, unlike a nil string."""


_HEAD_BYTES: Final = 12
"""The bytes that RESP adds around a value of a few megabytes: its type, its length and the line ends."""
_BULK_HEADS: Final[list[bytes]] = [b"$%d\r\n" % size for size in range(1024)]
"""The headers of short bulk strings by length. mypyc compiles `%b`, but leaves `%d` to the slow interpreter."""


class CommandError(Exception):
    """An error reply that Redis would give too. Its text begins with the error code, such as `ERR`. A command raises it
    before it changes anything.

    As in Redis, it undoes nothing that the script or transaction did before. For other errors, see `refusal`.
    """


class UnknownCommand(CommandError):
    """The command table has no command of this name."""


class WrongArity(CommandError):
    """A command has too many or too few arguments."""


def refusal(reply: str) -> RedisRefusal:
    """Returns the error for a request that raftcache refuses although a single Redis server would accept it. `reply` is
    the whole text, including the error code.

    Programs written for Redis do not expect to fail at that point. So this error, like every `RaftCacheError`, undoes
    everything that the script or transaction did in that slot.
    """
    return RedisRefusal(reply)


class EncodedReply:
    """A Redis reply that is already encoded in RESP, and that `encode` passes on unchanged."""

    def __init__(self, data: bytes) -> None:
        self.data = data


def encode(value: object, protocol: int) -> bytes:
    """Returns the RESP encoding of a command's return value or error. `protocol` is the RESP version, 2 or 3."""
    if isinstance(value, bytes):
        size = len(value)
        return b"%b%b\r\n" % (_BULK_HEADS[size] if size < len(_BULK_HEADS) else b"$%d\r\n" % size, value)
    if value is None:
        return b"_\r\n" if protocol == 3 else b"$-1\r\n"
    if isinstance(value, int):
        return b":%d\r\n" % value
    if isinstance(value, str):
        return OK if value == "OK" else b"+" + _line(value)
    if isinstance(value, EncodedReply):
        return value.data
    if isinstance(value, list):
        return array([encode(each, protocol) for each in value])
    if isinstance(value, float):
        return b",%b\r\n" % format_double(value) if protocol == 3 else encode(format_double(value), 2)
    if value is NULL_ARRAY:
        return b"_\r\n" if protocol == 3 else b"*-1\r\n"
    if isinstance(value, dict):
        parts = [encode(each, protocol) for pair in value.items() for each in pair]
        return b"%" + b"%d\r\n" % len(value) + b"".join(parts) if protocol == 3 else array(parts)
    assert isinstance(value, (CommandError, RaftCacheError)), f"{type(value).__name__} is not a reply"
    # The frames that have passed the error on as a value form a cycle with it, which would keep its client alive.
    value.__traceback__ = value.__context__ = value.__cause__ = None
    return b"-" + _line(error_text(value) if isinstance(value, RaftCacheError) else str(value))


def format_double(number: float) -> bytes:
    """Returns a number as Redis prints a score: with the fewest digits that identify it, and with an exponent only if
    it is far from 1. `lua/resp.lua` has the same rule.
    """
    if number and abs(number) <= 2.0**62 and number.is_integer():
        return b"%d" % int(number)
    shortest = repr(number)
    if not number or not math.isfinite(number) or 0.001 <= abs(number) < 10_000.0:
        return shortest.removesuffix(".0").encode()
    exact = Decimal(shortest)
    return format(exact, "f" if -7 < cast(int, exact.as_tuple().exponent) < 8 else "e").encode()


def encoded_bytes(value: object) -> int:
    """Estimates the length of `encode(value)` in bytes, without copying any value."""
    if isinstance(value, bytes):
        return len(value) + _HEAD_BYTES
    if isinstance(value, EncodedReply):
        return len(value.data)
    if isinstance(value, list):
        return sum([encoded_bytes(each) for each in value]) + _HEAD_BYTES
    if isinstance(value, dict):
        return sum([encoded_bytes(each) for pair in value.items() for each in pair]) + _HEAD_BYTES
    return (24 if isinstance(value, float) else len(str(value))) + _HEAD_BYTES


def array(replies: list[bytes]) -> bytes:
    """Returns the RESP array whose elements are the already encoded `replies`."""
    return b"".join([b"*%d\r\n" % len(replies), *replies])


def set_reply(members: object, protocol: int) -> EncodedReply:
    """Returns a short list of `members` as a set in RESP3, and as an array in RESP2."""
    listed = encode(members, protocol)
    return EncodedReply(b"~" + listed[1:] if protocol == 3 else listed)


def verbatim(lines: str, protocol: int) -> object:
    """Returns a reply with text for humans: a verbatim string in RESP3, and a bulk string in RESP2."""
    data = lines.encode()
    return EncodedReply(b"=%d\r\ntxt:%b\r\n" % (len(data) + 4, data)) if protocol == 3 else data


def is_error(reply: bytes) -> bool:
    return reply.startswith(b"-")


def error_text(error: RaftCacheError) -> str:
    """Returns the text of the Redis error reply for a raftcache error. It begins with the code by which clients decide
    what to do, such as TRYAGAIN or OOM.

    An error with an unknown outcome gets the code UNCERTAIN. No client library knows that code, so none retries the
    command.
    """
    if not error.definite:
        return f"UNCERTAIN the command may have taken effect, or may still: {error.message}"
    if isinstance(error, RedisRefusal):
        return error.message
    if isinstance(error, QuotaExceeded):
        advice = "If it is a cache without a policy, CONFIG SET maxmemory-policy allkeys-lru makes it evict. "
        return (
            "OOM command not allowed when used memory > 'maxmemory'. CONFIG SET maxmemory changes this database's limit. "
            f"{'' if isinstance(error, CacheQuotaExceeded) else advice}In detail: {error.message}"
        )
    if isinstance(error, ReadOnly):
        return f"READONLY You can't write against a read only replica: {error.message}"
    if isinstance(error, StorageFull):
        return f"OOM {error.message}"
    if isinstance(error, Unauthenticated):
        return f"NOAUTH {error.message}"
    if isinstance(error, PermissionDenied):
        return f"NOPERM {error.message}"
    if isinstance(error, KeyLost):
        return f"CORRUPTION {error.message}"
    if error.retryable or isinstance(error, DeadlineExpired):
        return f"TRYAGAIN the command had no effect: {error.message}"
    return f"ERR {error.message}"


def keyword(argument: bytes) -> bytes:
    """Returns a client's argument in upper case, for comparing it with the name of a command or an option.

    It is cut at 128 bytes, which is longer than any such name. Converting an argument of 20 MiB would take 60 ms.
    """
    return argument[:128].upper()


def text(argument: bytes) -> str:
    """Decodes a client's argument for use in an error message. Like Redis, it keeps only the first 128 bytes."""
    return argument[:128].decode("utf-8", "surrogateescape")


def _line(line: str) -> bytes:
    """Encodes text as one RESP line: line breaks become spaces, and CRLF is appended."""
    return line.replace("\r", " ").replace("\n", " ").encode("utf-8", "surrogateescape") + b"\r\n"
