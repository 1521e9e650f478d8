"""What each node reports about its access control, for `raftcache auth` and for changes that wait for all nodes."""

from typing import Final

from msgspec import Struct

from raftcache.shard.rpc.declaration import Rpc


class NodeAuthState(Struct, kw_only=True):
    """One node's report of its access control."""

    epoch: int
    """The version of the cluster metadata by whose users and roles the node decides."""
    enabled: bool
    """Whether the node makes clients sign in."""
    required: bool
    """Whether it does so whatever the cluster says, because nothing else protects its ports."""
    table: str
    """How far it can rely on its copy of the users and roles: a value of `TableState`, or `unconfirmed` while it cannot
    reach the catalog and its grace period lasts.
    """
    plain_peer_port: bool
    """Whether its peer port listens beyond loopback without TLS. A node starts like that only with `tls.insecure`."""


AUTH_STATE: Final = Rpc(90, None, NodeAuthState, timeout_ms=1500)
"""The RPC that returns the state of the receiver's access control."""
