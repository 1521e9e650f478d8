"""Sends each request to where it can be served, and keeps it while there is no such place.

    led here                 this node's replica            (`Replica.enqueue`)
    led by another node      that node, one hop             (`forwarding`)
    no leader is known       parked
    stale read               the nearest replica; the leader where that one cannot answer

Rules of this file:
- a request is forwarded to a known leader only, never to a guess, and at most once. A forwarded request whose shard is not led
  here is refused with `NotLeader` and a hint;
- the parked requests of a shard are tried with each tick, and once more between two ticks when there is news of its leader;
- parked requests keep their order, and later requests of their shard wait behind them, so that a stream stays in order. A request
  that was refused elsewhere goes to the end; if its order counts (`Request.ordered`), it is not tried again;
- each try looks up the shard of the request's slot: the slot may have moved.
"""

from collections.abc import Callable, Iterable, Sequence

from raftcache.catalog.restore import RESTORING_MESSAGE
from raftcache.errors import (
    RESPONSE_DROPPED,
    NotLeader,
    OutcomeUnknown,
    Overloaded,
    RaftCacheError,
    StorageFull,
    Unavailable,
    UnsupportedVersion,
)
from raftcache.feature_level import NEWEST
from raftcache.ids import CATALOG_SHARD, NodeId, ShardId
from raftcache.shard.env import Env
from raftcache.shard.raft_groups.ready_queue import ReadyQueue
from raftcache.shard.raft_groups.registry import ReplicaRegistry
from raftcache.shard.raft_groups.space_guard import SpaceGuard
from raftcache.shard.replica.pending_requests import PendingRequests
from raftcache.shard.replica.replica import Replica
from raftcache.shard.replica.tracing import TracingSubmitter
from raftcache.shard.request import Consistency, ReplySink, Request, Submitter
from raftcache.shard.routing.forwarding import (
    REPLY_BYTES_MAX,
    RETRY_READ,
    ForwardedReplySink,
    decode_replies,
    decode_requests,
    encode_replies,
    encode_requests,
)
from raftcache.shard.routing.lock_waits import LockWaits
from raftcache.shard.rpc.kinds import KIND_FORWARD
from raftcache.statemachine.model.limits import TRANSACTION_REPLY_BYTES_CEILING
from raftcache.statemachine.operations import (
    SYSTEM_NAMESPACE,
    ObserveLock,
    Operation,
    Put,
    Restore,
    SetNamespaces,
    Transaction,
)

FORWARD_OPERATIONS_MAX = 1000
"""Operations in one forwarded payload; with `FORWARD_BYTES_MAX` keeps a frame far below the transport's bound."""
FORWARD_BYTES_MAX = 4 << 20
FORWARD_REPLY_BYTES_MAX = 32 << 20
"""What the writes of one payload may return: as much as one transaction may."""
RESPONSE_BYTES_WAITING_MAX = 16 << 20
"""Per node: beyond these bytes of answers that it has not taken, or that are incomplete, no reads are done for it. Results of writes come
on top; the transport drops answers beyond 128 MiB."""


