"""The RPCs that identify a node and make it a member of a cluster.

They are sent to an address, not to a node id, and pass between nodes that do not share a cluster yet. `Node` serves them.
"""

from typing import Final

from raftcache.catalog.node_identity import NodeIdentity
from raftcache.shard.rpc.declaration import Rpc

IDENTIFY_NODE: Final = Rpc(16, None, NodeIdentity, timeout_ms=1500)
"""The RPC that returns the receiver's id, addresses, cluster and resources."""

INIT_NODE: Final = Rpc(17, bytes, None, timeout_ms=20_000, request_bytes_max=None)
"""The RPC that makes the receiver a first member of a new cluster. The request is the encoded initial cluster metadata.

The timeout covers the handful of disk syncs for the first replica. The caller adds time for each further one.
"""

JOIN_CLUSTER: Final = Rpc(18, bytes, None, timeout_ms=20_000, request_bytes_max=None)
"""Makes the receiver a member without replicas. The request is the cluster metadata, from `pack_document`."""

FETCH_INIT_PLAN: Final = Rpc(19, None, bytes, timeout_ms=1500)
"""The RPC that returns the encoded initial metadata of the receiver's cluster, or no bytes if it has not saved that."""
