"""Defines `Gateway`, which holds what the gRPC services and the Redis server of a node share, and the checks that every
operation passes before it is submitted to the node.
"""

import re
from collections.abc import Callable, Collection
from dataclasses import dataclass, field
from datetime import UTC, datetime
from typing import Final

from raftcache.auth.authorizer import Authorizer, standalone_authorizer
from raftcache.auth.login import Login
from raftcache.auth.permissions import PrefixSet
from raftcache.auth.roles import Privilege
from raftcache.catalog.namespaces import NamespaceList
from raftcache.clock import NS_PER_MS, Clock, SystemClock
from raftcache.config.settings import LimitsSection
from raftcache.errors import (
    BatchTooLarge,
    DeadlineExpired,
    IdentityMismatch,
    InvalidRequest,
    KeyTooLong,
    Overloaded,
    RaftCacheError,
    ValueTooLarge,
)
from raftcache.flow_control.shares import NO_OWNER, Resource, Share
from raftcache.flow_control.time_budget import SharedBudget
from raftcache.gateway.caller import NO_DEADLINE, Peer
from raftcache.gateway.namespace_refresh import NamespaceRefresher
from raftcache.gateway.routes import Routes
from raftcache.model.ids import base_name, cut_name
from raftcache.shard.request import Consistency, Reply, Request, Submitter
from raftcache.shard.routing.hot_keys import KeySampler
from raftcache.statemachine.model.limits import limit_metadata
from raftcache.statemachine.operations import KeyOperation, LeaseScope, Operation, Requester, SessionStamp
from raftcache.telemetry.metrics import Metrics
from raftcache.v1 import kv_pb2

_SIZE_LIMIT: Final = re.compile(
    r"limits\.(?!in_flight|connections|memory|session|idempotency)(\w+_max)\b|redis\.script_(?:cpu_ms|memory_bytes)\b"
)
"""Matches the name of a setting that limits the size of one call, and not the load of a node."""

Decoded = tuple[Operation, SessionStamp | None, Consistency]
"""A decoded request: the operation, the session stamp of a write, and the consistency of a read."""


@dataclass(frozen=True, slots=True)
class GatewaySettings:
    """The gateway's timeouts and pipeline limits. They apply in addition to the settings in `[limits]`."""

    pinned_by_default: tuple[str, ...] = ()
    """The names of the namespaces that are created pinned unless the request says otherwise (`redis.database_kind`)."""
    deadline_default_ms: int = 10_000
    """The timeout for calls that set no deadline. It is twice as long as a node looks for a leader, so that a call to a
    leaderless shard reports the missing leader and not a timeout.
    """
    deadline_max_ms: int = 60_000
    """The longest timeout that a call may have. Longer ones are cut to this, so that abandoned requests end soon."""
    pipeline_batches_max: int = 64
    """The maximum number of batches of one pipeline stream that have been read and have no response yet. With one
    operation per batch, this is a window of 64 outstanding operations.
    """
    pipeline_operations_max: int = 4_000
    """The maximum number of operations of one pipeline stream that have no response yet. The default is four full
    batches, one for each stage: being received, logged, applied and answered.
    """
    pipeline_bytes_max: int = 16 << 20
    """The maximum request bytes of one pipeline stream that have no response yet; the default is four full batches. The
    same limit applies to the stream's responses that are not sent yet.
    """


def _unlimited_budget() -> SharedBudget:
    """Returns a budget that never defers work, and so needs no event loop."""
    return SharedBudget(SystemClock(), lambda _: None, budget_ns=1 << 60)


def _refresher_without_catalog() -> NamespaceRefresher:
    """Returns a refresher that immediately confirms that a name is missing."""
    return NamespaceRefresher(lambda done: done(NamespaceList(0, 0, {})))


