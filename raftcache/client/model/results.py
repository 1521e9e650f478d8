"""The values that the client's methods return. They are frozen dataclasses, with no types of gRPC or protobuf.

A revision counts the commands that changed one shard. Revisions of different shards cannot be compared.
"""

import math
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Generic, Literal, TypeAlias, TypeVar

from raftcache.errors import RaftCacheError
from raftcache.statemachine.model.slots import slot_of

if TYPE_CHECKING:
    import typing_extensions

    V_co = typing_extensions.TypeVar("V_co", covariant=True, default="OperationValue")
else:
    V_co = TypeVar("V_co")  # a default needs Python 3.13; only type checkers read it

EntryType: TypeAlias = Literal["string", "hash", "set", "list", "zset", "stream", "bitmap", "unknown"]
"""The type of data that a key holds, named as in the Redis TYPE command, plus `bitmap` and `unknown`."""


@dataclass(frozen=True, slots=True)
class Entry:
    """A stored key with its value and metadata."""

    key: bytes
    """The key, as bytes even if you passed a `str`."""
    value: bytes
    """The stored value. It is empty in a scan with `keys_only=True`, and for a key whose `type` is not `string`."""
    version: int
    """The number of times that the key has been written since it was created. A new key has version 1."""
    revision: int
    """The shard's revision (its change counter) when the key was last written. Pass it as `if_revision` to write only
    if the key has not changed since.
    """
    create_revision: int
    """The shard's revision at which the key was created."""
    age: float = 0.0
    """The number of seconds by which the result of a stale read may be out of date, and 0 for other reads. It is
    `math.inf` if the replica has had no contact with a leader since it started.
    """
    ttl: float = field(default=math.inf, compare=False)
    """The key's remaining time to live in seconds when it was read, or `math.inf` if it has no TTL."""
    lease: int = 0
    """The id of the lease that the key is attached to, or 0 if it has no lease."""
    type: EntryType = "string"
    """`string` for a plain value. The types `hash`, `set`, `list`, `zset`, `stream` and `bitmap` are Redis collections,
    whose elements only Redis clients can read. A type that was added in a newer release is reported as `unknown`.
    """


@dataclass(frozen=True, slots=True)
class CacheStats:
    """The statistics of a client's `Cache` in this process, as returned by `Client.cache_stats`."""

    hits: int = 0
    """The number of reads that were served from the client's memory."""
    misses: int = 0
    """The number of reads that had to be sent to the cluster."""
    misses_by_reason: dict[str, int] = field(default_factory=dict)
    """The number of misses for each reason, such as `cold` or `written`. The guide "Cache keys in the client" explains
    the reasons.
    """
    copies: int = 0
    """The number of keys in the cache, including keys that are cached as not existing."""
    bytes: int = 0
    """The memory that the cached keys use, in bytes."""
    recalls: int = 0
    """The number of key invalidations that the client has received from the cluster."""
    evictions: int = 0
    """The number of times that a key was removed from the cache to stay within `Cache.max_bytes`."""


@dataclass(frozen=True, slots=True)
class PutResult:
    """The result of a successful `put`."""

    revision: int
    """The shard's revision after the write."""
    shard: int
    """The id of the shard that contains the key."""
    previous: Entry | None = None
    """The entry that was replaced. None unless you passed `return_previous=True` and the key existed."""


@dataclass(frozen=True, slots=True)
class DeleteResult:
    """The result of `delete`. In a boolean context, it is true if the key existed."""

    deleted: bool
    """Whether the key existed."""
    revision: int
    """The shard's revision after the delete."""
    shard: int
    """The id of the shard that contains the key."""
    previous: Entry | None = None
    """The entry that was deleted. None unless you passed `return_previous=True` and the key existed."""

    def __bool__(self) -> bool:
        """Returns whether the key existed and was deleted."""
        return self.deleted


@dataclass(frozen=True, slots=True)
class CasResult:
    """The result of `cas` (compare-and-swap). In a boolean context, it is true if the new value was written."""

    succeeded: bool
    """Whether the key had the expected value, so that the new value was written."""
    current: Entry | None
    """The key's current entry if the comparison failed. None if the key does not exist or the swap succeeded."""
    revision: int
    """The shard's revision after the compare-and-swap."""
    shard: int
    """The id of the shard that contains the key."""

    def __bool__(self) -> bool:
        """Returns whether the comparison held, so that the value was written."""
        return self.succeeded


@dataclass(frozen=True, slots=True)
class TxnResult(Generic[V_co]):
    """The result of a transaction. In a boolean context, it is true if all conditions held.

    For type checkers, `TxnResult` is generic in the type of the items in `results`, provided that all operations return
    the same type. For example, a transaction that contains only `get` operations returns a `TxnResult[Entry | None]`.
    """

    succeeded: bool
    """True if all conditions held and the `then` branch ran, and False if the `otherwise` branch ran."""
    results: tuple[V_co, ...]
    """One result for each operation in the branch that ran, in order."""
    revision: int
    """The shard's revision after the transaction."""
    shard: int
    """The id of the shard that ran the transaction."""

    def __bool__(self) -> bool:
        """Returns whether all conditions of the transaction held, so that its `then` branch ran."""
        return self.succeeded


