"""Knows which nodes may have subscribers, so that a count misses none of them, and still works while a node is dead.

The problem
-----------
Subscriptions exist only in the memory of their clients' nodes. PUBLISH and PUBSUB NUMSUB therefore ask other nodes, and
add up the responses. Programs rely on these counts: a lock library may take a lock to be free if its channel has no
subscriber. So a count must never be too low. But a node that does not respond may be dead, or may be cut off and still
have subscribers, and the node that counts cannot tell which.

The design
----------
A lease (Gray and Cheriton, 1989) turns silence into knowledge. A node can have three roles:

- The *lease servers* are the nodes of the catalog's voters. They keep the leases in memory, and need no leader.
- A *holder* is a node with a lease. A node has subscribers only while a majority of the lease servers renews its lease.
  When the lease ends, it disconnects them.
- A *publisher* is a node that sends messages or counts subscribers. It gets the list of holders from a majority of the
  lease servers, uses it for `LIST_NS`, and sends nothing to other nodes.

Three invariants keep the counts complete:

- A count leaves a node out only if a majority of the lease servers has no lease for it. That majority intersects the one
  that renewed the lease, and a lease server remembers a lease for longer (`GRANT_NS`) than its holder relies on it
  (`LEASE_NS`). So the node has no subscribers any more.
- A list that is in use lacks no node with subscribers, although it may be older than a lease. The lease servers remember
  each publisher, and name it in each renewal. A renewal takes effect only when the holder has announced itself to these
  publishers, or their lists have expired.
- A lease server that has restarted, or sees other lease servers than before, may not know what was promised. So it
  assumes that every node has just got a lease and a list. It responds only to nodes that see the same lease servers,
  because majorities of different sets need not intersect.

Rejected alternatives
---------------------
- *Leaving out every silent node.* Its subscribers may still be connected, and that gave such a lock library two holders.
- *Failing a count whenever a node is silent.* Such programs would then stop for as long as one node is dead.
- *Sending each message to all nodes, and asking for leases only when one is silent.* A slow node then delayed every
  PUBLISH, even if it had no subscribers. A publisher now sends to all nodes only while it has no valid list.

The price is that a node which is paused or cut off for `LEASE_NS` disconnects its subscribers.

An example
----------
Nodes 1, 2 and 3 are the lease servers. Node 3 has a subscriber, and is cut off just after a renewal.

    0.0 s   Node 3 has renewed its lease for the last time.
    1.0 s   A client of node 1 sends PUBSUB NUMSUB. Nodes 1 and 2 list node 3 as a holder, so node 1 asks it, and waits.
            While it waits, it requests a new list at each tick.
    3.0 s   The lease ends at node 3, which disconnects its subscriber.
    3.5 s   Nodes 1 and 2 forget the lease. The next list lacks node 3, so the client gets the count 0, which is true.

If only the link between nodes 1 and 3 had broken, node 2 would go on renewing the lease. The count would then fail after
`TIMEOUT_NS`, rather than be too low.

Caveats: a paused node disconnects its subscribers only when it runs again. A partition that begins just as a voter of the
catalog is replaced can leave a majority of the old lease servers on one side, and of the new ones on the other.
"""

from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any, Final

from raftcache.clock import NS_PER_MS, NS_PER_SECOND
from raftcache.errors import OutcomeUnknown, Overloaded, RaftCacheError, Unavailable
from raftcache.gateway.redis.rpcs import ANNOUNCE_SUBSCRIBERS, SUBSCRIBER_LEASE, SubscriberLeaseRequest
from raftcache.gateway.redis.state.env import RedisEnv
from raftcache.gateway.redis.state.pubsub.send_window import SendWindow
from raftcache.model.ids import CATALOG_SHARD, NodeId
from raftcache.shard.rpc.declaration import RequestT, ResponseT, Rpc
from raftcache.shard.rpc.endpoint import OnResponse

