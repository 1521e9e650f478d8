"""Knows which nodes may have subscribers, so that a count misses none of them, and still works while a node is dead.

A silent node may be dead, or may still have subscribers. A lease tells the two apart (Gray and Cheriton, 1989):

- A node has subscribers only while a majority of the *grantors*, the nodes of the catalog's voters, renews its lease.
  When the lease ends, it disconnects them.
- A count leaves a node out only if a majority of the grantors has no lease for it. The two majorities intersect.
- Grants are kept in memory, and need no leader. A grantor that has restarted, or sees other grantors than before, assumes
  that every node has just got a lease. It responds only to nodes that see the same grantors.

Caveats: a paused node disconnects its subscribers only when it runs again. A partition that begins just as a voter of the
catalog is replaced can leave a majority of the old grantors on one side, and of the new ones on the other.
"""

from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any, Final

from raftcache.clock import NS_PER_MS, NS_PER_SECOND
from raftcache.errors import OutcomeUnknown, RaftCacheError, Unavailable
from raftcache.gateway.redis.protocol.rpcs import SUBSCRIBER_LEASE, SubscriberLeaseRequest
from raftcache.gateway.redis.state.env import RedisEnv
from raftcache.ids import CATALOG_SHARD, NodeId
from raftcache.shard.rpc.declaration import RequestT, ResponseT, Rpc
from raftcache.shard.rpc.endpoint import OnResponse

TICK_NS: Final[int] = 100 * NS_PER_MS
"""The interval at which a node checks its subscriber lease, and checks on commands that wait for other nodes."""
RENEW_EVERY_NS: Final[int] = 500 * NS_PER_MS
LEASE_NS: Final[int] = 3 * NS_PER_SECOND
"""How long a lease lets a node keep its subscribers, counted from when the node sent the request for it."""
GRANT_NS: Final[int] = 3_500 * NS_PER_MS
"""How long a node remembers that it has granted a subscriber lease. It is `LEASE_NS` plus a tick, plus 11 % for clock
drift.
"""
TIMEOUT_NS: Final[int] = 4_500 * NS_PER_MS
"""How long a pub/sub command waits for other nodes. It outlasts a dead node's lease (`GRANT_NS`), and is below clients'
timeouts of 5 s.
"""

_NO_MAJORITY: Final = "this node reaches no majority of the nodes of the catalog (shard 0): use another node"


class _NodesRequest:
    """A message for all nodes with subscribers, and their responses so far."""

    def __init__(
        self, rpc: Rpc[Any, Any], message: object, done: OnResponse[list[Any]], begun_ns: int, *, is_query: bool
    ) -> None:
        self.rpc = rpc
        self.message = message
        self.done = done
        self.begun_ns = begun_ns
        self.is_query = is_query
        """Whether the message is read-only, so that it is safe to send again."""
        self.responses: dict[NodeId, object] = {}
        self.missing: set[NodeId] = set()
        """The nodes whose responses are still needed."""
        self.in_flight: set[NodeId] = set()


