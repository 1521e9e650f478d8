"""`PeerNetwork`: how a node talks to other nodes over TCP.

The engine is synchronous, and so is everything that it calls here. `send` and `request` only queue. `flush`, at the end
of the engine's turn, makes one write per peer. Incoming traffic arrives as calls of the `PeerHandler`. The simulator
replaces this class with its own.

    engine ── send / flush / request ──► OutboundLink ──► TCP ──► InboundConnection ──► handler of the other node

Rules of this file:
- every queue is bounded. When it is full, Raft messages are dropped and counted, and requests are refused;
- a peer is addressed by its node id, and `address_of` is called for its address at each dial;
- `start` and `aclose` are the only coroutines. Dials and outgoing snapshots run as tasks in the owner's task group.

Caveat: order is kept only per peer and send queue (`outbox`), not between queues or across a reconnect. Raft needs
neither.
"""

import asyncio
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from functools import partial

from raftcache.clock import NS_PER_MS
from raftcache.errors import Unavailable
from raftcache.model.ids import ClusterId, NodeId, ShardId
from raftcache.net.tls import PeerTls
from raftcache.raft.messages import InstallSnapshot, Message
from raftcache.transport.connection import PeerTraffic
from raftcache.transport.handshake import ANY_NODE, Address
from raftcache.transport.inbound import PeerListener
from raftcache.transport.local_node import LocalNode, Membership, OnReply, OwnBootIds
from raftcache.transport.outbound import LinkState, OutboundLink
from raftcache.transport.snapshots import BeginSnapshot, IncomingSnapshots, OutgoingSnapshots, RateLimit, SnapshotSource

ONE_SHOT_LINKS_MAX = 64
"""The most requests in flight that are sent to an address instead of a node id. `init` sends such a request to each
initial member, and a joining node sends one to each seed.
"""


@dataclass(slots=True, frozen=True)
class PeerStatus:
    """The state and statistics of the link to one peer, for metrics and for `raftcache node list`."""

    node: NodeId
    state: LinkState
    round_trip_ns: int
    """The smoothed round-trip time, or 0 until it is measured."""
    queued_bytes: int
    error: str
    """Why the last dial or connection failed; empty while the link is up."""
    traffic: PeerTraffic
    """The live counters (not a copy) of the traffic with the peer, in both directions."""