TICK_NS: Final[int] = 100 * NS_PER_MS
RENEW_EVERY_NS: Final[int] = 500 * NS_PER_MS
LEASE_NS: Final[int] = 3 * NS_PER_SECOND
"""How long a lease lets a node keep its subscribers, counted from when the node sent the request for it."""
GRANT_NS: Final[int] = 3_500 * NS_PER_MS
"""How long a lease server remembers a lease: `LEASE_NS` plus a tick, plus 11 % for clock drift."""
LIST_NS: Final[int] = 900 * NS_PER_MS
"""How long a list of holders is valid, counted from the request for it."""
PUBLISHER_NS: Final[int] = NS_PER_SECOND
"""`LIST_NS` plus 11 % for clock drift. A silent publisher delays a renewal this long, which `LEASE_NS` must allow."""
TIMEOUT_NS: Final[int] = 4_500 * NS_PER_MS
"""How long a command waits for other nodes: longer than `GRANT_NS`, and less than clients' timeouts of 5 s."""
MESSAGES_PER_NODE_MAX: Final = 128
QUERIES_PER_NODE_MAX: Final = 32
"""Both count in the 1,024 RPCs that two nodes allow (see `CALLS_PER_NODE_MAX`)."""
PIPELINED_MIN: Final = 16
PIPELINED_MAX: Final = 128
PIPELINED_BYTES_MAX: Final = 32 << 10
"""A client's larger message waits for the reply to the one before it, so that its timeout does not begin earlier."""

_NO_MAJORITY: Final = "this node cannot reach a majority of the nodes of the catalog (shard 0): use another node"


class _NodesRequest:
    """A message for all nodes with subscribers, and their responses so far."""

    def __init__(
        self,
        rpc: Rpc[Any, Any],
        message: object,
        user: int,
        size: int,
        done: OnResponse[list[Any]],
        begun_ns: int,
        *,
        is_query: bool,
    ) -> None:
        self.rpc = rpc
        self.message = message
        self.payload = b""
        """The encoded message, once another node has needed it."""
        self.user = user
        self.size = size
        self.done = done
        self.begun_ns = begun_ns
        self.is_query = is_query
        """Whether the message is read-only, so that it is safe to send again."""
        self.skips_unreachable = not is_query
        """Whether a node to which it cannot be sent is left out at once, and not only when its lease has ended."""
        self.on_missed: Callable[[set[NodeId]], None] | None = None
        """Gets the nodes that have not confirmed a message, unless its client gets an error."""
        self.has_client = True
        self.missed: set[NodeId] = set()
        """The nodes that were given up without a response, although they may have subscribers."""
        self.responses: dict[NodeId, object] = {}
        self.missing: set[NodeId] = set()
        """The nodes whose responses are still needed."""
        self.pending: set[NodeId] = set()
        """The nodes to which it is sent, or for which it waits in a `SendWindow`."""
        self.error: RaftCacheError | None = None
        """The outcome, if a node has failed. The other nodes still get the message."""


