"""Tells a true retry of a write from another write that is sent under the same session stamp.

A session answers a retry with the cached reply, which may hold values. Access control checks only the operation that
arrives. So without this comparison, a user who has lost the right to read a key could fetch its value again, by sending
the old stamp with an operation on another key.
"""

from hashlib import blake2b
from struct import Struct
from typing import Final

from raftcache.errors import InvalidRequest, SessionExpired
from raftcache.model.ids import NO_USER, REDIS_SERVER
from raftcache.statemachine.operations import (
    TAG_BY_OPERATION,
    CompareAndSwap,
    Delete,
    Failure,
    Operation,
    Put,
    SessionStamp,
    Touch,
    Transaction,
)
from raftcache.statemachine.tables.sessions import DIGEST_BYTES

_ACCESS: Final = Struct(">???I")
"""The fields that `digest_of_operation` hashes before each key: `(reads, writes, is_lock, key length)`."""
_HASH_BYTES: Final = DIGEST_BYTES - 4
"""The length of the hash in an operation's digest. The remaining 4 bytes hold the number of the namespace."""

_STAMP_REUSED: Final = Failure(
    InvalidRequest.reason,
    "the session has used this sequence number for another operation, or for other keys; nothing was changed",
)
_OTHER_NAMESPACE: Final = Failure(
    SessionExpired.reason,
    "an earlier attempt went to another namespace, or to this one before it was flushed or replaced; its result is no "
    "longer available",
)


def is_compared(stamp: SessionStamp) -> bool:
    """Returns whether a retry with this stamp is compared with its first attempt, by operation type and keys.

    Retries are compared in the sessions of users. Anonymous sessions are exempt, because they exist only while access
    control is off. The Redis server's sessions are exempt too: it numbers its writes itself, and may retry a command as
    a different operation.
    """
    return stamp.user != NO_USER and stamp.user != REDIS_SERVER


def digest_of_operation(operation: Operation) -> bytes:
    """Returns a cryptographic hash of `operation`, followed by the number of its namespace. The hash covers the
    operation's type, its keys, and how it uses each key.

    Operations with equal digests need the same rights, and have results of the same form.
    """
    tags = [TAG_BY_OPERATION[type(operation)]]
    if isinstance(operation, Transaction):
        for branch in (operation.then, operation.otherwise):
            tags += [TAG_BY_OPERATION[type(inner)] for inner in branch]
            tags.append(0)
    parts, namespace = [bytes(tags)], 0
    for access in operation.accesses():
        namespace = access.namespace
        parts.append(_ACCESS.pack(access.reads, access.writes, access.is_lock, len(access.lo)))
        parts.append(access.lo)
    return blake2b(b"".join(parts), digest_size=_HASH_BYTES).digest() + namespace.to_bytes(4, "big")


def retry_refusal(operation: Operation, digest: bytes) -> Failure | None:
    """Checks that `operation`, a retry, matches its first attempt. Returns None if it may get the cached reply, and
    otherwise a `Failure`.

    `digest` is the first attempt's `digest_of_operation`, or empty if the cached reply is only a revision. An empty
    digest matches every type of operation that can have such a reply.
    """
    if not digest:
        return None if isinstance(operation, (Put, Delete, CompareAndSwap, Touch)) else _STAMP_REUSED
    own = digest_of_operation(operation)
    if own[:_HASH_BYTES] != digest[:_HASH_BYTES]:
        return _STAMP_REUSED
    return None if own == digest else _OTHER_NAMESPACE
