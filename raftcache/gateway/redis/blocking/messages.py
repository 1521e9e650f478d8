"""The messages by which a node tells a shard's leader which of its clients are blocked, and learns which to wake.

A node sends a numbered series of `WaiterUpdate`s. The leader holds back its response to the latest until it has waiters
to wake, the next update arrives, or `HOLD_NS` has passed. The response lists the ids of the woken waiters. After an
error of any kind, the node begins a new series and adds all its waiters again.
"""

from typing import Final

from msgspec import Struct, msgpack

from raftcache.clock import NS_PER_MS
from raftcache.ids import NodeId, ShardId

WAITERS_TOPIC: Final = b"redis.waiters"
"""The relay topic under which updates are sent."""
TICK_NS: Final[int] = 100 * NS_PER_MS
"""The interval of the timers that run while a node has waiters: one Raft tick."""
HOLD_NS: Final[int] = 400 * NS_PER_MS
"""The longest time for which a leader delays its response to a `WaiterUpdate` while it has nobody to wake. The regular
responses and updates let each side notice when the other has gone.
"""
SILENCE_NS: Final[int] = 1_000 * NS_PER_MS
"""How long a leader's response or a node's next `WaiterUpdate` may be overdue before the other side gives up their
series of updates. It is about an election timeout.
"""


class KeyWaiter(Struct, array_like=True):
    """A blocked client as a shard's leader knows it: the keys for which it waits, and when to wake it."""

    id: int
    """A number that is unique on the client's node. A client that began to wait later has a higher one."""
    namespace: int
    keys: list[bytes]
    """The keys, each once."""
    value_type: int
    """The `ValueType` that a key must have to wake the client."""
    count: int
    """The most elements that the client will remove. 0 means that it only reads, and then every write to its keys after
    `revision` wakes it.
    """
    revision: int
    """The shard's revision at the client's last attempt. It matters only if `count` is 0."""
    at_once: bool
    """Whether to wake the client whatever the keys hold, because none of its attempts has reached a leader yet."""
    waited_ns: int = 0
    """How long the client had waited when the update was sent."""


class WaiterUpdate(Struct, array_like=True):
    """The changes to the blocked clients of one node that wait for keys of one shard."""

    shard: ShardId
    node: NodeId
    series: int
    """A number that is the same in all updates of a series, and differs from that of the node's earlier series."""
    sequence: int
    """The position of this update in its series. Update 0 is empty, makes the leader forget the node's earlier waiters,
    and is answered at once.
    """
    added: list[KeyWaiter]
    """The waiters that are new, or that were woken and wait again."""
    removed: list[int]


_encode: Final = msgpack.Encoder().encode
_UPDATE: Final = msgpack.Decoder(WaiterUpdate)
_IDS: Final = msgpack.Decoder(list[int])


def encode_update(update: WaiterUpdate) -> bytes:
    """Serializes the changes to a node's blocked clients for a shard's leader."""
    return _encode(update)


def decode_update(data: bytes) -> WaiterUpdate:
    """Parses the serialized changes to a node's blocked clients. Raises: `ValueError` if `data` is malformed."""
    return _UPDATE.decode(data)


def encode_woken(ids: list[int]) -> bytes:
    """Serializes the ids of the blocked clients that a leader wakes, as its response to a `WaiterUpdate`."""
    return _encode(ids)


def decode_woken(data: bytes) -> list[int]:
    """Returns the ids of the woken clients in a leader's response to a `WaiterUpdate`. Raises: `ValueError` if `data`
    is malformed.
    """
    return _IDS.decode(data)
