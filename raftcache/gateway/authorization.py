"""May this caller do this? One hook, which every operation passes before anything of it reaches the node.

Users, roles and tokens are not in this release: `ALLOW_ALL` is the only implementation, and a port that is reachable
from elsewhere is protected by mutual TLS alone. The hook exists so that they can be added in one place.
"""

from collections.abc import Sequence
from typing import Final, Protocol

from raftcache.gateway.grpc.server.handlers import Peer
from raftcache.statemachine.operations import KeyAccess


class Authorizer(Protocol):
    """Decides. Called on the hot path, on the event loop: it neither blocks nor hashes passwords."""

    def authorize(self, peer: Peer, method: str, accesses: Sequence[KeyAccess]) -> None:
        """Returns if `peer` may call `method`, which reads and writes what `accesses` say: keys, and the range of a scan.

        `method` is a full name, as `/raftcache.v1.KvService/Put`. The operations of a batch or pipeline are asked for under
        the methods that they are as single calls: one by one, or many puts at once. A transaction is asked for as a whole,
        with the accesses of its conditions and of both branches.

        Raises: `Unauthenticated`, `PermissionDenied`.
        """
        ...


class AllowAll:
    """Everybody may do everything."""

    __slots__ = ()

    def authorize(self, peer: Peer, method: str, accesses: Sequence[KeyAccess]) -> None:
        return


ALLOW_ALL: Final = AllowAll()
