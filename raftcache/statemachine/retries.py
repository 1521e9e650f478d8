"""Tells a true retry of a write from another write that is sent under the same session stamp.

A session answers a retry with the cached reply, which may hold values. Access control checks only the operation that
arrives. So without this comparison, a user who has lost the right to read a key could fetch its value again, by sending
the old stamp with an operation on another key.
"""

from hashlib import blake2b
from struct import Struct
from typing import Final

from raftcache.ids import NO_USER, REDIS_SERVER
from raftcache.statemachine.operations import (
    CompareAndSwap,
    Delete,
    Operation,
    Put,
    RevokeLease,
    SessionStamp,
    Touch,
    Transaction,
)
from raftcache.statemachine.operations.operation import TAG_BY_OPERATION
from raftcache.statemachine.tables.sessions import DIGEST_BYTES

_ACCESS: Final = Struct(">I???I")
"""One key of an operation in its digest: the namespace, whether it is read, written or a lock, and its length."""


def is_compared(stamp: SessionStamp) -> bool:
    """Returns whether a retried write with this session stamp gets the cached reply only if it is the same kind of
    operation on the same keys as the first attempt. That holds for the sessions of users.

    Anonymous sessions are exempt, because they exist only while access control is off. So are those of the Redis
    server, which numbers its writes itself and may retry a command as another operation.
    """
    return stamp.user != NO_USER and stamp.user != REDIS_SERVER


def digest_of_operation(operation: Operation) -> bytes:
    """Returns a cryptographic hash of the type of `operation`, of its keys, and of how it uses each.

    Operations with equal digests need the same rights, and have results of the same form.
    """
    tags = [TAG_BY_OPERATION[type(operation)]]
    if isinstance(operation, Transaction):
        for branch in (operation.then, operation.otherwise):
            tags += [TAG_BY_OPERATION[type(inner)] for inner in branch]
            tags.append(0)
    parts = [bytes(tags)]
    for access in operation.accesses():
        parts.append(_ACCESS.pack(access.namespace, access.reads, access.writes, access.is_lock, len(access.lo)))
        parts.append(access.lo)
    return blake2b(b"".join(parts), digest_size=DIGEST_BYTES).digest()


def is_retry(operation: Operation, digest: bytes) -> bool:
    """Returns whether `operation` matches the write whose reply is cached, and so may get that reply. `digest` is that
    write's `digest_of_operation`. It is empty if the reply is only a revision; then every type of operation that can
    have such a reply matches.
    """
    if not digest:
        return isinstance(operation, (Put, Delete, CompareAndSwap, Touch, RevokeLease))
    return digest == digest_of_operation(operation)
