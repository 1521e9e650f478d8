"""The ids and log positions that all layers use, each as a type of its own, and the reserved names of namespaces.

The catalog allocates each `ReplicaId` and never reuses it. It is the Raft peer id, and appears in every message, log
record and hard state. A `NodeId` is generated once and stored in the data directory.
"""

import re
from typing import Final, NewType

NodeId = NewType("NodeId", int)
"""The id of a node: a random 63-bit number, which is never 0."""

ClusterId = NewType("ClusterId", int)
"""The id of a cluster: a random 63-bit number that `raftcache init` generates. It is never 0."""

ReplicaId = NewType("ReplicaId", int)
"""The id of one member of one Raft group. Ids start at 1 and are never reused in a cluster; 0 means no replica."""

ShardId = NewType("ShardId", int)
"""The id of a shard and of its Raft group. Shard 0 is the catalog, which holds the cluster metadata."""

Slot = NewType("Slot", int)
"""The hash slot of a key, as in Redis Cluster: CRC-16/XMODEM of the key, or of its first non-empty {tag}, modulo
16384.
"""

Term = NewType("Term", int)
"""A Raft term; 0 before the first election."""

Index = NewType("Index", int)
"""A position in a Raft log. The first entry has index 1; 0 means before the first entry."""

Revision = NewType("Revision", int)
"""A shard's counter of the commands that changed its keys. 0 means never written."""

UserId = NewType("UserId", int)
"""The id of a user of access control. Ids start at 1, fit into 32 bits, and are never reused in a cluster."""

NO_USER = UserId(0)
"""The user id of a client that names no user while access control is off."""
NODE_ADMIN = UserId(0xFFFF_FFFF)
"""The user id of a client that has signed in with a secret of the node itself, and so is no user of the cluster."""
REDIS_SERVER = UserId(0xFFFF_FFFE)
"""The owner of the sessions that the Redis servers of the nodes open for their writes. No client ever has this id."""

CATALOG_SHARD = ShardId(0)
"""The shard that holds the cluster metadata instead of users' keys."""
NO_REPLICA = ReplicaId(0)

SHARDS_MAX = 4096
"""The maximum number of data shards that the cluster metadata lists at once. Shard ids may be higher.

With seven replicas each, so many shards take under 3 MB of the metadata. Together with the largest table of users, that
still fits into one frame between nodes.
"""
SHARD_ID_MAX = (1 << 16) - 1
"""The highest id of a shard, because a session id has 16 bits for it. Each attempt to split a shard uses two ids."""
BASE_NAME_BYTES_MAX: Final = 64
NAMESPACE_NAME_BYTES_MAX: Final = 120
"""It leaves room for reserved suffixes, because a shortened base name could be that of another user's namespace."""

RESTORING_MARK, CONVERTING_MARK, REPLACED_MARK, OLD_SUFFIX = ".restoring-", ".converting-", ".replaced-", ".old"
"""What restores and conversions append to the name of a namespace. Eight hexadecimal digits follow each mark."""
_TEMPORARY = rf"(?:\{RESTORING_MARK}|\{CONVERTING_MARK})[0-9a-f]{{8}}"
REFILL_MARK = ".refill-"
"""The mark of a namespace that a Redis transaction fills, and that then replaces the database which it flushes."""
_SUFFIX = rf"(?P<temporary>{_TEMPORARY})|(?:\{REPLACED_MARK}|\{REFILL_MARK})[0-9a-f]{{8}}|\{OLD_SUFFIX}"
_REFILL = re.compile(rf"redis-[0-9]+\{REFILL_MARK}[0-9a-f]{{8}}")
_RESERVED = re.compile(rf"(?P<base>.+?)(?:{_SUFFIX})+")


def cut_name(namespace: str) -> str:
    """Returns a client's namespace name, short enough to be cached or quoted. A name that is too long stays invalid."""
    return namespace[: NAMESPACE_NAME_BYTES_MAX + 1]


def base_name(namespace: str) -> str:
    """Returns the name without its reserved suffixes. All rights on a namespace follow from this name."""
    found = _RESERVED.fullmatch(cut_name(namespace))
    return found["base"] if found else namespace


def is_temporary(namespace: str) -> bool:
    """Returns whether the name is that of a copy which a restore or conversion fills."""
    found = _RESERVED.fullmatch(cut_name(namespace))
    return bool(found and found["temporary"])


def is_refill(namespace: str) -> bool:
    return _REFILL.fullmatch(namespace) is not None


def cluster_id_in_realm(cluster: ClusterId, realm: str) -> ClusterId:
    """Returns the cluster id that nodes and clients exchange: `cluster` mixed with a hash of the setting `node.realm`.

    A copy of a cluster's data directories that runs in another realm, such as staging, thus counts as another cluster.
    An empty realm leaves the id unchanged.
    """
    if not realm or not cluster:
        return cluster
    from hashlib import blake2b  # Imported late: clients have no realm, and every import slows the start of a command.

    return ClusterId(cluster ^ int.from_bytes(blake2b(realm.encode(), digest_size=7).digest(), "little"))
