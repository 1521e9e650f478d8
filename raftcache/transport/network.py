"""`PeerNetwork`: the engine's way to other nodes, over TCP.

The engine is synchronous, and so is everything it calls here: `send` and `request` queue, `flush` at the end of the
engine's turn builds one write per peer, and whatever comes back comes as a call of the handler. In the simulator another
class plays this role.

    engine ── send / flush / request ──► Link per peer ──► Connection ──►  ... ──► Accepted ──► handler of the other node

Rules of this file:
- every queue is bounded, and at its bound Raft messages are dropped and counted, requests refused;
- a peer is addressed by its node id; where it lives is asked of `address_of` at each dial;
- `start` and `aclose` are the only coroutines an owner needs; tasks (dials, outgoing snapshots) live in the owner's group.

Caveats: ordering holds per peer and lane (`outbox.py`), not between lanes, and not across a reconnect. Raft needs neither.
"""

import asyncio
from collections.abc import Callable, Iterable
from dataclasses import dataclass

from raftcache.clock import NS_PER_MS
from raftcache.errors import Unavailable
from raftcache.ids import ClusterId, NodeId, ShardId
from raftcache.net.tls import PeerTls
from raftcache.raft.messages import InstallSnapshot, Message
from raftcache.transport.connection import PeerTraffic
from raftcache.transport.handshake import ANY_NODE, Address
from raftcache.transport.inbound import PeerListener
from raftcache.transport.local_node import (
    LocalNode,
    OnReply,
    OwnBootIds,
)
from raftcache.transport.outbound import LinkState, OutboundLink
from raftcache.transport.snapshots import BeginSnapshot, IncomingSnapshots, OutgoingSnapshots, RateLimit, SnapshotSource

ONE_SHOT_LINKS_MAX = 64
"""Requests to bare addresses at once: `init` asks each first member, a joining node each seed."""


@dataclass(slots=True, frozen=True)
class PeerStatus:
    """What is known of one peer, for metrics and for `raftcache node list`."""

    node: NodeId
    state: LinkState
    address: Address | None
    """Last dialed; None if never."""
    round_trip_ns: int
    """0 = not measured yet."""
    queued_bytes: int
    error: str
    """Why the last attempt or connection failed; empty while up."""
    traffic: PeerTraffic
    """Both directions; live counters, not a copy."""