class PeerNetwork:
    """A node's TCP connections to all other nodes, which it dials on demand.

    A *link* is the connection that carries one node's messages and requests to a peer. A *one-shot* link carries a
    single request to an address.
    """

    def __init__(
        self, local: LocalNode, *, address_of: Callable[[NodeId], Address | None], begin_snapshot: BeginSnapshot
    ) -> None:
        """Opens no socket yet. A node of a cluster refuses links until `enable_membership` is called."""
        self._local = local
        self._address_of = address_of
        self._links: dict[NodeId, OutboundLink] = {}
        self._one_shot_links: set[OutboundLink] = set()
        self._outgoing_snapshots = OutgoingSnapshots(local, address_of)
        incoming = IncomingSnapshots(begin_snapshot, count_max=local.settings.snapshots_in_max)
        self._listener = PeerListener(local, incoming, on_inbound_link=self._on_inbound_link)
        self._housekeeping: asyncio.TimerHandle | None = None

    async def start(self, tasks: asyncio.TaskGroup) -> Address:
        """Starts housekeeping, and listens as `PeerListener.start` does. Raises: `ConfigError`, `OSError`."""
        self._local.tasks = tasks
        bound = await self._listener.start()
        if self._local.settings.advertise is None:
            self._local.set_address(bound)
        self._schedule_housekeeping()
        return bound

    async def aclose(self, *, timeout_ms: int = 1000) -> None:
        """Shuts all connections down gracefully: sends GOODBYE, and waits up to `timeout_ms` for written bytes and owed
        responses to leave.

        This node's own requests that have no response by then fail with `OutcomeUnknown`, or with `Unavailable` if they
        were never sent.
        """
        why = "this node is shutting down"
        links = [*self._links.values(), *self._one_shot_links]
        self._outgoing_snapshots.stop()
        self._listener.stop()
        for link in links:
            link.close(why)
        ending = [link.connection for link in links if link.connection is not None] + self._listener.connections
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

    def has_peers_of_other_users(self) -> bool:
        """Returns whether a connected node would be refused if `LocalNode.refuses_other_users` were true."""
        checks = [
            link.connection.user_check
            for link in self._links.values()
            if link.connection and link.connection.established
        ]
        return any(check.refusal() for check in checks if check is not None)

    # --- Called by the engine -----------------------------------------------------------------------------------------

    def send(self, node: NodeId, shard: ShardId, message: Message) -> None:
        """Queues a Raft message until `flush`, or drops and counts it if the queue is full or `node` unreachable."""
        self._link_to(node).send(shard, message)

    def flush(self) -> None:
        """Writes the queued messages, with one write per peer. Peers without a connection are dialed."""
        if self._local.flush_queue.dirty:
            self._local.flush_queue.flush()

    def request(self, node: NodeId, rpc_number: int, payload: bytes, on_reply: OnReply, deadline_ns: int) -> None:
        """Sends an RPC request to `node`. `on_reply` is called once, later, with the response or an error; a `definite`
        error means that the request had no effect.

        `deadline_ns` is a time of the node's monotonic clock, and is checked every `housekeeping_ms`.
        """
        self._link_to(node).request(rpc_number, payload, on_reply, deadline_ns)

    def request_address(
        self, address: Address, rpc_number: int, payload: bytes, on_reply: OnReply, deadline_ns: int
    ) -> None:
        """Like `request`, over a one-shot link to `address`. Init and join use it, before node ids are known."""
        link = OutboundLink(self._local, ANY_NODE, lambda: address, on_idle=lambda: self._end_one_shot(link))
        if len(self._one_shot_links) >= ONE_SHOT_LINKS_MAX:
            link.close("too many requests by address are in flight")
        self._one_shot_links.add(link)
        link.request(rpc_number, payload, on_reply, deadline_ns)

    def send_snapshot(
        self,
        node: NodeId,
        shard: ShardId,
        message: InstallSnapshot,
        source: SnapshotSource,
        on_done: Callable[[bool], None],
        rate_limit: RateLimit | None = None,
    ) -> None:
        """Streams a snapshot to `node`. `on_done` is called once, later, with whether it was verified and stored."""
        self._outgoing_snapshots.send(node, shard, message, source, on_done, rate_limit)

    def connected(self, node: NodeId) -> bool:
        """Returns whether the link to `node` is up, and both nodes belong to the same cluster."""
        link = self._links.get(node)
        return link is not None and link.state is LinkState.UP and not link.bootstrap_only

    def drops_connections(self, node: NodeId) -> bool:
        """Returns whether new connections to `node` seem blocked: a recent attempt to open one for a snapshot got no
        reply. A firewall may block new connections while an older link still works.
        """
        return self._outgoing_snapshots.connect_failed_recently(node)

    def is_backing_off(self, node: NodeId) -> bool:
        """Returns whether the link to `node` waits to dial again. Requests are refused at once meanwhile."""
        link = self._links.get(node)
        return link is not None and link.state is LinkState.BACKOFF

    def is_stopped(self, node: NodeId) -> bool:
        """Returns whether the host of `node` refused the last dial, which shows that its process does not run."""
        link = self._links.get(node)
        return link is not None and link.dialer.refused

    def is_address_taken(self, node: NodeId) -> bool:
        """Returns whether the last dial of `node` reached a different node, or a node without a cluster."""
        link = self._links.get(node)
        return link is not None and (link.dialer.address_taken or link.bootstrap_only)

    def refusals(self) -> dict[NodeId, str]:
        """Returns the nodes whose last handshake this node refused, each with the reason. It leaves out:

        - harmless refusals;
        - nodes that have an open link, because the refused handshake then came from an impostor;
        - this node, which dials itself when it has taken over the address of a dead node.
        """
        fine = {*self._local.inbound_links, self._local.identity.node}
        return {node: why for node, why in self._local.refusals.items() if node not in fine}

    def response_bytes_waiting(self, node: NodeId) -> int:
        """Returns the bytes of responses that are queued for `node` and not yet written to its socket."""
        return self._listener.response_bytes_waiting(node)

    def status(self) -> list[PeerStatus]:
        """Returns the status of the link to each peer that this node has tried to reach, ordered by node id."""
        return [
            PeerStatus(
                node=node,
                state=link.state,
                round_trip_ns=link.pings.round_trip_ns,
                queued_bytes=link.outbox.bytes_waiting,
                error=link.error,
                traffic=link.traffic,
            )
            for node, link in sorted(self._links.items())
        ]

    # --- Called by the composition root -------------------------------------------------------------------------------

    def enable_membership(
        self, boot_ids: OwnBootIds, durable: Callable[[], tuple[int, int]], feature_level: Callable[[], int]
    ) -> None:
        """Lets this node handshake as a member, once its log is open. See `Membership` for the arguments."""
        self._local.membership = Membership(boot_ids, durable, feature_level)

    def connect_to(self, nodes: Iterable[NodeId]) -> None:
        """Dials the idle links to `nodes`, so that they learn this node's boot id and can refuse a stale copy."""
        for node in nodes:
            link = self._link_to(node)
            if link.state is LinkState.IDLE:
                link.flush()

    def set_cluster(self, cluster: ClusterId) -> None:
        """Records that this node has joined `cluster`, and drops the earlier links, so that they handshake again."""
        self._local.set_cluster(cluster)
        self._listener.drop_bootstrap_links()
        for link in self._links.values():
            if link.bootstrap_only:
                link.abort("this node has joined a cluster")

    def reload_tls(self, tls: PeerTls) -> None:
        """Uses these certificates for new connections. Open connections are not affected."""
        self._listener.reload_tls(tls)

    # --- Inside -------------------------------------------------------------------------------------------------------

    def _link_to(self, node: NodeId) -> OutboundLink:
        """Returns the link to `node`. It creates the link on first use, without dialing."""
        link = self._links.get(node)
        if link is None:
            assert node not in (ANY_NODE, self._local.identity.node), (
                f"node {node} does not talk to itself over the network"
            )
            link = self._links[node] = OutboundLink(self._local, node, partial(self._address_of, node), on_idle=None)
        return link

    def _end_one_shot(self, link: OutboundLink) -> None:
        link.close("the one-shot request has ended")
        self._one_shot_links.discard(link)

    def _on_inbound_link(self, node: NodeId) -> None:
        """Ends the redial backoff towards `node`, because that peer has just dialed this node and so is alive."""
        link = self._links.get(node)
        if link is not None:
            link.reset_backoff()

    def _schedule_housekeeping(self) -> None:
        loop = asyncio.get_running_loop()
        self._housekeeping = loop.call_later(self._local.settings.housekeeping_ms * NS_PER_MS / 1e9, self._housekeep)

    def _housekeep(self) -> None:
        """Runs the periodic work of all connections and of the handler, and schedules the next round."""
        now_ns = self._local.clock.monotonic_ns()
        for link in (*self._links.values(), *self._one_shot_links):
            link.housekeep(now_ns)
        self._listener.housekeep()
        self._local.handler.on_housekeeping()
        self._schedule_housekeeping()
