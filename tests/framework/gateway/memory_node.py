"""A fake node for the tests of the gateway: real state machines, but no log and no network.

It replies at once. If `hold` is set, it replies only on `release`, so that a test can inspect the requests in flight.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace

from raftcache.auth.authorizer import standalone_authorizer
from raftcache.auth.login import Login
from raftcache.catalog.jobs import JobOrigin, ReplicaChangeSpec
from raftcache.catalog.metadata import divide_slots
from raftcache.catalog.namespaces import initial_namespaces
from raftcache.clock import Clock
from raftcache.config.settings import LimitsSection
from raftcache.errors import DeadlineExpired, RaftCacheError, Unavailable, WrongShard, error_from_reason
from raftcache.gateway.caller import NO_DEADLINE
from raftcache.gateway.gateway import Gateway, GatewaySettings
from raftcache.gateway.grpc.server.handlers import CallResponse, ErrorStatus, GrpcCall
from raftcache.gateway.routes import LeaderHint, NodeRoute, RoutingTable, ShardRoute
from raftcache.model.ids import ClusterId, Index, NodeId, ReplicaId, ShardId, Slot, Term
from raftcache.node.admin.model import ClusterInfo, JoinResult, NodeInfo, ReplicaInfo, ShardInfo, SubmitResult
from raftcache.shard.client_cache.hub import ClientCacheHub
from raftcache.shard.replica.batch_results import match_results
from raftcache.shard.request import Consistency, Reply, ReplySink, Request
from raftcache.shard.watch.hub import WatchHub
from raftcache.statemachine.codec import PutRun, encode_batch, put_run_of
from raftcache.statemachine.machine import StateMachine
from raftcache.statemachine.model.slots import SLOT_COUNT
from raftcache.statemachine.operations import Command, Failure, PutMany, Result
from raftcache.statemachine.tables.meta import ShardPhase
from raftcache.statemachine.tables.sessions import shard_of_session
from tests.framework.auth import AuthBench
from tests.framework.fakes.clock import ManualClock
from tests.framework.fakes.records import MemoryRecords
from tests.framework.statemachine.split import split_machine

CLUSTER = ClusterId(7_000_000_000_000_000_001)
THIS_NODE = NodeId(11)
OTHER_NODE = NodeId(22)
OTHER_ADDRESS = "127.0.0.1:22022"
EPOCH = 5


class MemoryNode:
    """A fake node that implements `Submitter` and `Routes` with one state machine for each shard. Shards are numbered
    from 1.
    """

    def __init__(self, *, shards: int = 3, clock: Clock | None = None, limits: LimitsSection | None = None) -> None:
        self.namespaces = initial_namespaces()
        self.clock = clock or ManualClock(monotonic_ns=1_000_000_000)
        self.limits = limits or LimitsSection(
            value_bytes_max=1 << 20, transaction_bytes_max=4 << 20, batch_bytes_max=4 << 20
        )
        self.owners = {ShardId(number): pair for number, pair in enumerate(divide_slots(shards), 1)}
        """The range of slots of each shard in the node's shard map."""
        self.machines = {shard: self._new_machine(shard, (pair,)) for shard, pair in self.owners.items()}
        self.submitted: list[list[Request]] = []
        """The list of requests of each call to `submit`."""
        self.hold = False
        self.held: list[tuple[Request, ReplySink]] = []
        self.fail: Callable[[Request], RaftCacheError | None] = lambda _: None
        """Returns the error with which a request fails, or None to carry it out."""
        self.led_elsewhere: set[ShardId] = set()

    @property
    def requests(self) -> list[Request]:
        """All submitted requests, in order."""
        return [request for requests in self.submitted for request in requests]

    # --- Submit -------------------------------------------------------------------------------------------------------

    def submit(self, requests: Sequence[Request], sink: ReplySink) -> None:
        self.submitted.append(list(requests))
        self.held += [(request, sink) for request in requests]
        if not self.hold:
            self.release()

    def release(self, count: int | None = None) -> None:
        """Replies to the first `count` held requests, or to all of them, in order."""
        now, self.held = self.held[:count], [] if count is None else self.held[count:]
        by_sink: dict[ReplySink, list[Reply]] = {}
        for request, sink in now:
            by_sink.setdefault(sink, []).append(self.answer(request))
        for sink, replies in by_sink.items():
            sink.deliver(replies)

    def answer(self, request: Request) -> Reply:
        """Carries one request out."""
        error = self.fail(request)
        if error is None and request.deadline_ns <= self.clock.monotonic_ns():
            error = DeadlineExpired("too late")
        session_shard = None if request.stamp is None else shard_of_session(request.stamp.session)
        if request.shard is not None:
            shard = request.shard
        elif session_shard is not None and session_shard in self.machines:
            shard = session_shard
        else:
            shard = self.shard_of(request.slot)
            is_closed = shard not in self.machines or not self.machines[shard].is_open
            if is_closed and not request.ordered and request.stamp is None:
                self._update_map()  # A real router keeps the request until it hears of the split.
                shard = self.shard_of(request.slot)
        machine = self.machines.get(shard)
        if error is None and machine is None:
            error = WrongShard(f"there is no shard {shard}")
        if error is not None:
            return Reply(request.token, error, shard)
        assert machine is not None
        result: Result | RaftCacheError
        operation = request.operation
        if not operation.writes():
            result = machine.read(operation, request.slot)
        else:
            command: Command | PutRun = Command(operation, request.slot, request.stamp, request.idempotency)
            if request.stamp is not None and isinstance(operation, PutMany):
                command = put_run_of(operation, request.stamp)
            data = encode_batch([command], proposed_ms=0)
            results = machine.apply(Index(machine.applied_index + 1), Term(1), data)
            (result,) = match_results(results, [request], shard)
        if isinstance(result, Failure):
            result = error_from_reason(result.reason, result.message)
        age_ms = 40 if request.consistency is Consistency.STALE else 0
        return Reply(request.token, result, shard, machine.applied_index, age_ms)

    def shard_of(self, slot: Slot) -> ShardId:
        return next(shard for shard, (lo, hi) in self.owners.items() if lo <= slot < hi)

    # --- Splits -------------------------------------------------------------------------------------------------------

    def split(self, shard: ShardId, at: int, *, map_lags: bool = False) -> None:
        """Splits `shard` at the slot `at`. With `map_lags`, the node's shard map does not show that until a request
        that goes by its slot has met the closed shard.
        """
        first = ShardId(max(self.machines) + 1)
        lower, upper = [self._new_machine(ShardId(first + place), (), ShardPhase.FILLING) for place in (0, 1)]
        split_machine(self.machines[shard], (lower, upper), at)
        self.machines |= {lower.shard: lower, upper.shard: upper}
        if not map_lags:
            self._update_map()

    def _update_map(self) -> None:
        self.owners = {shard: machine.ranges[0] for shard, machine in self.machines.items() if machine.is_open}

    def _new_machine(
        self, shard: ShardId, ranges: tuple[tuple[Slot, Slot], ...], phase: ShardPhase = ShardPhase.OPEN
    ) -> StateMachine:
        records = MemoryRecords()
        StateMachine.create(
            records, shard=shard, ranges=ranges, index=Index(1), term=Term(1), configuration=b"", phase=phase
        )
        return StateMachine(records, self.limits)

    # --- Routes -------------------------------------------------------------------------------------------------------

    def cluster(self) -> str:
        return str(CLUSTER)

    def table(self) -> RoutingTable:
        return RoutingTable(
            EPOCH,
            CLUSTER,
            THIS_NODE,
            tuple(
                ShardRoute(
                    number,
                    (pair,),
                    OTHER_NODE if number in self.led_elsewhere else THIS_NODE,
                    (THIS_NODE, OTHER_NODE),
                )
                for number, pair in self.owners.items()
            ),
            (NodeRoute(THIS_NODE, "one", "127.0.0.1:11011"), NodeRoute(OTHER_NODE, "two", OTHER_ADDRESS)),
        )

    def owns_slots(self, shard: ShardId) -> bool:
        return shard in self.owners

    def slots_of(self, shard: ShardId) -> tuple[int, int] | None:
        machine = self.machines.get(shard)
        is_closed = machine is not None and machine.ownership.phase is ShardPhase.CLOSED
        return self.owners.get(shard) or (self.machines[shard].ranges[0] if is_closed else None)

    def slot_owners(self) -> Sequence[ShardId]:
        owners = [ShardId(-1)] * SLOT_COUNT
        for shard, (lo, hi) in self.owners.items():
            owners[lo:hi] = [shard] * (hi - lo)
        return owners

    def namespace(self, name: str) -> int:
        return self.namespaces.named(name or "default").number

    def namespaces_epoch(self) -> int:
        return self.namespaces.epoch

    def namespace_name(self, number: int) -> str:
        return next((name for name, each in self.namespaces.by_name.items() if each.number == number), "")

    def leader_hint(self, shard: ShardId) -> LeaderHint | None:
        return LeaderHint(OTHER_ADDRESS, EPOCH) if shard in self.led_elsewhere else None

    @staticmethod
    def watches() -> WatchHub:
        """Raises `Unavailable`, because this node has no log to watch."""
        raise Unavailable("this node keeps no history")

    @staticmethod
    def client_caches() -> ClientCacheHub:
        """Raises `Unavailable`, because this node has no leaders that could recall copies."""
        raise Unavailable("this node gives out no copies")

    def gateway(self, settings: GatewaySettings | None = None, auth: AuthBench | None = None, **limits: int) -> Gateway:
        """Returns a new gateway over this node, with the users and roles of `auth` or without access control.
        `limits` override those of the node.
        """
        authorizer = standalone_authorizer() if auth is None else auth.authorizer
        return Gateway(
            self, self, self.clock, replace(self.limits, **limits), settings or GatewaySettings(), authorizer
        )


