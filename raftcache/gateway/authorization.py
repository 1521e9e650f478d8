"""The authorization hook, which every operation passes before it reaches the node.

This release has no users, roles or tokens. `ALLOW_ALL` is the only implementation, and only mutual TLS protects a port
that other hosts can reach. The hook exists so that access control can be added in one place.
"""

from collections.abc import Sequence
from typing import Final, Protocol

from raftcache.gateway.caller import Peer
from raftcache.statemachine.operations import KeyAccess


class Authorizer(Protocol):
    """Decides whether a client may run an operation. It is called on the event loop for every operation, so it must not
    block or hash passwords.
    """

    def authorize(self, peer: Peer, method: str, accesses: Sequence[KeyAccess]) -> None:
        """Returns normally if `peer` may call `method` on the keys and key ranges in `accesses`, each of which is read,
        written or both.

        `method` is a full name, such as `/raftcache.v1.KvService/Put` or `redis.set`. The operations of a batch or
        pipeline are authorized under the methods that they would have as single calls, either one by one or many puts
        at once. A transaction is authorized as a whole, with the accesses of its conditions and of both branches.

        Raises: `Unauthenticated`, `PermissionDenied`.
        """
        ...


class AllowAll:
    """An `Authorizer` that permits every operation to every client."""

    __slots__ = ()

    def authorize(self, peer: Peer, method: str, accesses: Sequence[KeyAccess]) -> None:
        """Permits the operation, whoever the client is and whichever keys it uses."""
        return


ALLOW_ALL: Final = AllowAll()
