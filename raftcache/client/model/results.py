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
"""What a key holds, in the words of Redis' TYPE."""


@dataclass(frozen=True, slots=True)
class Entry:
    """A stored key with its value and metadata."""

    key: bytes
    value: bytes
    """The stored bytes. Empty in a scan with `keys_only`, and unless `type` is `string`."""
    version: int
    """How often the key was written since it was created; 1 for a new key."""
    revision: int
    """The shard's revision at which the key was last written. Give it to `if_revision`."""
    create_revision: int
    """The shard's revision at which the key was created."""
    age: float = 0.0
    """For a stale read, the seconds by which the entry may be out of date. Infinite if the replica has heard from no
    leader since it started.
    """
    ttl: float = field(default=math.inf, compare=False)
    """Seconds that the key had left when it was read; infinite if it does not expire."""
    lease: int = 0
    """The id of the lease whose end deletes the key, or 0 if there is none."""
    type: EntryType = "string"
    """What the key holds: `string` for a plain value, or `hash`, `set`, `list`, `zset` or `stream` for a collection, whose
    elements only Redis clients can read. A type of a newer release is `unknown`.
    """


@dataclass(frozen=True, slots=True)
class CacheStats:
    """What the cache in a client's memory has done in this process, and what it holds now."""

    hits: int = 0
    """The reads that were answered from memory."""
    misses: int = 0
    """The reads that the cluster answered instead."""
    misses_by_reason: dict[str, int] = field(default_factory=dict)
    """The misses by their reason, such as `cold` or `written`. The guide to the client cache lists them."""
    copies: int = 0
    """The number of cached keys, including those that are known to be absent."""
    bytes: int = 0
    """The memory of the cached keys."""
    recalls: int = 0
    """How many copies were dropped because somebody wanted to change their keys."""
    evictions: int = 0
    """How many copies were dropped to stay within `Cache.max_bytes`."""


@dataclass(frozen=True, slots=True)
class PutResult:
    """The result of a put."""

    revision: int
    """The shard's revision after the write."""
    shard: int
    previous: Entry | None = None
    """The entry before the put, if `return_previous` was set and the key existed."""


@dataclass(frozen=True, slots=True)
class DeleteResult:
    """The result of a delete. It is true if the key existed."""

    deleted: bool
    """Whether the key existed."""
    revision: int
    """The shard's revision after the delete."""
    shard: int
    previous: Entry | None = None
    """The deleted entry, if `return_previous` was set and the key existed."""

    def __bool__(self) -> bool:
        """Returns whether the key existed and was deleted."""
        return self.deleted


@dataclass(frozen=True, slots=True)
class CasResult:
    """The result of a compare-and-swap. True if the value was written."""

    succeeded: bool
    """Whether the value was the expected one and was replaced."""
    current: Entry | None
    """The stored entry if the comparison failed. None if the key is absent or the swap succeeded."""
    revision: int
    """The shard's revision after the compare-and-swap."""
    shard: int

    def __bool__(self) -> bool:
        """Returns whether the comparison held, so that the value was written."""
        return self.succeeded


@dataclass(frozen=True, slots=True)
class TxnResult(Generic[V_co]):
    """The result of a transaction. It is true if all conditions held.

    If all operations are of one type, the type parameter is that of their results, as in `TxnResult[Entry | None]`.
    """

    succeeded: bool
    """True: all conditions held and `then` ran. False: `otherwise` ran."""
    results: tuple[V_co, ...]
    """The result of each operation of the branch that ran, in order."""
    revision: int
    """The shard's revision after the transaction."""
    shard: int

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
    """The remaining time and the keys of a lease that has not expired."""

    ttl: float
    """The seconds until the lease expires."""
    granted_ttl: float
    """The TTL in seconds that each renewal restores."""
    keys: tuple[bytes, ...]
    """The keys that are attached to the lease and that the user may read, in all namespaces."""


@dataclass(frozen=True, slots=True)
class Holder:
    """The holder of a lock, or the leader of an election."""

    value: bytes
    """The bytes that the holder passed as `value` to identify itself."""
    token: int
    """The holder's fencing token, which is higher than that of every earlier holder."""
    lease: int
    """The id of the lease that keeps the lock held."""
    waiting: int
    """The number of clients that wait for the lock."""


@dataclass(frozen=True, slots=True)
class Guard:
    """A lock's name and fencing token, to pass as `guard=` to a write.

    The write's slot remembers the highest token that it has seen for this lock, and refuses writes with a lower one.
    """

    lock: str | bytes
    token: int


@dataclass(frozen=True, slots=True)
class Pong:
    """The result of `ping`: which node responded, and how long it took."""

    address: str
    """The address that the ping was sent to."""
    node: int
    """The id of the node that responded."""
    cluster: int
    """The id of the node's cluster, or 0 if it has joined none yet."""
    seconds: float
    """The time from the request to the response, including retries."""


@dataclass(frozen=True, slots=True)
class ShardInfo:
    """One shard in a `ShardMap`: its slots, its leader and its replicas."""

    shard: int
    ranges: tuple[tuple[int, int], ...]
    """The ranges of slots that the shard owns, each as `[lo, hi)`."""
    leader: str
    """The client address of the shard's leader. Empty if the responding node does not know it."""
    replicas: tuple[str, ...]
    """The client addresses of all nodes that hold a replica."""


@dataclass(frozen=True, slots=True)
class NodeInfo:
    """One node in a `ShardMap`: its id, name and client address."""

    node: int
    name: str
    address: str


@dataclass(frozen=True, slots=True)
class ShardMap:
    """The cluster's routing table as one node knows it: which shard owns each slot, and where its replicas are."""

    epoch: int
    """The version of the table, which grows with every change. A change of leader does not count as one."""
    cluster: int
    shards: tuple[ShardInfo, ...]
    nodes: tuple[NodeInfo, ...]
    namespace_found: bool = False
    """Whether the client names a namespace that exists, and in which its user has some right."""
    pinned_slot: int | None = None
    """The slot of all keys of the client's namespace if that is pinned, and otherwise None."""

    def shard_of(self, key: str | bytes) -> ShardInfo:
        """Returns the shard that owns a key of the client's namespace. Raises: `LookupError` if none does."""
        slot = self.pinned_slot
        if slot is None:
            slot = slot_of(key.encode() if isinstance(key, str) else key)
        for shard in self.shards:
            if any(lo <= slot < hi for lo, hi in shard.ranges):
                return shard
        raise LookupError(f"no shard owns slot {slot}, in which {key!r} lies")
