"""The RPCs between the Redis servers of different nodes. `raftcache.redis.waiters.messages` has the one for blocked clients.

They are declared here because their handlers are compiled. Where a client chooses the size of a request, the limits of
its command bound it. The polls, the leases and `FIND_CURSOR` have numbers of `URGENT_RPCS`.
"""

from typing import Final

from msgspec import Struct, field

from raftcache.model.ids import NodeId, ShardId
from raftcache.shard.rpc.declaration import MessageCodec, Rpc

LEADER_CALL: Final = Rpc(130, bytes, bytes, timeout_ms=1000, request_bytes_max=None)
"""Runs an encoded `LeaderCall` at its slot's leader for as long as it takes, and returns an encoded `LeaderResult`."""

CommandsPiece = tuple[bool, list[list[bytes]], bool]
"""`(whether its first command continues the last one of the piece before, commands, whether it is the last piece)`."""

FETCH_COMMANDS: Final = Rpc(150, tuple[int, int], CommandsPiece, timeout_ms=10_000)
"""Asks the sender of a leader call for a piece of its commands. The request is `(LeaderCall.transfer, piece number)`."""


class ScanPosition(Struct, array_like=True, frozen=True):
    """How far a SCAN has come."""

    slots: tuple[tuple[int, int], ...]
    """The ranges of slots that the scan has yet to finish, in order. The first range is called the *current slots*."""
    start: bytes = b""
    """The stored key at which the scan continues in its current slots."""
    cursor_min: int = 0
    """Unused. It keeps the later fields at the positions at which release 0.6 reads them."""
    revision: int = 0
    """A revision that the shard of the current slots has had during the scan, or 0. The scan skips keys that were created
    after it.
    """
    namespace: int = 0
    """The number of the namespace in which `revision` was read. A conversion or a restore gives the keys new revisions."""


class CursorReport(Struct, array_like=True):
    """What a node knows about a cursor of SCAN."""

    was_issued: bool
    """Whether the node has issued the cursor since it started."""
    position: ScanPosition | None
    """None if the node has not issued the cursor to that user, or has dropped it."""


FIND_CURSOR: Final = Rpc(231, tuple[int, int], CursorReport, timeout_ms=1000)
"""Asks a node for the position of a cursor. The request is `(user id, cursor)`."""

# --- Broadcasts -------------------------------------------------------------------------------------------------------

BROADCAST_TIMEOUT_MS: Final = 2000
"""How long a command that broadcasts a change waits for each node. It is well below clients' timeouts of 5 s."""

SET_SLOW_LOG: Final = Rpc(131, tuple[str, int], None, timeout_ms=BROADCAST_TIMEOUT_MS)
"""Changes one setting of the slow log. The request is `(name, value)`."""

ADOPT_EVENT_FLAGS: Final = Rpc(132, tuple[int, int], None, timeout_ms=BROADCAST_TIMEOUT_MS)
"""Carries `(epoch, ClusterSettings.keyspace_events)` ahead of the cluster metadata. The receiver responds once its
subscribers are sure to get the events of later writes.
"""

LOAD_SCRIPT: Final = Rpc(133, tuple[int, bytes], None, timeout_ms=BROADCAST_TIMEOUT_MS, request_bytes_max=None)
"""Caches a script for one user. The request is `(user id, script)`."""

FLUSH_SCRIPTS: Final = Rpc(134, int, None, timeout_ms=BROADCAST_TIMEOUT_MS)
"""Removes the cached scripts of the user with this id."""

POLL_COMMANDS: Final = Rpc(172, NodeId, list[bytes], timeout_ms=1000)
"""Returns the lines of MONITOR that the receiver has recorded since the given node's last poll."""


class RunningScript(Struct, array_like=True):
    """A script or function that a node is running."""

    number: int
    """Its `ScriptRun.number`."""
    duration_ms: int
    command: list[bytes]
    """The beginning of the client's command."""


LIST_RUNNING_SCRIPTS: Final = Rpc(161, int, list[RunningScript], timeout_ms=BROADCAST_TIMEOUT_MS)
"""Returns the running scripts of the user with this id, or with 0 those of all users."""

KILL_SCRIPT: Final = Rpc(162, int, bool, timeout_ms=BROADCAST_TIMEOUT_MS)
"""Stops the script with this `RunningScript.number`, and returns whether it was still running."""