@contextmanager
def slow_key(node: MemoryNode, key: bytes) -> Iterator[None]:
    """Holds back the requests for `key` until the block ends. Other requests pass."""
    submit, waiting = node.submit, list[tuple[Request, ReplySink]]()

    def partly(requests: Sequence[Request], sink: ReplySink) -> None:
        waiting.extend((request, sink) for request in requests if getattr(request.operation, "key", None) == key)
        rest = [request for request in requests if getattr(request.operation, "key", None) != key]
        if rest:
            submit(rest, sink)

    node.submit = partly  # type: ignore[method-assign]
    yield
    node.submit = submit  # type: ignore[method-assign]
    for request, sink in waiting:
        submit([request], sink)


class NobodyPeer:
    """An anonymous gRPC caller, without credentials or metadata."""

    address = "nowhere"
    login = Login("nowhere")
    cluster = ""
    metadata: dict[str, str | bytes] = {}  # noqa: RUF012 # never written


class SignedInPeer(NobodyPeer):
    """A gRPC caller that has given the credentials in `login`."""

    def __init__(self, login: Login) -> None:
        self.login = login


class CollectingSink:
    """A `CallSink` that stores each response under its call's token."""

    def __init__(self) -> None:
        self.answers: dict[object, bytes | ErrorStatus] = {}
        self.pieces: list[int] = []
        """The number of responses in each call to `deliver`."""

    def deliver(self, answers: list[CallResponse]) -> None:
        self.pieces.append(len(answers))
        for call, answer in answers:
            assert call.token not in self.answers, f"two answers to {call.token!r}"
            self.answers[call.token] = answer


