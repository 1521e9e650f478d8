"""What each node reports about its access control, for `raftcache auth` and for changes that wait for all nodes."""

from typing import Final

from msgspec import Struct

from raftcache.shard.rpc.declaration import Rpc


class NodeAuthState(Struct, kw_only=True):
    """Whether a node makes clients sign in, and how current its users and roles are."""

    epoch: int
    """The version of the cluster metadata that the node's copy of the users and roles was taken from."""
    enabled: bool
    """Whether the node makes clients sign in."""
    required: bool
    """Whether the node has the setting `auth.required`, and so makes clients sign in even if access control is off."""
    table: str
    """Whether the node's copy of the users and roles is up to date: `current`; `unconfirmed` if the node cannot reach
    the catalog but still uses the copy; `expired` if that has lasted too long; `missing` if it is lost.
    """
    plain_peer_port: bool
    """Whether the peer port listens beyond loopback without TLS, which needs `tls.insecure`."""
    would_refuse_peers: bool = False
    """Whether access control is off, and would cut the node off from nodes of another operating system user."""


AUTH_STATE: Final = Rpc(90, None, NodeAuthState, timeout_ms=1500)
"""The RPC that returns the state of the receiver's access control."""
