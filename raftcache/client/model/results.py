"""What the client's methods return: plain frozen data, nothing of gRPC or protobuf.

Revisions count the mutating commands of one *shard*; those of different shards do not compare.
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


@dataclass(frozen=True, slots=True)
class Entry:
    """A key as it is stored."""

    key: bytes
    value: bytes
    """Empty with `keys_only`."""
    version: int
    """How often the key was written since it was created; 1 for a new key."""
    revision: int
    """The shard's revision at which the key was last written. Give it to `if_revision`."""
    create_revision: int
    """The shard's revision at which the key was created."""
    age: float = 0.0
    """Of a stale read: how many seconds the answer may be old; infinite if the replica has heard from no leader since its start."""
    ttl: float = field(default=math.inf, compare=False)
    """Seconds that the key had left when it was read; infinite if it does not expire."""
    lease: int = 0
    """The lease with which the key vanishes; 0: none."""


@dataclass(frozen=True, slots=True)
class PutResult:
    """The result of a put."""

    revision: int
    """The shard's revision after the write."""
    shard: int
    previous: Entry | None = None
    """What was stored before, if `return_previous` asked for it and the key existed."""


@dataclass(frozen=True, slots=True)
class DeleteResult:
    """The result of a delete. True if there was a key."""

    deleted: bool
    """Whether the key existed."""
    revision: int
    """The shard's revision after it."""
    shard: int
    previous: Entry | None = None
    """What was stored before, if `return_previous` asked for it and the key existed."""

    def __bool__(self) -> bool:
        return self.deleted


@dataclass(frozen=True, slots=True)
class CasResult:
    """The result of a compare-and-swap. True if the value was written."""

    succeeded: bool
    """Whether the value was the expected one and was replaced."""
    current: Entry | None
    """If not: what is stored, or None."""
    revision: int
    """The shard's revision after it."""
    shard: int

    def __bool__(self) -> bool:
        return self.succeeded


@dataclass(frozen=True, slots=True)
class TxnResult(Generic[V_co]):
    """The result of a transaction. True if all conditions held. Its type says what the results are, if all operations are of one kind: `TxnResult[Entry | None]`."""

    succeeded: bool
    """True: all conditions held and `then` ran. False: `otherwise` ran."""
    results: tuple[V_co, ...]
    """One for each operation that ran."""
    revision: int
    """The shard's revision after it."""
    shard: int

    def __bool__(self) -> bool:
        return self.succeeded


OperationValue: TypeAlias = Entry | PutResult | DeleteResult | CasResult | TxnResult | bool | int | float | None
"""What one operation returns: a get `Entry | None`, an incr `int`."""
Value = TypeVar("Value", Entry | None, PutResult, DeleteResult, CasResult, TxnResult, bool, int, float | None)
"""What operations of one kind return. Invariant: together they are `OperationValue`."""
EventKind: TypeAlias = Literal["put", "delete", "expired", "evicted"]
"""What a watcher is told of a key."""
Outcome: TypeAlias = OperationValue | RaftCacheError
"""What became of one operation of a batch."""


@dataclass(frozen=True, slots=True)
class LeaseInfo:
    """A lease that lives."""

    ttl: float
    """Seconds that it has left."""
    granted_ttl: float
    keys: tuple[bytes, ...]
    """Of all namespaces."""


@dataclass(frozen=True, slots=True)
class Holder:
    """The holder of a lock, or the leader of an election."""

    value: bytes
    """What it said of itself."""
    token: int
    """Its fencing token."""
    lease: int
    waiting: int
    """Claims behind it."""


@dataclass(frozen=True, slots=True)
class Guard:
    """For `guard=`: the write's slot keeps the highest token that it has seen of this lock, and refuses lower ones."""

    lock: str | bytes
    token: int


@dataclass(frozen=True, slots=True)
class Pong:
    """The answer to a ping."""

    address: str
    """The address that was asked."""
    node: int
    """The id of the node that answered."""
    cluster: int
    """The cluster it belongs to; 0 if it is in none yet."""
    seconds: float
    """From request to answer, retries included."""


@dataclass(frozen=True, slots=True)
class ShardInfo:
    """Where one shard is."""

    shard: int
    ranges: tuple[tuple[int, int], ...]
    """The slots it owns, as `[lo, hi)`."""
    leader: str
    """The client address of its leader; empty if the answering node does not know it."""
    replicas: tuple[str, ...]
    """The client addresses of all nodes that hold a replica."""


@dataclass(frozen=True, slots=True)
class NodeInfo:
    """Where one node is."""

    node: int
    name: str
    address: str


@dataclass(frozen=True, slots=True)
class ShardMap:
    """The routing table as one node knows it."""

    epoch: int
    """Grows with every change of the table. Leaders change without a new epoch."""
    cluster: int
    shards: tuple[ShardInfo, ...]
    nodes: tuple[NodeInfo, ...]

    def shard_of(self, key: str | bytes) -> ShardInfo:
        """The shard that owns a key. Raises: `LookupError` if none does."""
        slot = slot_of(key.encode() if isinstance(key, str) else key)
        for shard in self.shards:
            if any(lo <= slot < hi for lo, hi in shard.ranges):
                return shard
        raise LookupError(f"no shard owns slot {slot}, in which {key!r} lies")