def call_of(
    method: str, message: bytes, token: object = None, *, deadline_ns: int = NO_DEADLINE, login: Login | None = None
) -> GrpcCall:
    """Returns a call of the key-value service's `method` from a caller with `login`, or from an anonymous one."""
    peer = NobodyPeer() if login is None else SignedInPeer(login)
    return GrpcCall(f"/raftcache.v1.KvService/{method}", message, deadline_ns, peer, token)


class MemoryAdministration:
    """A stand-in for `ClusterAdmin` that remembers what it was asked."""

    changed_keys = None

    def __init__(self) -> None:
        self.asked: list[tuple[object, ...]] = []
        self.error: RaftCacheError | None = None

    def _ask(self, *question: object) -> None:
        self.asked.append(question)
        if self.error is not None:
            raise self.error

    async def init(
        self,
        peer_addresses: list[str],
        shards: int,
        *,
        replicas: int = 0,
        for_restore: bool = False,
        admin: object = None,
    ) -> ClusterId:
        self._ask("init", peer_addresses, shards)
        return CLUSTER

    async def cluster(self) -> ClusterInfo:
        self._ask("cluster")
        node = NodeInfo(THIS_NODE, "one", "p:1", "c:1", "a:1", True, "0.1.0", "compiled", 1, 1, True, 2)
        replicas = [
            ReplicaInfo(ReplicaId(4), THIS_NODE, "voter", "leader", Index(9), 0),
            ReplicaInfo(ReplicaId(5), OTHER_NODE, "learner"),
        ]
        shard = ShardInfo(
            ShardId(1), [(0, 16384)], ReplicaId(4), THIS_NODE, Term(3), Index(9), Index(8), 0, replicas, "waits", 12
        )
        return ClusterInfo(CLUSTER, EPOCH, [node], [shard], 0, False, ["one voter"], feature_level=1)

    async def node_join(self, peer_address: str, origin: JobOrigin) -> JoinResult:
        self._ask("node_join", peer_address)
        return JoinResult(OTHER_NODE, "has joined")

    async def node_replace(
        self, nodes: list[NodeId], peer_address: str, origin: JobOrigin, *, dry_run: bool = False, force: bool = False
    ) -> list[SubmitResult]:
        self._ask("node_replace", nodes, peer_address, origin, dry_run, force)
        return [SubmitResult("replaced")]

    async def node_remove(self, node: NodeId, *, dry_run: bool = False) -> str:
        self._ask("node_remove", node, dry_run)
        return "removed"

    async def change_replicas(
        self, spec: ReplicaChangeSpec, origin: JobOrigin, *, dry_run: bool = False
    ) -> SubmitResult:
        self._ask("change_replicas", spec, origin, dry_run)
        return SubmitResult("changed")

    async def transfer_leader(self, shard: ShardId, target: NodeId | None) -> str:
        self._ask("transfer_leader", shard, target)
        return "transferred"

    async def raise_feature_level(self, *, dry_run: bool = False) -> str:
        self._ask("raise_feature_level", dry_run)
        return "raised"

    async def change_setting(self, name: str, value: str, origin: object = None) -> SubmitResult:
        self._ask("change_setting", name, value)
        return SubmitResult("set")

    def locate(self, key: bytes, namespace: str) -> tuple[Slot, ShardId]:
        self._ask("locate", key, namespace)
        return Slot(12182), ShardId(3)
