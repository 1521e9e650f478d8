"""What all connections of this node share: who it is, its limits, and whom it tells.

Rules of this file:
- plain data and small decisions; no sockets;
- a handler is called on the loop, and never from inside `send`, `request` or `request_address`: what they have to report
  comes at the next `flush` or loop turn, so that a caller is not re-entered.
"""

import asyncio
import random as random_module
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from typing import Protocol

from raftcache.clock import Clock
from raftcache.errors import IdentityMismatch, RaftCacheError
from raftcache.feature_level import BASE, NEWEST
from raftcache.ids import ClusterId, NodeId, ShardId, cluster_id_in_realm
from raftcache.net.tls import PeerTls
from raftcache.raft.messages import Message
from raftcache.time_budget import SharedBudget
from raftcache.transport.connection import PeerTraffic
from raftcache.transport.handshake import (
    NEVER_SEEN,
    NO_CLUSTER,
    Address,
    BootPosition,
    ConnectionPurpose,
    Hello,
    HelloRefusal,
    HelloRefusalReason,
    HelloReply,
    PeerIdentity,
    check_hello,
    check_hello_reply,
    same_cluster,
    stale_copy_message,
)
from raftcache.transport.outbox import BULK_BYTES_MAX, RPC_BYTES_MAX

MISSED_PINGS_MAX = 3
"""After which a connection counts as dead where another life of its node wants to come in."""

Respond = Callable[[bytes], None]
"""Answers one request, once, now or later. Does nothing where the connection has ended meanwhile."""
OnReply = Callable[[bytes | RaftCacheError], None]
"""Called once. An error says by its class whether the request may have reached the peer (`definite`)."""


@dataclass(slots=True, frozen=True)
class PeerSettings:
    """Limits and intervals of the peer network, each with its derivation. Times are milliseconds."""

    listen: Address = ("127.0.0.1", 0)
    advertise: Address | None = None
    """What others dial; None: what is listened on."""
    frame_bytes_max: int = 8 << 20
    """A full Append (1 MiB), a request of 4 MiB, and headers. The handshake takes the lesser of both ends."""
    bulk_bytes_max: int = BULK_BYTES_MAX
    rpc_bytes_max: int = RPC_BYTES_MAX
    requests_in_flight_max: int = 1024
    """Per peer. Each is a batch; `limits.in_flight_requests_max` counts what is inside."""
    dial_timeout_ms: int = 3000
    """Names, TCP (one retransmission of a SYN, 1 s), TLS and handshake together."""
    backoff_min_ms: int = 50
    backoff_max_ms: int = 1000
    """An election timeout: a node that comes back is connected before it is missed twice."""
    ping_interval_ms: int = 500
    idle_timeout_ms: int = 3000
    """Three election timeouts. A shorter one would cut off nodes that only wait for their disk."""
    housekeeping_ms: int = 100
    """The precision of all timeouts here."""
    accepted_max: int = 128
    """Connections accepted at once: links, snapshots and errands of some tens of nodes."""
    snapshots_in_max: int = 2
    snapshots_out_max: int = 2
    snapshot_bytes_per_second_max: int = 256 << 20
    """Of each snapshot; `raft.snapshot_bytes_per_second`. 0: no limit."""
    snapshot_stall_ms: int = 30_000
    """A receiver that takes nothing for so long has a disk that will not take more."""
    snapshot_verify_ms: int = 600_000
    """From the last byte to the receiver's word: it reads and checks every record, and syncs."""

    def __post_init__(self) -> None:
        assert self.ping_interval_ms * 3 <= self.idle_timeout_ms, (
            f"two lost pings of {self.ping_interval_ms} ms must fit into {self.idle_timeout_ms} ms"
        )
        assert self.housekeeping_ms * 3 <= self.idle_timeout_ms, (self.housekeeping_ms, self.idle_timeout_ms)
        assert 0 < self.backoff_min_ms <= self.backoff_max_ms, (self.backoff_min_ms, self.backoff_max_ms)


