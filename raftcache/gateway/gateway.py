"""What all services of a gateway share, and the checks that every operation passes on its way to the node."""

from collections.abc import Collection
from dataclasses import dataclass, field

from raftcache.clock import NS_PER_MS, Clock, SystemClock
from raftcache.errors import (
    BatchTooLarge,
    DeadlineExpired,
    IdentityMismatch,
    InvalidRequest,
    KeyTooLong,
    Overloaded,
    ValueTooLarge,
)
from raftcache.gateway.authorization import ALLOW_ALL, Authorizer
from raftcache.gateway.grpc.kv.convert import Decoded
from raftcache.gateway.grpc.server.handlers import NO_DEADLINE, Peer
from raftcache.gateway.routes import Routes
from raftcache.shard.request import Request, Submitter
from raftcache.statemachine.model.limits import KvLimits
from raftcache.statemachine.operations import Operation
from raftcache.time_budget import SharedBudget
from raftcache.v1 import kv_pb2


@dataclass(frozen=True, slots=True)
class GatewaySettings:
    """Limits of the gateway; those of single operations are `KvLimits`."""

    batch_operations_max: int = 1_000
    """`limits.batch_operations_max`."""
    batch_bytes_max: int = 4 << 20
    """`limits.batch_bytes_max`, of any one request."""
    batch_reply_bytes_max: int = 32 << 20
    """`limits.batch_reply_bytes_max`: the values in the answer to one batch."""
    deadline_default_ms: int = 10_000
    """For calls without a deadline. Twice `limits.patience_ms`: a call that found no leader still gets its error."""
    deadline_max_ms: int = 60_000
    """Later deadlines are cut to this, so that requests of clients that are gone end soon."""
    pipeline_batches_max: int = 64
    """Batches of one stream that are read and not answered; with one operation each, a window of 64 outstanding."""
    pipeline_operations_max: int = 4_000
    """... and their operations: four full batches, one on its way through each of network, log, apply and reply."""
    in_flight_bytes_max: int = 256 << 20
    """`limits.in_flight_bytes_max`: values held in incomplete answers to batches and scans. Beyond it reads are refused as
    `Overloaded`."""
    pipeline_bytes_max: int = 16 << 20
    """... and their bytes: four full batches. Answers that the transport has not taken may have as many."""


@dataclass(slots=True)
class InFlightBytes:
    """Counts the memory that the unanswered batches and scans of all callers hold."""

    bytes: int = 0
    """The bytes of the values in incomplete answers."""
    request_bytes: int = 0
    """Bytes of the operations of batches that have no result yet, parsed or not."""


def _unlimited_budget() -> SharedBudget:
    return SharedBudget(SystemClock(), lambda _: None, budget_ns=1 << 60)