class SubscriberNodes:
    """Sends messages to the nodes that may have pub/sub subscribers.

    A node may have subscribers only while it holds a lease from a majority of the *grantors*: the nodes of the
    catalog's voters. This class renews this node's lease, and grants leases to other nodes.
    """

    def __init__(self, env: RedisEnv, has_subscribers: Callable[[], bool], disconnect_all: Callable[[], None]) -> None:
        self._env = env
        self._clock = env.gateway.clock
        self._has_subscribers = has_subscribers
        self._disconnect_all = disconnect_all
        self._lease_ends_ns = 0
        self._renewal_due_ns = 0
        self._waiting: deque[tuple[int, Callable[[RaftCacheError | None], None]]] = deque()
        """The deadlines and callbacks of the subscriptions that wait for a lease."""
        self._grants: dict[NodeId, int] = {}
        """The time at which each lease that this node has granted ends."""
        self._granted_among: list[NodeId] = []
        """The grantors as of the last lease request that this node answered. When they change, `_grants` may be
        incomplete, so this node assumes that every node has just got a lease.
        """
        self._requests: dict[_NodesRequest, None] = {}
        self._silent: set[NodeId] = set()
        """The unresponsive nodes that had no lease when the grantors were last asked. While there are any, `send_once`
        asks the grantors again at once, so that it need not wait for these nodes. A response removes a node from the
        set.
        """
        self._ticking = False
        env.rpc.serve_deferred(SUBSCRIBER_LEASE, self._on_lease_request)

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
        """Disconnects this node's subscribers if its lease has ended. If this node is the only grantor, it keeps them:
        other nodes must ask it for the lease holders, and so cannot overlook its subscribers.
        """
        has_ended = self._clock.monotonic_ns() >= self._lease_ends_ns
        if has_ended and self._has_subscribers() and self._grantors() != [self._env.node_id]:
            self._disconnect_all()

    def _maybe_renew(self, now_ns: int) -> None:
        """Asks the grantors for a lease, if that is due."""
        if now_ns >= self._renewal_due_ns:
            self._renewal_due_ns = now_ns + RENEW_EVERY_NS
            self._ask_grantors(lambda _: self._on_granted(now_ns + LEASE_NS), renews=True)

    def _on_granted(self, ends_ns: int) -> None:
        """Extends the lease, and confirms the subscriptions that wait for it."""
        # A new lease does not cover the time since the old one has ended.
        self.check_lease()
        self._lease_ends_ns = max(self._lease_ends_ns, ends_ns)
        while self._waiting and self._clock.monotonic_ns() < ends_ns:
            self._waiting.popleft()[1](None)

    # --- Grantors -----------------------------------------------------------------------------------------------------

    def _grantors(self) -> list[NodeId]:
        """Returns the sorted node ids of the catalog's voters, or [] if this node belongs to no cluster."""
        try:
            catalog = self._env.node.require_engine().metadata.shards.get(CATALOG_SHARD)
        except Unavailable:
            return []
        return [] if catalog is None else sorted([each.node for each in catalog.voters()])

    def _ask_grantors(self, done: Callable[[set[NodeId]], None], *, renews: bool = False) -> None:
        """Asks the grantors which nodes may hold a lease, and passes those nodes to `done`. With `renews`, it renews
        this node's lease instead, and `done` gets an empty set. `done` is called only if a majority responds.
        """
        grantors = self._grantors()
        responses: list[list[NodeId]] = []

        def on_response(outcome: list[NodeId] | RaftCacheError) -> None:
            if not isinstance(outcome, RaftCacheError):
                responses.append(outcome)
                if len(responses) == len(grantors) // 2 + 1:
                    done({holder for holders in responses for holder in holders})

        for node in grantors:
            self._env.rpc.call(node, SUBSCRIBER_LEASE, SubscriberLeaseRequest(grantors, renews), on_response)

    def _on_lease_request(
        self, from_node: NodeId, request: SubscriberLeaseRequest, done: OnResponse[list[NodeId]]
    ) -> None:
        """Renews the lease of `from_node` if `request.renews`. Otherwise it responds with the possible lease holders."""
        if request.grantors != self._grantors():
            raise Unavailable("the nodes disagree about the voters of the catalog")
        now_ns = self._clock.monotonic_ns()
        if request.grantors != self._granted_among:
            self._granted_among = request.grantors
            for node in sorted(self._env.node.require_engine().metadata.nodes):
                self._grants[node] = now_ns + GRANT_NS
        if request.renews:
            self._grants[from_node] = now_ns + GRANT_NS
            done([])
        else:
            self._grants = {each: ends_ns for each, ends_ns in self._grants.items() if now_ns < ends_ns}
            done(list(self._grants))

    # --- Messages to the nodes with subscribers -----------------------------------------------------------------------

    def query(self, rpc: Rpc[RequestT, ResponseT], message: RequestT, done: OnResponse[list[ResponseT]]) -> None:
        """Sends the read-only `message` to all nodes with subscribers. `done` gets their responses, or `Unavailable`.

        Raises: `Unavailable` if this node belongs to no cluster.
        """
        self._env.node.require_engine()
        request = _NodesRequest(rpc, message, done, self._clock.monotonic_ns(), is_query=True)
        self._requests[request] = None
        self._ask_grantors(partial(self._on_holders, [request]))
        self.start_timer()

    def send_once(self, rpc: Rpc[RequestT, ResponseT], message: RequestT, done: OnResponse[list[ResponseT]]) -> None:
        """Sends `message` to every node, at most once and in order. `done` gets the responses, or `OutcomeUnknown` on a
        timeout. It waits for each node that may have subscribers, unless the message has definitely not arrived there.

        Raises: `Unavailable` if this node belongs to no cluster.
        """
        request = _NodesRequest(rpc, message, done, self._clock.monotonic_ns(), is_query=False)
        request.missing = {*self._env.node.require_engine().metadata.nodes, self._env.node_id}
        self._requests[request] = None
        self._send(request)
        if request.missing & self._silent:
            self._ask_grantors(partial(self._on_holders, [request]))
        self.start_timer()

    def _send(self, request: _NodesRequest) -> None:
        """Sends the request's message to each node whose response is missing, unless it is in flight there already."""
        for node in sorted(request.missing - request.in_flight):
            request.in_flight.add(node)
            on_response = partial(self._on_response, request, node)
            self._env.rpc.call(node, request.rpc, request.message, on_response, request.begun_ns + TIMEOUT_NS)

    def _on_response(self, request: _NodesRequest, node: NodeId, outcome: object) -> None:
        """Records a node's response. After an error, the request normally keeps waiting for that node. It gives the
        node up only if a `send_once` message has definitely not arrived.
        """
        request.in_flight.discard(node)
        if not isinstance(outcome, RaftCacheError):
            request.responses[node] = outcome
        elif request.is_query or not outcome.definite:
            return
        self._silent.discard(node)
        request.missing.discard(node)
        self._maybe_finish(request)

    def _on_holders(self, requests: list[_NodesRequest], holders: set[NodeId]) -> None:
        """Makes `requests` wait only for `holders`, the nodes that have a lease according to the grantors. The requests
        must have begun before the grantors were asked.
        """
        holders.add(self._env.node_id)
        for request in [each for each in requests if each in self._requests]:
            if request.is_query:
                request.missing = holders - set(request.responses)
                self._send(request)
            else:
                self._silent |= request.missing - holders
                request.missing &= holders
            self._maybe_finish(request)

    def _maybe_finish(self, request: _NodesRequest) -> None:
        """Calls the request's callback with the nodes' responses, if none is missing."""
        if not request.missing and request in self._requests:
            del self._requests[request]
            request.message = None  # A silent node's RPC keeps the request until its deadline.
            request.done(list(request.responses.values()))

    def _fail(self, request: _NodesRequest) -> None:
        """Fails a request that has timed out."""
        del self._requests[request]
        reason = _NO_MAJORITY
        if request.missing:
            reason = f"node {min(request.missing)} may have subscribers, and does not respond: see `raftcache status`"
        request.done(Unavailable(reason) if request.is_query else OutcomeUnknown(reason))

    # --- The timer ----------------------------------------------------------------------------------------------------

    def start_timer(self) -> None:
        """Schedules the next tick, if this node has subscribers or a command waits. A new subscription must call it."""
        if not self._ticking and (self._requests or self._waiting or self._has_subscribers()):
            self._ticking = True
            self._env.loop.call_later(TICK_NS / NS_PER_SECOND, self._tick)

    def _tick(self) -> None:
        """Renews the lease, and fails overdue subscriptions and requests. If nodes are slow to respond, it asks the
        grantors whether they hold a lease, because only then must a request wait for them.
        """
        self._ticking = False
        self.start_timer()
        self.check_lease()
        now_ns = self._clock.monotonic_ns()
        while self._waiting and self._waiting[0][0] <= now_ns:
            self._waiting.popleft()[1](Unavailable(_NO_MAJORITY))
        if self._waiting or self._has_subscribers():
            self._maybe_renew(now_ns)
        here = self._env.node_id
        # This node's own handler always responds, however long its queue is.
        waiting = [each for each in self._requests if each.missing != {here} or here not in each.in_flight]
        for request in waiting:
            if now_ns - request.begun_ns >= TIMEOUT_NS and request in self._requests:
                self._fail(request)
        if late := [each for each in waiting if TICK_NS <= now_ns - each.begun_ns < TIMEOUT_NS]:
            self._ask_grantors(partial(self._on_holders, late))