class PeerHandler(Protocol):
    """What the node does with what comes in."""

    def on_messages(self, from_node: NodeId, messages: list[tuple[ShardId, Message]]) -> None: ...

    def on_request(self, from_node: NodeId, kind: int, payload: bytes, respond: Respond) -> None:
        """`respond` is to be called exactly once; never calling it leaves the other side to its deadline."""
        ...

    def on_connected(self, node: NodeId, address: Address) -> None:
        """The link *to* `node` is up, or `node` has linked to us; `address` is where it wants to be dialed."""
        ...

    def must_wait_for_original(self, node: NodeId, address: Address) -> bool:
        """Whether a node at an unknown address has to wait, as its original may still be starting where it always was."""
        ...

    def on_address_learned(self, node: NodeId, address: Address) -> None:
        """Somebody asked a bare address, and a node of this cluster answered: it wants to be dialed at `address`."""
        ...

    def on_disconnected(self, node: NodeId) -> None:
        """The link to `node` was up and is no more; what was queued for it is dropped."""
        ...

    def on_dropped(self, node: NodeId) -> None:
        """Raft messages to `node` were dropped (at most one call per flush)."""
        ...

    def on_durable_position(self, node: NodeId) -> None:
        """Tells the handler that `node` has reported a new durable log position, now in `met[node]`. It is called
        before the messages that rely on that position are delivered.
        """
        ...

    def on_housekeeping(self) -> None:
        """Lets the handler do periodic work. It is called every `housekeeping_ms` milliseconds."""
        ...

    def on_stale_copy(self, reason: str, by: NodeId, life: int) -> None:
        """This node runs on an old copy of its data directory, as `by` can tell, which has met it in this `boot_id` (0: hears it now).

        It must end before it promises anything; unless the majority that it works with knows better: then `by` is the copy.
        """
        ...


class OwnBootIds(Protocol):
    """What the data directory knows of its own past (`storage.lives`)."""

    boot_id: int
    """Of the present life."""

    def has_reached(self, met: BootPosition) -> bool:
        """Whether the directory has been where a peer met it."""
        ...


class ReportEvent(Protocol):
    """Where noteworthy events go: a constant `snake_case` name, values as fields."""

    def __call__(self, name: str, **fields: object) -> None: ...


def ignore_report(name: str, **fields: object) -> None:
    """Reports nothing."""


class InboundLink(Protocol):
    """A connection on which a node speaks to this one."""

    boot_id: int
    """The random number that identifies the node's current start (its life), or 0 if it has none yet."""
    received_bytes_at_conflict: int
    """How much the node had said when another life of it asked to be let in; -1: none has."""

    @property
    def silent_ms(self) -> int:
        """For how long the node has said nothing."""
        ...


class Flushable(Protocol):
    """Something with bytes to write at the end of the turn."""

    def flush(self) -> None: ...


def identity_of(settings: PeerSettings, cluster: ClusterId, node: NodeId, incarnation: int, realm: str) -> PeerIdentity:
    """How a node of this release introduces itself."""
    address = settings.advertise or settings.listen
    return PeerIdentity(
        cluster_id_in_realm(cluster, realm), node, incarnation, address, settings.frame_bytes_max, NEWEST
    )


def _call_soon(function: Callable[[], None]) -> None:
    asyncio.get_running_loop().call_soon(function)