@dataclass(frozen=True, slots=True)
class Gateway:
    """The node and everything that the services need besides."""

    node: Submitter
    routes: Routes
    clock: Clock
    kv_limits: KvLimits
    settings: GatewaySettings
    authorizer: Authorizer = ALLOW_ALL
    in_flight: InFlightBytes = field(default_factory=InFlightBytes)
    tracing: bool = False
    """Whether this node makes spans. If not, nobody looks for a caller's trace context."""
    budget: SharedBudget = field(default_factory=_unlimited_budget)
    """The time of one turn of the event loop for reading batches and beginning admin calls. The default needs no event loop."""

    def effective_deadline(self, deadline_ns: int, now_ns: int) -> int:
        """The deadline that a caller's `deadline_ns` comes to. Raises: `DeadlineExpired`."""
        if deadline_ns == NO_DEADLINE:
            return now_ns + self.settings.deadline_default_ms * NS_PER_MS
        if deadline_ns <= now_ns:
            raise DeadlineExpired("the deadline passed before the request was proposed; nothing was done")
        return min(deadline_ns, now_ns + self.settings.deadline_max_ms * NS_PER_MS)

    def check_cluster(self, cluster_id: str) -> None:
        """Refuses a request for another cluster: its address belongs to this one now. Raises: `IdentityMismatch`."""
        own = self.routes.cluster()
        # Nodes that belong to no cluster yet call theirs 0.
        if own and cluster_id not in ("", "0", own):
            raise IdentityMismatch(
                f"the request is meant for cluster {cluster_id}, and this node belongs to cluster {own}; nothing was done",
                metadata={"cluster": own},
            )

    def build_request(self, peer: Peer, method: str, decoded: Decoded, deadline_ns: int) -> Request:
        """The request for one operation, which has passed all checks; its token is up to the caller.

        Raises: `InvalidRequest`, `Unauthenticated`, `PermissionDenied`.
        """
        operation, stamp, consistency = decoded
        slot = operation.check(self.kv_limits)
        self.authorize(peer, method, operation)
        return Request(
            None, operation, slot, deadline_ns, stamp=stamp, consistency=consistency, traceparent=self.traceparent(peer)
        )

    def traceparent(self, peer: Peer) -> str:
        """Returns the W3C trace context from the caller's metadata without validating it, or "" if there is none or
        tracing is off.
        """
        return str(peer.metadata.get("traceparent", "")) if self.tracing else ""

    def authorize(self, peer: Peer, method: str, operation: Operation) -> None:
        """Asks the authorization hook, unless it allows everything. Raises: `Unauthenticated`, `PermissionDenied`."""
        if self.authorizer is not ALLOW_ALL:
            self.authorizer.authorize(peer, method, operation.accesses())

    def check_request_size(self, method: str, message: bytes) -> None:
        """Holds one request to `limits.batch_bytes_max`. Raises: `InvalidRequest`."""
        if len(message) > self.settings.batch_bytes_max:
            raise self.too_large_error(method, len(message))

    def too_large_error(self, method: str, size: int) -> InvalidRequest:
        """The error for a request of at least `size` bytes. It names the limit to keep: that of the value or key if the request
        has one, else that of a batch."""
        error: type[InvalidRequest] = BatchTooLarge
        setting, bytes_max, advice = "batch_bytes_max", self.settings.batch_bytes_max, "split it"
        takes = _request_field_names(method)
        if "value" in takes:
            error = ValueTooLarge
            setting, bytes_max, advice = (
                "value_bytes_max",
                self.kv_limits.value_bytes_max,
                "split or compress the value",
            )
        elif "key" in takes:
            error = KeyTooLong
            setting, bytes_max, advice = "key_bytes_max", self.kv_limits.key_bytes_max, "use a shorter key"
        return error(
            f"the request has {size} bytes or more; limits.{setting} allows {bytes_max}: {advice}",
            metadata={"setting": f"limits.{setting}", "limit": str(bytes_max), "actual": str(size)},
        )

    def check_batch_size(self, count: int) -> None:
        """Holds one batch to `limits.batch_operations_max`. Raises: `BatchTooLarge`."""
        operations_max = self.settings.batch_operations_max
        if count > operations_max:
            raise BatchTooLarge(
                f"the batch has {count} operations; limits.batch_operations_max allows {operations_max}: split it",
                metadata={
                    "setting": "limits.batch_operations_max",
                    "limit": str(operations_max),
                    "actual": str(count),
                },
            )


def _request_field_names(method: str) -> Collection[str]:
    """Names of the fields in the requests of a method of `KvService`."""
    methods = kv_pb2.DESCRIPTOR.services_by_name["KvService"].methods_by_name
    found = methods.get(method.rpartition("/")[2])
    return () if found is None else found.input_type.fields_by_name.keys()


def in_flight_limit_error(what: str, bytes_max: int) -> Overloaded:
    """Returns the error for a value or operation (`what`) that is refused because unfinished batches and scans hold
    `bytes_max` bytes.
    """
    return Overloaded(
        f"unfinished batches and scans hold limits.in_flight_bytes_max, {bytes_max} bytes: ask for this {what} again later",
        metadata={"setting": "limits.in_flight_bytes_max", "limit": str(bytes_max)},
    )