class TopologyReport(Struct, array_like=True):
    """What one node contributes to the Redis Cluster topology."""

    address: str
    """The address of the node's port for Redis Cluster clients, or "" if it has none."""
    checksum: int | None
    """A checksum of the assignment of slots to masters as the reporting node sees it, or None before its first poll."""
    led_shards: list[ShardId]


POLL_TOPOLOGY: Final = Rpc(224, None, TopologyReport, timeout_ms=500)
"""Asks a node for its `TopologyReport`. The timeout is half as long as the client ioredis waits for CLUSTER SLOTS."""


class SentinelReport(Struct, array_like=True):
    """What one node contributes to the choice of Sentinel's master."""

    sentinel_address: str
    redis_address: str
    """The address of the node's Redis port, or "" if it must not be the master."""
    is_drained: bool
    master: str
    """The address that the node names as the master, or ""."""


POLL_SENTINEL: Final = Rpc(225, str, SentinelReport, timeout_ms=500)
"""Asks a node for its `SentinelReport`. The request is the host of a client that is being sent to that node, or ""."""

# --- Pub/sub ----------------------------------------------------------------------------------------------------------


class SubscriberLeaseRequest(Struct, array_like=True):
    """A request to a lease server, which grants the leases that allow nodes to have subscribers (see `subscriber_nodes`)."""

    lease_servers: list[NodeId] = field(name="grantors")
    """The lease servers as the sender sees them, in order. No field name is sent, but the recorded formats of earlier
    releases have the old one.
    """
    renews: bool


SUBSCRIBER_LEASE: Final = Rpc(226, SubscriberLeaseRequest, list[NodeId], timeout_ms=3000)
"""With `renews`, renews the sender's lease and returns the publishers. Otherwise it returns the possible holders."""

ANNOUNCE_SUBSCRIBERS: Final = Rpc(227, NodeId, None, timeout_ms=1000)
"""Adds the given node to a publisher's list of lease holders."""

PublishedMessage = tuple[bytes, bytes, bytes] | bytes
"""The kind, channel and text of a message. A script's are packed, because one script may publish very many. A client's
is not, because that would copy its text.
"""

PUBLISH: Final = Rpc(137, tuple[int, list[PublishedMessage]], int, timeout_ms=60_000, request_bytes_max=None)
"""Delivers `(publishing user, messages)` to the receiving node's subscribers, and returns the number of deliveries.

Its timeout is much longer than a client waits, because the request takes room on the link until it is delivered.
"""


class MissedReport(Struct, array_like=True):
    """Says that a node may have missed published messages (see `missed_messages`)."""

    node: NodeId
    channels: list[tuple[bytes, bytes]] | None
    """The kind and name of each channel, or None if there are too many."""
    age_ns: int
    """The messages are at least this old, so they were not meant for a client that has connected since."""


REPORT_MISSED: Final = Rpc(158, MissedReport, None, timeout_ms=1000)
"""Makes `MissedReport.node` disconnect the subscribers of the channels. Any other receiver passes the report on to it."""

COUNT_RECEIVERS: Final = Rpc(156, tuple[bytes, bytes], int, timeout_ms=4500)
"""Returns what `PUBLISH` would for a message of this `(kind, channel)`."""


class SubscriberQuery(Struct, array_like=True):
    """Selects the channels or patterns whose subscribers PUBSUB counts."""

    kind: bytes
    """The kind of subscription."""
    glob: bytes
    names: list[bytes]
    """If not empty, these names are selected, and `glob` is ignored."""
    visible_prefixes: list[bytes]
    """The prefixes of the names that the user may see."""
    sees_keyspace: bool
    """Whether the user may see the channels of keyspace notifications, whose names can reveal key names."""


SUBSCRIBER_PAGE: Final = MessageCodec(dict[bytes, int], None)
"""The codec for one page of subscriber counts. Encoding all counts at once would stall the event loop."""
SubscriberPages = list[bytes] | None

COUNT_SUBSCRIBERS: Final = Rpc(138, SubscriberQuery, SubscriberPages, timeout_ms=4500, request_bytes_max=None)
"""Returns the receiver's counts as encoded `SUBSCRIBER_PAGE`s, or None if they would not fit into a reply."""
