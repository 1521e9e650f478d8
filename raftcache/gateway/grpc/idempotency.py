"""The metadata `idempotency-key`: checks it, and turns it into the tokens by which shards recognize a repeated write.

A read may have a key, which then has no effect. A write that cannot be deduplicated is refused if it has one.

The spelling `idempotency_key` is accepted too. A retry is authorized again, so a user who has lost a permission gets
`PERMISSION_DENIED` and not the stored result. Only the shard that stores a key can notice that it is reused for another
request. A full disk refuses new writes, including deletes that may return a value, but still answers a retry.
"""

import re
from hashlib import sha256
from typing import Final

from xxhash import xxh3_128_digest

from raftcache.errors import InvalidRequest
from raftcache.gateway.gateway import Gateway
from raftcache.gateway.grpc.server.handlers import GrpcCall
from raftcache.model.ids import Slot
from raftcache.shard.request import Request
from raftcache.statemachine.idempotency.records import (
    KEY_HASH_BYTES,
    NO_PREVIOUS,
    REQUEST_HASH_BYTES,
    make_token,
)

KEY_BYTES_MAX: Final = 128
_is_valid: Final = re.compile(rb"[!-+\--~]{1,%d}" % KEY_BYTES_MAX).fullmatch
"""Matches printable ASCII without spaces and commas. HTTP joins the values of a repeated header with commas."""


class IdempotentCall:
    """A unary call that has an idempotency key."""

    def __init__(self, gateway: Gateway, call: GrpcCall, key: bytes) -> None:
        self.call = call
        self._gateway = gateway
        self._key = key
        # Only the same bytes get the stored result, so they have passed the same checks of rights.
        hashed = b" ".join([key, call.method.encode(), call.message])
        self._request_hash: bytes = sha256(hashed).digest()[:REQUEST_HASH_BYTES]

    def make_idempotent(self, write: Request, position: int = 0, previous: bytes = NO_PREVIOUS) -> bytes:
        """Sets `Request.idempotency` for the write at `position` of the call, and returns its key hash.

        Raises: `InvalidRequest` if the write has a session stamp.
        """
        if write.stamp is not None:
            raise _invalid("a write has both a session stamp and an idempotency-key: send only one of them")
        key_hash: bytes = xxh3_128_digest(self._key + b" %d" % position if position else self._key)[:KEY_HASH_BYTES]
        user = self._gateway.authorizer.permissions(self.call.peer.login, self.call.method).user_id
        write.idempotency = make_token(user, key_hash, self._request_hash, self._gateway.limits, previous)
        return key_hash


class IdempotentBatch(IdempotentCall):
    """A `Batch` call that has an idempotency key.

    Each write names the one before it on its slot. So they keep their order even if several attempts each apply a part.
    """

    def __init__(self, gateway: Gateway, call: GrpcCall, key: bytes) -> None:
        super().__init__(gateway, call, key)
        self._last_writes: dict[Slot, bytes] = {}
        self._read_keys: set[tuple[int, bytes]] = set()

    def add(self, request: Request, position: int) -> None:
        """Adds the batch's next operation. Raises: `InvalidRequest` if it could not be repeated safely."""
        operation = request.operation
        if not operation.may_change():
            self._read_keys.update([(each.namespace, each.lo) for each in operation.accesses()])
            return
        for access in operation.accesses() if self._read_keys else ():
            if access.writes and (access.namespace, access.lo) in self._read_keys:
                raise _invalid(
                    "a batch with an idempotency-key cannot write a key that it has read, because in a retry the read "
                    "would see that write: use `return_previous` or a transaction"
                )
        previous = self._last_writes.get(request.slot, NO_PREVIOUS)
        self._last_writes[request.slot] = self.make_idempotent(request, position, previous)


def check_idempotency_key(key: bytes) -> None:
    """Raises `InvalidRequest` unless `key` is one well-formed idempotency key."""
    if not _is_valid(key):
        raise _invalid(
            f"send one idempotency-key of 1 to {KEY_BYTES_MAX} printable ASCII characters without spaces or commas, "
            "such as a random UUID"
        )


def refuse_idempotency_key(call: GrpcCall, advice: str = "") -> None:
    """Raises `InvalidRequest` if `call`, which cannot be deduplicated, has an idempotency key."""
    if call.idempotency_key is not None:
        method = call.method.rpartition("/")[2]
        raise _invalid(f"{method} does not support an idempotency-key: leave it out{advice and '; '}{advice}")


def _invalid(message: str) -> InvalidRequest:
    return InvalidRequest(message, metadata={"field": "idempotency-key"})