@dataclass(slots=True)
class LocalNode:
    """See the module."""

    identity: PeerIdentity
    settings: PeerSettings
    handler: PeerHandler
    clock: Clock
    random: random_module.Random
    incarnations: dict[NodeId, int]
    """The newest life of each node seen, in this cluster only. Kept up to date in place, so that the owner can save it.
    Invariant: values only grow."""
    last_seen: dict[NodeId, BootPosition]
    """The last life in which each node of this cluster was met, and how far it said that its disk was. In place, too."""
    realm: str = ""
    """See `cluster_id_in_realm`."""
    tls: PeerTls | None = None
    report: ReportEvent = ignore_report
    bootstrap_rpcs: frozenset[int] = frozenset()
    """Requests that pass before both ends are initialised."""
    tasks: asyncio.TaskGroup = field(init=False)
    """Of dials and outgoing snapshots; set when the network starts."""
    inbound_links: dict[NodeId, InboundLink] = field(default_factory=dict)
    """The link of each node that speaks to this one now."""
    refusals: dict[NodeId, str] = field(default_factory=dict)
    """Why the last one who called itself so was not let in; until one is."""
    harmless_refusals: set[NodeId] = field(default_factory=set)
    """Those of `refusals` with which nothing is wrong: they wanted another node, or this one was busy."""
    boot_ids: OwnBootIds | None = None
    """None before the log is open, and in no cluster: until then no node of the cluster is let in."""
    durable: Callable[[], tuple[int, int]] = lambda: (0, 0)
    """How far the log and the votes of this node are on the disk."""
    feature_level: Callable[[], int] = lambda: BASE
    """The cluster's: nodes that do not know it are not spoken to."""
    traffic: dict[NodeId, PeerTraffic] = field(default_factory=dict)
    dirty: list[Flushable] = field(default_factory=list)
    """Who has something to write. Emptied by `flush`."""
    budget: SharedBudget = field(init=False)
    """The time of one turn of the event loop for the frames of all connections."""
    _flush_scheduled: bool = False

    def __post_init__(self) -> None:
        self.budget = SharedBudget(self.clock, _call_soon)

    def traffic_of(self, node: NodeId) -> PeerTraffic:
        return self.traffic.setdefault(node, PeerTraffic())

    def record_peer(self, theirs: PeerIdentity) -> None:
        """Takes note of a node of this cluster that proved itself."""
        node = theirs.node
        self.refusals.pop(node, None)
        self.harmless_refusals.discard(node)
        self.incarnations[node] = max(theirs.incarnation, self.incarnations.get(node, 0))
        self.record_position(node, theirs.boot_position)

    def record_refusal(self, node: NodeId, why: str, *, blameless: bool = False) -> None:
        """Records that a connection from a peer that claims to be `node` was refused, and logs each new reason once. A
        `harmless_refusals` refusal is not logged here; the peer reports it.
        """
        if blameless:
            self.harmless_refusals.add(node)
        else:
            self.harmless_refusals.discard(node)
        if self.refusals.get(node) != why:
            self.refusals[node] = why
            if not blameless:
                self.report("peer_refused", peer=node, error=why)

    def record_position(self, node: NodeId, life: BootPosition) -> None:
        """The node is in this life, and its disk is so far."""
        if life != NEVER_SEEN:
            number, log, votes = self.last_seen.get(node, NEVER_SEEN)
            self.last_seen[node] = (life[0], max(log, life[1]), max(votes, life[2])) if number == life[0] else life

    # --- The handshake ------------------------------------------------------------------------------------------------

    def current_identity(self) -> PeerIdentity:
        """Who this node is now."""
        return (
            self.identity
            if self.boot_ids is None
            else replace(self.identity, boot_position=(self.boot_ids.boot_id, *self.durable()))
        )

    def hello(self, target: NodeId, purpose: ConnectionPurpose) -> Hello:
        """What this node says first where it dials."""
        return Hello(self.current_identity(), target, purpose, self.last_seen.get(target, NEVER_SEEN))

    def check_hello(self, hello: Hello) -> HelloReply | HelloRefusal:
        """The answer to a node that has dialed this one."""
        theirs = hello.identity
        member = self.identity.cluster != NO_CLUSTER and hello.purpose is not ConnectionPurpose.ONE_SHOT
        if member and self.boot_ids is None:
            return HelloRefusal(HelloRefusalReason.BUSY, f"node {self.identity.node} is starting")
        lived = self.has_reached if member else lambda met: True
        newest, met = self.incarnations.get(theirs.node, 0), self.last_seen.get(theirs.node, NEVER_SEEN)
        if (
            member
            and theirs.boot_position[0] != met[0]
            and self.handler.must_wait_for_original(theirs.node, theirs.address)
        ):
            why = f"node {theirs.node} has a new address, and this node has just started: wait, it may be a copy of one that starts"
            return HelloRefusal(HelloRefusalReason.BUSY, why)
        verdict = check_hello(hello, self.current_identity(), newest, met=met, lived=lived, level=self.feature_level())
        mistaken = isinstance(verdict, HelloRefusal) and verdict.reason is HelloRefusalReason.TARGET
        if mistaken and theirs.node in self.incarnations and same_cluster(self.identity, theirs):
            # It took this address for another node's. Nodes that have exchanged their addresses find each other so.
            self.handler.on_address_learned(theirs.node, theirs.address)
        return verdict

    def check_duplicate_node(self, theirs: PeerIdentity) -> HelloRefusal | None:
        """Whether the node is heard in another life at this moment: then two processes run on copies of its directory.

        An older life whose machine lost its power leaves an open connection behind; it is dead when it misses its pings.
        """
        node, heard = theirs.node, self.inbound_links.get(theirs.node)
        if heard is None or heard.boot_id in (0, theirs.boot_position[0]) or NEVER_SEEN == theirs.boot_position:
            return None
        if heard.silent_ms >= MISSED_PINGS_MAX * self.settings.ping_interval_ms:
            return None
        received = self.traffic_of(node).bytes_received
        if heard.received_bytes_at_conflict < 0:
            heard.received_bytes_at_conflict = received
        if received == heard.received_bytes_at_conflict:
            return HelloRefusal(
                HelloRefusalReason.BUSY, f"node {node} has an older connection, which may be dead: wait"
            )
        return HelloRefusal(
            HelloRefusalReason.DUPLICATE_NODE,
            f"node {node} is running elsewhere, and heard at this moment: this data directory is a copy of its own. Stop this "
            "one; another node needs an empty directory",
            self.last_seen.get(node, NEVER_SEEN),
        )

    def check_hello_reply(self, reply: HelloReply, expected: NodeId) -> RaftCacheError | None:
        """What is wrong with the answer of a node that this one has dialed; None: all is well."""
        newest = self.incarnations.get(reply.identity.node, 0)
        return check_hello_reply(reply, self.identity, expected, newest, level=self.feature_level())

    def has_reached(self, met: BootPosition) -> bool:
        """Whether this node has been where a peer met it."""
        if self.boot_ids is None:
            return True
        number, log, votes = met
        if number != self.boot_ids.boot_id:
            return self.boot_ids.has_reached(met)
        # A snapshot of a virtual machine may hold the running process: it goes on in the same life, with less on its disk.
        log_now, votes_now = self.durable()
        return log <= log_now and votes <= votes_now

    def check_stale_copy(self, met: BootPosition, by: NodeId) -> RaftCacheError | None:
        """Ends this node where a peer has met it and its directory has never been. None: all is well."""
        if met == NEVER_SEEN or self.has_reached(met):
            return None
        self.handler.on_stale_copy(stale_copy_message(self.identity.node, by), by, met[0])
        # Still here: the others know better.
        why = (
            f"node {by} has met a copy of node {self.identity.node}, so it is a copy itself that ran elsewhere: stop it, and start a "
            "new member on an empty directory in its place (docs/operating/data-directories.md)"
        )
        self.record_refusal(by, why)
        return IdentityMismatch(why)

    def set_cluster(self, cluster: ClusterId) -> None:
        self.identity = replace(self.identity, cluster=cluster_id_in_realm(cluster, self.realm))

    def set_address(self, address: Address) -> None:
        self.identity = replace(self.identity, address=address)

    def flush(self) -> None:
        """Writes what waits; whoever is still not done after that goes on when its socket lets it."""
        dirty, self.dirty = self.dirty, []
        for flushable in dirty:
            flushable.flush()

    def flush_soon(self) -> None:
        """For what is queued outside of the node's turns: bootstrap requests, answers that come late."""
        if not self._flush_scheduled:
            self._flush_scheduled = True
            asyncio.get_running_loop().call_soon(self._flush_now)

    def _flush_now(self) -> None:
        self._flush_scheduled = False
        self.flush()