@dataclass(frozen=True, slots=True)
class Gateway:
    """The state and the request checks that the gRPC services and the Redis server share.

    In the checks of rights, `method` names the gRPC method for the audit log.
    """

    node: Submitter
    """Takes requests and routes each to the leader of its shard."""
    routes: Routes
    clock: Clock
    limits: LimitsSection
    settings: GatewaySettings
    authorizer: Authorizer = field(default_factory=standalone_authorizer)
    """Signs clients in and checks their rights. The default allows everything."""
    in_flight: Resource = field(default_factory=Resource)
    """The bytes of the values in incomplete responses, and of Redis commands that run here or wait for delivery."""
    batch_requests: Resource = field(default_factory=Resource)
    """The bytes of the batch operations that have no result yet, whether they are parsed or not."""
    tracing: bool = False
    """Whether this node records trace spans. If not, the callers' trace context is not read."""
    budget: SharedBudget = field(default_factory=_unlimited_budget)
    """The time that one event-loop iteration may spend on reading batches and starting admin calls."""
    metrics: Metrics | None = None
    """The node's metrics, for what happens inside batches and pipelines, which the gRPC server does not see."""
    on_event: Callable[..., None] | None = None
    """Records an event of `telemetry.names.EVENTS`, with its fields as keyword arguments."""
    namespace_refresher: NamespaceRefresher = field(default_factory=_refresher_without_catalog)
    """Checks a `NamespaceNotFound` from `routes` before a client gets it."""
    key_sampler: KeySampler | None = None
    """Finds the hot keys. It sees all requests for `node`, but Redis reads under a lease must be passed to `observe`."""
    get_by_lease: Callable[[list[Request]], list[Reply]] | None = None
    """Answers some of the requests immediately, in place of `node` (see `node.lease_reads`)."""

    def report_error(self, login: Login, command: str, namespace: str, error: RaftCacheError | bytes) -> None:
        """Records the event `call_too_large` if `error`, which a client is about to get, names a size limit.

        The text counts too, because that is all that a Redis reply or a stored `Failure` keeps of a `TooLarge`.
        """
        if self.on_event is None or not self.authorizer.is_signed_in(login):
            return
        if isinstance(error, bytes):
            found = _SIZE_LIMIT.search(error[:1024].decode("latin-1"))
        else:
            found = _SIZE_LIMIT.search(error.metadata.get("setting") or error.message)
        if found is not None and (not found[1] or hasattr(self.limits, found[1])):
            user, namespace = self.authorizer.user_name(login), cut_name(namespace)
            self.on_event("call_too_large", reason=found[0], command=command, user=user, namespace=namespace)

    def report_removal(self, event: str, login: Login, *, command: str, namespace: str, began_ms: int) -> None:
        """Records the `event` that a client has flushed, dropped or replaced a namespace, or may have done so.
        `began_ms` is a Unix time before the keys were removed, which the event offers for `backup restore --before`.
        It offers none for what a restore or conversion has left, whose removal is not the mistake to undo.
        """
        if self.on_event is not None:
            began = datetime.fromtimestamp(began_ms / 1000, UTC).isoformat(timespec="milliseconds")
            self.on_event(
                event,
                namespace=cut_name(namespace),
                command=command,
                user=(self.authorizer.enabled and self.authorizer.user_name(login)) or "anybody",
                client=login.address,
                **({"restore_before": began.replace("+00:00", "Z")} if base_name(namespace) == namespace else {}),
            )

    def count_batch_error(self, code: str, count: int = 1) -> None:
        """Counts `count` operations that have failed inside a batch or pipeline with the gRPC status `code`."""
        if self.metrics is not None:
            self.metrics.batch_error(code, count)

    def effective_deadline(self, deadline_ns: int, now_ns: int) -> int:
        """Returns the deadline to use for a call, in monotonic nanoseconds: the caller's `deadline_ns` capped at
        `deadline_max_ms` from now, or the default if the caller set none.

        Raises: `DeadlineExpired` if the deadline has already passed.
        """
        if deadline_ns == NO_DEADLINE:
            return now_ns + self.settings.deadline_default_ms * NS_PER_MS
        if deadline_ns <= now_ns:
            raise DeadlineExpired("the deadline passed before the request was proposed; nothing was done")
        return min(deadline_ns, now_ns + self.settings.deadline_max_ms * NS_PER_MS)

    def check_cluster(self, cluster_id: str) -> None:
        """Checks that a request has reached the cluster that it names. A client's stored address may by now belong to a
        node of another cluster.

        Raises: `IdentityMismatch` if `cluster_id` names another cluster than this node's.
        """
        own = self.routes.cluster()
        # Nodes that belong to no cluster yet call theirs 0.
        if own and cluster_id not in ("", "0", own):
            raise IdentityMismatch(
                f"the request is meant for cluster {cluster_id}, and this node belongs to cluster {own}; nothing was done",
                metadata={"cluster": own},
            )

    def build_request(self, peer: Peer, method: str, decoded: Decoded, deadline_ns: int) -> Request:
        """Checks an operation's size and the client's rights, and wraps the operation in a `Request`. The caller must
        then set `Request.token`.

        Raises: `InvalidRequest`, `Unauthenticated`, `PermissionDenied`.
        """
        operation, stamp, consistency = decoded
        slot = operation.check(self.limits)
        self.admit(peer, method, operation, stamp)
        return Request(
            None,
            operation,
            slot,
            deadline_ns,
            stamp=stamp,
            consistency=consistency,
            namespaces_epoch=self.routes.namespaces_epoch(),
            traceparent=self.traceparent(peer),
        )

    def admit(self, peer: Peer, method: str, operation: Operation, stamp: SessionStamp | None = None) -> None:
        """Authorizes `operation`, and stores the user in it and in `stamp`, so that the state machine can check who
        owns a lease or a session.

        Raises: `Unauthenticated`, `PermissionDenied`, `Unavailable`.
        """
        self.authorize(peer, method, operation)
        if stamp is not None:
            stamp.user = self.authorizer.permissions(peer.login, method).user_id
        if operation.needs_requester():
            operation.set_requester(self.requester(peer, method))

    def requester(self, peer: Peer, method: str) -> Requester:
        """Returns the user id of `peer`, and which leases the user may use: its own, also unowned ones, or all.

        Raises: `Unauthenticated`, `Unavailable`.
        """
        permissions = self.authorizer.permissions(peer.login, method)
        if permissions.has(Privilege.ADMIN):
            return Requester(permissions.user_id, LeaseScope.ALL)
        return Requester(permissions.user_id, LeaseScope.UNOWNED if permissions.all_keys else LeaseScope.OWN)

    def traceparent(self, peer: Peer) -> str:
        """Returns the caller's W3C trace context, unvalidated, or "" if there is none or tracing is off."""
        return str(peer.metadata.get("traceparent", "")) if self.tracing else ""

    def authorize(self, peer: Peer, method: str, operation: Operation) -> None:
        """Checks the rights on the operation's keys. Raises: `Unauthenticated`, `PermissionDenied`, `Unavailable`."""
        authorizer, login = self.authorizer, peer.login
        if authorizer.permissions(login, method).all_keys:
            return  # `namespace_for` has checked a temporary namespace.
        if isinstance(operation, KeyOperation) and not operation.has_conditions():
            # Most requests are of this kind, and `accesses` would cost more than the check.
            name, reads, writes = self.routes.namespace_name(operation.namespace), operation.reads(), operation.writes()
            authorizer.require_key(login, method, name, operation.key, reads=reads, writes=writes)
            return
        for access in operation.accesses():
            name = self.routes.namespace_name(access.namespace)
            authorizer.require_range(
                login, method, name, access.lo, access.hi, reads=access.reads, writes=access.writes
            )

    def namespace_for(self, peer: Peer, method: str, name: str) -> int:
        """Returns the number of the namespace `name`, or of the default one if `name` is empty. A user without any
        right in it is refused, and does not learn whether it exists.

        Raises: `Unauthenticated`, `PermissionDenied`, `NamespaceNotFound`, `Unavailable`.
        """
        if not name:
            return self.routes.namespace(name)
        authorizer, login = self.authorizer, peer.login
        if not authorizer.permissions(login, method).may_use(name):
            raise authorizer.deny(login, method, f"read or write any key in namespace {cut_name(name)!r}")
        return self.routes.namespace(name)

    def readable_keys(self, peer: Peer, method: str, namespace: int, lo: bytes, hi: bytes | None) -> PrefixSet:
        """Returns the key prefixes that `peer` may read in the whole namespace. The caller uses them to filter the
        range `[lo, hi)`. A `hi` of None means no upper bound.

        Raises: `PermissionDenied` if `peer` may read no key of the range; `Unauthenticated`; `Unavailable`.
        """
        authorizer, name = self.authorizer, self.routes.namespace_name(namespace)
        readable = authorizer.permissions(peer.login, method).in_namespace(name).readable
        if not readable.everything and not readable.intersect(lo, hi):
            raise authorizer.deny(peer.login, method, f"read any of these keys in namespace {name!r}")
        return readable

    def check_request_size(self, method: str, message: bytes) -> None:
        """Raises `InvalidRequest` if the serialized request `message` is larger than `limits.batch_bytes_max`."""
        if len(message) > self.limits.batch_bytes_max:
            raise self.too_large_error(method, len(message))

    def too_large_error(self, method: str, size: int) -> InvalidRequest:
        """Returns the error for a request of at least `size` bytes. Its class depends on what `method` takes."""
        error: type[InvalidRequest] = BatchTooLarge
        setting, bytes_max = "batch_bytes_max", self.limits.batch_bytes_max
        advice = "split it"
        takes = _request_field_names(method)
        if "value" in takes:
            error = ValueTooLarge
            setting, bytes_max, advice = "value_bytes_max", self.limits.value_bytes_max, "split or compress the value"
        elif "key" in takes:
            error = KeyTooLong
            setting, bytes_max, advice = "key_bytes_max", self.limits.key_bytes_max, "use a shorter key"
        limit = "limits.value_bytes_max" if error is ValueTooLarge else "the server"
        return error(
            f"the request has {size} bytes or more; {limit} allows {bytes_max}: {advice}",
            metadata=limit_metadata(setting, bytes_max, size),
        )

    def refuse_unread(self, login: Login, method: str, size: int) -> InvalidRequest:
        """Reports and returns the `too_large_error` for a request that its server will not read."""
        error = self.too_large_error(method, size)
        self.report_error(login, method.rpartition("/")[2], "", error)
        return error

    def check_batch_size(self, count: int) -> None:
        """Raises `BatchTooLarge` if a batch of `count` operations exceeds `limits.batch_operations_max`."""
        operations_max = self.limits.batch_operations_max
        if count > operations_max:
            raise BatchTooLarge(
                f"the batch has {count} operations; the server allows {operations_max}: split it",
                metadata=limit_metadata("batch_operations_max", operations_max, count),
            )


def _request_field_names(method: str) -> Collection[str]:
    """Returns the field names of the request message of a `KvService` method, or nothing for any other method."""
    methods = kv_pb2.DESCRIPTOR.services_by_name["KvService"].methods_by_name
    found = methods.get(method.rpartition("/")[2])
    return () if found is None else found.input_type.fields_by_name.keys()


def share_of(resource: Resource, login: Login) -> Share:
    """Returns the share of `resource` that belongs to the user who has signed in with `login`."""
    user = login.permissions
    return resource.share_of(NO_OWNER) if user is None else resource.share_of(user.user_id, user.is_admin)


def in_flight_limit_error(what: str, bytes_max: int) -> Overloaded:
    """Returns the error for a value, page or operation (`what`) that would exceed `limits.in_flight_bytes_max`."""
    return Overloaded(
        f"unfinished batches and scans have used up this user's share of {bytes_max} bytes: retry this {what} later",
        metadata={"setting": "limits.in_flight_bytes_max", "limit": str(bytes_max)},
    )