OperationValue: TypeAlias = Entry | PutResult | DeleteResult | CasResult | TxnResult | bool | int | float | None
"""The result of any single operation, such as `Entry | None` for a get and `int` for an incr."""
Value = TypeVar("Value", Entry | None, PutResult, DeleteResult, CasResult, TxnResult, bool, int, float | None)
"""The result type of a batch or transaction whose operations are all of one type. Invariant: the union of its
constraints is `OperationValue`.
"""
EventKind: TypeAlias = Literal["put", "delete", "expired", "evicted"]
"""The type of change that a watch reports for a key."""
Outcome: TypeAlias = OperationValue | RaftCacheError
"""The result of one operation of a batch, or the error with which it failed."""


@dataclass(frozen=True, slots=True)
class LeaseInfo:
    """The remaining time and the attached keys of an active lease, as returned by `Client.lease_info`."""

    ttl: float
    """The number of seconds until the lease expires, unless it is renewed."""
    granted_ttl: float
    """The time to live in seconds that the lease was created with. Each renewal resets `ttl` to this value."""
    keys: tuple[bytes, ...]
    """The keys that are attached to the lease, from all namespaces. Keys that you may not read are omitted."""


@dataclass(frozen=True, slots=True)
class Holder:
    """The holder of a lock, or the leader of an election."""

    value: bytes
    """The `value` that the holder passed to `lock` or `campaign` to identify itself."""
    token: int
    """The holder's fencing token, a number that is higher than the token of every previous holder."""
    lease: int
    """The id of the holder's lease. The lock is released when this lease ends."""
    waiting: int
    """The number of clients that are waiting for the lock."""


@dataclass(frozen=True, slots=True)
class Guard:
    """A lock's name and fencing token, which protect data from a former holder of the lock.

    Get a guard from `Lock.guard`, and pass it as `guard=` to `put`, `delete` or `txn`. The request raises `Fenced` if
    its hash slot has already seen a higher token for the same lock, that is, a request from a later holder. A slot
    forgets a lock's highest token after 30 days without a request that is guarded by that lock.
    """

    lock: str | bytes
    """The name of the lock."""
    token: int
    """The fencing token, a number that increases with each new holder of the lock."""


@dataclass(frozen=True, slots=True)
class Pong:
    """The result of `Client.ping`, which shows which node responded and how long the request took."""

    address: str
    """The address that the ping was sent to."""
    node: int
    """The id of the node that responded."""
    cluster: int
    """The id of the node's cluster, or 0 if the node has not joined a cluster yet."""
    seconds: float
    """The duration of the call in seconds, including retries."""


@dataclass(frozen=True, slots=True)
class ShardInfo:
    """Describes one shard in a `ShardMap`."""

    shard: int
    """The id of the shard."""
    ranges: tuple[tuple[int, int], ...]
    """The ranges of hash slots that the shard owns. Each is a pair `(lo, hi)` that includes `lo` and excludes `hi`."""
    leader: str
    """The `host:port` at which clients reach the shard's leader. Empty if the responding node does not know the
    leader.
    """
    replicas: tuple[str, ...]
    """The `host:port` of each node that has a replica of the shard."""


@dataclass(frozen=True, slots=True)
class NodeInfo:
    """Describes one node in a `ShardMap`."""

    node: int
    """The id of the node."""
    name: str
    """The name of the node."""
    address: str
    """The `host:port` at which clients reach the node."""


@dataclass(frozen=True, slots=True)
class ShardMap:
    """The cluster's routing table, as returned by `Client.shard_map`.

    A shard map shows which shard owns each hash slot and which nodes have each shard's replicas, as known to the node
    that sent the map. Call `shard_of(key)` to find the shard of a key.
    """

    epoch: int
    """The routing table's version. It increases with every change except a leader change."""
    cluster: int
    """The id of the cluster."""
    shards: tuple[ShardInfo, ...]
    """The shards that store the cluster's keys."""
    nodes: tuple[NodeInfo, ...]
    """The nodes of the cluster."""
    namespace_found: bool = False
    """Whether the client specifies a namespace that exists and in which its user has at least one permission."""
    pinned_slot: int | None = None
    """If the client's namespace is pinned, the hash slot that contains all of its keys. Otherwise None."""

    def shard_of(self, key: str | bytes) -> ShardInfo:
        """Returns the shard that owns a key in the client's namespace, without sending a request.

        Raises: `LookupError` if no shard in this map owns the key's hash slot.
        """
        slot = self.pinned_slot
        if slot is None:
            slot = slot_of(key.encode() if isinstance(key, str) else key)
        for shard in self.shards:
            if any(lo <= slot < hi for lo, hi in shard.ranges):
                return shard
        raise LookupError(f"no shard owns slot {slot}, which contains {key!r}")