class Router:
    """See the module. One per node; everything runs on the loop."""

    def __init__(
        self,
        env: Env,
        registry: ReplicaRegistry,
        ready_queue: ReadyQueue,
        space_guard: SpaceGuard,
        requests: PendingRequests,
    ) -> None:
        self._settings = env.settings
        self._value_bytes_max = env.limits.value_bytes_max
        self._forward_bytes_max = min(FORWARD_BYTES_MAX, self._settings.frame_bytes_max // 2)
        self._clock = env.clock
        self._network = env.network
        self._tracer = env.tracer
        self._registry = registry
        self._ready_queue = ready_queue
        self._space_guard = space_guard
        self._pending = requests
        self._parked: dict[ShardId, list[Request]] = {}
        """Requests that wait for a leader, by the shard that was tried last."""
        self._due: set[ShardId] = set()
        """Shards whose parked requests the next turn tries again: there is news of their leader."""
        self._tried: set[ShardId] = set()
        """Shards that had their extra try since the last tick. Only one each: nodes with wrong hints could else send requests in a circle."""
        self._deferred_reads: list[Request] = []
        """Reads for which another node had no room at all: asked again with the next tick."""
        self._incomplete_response_bytes: dict[NodeId, int] = {}
        """Bytes of replies that wait for the other replies to the same payload."""
        self.lock_waits = LockWaits(registry, ready_queue)
        self.overloaded = 0
        """Requests refused because a limit was reached."""
        self.forwarded = 0
        """Requests sent on to another node since the start."""

    # --- In -----------------------------------------------------------------------------------------------------------

    def submit(self, requests: Sequence[Request], sink: ReplySink) -> None:
        """Takes requests of any shards; each gets exactly one reply through `sink`, in this turn or a later one."""
        registry, settings, value_bytes_max = self._pending, self._settings, self._value_bytes_max
        requests_max, bytes_max = settings.in_flight_requests_max, settings.in_flight_bytes_max
        feature_level = self._registry.metadata.feature_level
        behind = feature_level < NEWEST  # Else nothing that this release knows is too new.
        restoring = self._registry.restoring
        now_ns = self._clock.monotonic_ns()
        give_up_ns = now_ns + settings.leader_timeout_ns
        taken = []
        for request in requests:
            operation = request.operation
            request.cost_bytes = operation.request_bytes()
            if operation.writes():
                # Replies to reads are not counted: what does not fit is not read, and asked for again (`forwarding.RETRY_READ`).
                request.reply_cost_bytes = min(
                    operation.reply_bytes_max(value_bytes_max), TRANSACTION_REPLY_BYTES_CEILING
                )
            request.retry_until_ns = give_up_ns
            registry.add(request, sink)
            if len(registry) > requests_max or registry.bytes > bytes_max or registry.closed:
                registry.reply(request, self._admission_error())
            elif behind and operation.feature_level() > feature_level and request.response_budget is None:
                # The node that forwards has asked this already, and may have heard of a new level first.
                registry.reply(request, _too_new_error(operation, feature_level))
            elif restoring and not _serves_restore(request):
                registry.reply(request, Unavailable(RESTORING_MESSAGE))
            elif type(operation) is ObserveLock and operation.wait_ms:
                self.lock_waits.add(request, operation, now_ns)
            else:
                taken.append(request)
        self._route(taken, now_ns)
        self._ready_queue.schedule_turn()

    def _admission_error(self) -> RaftCacheError:
        """Why a new request is refused."""
        if self._pending.closed:
            return Unavailable("the node is shutting down")
        self.overloaded += 1
        settings = self._settings
        return Overloaded(
            f"this node has {len(self._pending) - 1} requests of {self._pending.bytes} bytes in flight; "
            f"limits.in_flight_requests_max is {settings.in_flight_requests_max}, "
            f"limits.in_flight_bytes_max is {settings.in_flight_bytes_max}: retry later"
        )

    # --- To a replica -------------------------------------------------------------------------------------------------

    def _route(self, requests: Iterable[Request], now_ns: int) -> None:
        """Sends each request to where its shard is served."""
        linearizable = Consistency.LINEARIZABLE
        for shard, waiting in self._by_shard(requests).items():
            stale = [request for request in waiting if request.consistency is not linearizable]
            if stale:
                self._route_stale(shard, stale, now_ns)
                waiting = [request for request in waiting if request.consistency is linearizable]
            if waiting:
                self._route_to_leader(shard, waiting, now_ns)

    def _by_shard(self, requests: Iterable[Request]) -> dict[ShardId, list[Request]]:
        """The requests by their shards, as the directory has them; -1 if nobody owns the slot."""
        owner = self._registry.owner
        found: dict[ShardId, list[Request]] = {}
        for request in requests:
            shard = request.shard if request.shard is not None else owner(request.slot)
            waiting = found.get(shard)
            if waiting is None:
                found[shard] = [request]
            else:
                waiting.append(request)
        return found

    def _route_to_leader(self, shard: ShardId, waiting: list[Request], now_ns: int) -> None:
        replica = self._registry.local(shard)
        leads = replica is not None and replica.is_leader
        if not leads:
            if replica is not None:
                # It may have lost leadership in this turn: what waits there came first.
                self.reroute_queued(replica)
            waiting = self._refuse_local_only(shard, waiting)
        if self._parked.get(shard):
            self._park(shard, waiting, now_ns)
        elif replica is not None and leads:
            replica.enqueue(self._refuse_if_full(replica, waiting))
            self._ready_queue.add(replica)
        elif waiting:
            leader = self._registry.remote_leader(shard)
            if leader is None or self._network.is_backing_off(leader):
                # A node that is down is the leader that is known until another is elected: nothing is encoded for it at every tick.
                self._park(shard, waiting, now_ns)
                self._registry.update_leader_hint(shard, None, self.retry_soon)
            else:
                self._forward(shard, leader, waiting, now_ns, to_leader=True)

    def _refuse_local_only(self, shard: ShardId, waiting: list[Request]) -> list[Request]:
        """Refuses requests that must not leave this node, with a hint who leads. Returns the others."""
        others = [request for request in waiting if not request.local_only]
        if len(others) < len(waiting):
            hint = self._registry.not_leader_error(shard)
            for request in waiting:
                if request.local_only:
                    self._pending.reply(request, hint, shard)
        return others

    def _refuse_if_full(self, replica: Replica, waiting: list[Request]) -> list[Request]:
        """Refuses writes for which there is no room. Returns the others.

        Reads go on, and so does the directory: taking a replica away is a way out of a full disk. So do deletes, while a full
        disk has room for them in its log: they are the way out of a full state, and the sessions that clients make them in are
        bounded.
        """
        refusal = self._space_guard.write_refusal or replica.full or replica.short
        if not refusal:
            return waiting
        kept = []
        for request in waiting:
            operation = request.operation
            system = isinstance(operation, (Put, Transaction)) and operation.namespace == SYSTEM_NAMESPACE
            if system or not (operation.writes() if self._space_guard.delete_refusal(replica) else operation.grows()):
                kept.append(request)
            else:
                self._pending.reply(request, StorageFull(refusal))
        return kept

    def _route_stale(self, shard: ShardId, reads: list[Request], now_ns: int) -> None:
        replica = self._registry.local(shard)
        if replica is not None and replica.machine is not None and not replica.stopped:
            replica.enqueue_stale(reads)
            self._ready_queue.add(replica)
            return
        nearest = self._registry.pick_voter_node(shard)
        onward = []
        for request in reads:
            if request.local_only or nearest is None:
                nowhere = Unavailable(f"no reachable node has a replica of shard {shard}")
                self._pending.reply(request, nowhere, shard)
            else:
                onward.append(request)
        if onward and nearest is not None:
            self._forward(shard, nearest, onward, now_ns, to_leader=False)

    # --- One hop ------------------------------------------------------------------------------------------------------

    def _forward(self, shard: ShardId, node: NodeId, waiting: list[Request], now_ns: int, *, to_leader: bool) -> None:
        """Sends requests in payloads that fit into frames, as do their answers. A request that is too large goes alone."""
        part: list[Request] = []
        size = returned = 0
        for request in waiting:
            size += request.cost_bytes
            returned += request.reply_cost_bytes
            full = (
                size > self._forward_bytes_max
                or returned > FORWARD_REPLY_BYTES_MAX
                or len(part) == FORWARD_OPERATIONS_MAX
            )
            if part and full:
                self._forward_payload(shard, node, part, now_ns, to_leader=to_leader)
                part, size, returned = [], request.cost_bytes, request.reply_cost_bytes
            part.append(request)
        self._forward_payload(shard, node, part, now_ns, to_leader=to_leader)

    def _forward_payload(
        self, shard: ShardId, node: NodeId, part: list[Request], now_ns: int, *, to_leader: bool
    ) -> None:
        def on_reply(response: bytes | RaftCacheError) -> None:
            if self._pending.closed:
                return
            if isinstance(response, RaftCacheError):
                self._on_forward_failed(shard, part, response, to_leader=to_leader)
            else:
                self._on_response(shard, node, part, response, to_leader=to_leader)
            self._ready_queue.schedule_turn()

        for request in part:
            request.started = True
        self.forwarded += len(part)
        deadline_ns = max(request.deadline_ns for request in part)
        self._network.request(node, KIND_FORWARD, encode_requests(shard, part, now_ns), on_reply, deadline_ns)

    def _on_response(
        self, shard: ShardId, node: NodeId, part: list[Request], response: bytes, *, to_leader: bool
    ) -> None:
        try:
            replies = decode_replies(response, part)
        except (ValueError, UnsupportedVersion) as error:
            self._on_forward_failed(
                shard, part, OutcomeUnknown(f"its reply could not be read: {error}"), to_leader=to_leader
            )
            return
        again: list[Request] = []
        leader: NodeId | None = node
        for request, reply in zip(part, replies, strict=True):
            result = reply.result
            if not isinstance(result, RaftCacheError) or not result.definite:
                self._pending.reply(request, result, reply.shard, reply.index, reply.age_ms)
            elif result.metadata == RETRY_READ:
                again.append(request)
            else:
                if isinstance(result, NotLeader):
                    hint = result.metadata.get("leader_node")
                    leader = NodeId(int(hint)) if hint else None
                self._pending.refuse(request, result, reply.shard)
        if to_leader:
            self._registry.update_leader_hint(shard, leader, self.retry_soon)
        if len(again) < len(part):
            # Each round brings some of them, so there is an end to it.
            self._route(_unreplied(again), self._clock.monotonic_ns())
        else:
            self._deferred_reads += again

    def _on_forward_failed(
        self, shard: ShardId, part: list[Request], error: RaftCacheError, *, to_leader: bool
    ) -> None:
        dropped = error.metadata == RESPONSE_DROPPED
        if to_leader and not dropped:
            self._registry.update_leader_hint(shard, None, self.retry_soon)
        reason = Unavailable(
            error.message if dropped else f"the leader of shard {shard} did not answer: {error.message}"
        )
        for request in part:
            if error.definite:
                # It was surely not received.
                self._pending.refuse(request, error, shard)
            else:
                self._pending.fail(request, reason, shard)

    def on_forwarded(self, node: NodeId, payload: bytes, respond: Callable[[bytes], None]) -> None:
        """A list of requests from another node. Raises: `ValueError`, `UnsupportedVersion` for a payload it cannot read."""

        def is_congested() -> bool:
            waiting = self._network.response_bytes_waiting(node) + self._incomplete_response_bytes.get(node, 0)
            return waiting > RESPONSE_BYTES_WAITING_MAX

        def on_buffered(size: int) -> None:
            self._incomplete_response_bytes[node] = self._incomplete_response_bytes.get(node, 0) + size

        shard, requests = decode_requests(payload, self._clock.monotonic_ns(), is_congested)
        if requests:
            entrance: Submitter = TracingSubmitter(self, self._tracer, forwarded=True) if self._tracer.active else self
            entrance.submit(requests, ForwardedReplySink(shard, len(requests), respond, on_buffered))
        else:
            respond(encode_replies(shard, [], bytes_max=REPLY_BYTES_MAX))
        if self._pending.closed:
            self._pending.flush()

    # --- Waiting for a leader -----------------------------------------------------------------------------------------

    def _park(self, shard: ShardId, waiting: Iterable[Request], now_ns: int) -> None:
        """Keeps requests until the shard has a leader, in order, and refuses those that have waited for too long."""
        parked = self._parked.setdefault(shard, [])
        for request in waiting:
            if request.retry_until_ns > now_ns:
                parked.append(request)
            else:
                self._pending.refuse(request, _no_leader_error(shard), shard)

    def reroute_queued(self, replica: Replica) -> None:
        """Parks the requests that the replica cannot propose, because it does not lead or hands over."""
        released = replica.take_queued()
        if released and (released := self._refuse_local_only(replica.shard, released)):
            # What is parked came later, and waits behind.
            self._parked[replica.shard] = released + self._parked.get(replica.shard, [])
            self.retry_soon(replica.shard)

    def retry_soon(self, shard: ShardId) -> None:
        """There is news of the shard's leader: its parked requests are tried in the next turn, once between two ticks."""
        if shard not in self._tried and self._parked.get(shard):
            self._tried.add(shard)
            self._due.add(shard)
            self._ready_queue.schedule_turn()

    def retry_due(self) -> None:
        """Tries parked requests again if there is news. Called at the beginning of a turn."""
        if self._pending.to_retry:
            returned, self._pending.to_retry = self._pending.to_retry, []
            for shard, request in returned:
                self._parked.setdefault(shard, []).append(request)
                self.retry_soon(shard)
        if self.lock_waits.finished:
            over, self.lock_waits.finished = self.lock_waits.finished, []
            self._route(_unreplied(over), self._clock.monotonic_ns())
        if self._due:
            due, self._due = sorted(self._due), set()
            for shard in due:
                self.unpark(shard)

    def unpark(self, shard: ShardId) -> None:
        """The shard has a leader, perhaps: try its parked requests, in order."""
        waiting = _unreplied(self._parked.pop(shard, ()))
        now_ns = self._clock.monotonic_ns()
        for owner, group in self._by_shard(waiting).items():
            self._route_to_leader(owner, group, now_ns)

    def tick(self, now_ns: int) -> None:
        """Tries all waiting requests again."""
        self._tried.clear()
        self.lock_waits.tick(now_ns)
        unread, self._deferred_reads = self._deferred_reads, []
        self._route(_unreplied(unread), now_ns)
        for shard in list(self._parked):
            self.unpark(shard)


def _unreplied(requests: Iterable[Request]) -> list[Request]:
    return [request for request in requests if not request.replied]


def _serves_restore(request: Request) -> bool:
    return request.shard == CATALOG_SHARD or isinstance(request.operation, (Restore, SetNamespaces))


def _too_new_error(operation: Operation, feature_level: int) -> UnsupportedVersion:
    return UnsupportedVersion(
        f"{type(operation).__name__} needs feature level {operation.feature_level()}, and the cluster has {feature_level}: "
        "when all nodes run the new release, `raftcache upgrade` raises it"
    )


def _no_leader_error(shard: ShardId) -> Unavailable:
    if shard < 0:
        return Unavailable("no shard owns this slot, by the newest directory that this node has")
    return Unavailable(
        f"shard {shard} has no reachable leader: a majority of its voters must be up and connected "
        "(`raftcache status` shows which are not)",
        metadata={"shard": str(shard)},
    )