class LeaseServers:
    """Knows the lease servers and sends them requests. If this node is one of them, it also serves such requests."""

    def __init__(self, env: RedisEnv) -> None:
        self.nodes: list[NodeId] = []
        """The lease servers according to this node's cluster metadata, in ascending order."""
        self._env = env
        self._grants: dict[NodeId, int] = {}
        """The time at which each lease that this node has granted ends."""
        self._publishers: dict[NodeId, int] = {}
        """The time until which each publisher may use the list of lease holders that it got from this node."""
        env.rpc.serve_deferred(SUBSCRIBER_LEASE, self._on_lease_request)
        env.node.metadata_subscribers.append(self._on_metadata)
        self._on_metadata()

    def _on_metadata(self) -> None:
        """Follows the catalog's voters. At the start and after a change, every node may have a lease and a list."""
        engine, now_ns = self._env.node.engine, self._env.clock.monotonic_ns()
        if engine is not None and CATALOG_SHARD in engine.metadata.shards:
            servers = sorted(engine.metadata.shards[CATALOG_SHARD].voter_nodes())
            if servers != self.nodes:
                self.nodes = servers
                for node in sorted(engine.metadata.nodes):
                    self._grants[node], self._publishers[node] = now_ns + GRANT_NS, now_ns + PUBLISHER_NS

    def ask_majority(self, done: Callable[[set[NodeId]], None], *, renews: bool) -> None:
        """Once a majority responds, `done` gets the publishers if this `renews` the lease, and else the holders."""
        servers = self.nodes
        on_response = partial(_count_response, [], len(servers) // 2 + 1, done)
        for node in servers:
            self._env.rpc.call(node, SUBSCRIBER_LEASE, SubscriberLeaseRequest(servers, renews), on_response)

    def _on_lease_request(
        self, from_node: NodeId, request: SubscriberLeaseRequest, done: OnResponse[list[NodeId]]
    ) -> None:
        self._env.node.require_engine()
        if request.lease_servers != self.nodes:
            raise Unavailable("the nodes disagree about the voters of the catalog")
        now_ns = self._env.clock.monotonic_ns()
        if request.renews:
            self._grants[from_node] = now_ns + GRANT_NS
            done([each for each, ends_ns in self._publishers.items() if now_ns < ends_ns])
        else:
            self._publishers[from_node] = now_ns + PUBLISHER_NS
            done([each for each, ends_ns in self._grants.items() if now_ns < ends_ns or [each] == self.nodes])


class SubscriberNodes:
    """This node's part as a holder and as a publisher."""

    def __init__(self, env: RedisEnv, has_subscribers: Callable[[], bool], disconnect_all: Callable[[], None]) -> None:
        self._env = env
        self._clock = env.clock
        self._has_subscribers = has_subscribers
        self._disconnect_all = disconnect_all
        self._lease_ends_ns = 0
        self._renewal_due_ns = 0
        self._waiting: deque[tuple[int, Callable[[RaftCacheError | None], None]]] = deque()
        """The deadlines and callbacks of the subscriptions that wait for a lease."""
        self._announcing: deque[tuple[int, int]] = deque()
        """For each recent renewal, when it takes effect even if a publisher is silent, and when it ends."""
        self.lease_servers = LeaseServers(env)
        self._holders: set[NodeId] = set()
        """The nodes that may have subscribers before `_list_ends_ns`."""
        self._list_ends_ns = 0
        self._list_due_ns = 0
        self._announced_ns: dict[NodeId, int] = {}
        """When each holder last announced itself here."""
        self._requests: dict[_NodesRequest, None] = {}
        self._requests_by_user: dict[int, int] = {}
        self._windows: dict[tuple[NodeId, bool], SendWindow] = {}
        """The windows by node and `is_query`. A query has its own, so that it does not wait for slow deliveries."""
        self._pipelined_max = PIPELINED_MIN
        """The limit on each user's pipelined messages. It grows only while the responses to all users are prompt."""
        self._ticking = False
        env.rpc.serve(ANNOUNCE_SUBSCRIBERS, self._on_announcement)

    # --- This node's lease --------------------------------------------------------------------------------------------

    def acquire_lease(self, done: Callable[[RaftCacheError | None], None]) -> None:
        """Calls `done` with None once this node may add subscribers, or with an error after `TIMEOUT_NS`."""
        now_ns = self._clock.monotonic_ns()
        if self._lease_ends_ns - now_ns > LEASE_NS - 2 * RENEW_EVERY_NS:
            done(None)
            return
        self._waiting.append((now_ns + TIMEOUT_NS, done))
        self._maybe_renew(now_ns)
        self.start_timer()

    def check_lease(self) -> None:
        """Disconnects this node's subscribers if its lease has ended. A sole lease server lists itself without one."""
        has_ended = self._clock.monotonic_ns() >= self._lease_ends_ns
        if has_ended and self._has_subscribers() and self.lease_servers.nodes != [self._env.node_id]:
            self._disconnect_all()

    def _maybe_renew(self, now_ns: int) -> None:
        if now_ns >= self._renewal_due_ns:
            self._renewal_due_ns = now_ns + RENEW_EVERY_NS
            self.lease_servers.ask_majority(partial(self._announce, now_ns + LEASE_NS), renews=True)

    def _announce(self, ends_ns: int, publishers: set[NodeId]) -> None:
        """Extends the lease to `ends_ns` once all `publishers` know of this node, or their lists have expired."""
        on_responses = partial(self._on_announced, ends_ns)
        self._announcing.append((self._clock.monotonic_ns() + PUBLISHER_NS, ends_ns))
        self._env.rpc.call_all(publishers, ANNOUNCE_SUBSCRIBERS, self._env.node_id, on_responses)

    def _on_announced(self, ends_ns: int, outcomes: dict[NodeId, RaftCacheError | None]) -> None:
        if not any(outcomes.values()):
            self._extend_lease(ends_ns)

    def _extend_lease(self, ends_ns: int) -> None:
        """Extends the lease, and confirms the subscriptions that wait for it."""
        # A new lease does not cover the time since the old one has ended.
        self.check_lease()
        self._lease_ends_ns = max(self._lease_ends_ns, ends_ns)
        while self._waiting and self._clock.monotonic_ns() < ends_ns:
            self._waiting.popleft()[1](None)

    # --- Messages to the nodes with subscribers -----------------------------------------------------------------------

    def query(
        self,
        rpc: Rpc[RequestT, ResponseT],
        message: RequestT,
        user: int,
        size: int,
        done: OnResponse[list[ResponseT]],
        *,
        skips_unreachable: bool = False,
    ) -> None:
        """Sends the read-only `message` to all nodes with subscribers. `done` gets their responses, or `Unavailable`.
        The message waits until `user` has room on a link for its `size` bytes.

        Raises: `Unavailable` if this node belongs to no cluster.
        """
        request = _NodesRequest(rpc, message, user, size, done, self._clock.monotonic_ns(), is_query=True)
        request.skips_unreachable = skips_unreachable
        self._start(request)

    def send_once(
        self,
        rpc: Rpc[RequestT, ResponseT],
        message: RequestT,
        user: int,
        size: int,
        done: OnResponse[list[ResponseT]],
        on_missed: Callable[[set[NodeId]], None],
        *,
        has_client: bool,
    ) -> None:
        """Like `query`, but each node gets `message` at most once, and a user's messages in order. A timeout or an
        overload gives `OutcomeUnknown`. A node that cannot be reached is left out, if the lease servers respond.

        `on_missed` gets the nodes that may lack the message, unless it `has_client` who learns that from an error.
        """
        request = _NodesRequest(rpc, message, user, size, done, self._clock.monotonic_ns(), is_query=False)
        request.on_missed, request.has_client = on_missed, has_client
        self._start(request)

    def possible_holders(self) -> set[NodeId]:
        """Returns the nodes that may have subscribers now."""
        engine = self._env.node.engine
        if engine is None or self._clock.monotonic_ns() < self._list_ends_ns:
            return set(self._holders)
        return {*engine.metadata.nodes, self._env.node_id}

    def may_have_subscribers(self, node: NodeId, *, since_ns: int) -> bool:
        """Returns False if `node` is known to have been without subscribers at some time after `since_ns`. Otherwise it
        asks the lease servers, so that a later call knows more.
        """
        if self._env.node.is_removed() or (self._list_ends_ns - LIST_NS >= since_ns and node not in self._holders):
            return False
        now_ns = self._clock.monotonic_ns()
        if now_ns >= self._list_due_ns:
            self._request_list(now_ns)
        return True

    def has_capacity_for(self, user: int, size: int) -> bool:
        """Returns whether a client of `user` that has a message in flight may send another of `size` bytes."""
        return self._requests_by_user.get(user, 0) < self._pipelined_max and size <= PIPELINED_BYTES_MAX

    def _start(self, request: _NodesRequest) -> None:
        self._env.node.require_engine()
        if request.begun_ns < self._list_ends_ns or not request.is_query:
            request.missing = self.possible_holders()
        self._requests[request] = None
        self._requests_by_user[request.user] = self._requests_by_user.get(request.user, 0) + 1
        self._send(request)
        if request.begun_ns >= self._list_due_ns:
            self._request_list(request.begun_ns)
        self.start_timer()

    def _send(self, request: _NodesRequest) -> None:
        for node in sorted(request.missing - request.pending):
            request.pending.add(node)
            self._window_of(request, node).add(request.user, request.size, partial(self._call, request, node))

    def _window_of(self, request: _NodesRequest, node: NodeId) -> SendWindow:
        window = self._windows.get((node, request.is_query))
        if window is None:
            requests_max = QUERIES_PER_NODE_MAX if request.is_query else MESSAGES_PER_NODE_MAX
            window = SendWindow(requests_max, self._env.limits.in_flight_bytes_max)
            self._windows[node, request.is_query] = window
        return window

    def _call(self, request: _NodesRequest, node: NodeId) -> None:
        """Sends `request` to `node`, unless it has timed out meanwhile, or `node` has turned out to hold no lease."""
        rpc, on_response = request.rpc, partial(self._on_response, request, node)
        if node not in request.missing:
            self._release(request, node)
        elif node == self._env.node_id:
            self._env.rpc.call(node, rpc, request.message, on_response)
        else:
            request.payload = request.payload or rpc.request.encode(request.message)
            self._env.rpc.call_encoded(node, rpc, request.payload, on_response)

    def _release(self, request: _NodesRequest, node: NodeId) -> None:
        request.pending.discard(node)
        self._window_of(request, node).release(request.user, request.size)

    def _on_response(self, request: _NodesRequest, node: NodeId, outcome: object) -> None:
        self._release(request, node)
        if not isinstance(outcome, RaftCacheError):
            request.responses[node] = outcome
        elif not (request.skips_unreachable and outcome.definite) or (
            request.is_query and isinstance(outcome, Overloaded)
        ):
            return
        elif isinstance(outcome, Overloaded) and node in request.missing:
            request.error = OutcomeUnknown(f"the subscribers on node {node} have missed the message: {outcome.message}")
        if node in request.missing and isinstance(outcome, RaftCacheError) and not request.is_query:
            request.missed.add(node)
            # Without a list this node may be the one that is cut off, and could then not report the loss either.
            if request.error is None and self._clock.monotonic_ns() >= self._list_ends_ns:
                return
        request.missing.discard(node)
        self._maybe_finish(request)

    def _request_list(self, now_ns: int) -> None:
        self._list_due_ns = now_ns + LIST_NS // 2
        self.lease_servers.ask_majority(partial(self._on_list, now_ns), renews=False)

    def _on_announcement(self, holder: NodeId) -> None:
        self._holders.add(holder)
        self._announced_ns[holder] = self._clock.monotonic_ns()

    def _on_list(self, asked_ns: int, holders: set[NodeId]) -> None:
        """Adopts the list `holders`. Requests that began before its expiry stop waiting for other nodes."""
        # An announcement may have overtaken the list.
        holders.update([each for each, at_ns in self._announced_ns.items() if at_ns >= asked_ns], [self._env.node_id])
        self._holders, self._list_ends_ns = holders, asked_ns + LIST_NS
        for request in [each for each in self._requests if each.begun_ns < asked_ns + LIST_NS]:
            if request.is_query and request in self._requests:
                request.missing = holders - set(request.responses)
                self._send(request)
            else:
                request.missed &= holders
                request.missing &= holders - request.missed
            self._maybe_finish(request)

    def _maybe_finish(self, request: _NodesRequest) -> None:
        if not request.missing and request in self._requests:
            del self._requests[request]
            self._requests_by_user[request.user] -= 1
            is_prompt = self._clock.monotonic_ns() - request.begun_ns < TIMEOUT_NS // 10
            self._pipelined_max = min(self._pipelined_max + 1, PIPELINED_MAX) if is_prompt else PIPELINED_MIN
            if request.missed and request.on_missed is not None and not (request.error and request.has_client):
                request.on_missed(request.missed)
            # A silent node's RPC or window keeps the request for long.
            request.message, request.payload, request.on_missed = None, b"", None
            request.done(request.error or list(request.responses.values()))

    def _fail(self, request: _NodesRequest) -> None:
        """Fails a request that has timed out. This node's subscribers still get a message that waits for them."""
        reason, here = _NO_MAJORITY, self._env.node_id
        if request.missing:
            node = min(request.missing - {here} or request.missing)
            reason = f"node {node} may have subscribers, but is unresponsive or far behind: see `raftcache status`"
        request.error = Unavailable(reason) if request.is_query else OutcomeUnknown(reason)
        awaited = set() if request.is_query else request.pending & {here}
        request.missed |= request.missing - awaited
        request.missing &= awaited
        self._maybe_finish(request)

    # --- The timer ----------------------------------------------------------------------------------------------------

    def start_timer(self) -> None:
        """Schedules the next tick, if this node has subscribers or a command waits. A new subscription must call it."""
        if not self._ticking and (self._requests or self._waiting or self._has_subscribers()):
            self._ticking = True
            self._env.loop.call_later(TICK_NS / NS_PER_SECOND, self._tick)

    def _tick(self) -> None:
        """Renews the lease, fails what is overdue, and asks whether the nodes that are slow to respond hold a lease."""
        self._ticking = False
        self._pipelined_max = self._pipelined_max if self._requests else PIPELINED_MIN
        self.start_timer()
        self.check_lease()
        now_ns = self._clock.monotonic_ns()
        while self._announcing and self._announcing[0][0] <= now_ns:
            self._extend_lease(self._announcing.popleft()[1])
        while self._waiting and self._waiting[0][0] <= now_ns:
            self._waiting.popleft()[1](Unavailable(_NO_MAJORITY))
        if self._waiting or self._has_subscribers():
            self._maybe_renew(now_ns)
        here = self._env.node_id
        # This node always responds to itself in the end, however much waits there.
        waiting = [each for each in self._requests if each.missing != {here} or here not in each.pending]
        for request in waiting:
            if now_ns - request.begun_ns >= TIMEOUT_NS and request in self._requests:
                self._fail(request)
        if any(TICK_NS <= now_ns - each.begun_ns < TIMEOUT_NS for each in waiting):
            self._request_list(now_ns)


def _count_response(
    responses: list[list[NodeId]],
    majority: int,
    done: Callable[[set[NodeId]], None],
    outcome: list[NodeId] | RaftCacheError,
) -> None:
    """Collects a server's list of nodes, and gives `done` their union once a majority has responded."""
    if not isinstance(outcome, RaftCacheError):
        responses.append(outcome)
        if len(responses) == majority:
            done({each for nodes in responses for each in nodes})
