"""The messages by which a node tells a shard's leader which of its clients are blocked, and learns which to wake.

A node sends a numbered series of `WaiterUpdate`s. The leader holds back its response to the latest until it has waiters
to wake, the next update arrives, or `HOLD_NS` has passed. The response lists the ids of the woken waiters. After an
error of any kind, the node begins a new series and adds all its waiters again.
"""

from typing import Final

from msgspec import Struct

from raftcache.clock import NS_PER_MS
from raftcache.model.ids import ShardId
from raftcache.shard.rpc.declaration import Rpc

TICK_NS: Final[int] = 100 * NS_PER_MS
"""The interval of the timers that run while clients are blocked: one Raft tick."""
HOLD_NS: Final[int] = 400 * NS_PER_MS
"""The longest time for which a leader delays its response to a `WaiterUpdate` while it has nobody to wake. Responses
and updates thus double as heartbeats between the leader and the clients' node.
"""
SILENCE_NS: Final[int] = 1_000 * NS_PER_MS
"""How long a leader's response or a node's next `WaiterUpdate` may be overdue before the other side gives up their
series of updates. It is about an election timeout.
"""
WOKEN_ATTEMPTS_MAX: Final = 128
"""The most attempts of woken commands that may be in flight to one shard. One XADD may wake thousands of clients, but a
node can have only 1,024 requests in flight to another. A batch hands off to no more, and wakes the rest after its commit.
"""


class KeyWaiter(Struct, array_like=True):
    """A blocked client as a shard's leader knows it: the keys for which it waits, and when to wake it."""

    id: int
    """A number that is unique on the client's node. A client that began to wait later has a higher one."""
    namespace: int
    keys: list[bytes]
    """The keys for which the client waits, without duplicates."""
    destinations: list[bytes]
    """The keys to which it will move what it takes."""
    value_type: int
    """The `ValueType` that a key must have to wake the client."""
    count: int
    """The most elements that the client will remove. 0 means that it only reads, and then every write to its keys after
    `revision` wakes it.
    """
    group: bytes
    """The consumer group for which the client takes the entries of a stream."""
    revision: int
    """The shard's revision at the client's last attempt. It matters only if `count` is 0."""
    at_once: bool
    """Whether the leader must wake the client at once, whatever the keys hold. It is set if the client's command has
    timed out, or none of its attempts has reached a leader yet.
    """
    waited_ns: int = 0
    """How long the client had waited when its node sent the `WaiterUpdate`."""


class WaiterUpdate(Struct, array_like=True):
    """A node's message that tells a shard's leader which blocked clients (waiters) to add and remove."""

    shard: ShardId
    series: int
    """A number that is the same in all updates of a series, and differs from that of the node's earlier series."""
    sequence: int
    """The position of this update in its series. Update 0 is empty, makes the leader forget the node's earlier waiters,
    and is answered at once.
    """
    added: list[KeyWaiter]
    """The waiters that are new, or that were woken and wait again."""
    removed: list[int]


UPDATE_WAITERS: Final = Rpc(139, WaiterUpdate, list[int], timeout_ms=1400, request_bytes_max=None)
"""Tells a leader which clients are blocked, and returns the ids of those that it wakes. The timeout is `HOLD_NS` plus
`SILENCE_NS`. The size has no limit, because one client may wait for megabytes of keys.
"""