class PeerNetwork:
    """See the module."""

    def __init__(
        self, local: LocalNode, *, address_of: Callable[[NodeId], Address | None], begin_snapshot: BeginSnapshot
    ) -> None:
        """`address_of` is asked at each dial. A member of a cluster lets nobody in before `enable_membership`."""
        self._local = local
        self._address_of = address_of
        self._links: dict[NodeId, OutboundLink] = {}
        self._one_shot_links: set[OutboundLink] = set()
        self._outgoing_snapshots = OutgoingSnapshots(local, address_of)
        incoming = IncomingSnapshots(begin_snapshot, count_max=local.settings.snapshots_in_max)
        self._listener = PeerListener(local, incoming, on_inbound_link=self._on_inbound_link)
        self._housekeeping: asyncio.TimerHandle | None = None

    async def start(self, tasks: asyncio.TaskGroup) -> Address:
        """Listens and begins to work. Returns the address; port 0 has become a free one. Raises: `ConfigError`, `OSError`."""
        self._local.tasks = tasks
        bound = await self._listener.start()
        if self._local.settings.advertise is None:
            self._local.set_address(bound)
        self._schedule_housekeeping()
        return bound

    async def aclose(self, *, timeout_ms: int = 1000) -> None:
        """Says goodbye, lets what was written leave and what others asked be answered, for at most `timeout_ms`.

        Requests of this node that are not answered by then end as `OutcomeUnknown`, or `Unavailable` if they never left.
        """
        why = "this node is shutting down"
        links = [*self._links.values(), *self._one_shot_links]
        dialed = (link.connection for link in links)
        self._outgoing_snapshots.stop()
        self._listener.stop()
        for link in links:
            link.close(why)
        ending = [connection for connection in dialed if connection is not None] + self._listener.connections
        try:
            async with asyncio.timeout(timeout_ms / 1000):
                for connection in ending:
                    await connection.closed.wait()
        except TimeoutError:
            pass
        for connection in ending:
            connection.abort(Unavailable(why))
        for connection in ending:
            await connection.closed.wait()
        if self._housekeeping is not None:
            self._housekeeping.cancel()

    # --- Called by the engine -----------------------------------------------------------------------------------------

    def send(self, node: NodeId, shard: ShardId, message: Message) -> None:
        """Queues a Raft message until `flush`. At its bound, or with no connection, it is dropped and counted."""
        link = self._links.get(node)
        if link is None:
            link = self._create_link(node)
        link.send(shard, message)

    def flush(self) -> None:
        """Writes what was queued: one write per peer, urgent messages first; dials peers that have none yet."""
        if self._local.dirty:
            self._local.flush()

    def request(self, node: NodeId, kind: int, payload: bytes, on_reply: OnReply, deadline_ns: int) -> None:
        """Asks another node. `on_reply` is called once, later: with the answer, or with an error that says whether the
        request may have arrived (`definite`). `deadline_ns` is of the clock given; its precision is `housekeeping_ms`."""
        link = self._links.get(node)
        if link is None:
            link = self._create_link(node)
        link.request(kind, payload, on_reply, deadline_ns)

    def request_address(self, address: Address, kind: int, payload: bytes, on_reply: OnReply, deadline_ns: int) -> None:
        """Asks whoever lives at `address`, on a connection for this one request: `init`, `join`, `identify`."""
        link = OutboundLink(self._local, ANY_NODE, lambda: address, on_idle=lambda: self._end_one_shot(link))
        if len(self._one_shot_links) >= ONE_SHOT_LINKS_MAX:
            link.close("too many errands to bare addresses are on their way")
        self._one_shot_links.add(link)
        link.request(kind, payload, on_reply, deadline_ns)

    def send_snapshot(
        self,
        node: NodeId,
        shard: ShardId,
        message: InstallSnapshot,
        source: SnapshotSource,
        on_done: Callable[[bool], None],
        pace: RateLimit | None = None,
    ) -> None:
        """Streams a checkpoint to a follower. `on_done` is called once, later: did the receiver verify it and keep it?"""
        self._outgoing_snapshots.send(node, shard, message, source, on_done, pace)

    def connected(self, node: NodeId) -> bool:
        """Whether the link to `node` is up."""
        link = self._links.get(node)
        return link is not None and link.state is LinkState.UP and not link.bootstrap_only

    def drops_connections(self, node: NodeId) -> bool:
        """Whether new connections to `node` fail, as a recent snapshot's did. A firewall may still let an older link pass."""
        return self._outgoing_snapshots.connect_failed_recently(node)

    def is_backing_off(self, node: NodeId) -> bool:
        """Whether a dial failed a moment ago, so that requests are refused at once."""
        link = self._links.get(node)
        return link is not None and link.state is LinkState.BACKOFF

    def is_address_taken(self, node: NodeId) -> bool:
        """Whether the last dial of `node` was answered by another node, or by one without a cluster."""
        link = self._links.get(node)
        return link is not None and (link.address_taken or link.bootstrap_only)

    def refusals(self) -> dict[NodeId, str]:
        """Why those who call themselves so were not let in last. Not while the node itself is heard: it has no problem.

        Nor this node: it dialed itself, at the address of a dead node whose place it takes.
        """
        fine = {*self._local.inbound_links, *self._local.harmless_refusals, self._local.identity.node}
        return {node: why for node, why in self._local.refusals.items() if node not in fine}

    def response_bytes_waiting(self, node: NodeId) -> int:
        """Answers to requests of `node` that it has not taken yet."""
        return self._listener.response_bytes_waiting(node)

    def status(self) -> list[PeerStatus]:
        """All peers ever dialed since the start, in order of their ids."""
        return [
            PeerStatus(
                node=node,
                state=link.state,
                address=link.dialed_address,
                round_trip_ns=link.round_trip_ns,
                queued_bytes=link.outbox.bytes_waiting,
                error=link.error,
                traffic=link.traffic,
            )
            for node, link in sorted(self._links.items())
        ]

    # --- Called by the composition root -------------------------------------------------------------------------------

    def enable_membership(
        self, lives: OwnBootIds, durable: Callable[[], tuple[int, int]], feature_level: Callable[[], int]
    ) -> None:
        """The log is open: other nodes may be met. Asked again and again: how far log and votes are on the disk, and the cluster's
        feature level."""
        self._local.boot_ids, self._local.durable, self._local.feature_level = lives, durable, feature_level

    def connect_to(self, nodes: Iterable[NodeId]) -> None:
        """Dials those that there is no connection to: who has met this life is not taken in by a copy of an older one."""
        for node in nodes:
            link = self._links.get(node) or self._create_link(node)
            if link.state is LinkState.IDLE:
                link.flush()

    def set_cluster(self, cluster: ClusterId) -> None:
        """This node has become a member (`init` or `join`): from now on it introduces itself as one."""
        self._local.set_cluster(cluster)
        self._listener.drop_bootstrap_links()
        for link in self._links.values():
            if link.bootstrap_only:
                link.abort("this node has joined a cluster")

    def forget(self, node: NodeId) -> None:
        """The node has been removed: its link is closed and its queues freed."""
        link = self._links.pop(node, None)
        if link is not None:
            link.close("the node was removed")
            link.abort("the node was removed")
            self._local.traffic.pop(node, None)

    def reload_tls(self, tls: PeerTls) -> None:
        """New connections use the new certificates; those that are up stay."""
        self._listener.reload_tls(tls)

    # --- Inside -------------------------------------------------------------------------------------------------------

    def _create_link(self, node: NodeId) -> OutboundLink:
        assert node not in (ANY_NODE, self._local.identity.node), (
            f"node {node} does not talk to itself over the network"
        )
        link = self._links[node] = OutboundLink(self._local, node, lambda: self._address_of(node), on_idle=None)
        return link

    def _end_one_shot(self, link: OutboundLink) -> None:
        link.close("the errand is done")
        self._one_shot_links.discard(link)

    def _on_inbound_link(self, node: NodeId) -> None:
        link = self._links.get(node)
        if link is not None:
            link.reset_backoff()

    def _schedule_housekeeping(self) -> None:
        loop = asyncio.get_running_loop()
        self._housekeeping = loop.call_later(self._local.settings.housekeeping_ms * NS_PER_MS / 1e9, self._housekeep)

    def _housekeep(self) -> None:
        now_ns = self._local.clock.monotonic_ns()
        for link in (*self._links.values(), *self._one_shot_links):
            link.housekeep(now_ns)
        self._listener.housekeep()
        self._local.handler.on_housekeeping()
        self._schedule_housekeeping()
