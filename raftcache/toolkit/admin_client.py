"""A client of the admin service that fails over between nodes.

Rules of this file:
- Admin calls are idempotent (see `admin.proto`), so a call that gets no response is sent to the next node. `send`
  does that only if the call certainly had no effect.
- A node that responds may be partitioned from the others. Its view of the cluster is used only if no other endpoint
  sees more.
- Transport failures end here. Callers get a `CliError` or a `RaftCacheError`, which is the node's own if it sent one.
- All attempts of a call share one deadline.
- Once a node has told the cluster's id, every call carries it, and a node of another cluster refuses the call.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import replace
from typing import Any, Protocol, TypeVar

from google.protobuf.message import Message
from google.protobuf.message_factory import GetMessageClass

from raftcache.admin.v1 import admin_pb2, auth_pb2
from raftcache.client.flows.authorization import AuthorizationHeader
from raftcache.client.flows.failure import CallFailure, never_sent
from raftcache.client.flows.steps import ClientCall
from raftcache.client.model.credentials import Credentials
from raftcache.client.model.ops import UnaryMethod
from raftcache.client.model.options import ClientOptions
from raftcache.clock import NS_PER_SECOND, SystemClock
from raftcache.errors import (
    DeadlineExpired,
    OutcomeUnknown,
    PermissionDenied,
    RaftCacheError,
    Unauthenticated,
    Unavailable,
)
from raftcache.toolkit.connect import require_cluster
from raftcache.toolkit.exits import CliError, EndpointsFailed, ExitCode
from raftcache.toolkit.options import Target

RESPONSE_SECONDS_MAX = 3.0
"""The timeout of a call to one node while other endpoints are left to try. The node may itself wait for peers that are
down, so this is twice that wait.
"""
CONNECT_SECONDS = 3.0
"""The timeout of an attempt to connect. It is longer than that of `Client`, which retries until its deadline."""

ENDPOINT_CHOICE_SECONDS = 5.0
"""How long the admin client keeps its chosen endpoint before it checks again which one reaches most of the cluster."""

STARTUP_WAIT_SECONDS = 5.0
"""How long a command waits for nodes that a script has just started. A node starts in about one second."""
RETRY_PAUSE_SECONDS = 0.2

_NODE_LOCAL_REASONS = frozenset({DeadlineExpired.reason, Unavailable.reason})
"""Error reasons with which a partitioned, removed or stopping node refuses a change that another node could make."""

_METHODS: dict[type, UnaryMethod] = {
    GetMessageClass(method.input_type): UnaryMethod(
        f"/{service.full_name}/{method.name}", GetMessageClass(method.output_type).FromString
    )
    for file in (admin_pb2.DESCRIPTOR, auth_pb2.DESCRIPTOR)
    for service in file.services_by_name.values()
    for method in service.methods
}
"""The admin methods, by the class of their request."""

Response = TypeVar("Response", bound=Message, covariant=True)
Value = TypeVar("Value")


class AdminRequest(Protocol[Response]):
    """A request of `AdminService` or `AuthService`, whose method returns a `Response`."""

    @property
    def _response_type(self) -> Response:
        """Tells the type checker which response belongs to the request. It exists only in the type stubs, to which
        `proto/generate.sh` adds it.
        """


class AdminClient:
    """A blocking client of the admin service, to be used as a context manager.

    An endpoint *sees most of the cluster* if it reaches a majority of every shard. If no endpoint does, the term means
    the one that reaches the most nodes.

    All calls share one deadline, `target.timeout` seconds after construction, except `query`, `read` and
    those with retries, which start a new one.
    """

    def __init__(self, target: Target, cluster: int = 0) -> None:
        # Imported late, so that the commands of a module that make no admin call do not pay for HTTP/2.
        from raftcache.client.transport.blocking_transport import BlockingTransport

        require_cluster(target)
        self._target = target
        self._endpoints = list(target.endpoints)
        self._cluster = str(cluster or "")
        """The id of the cluster that calls are meant for, in decimal; empty until a node has told it."""
        self._clock = SystemClock()
        self._chosen_until_ns = 0
        """The monotonic time until which the first of `_endpoints` counts as the one that sees most of the cluster."""
        self._deadline_ns = self._clock.monotonic_ns() + int(target.timeout * NS_PER_SECOND)
        options = ClientOptions(
            endpoints=target.endpoints,
            tls=target.tls,
            credentials=target.credentials,
            allow_plaintext=target.allow_plaintext,
        )
        self._authorization = AuthorizationHeader(target.credentials, self._clock)
        self._transport = BlockingTransport(options, connect_seconds=CONNECT_SECONDS)

    def __enter__(self) -> AdminClient:
        return self

    def __exit__(self, *_: object) -> None:
        self._transport.close()

    @property
    def seconds_left(self) -> float:
        """The seconds until this client's deadline; 0 once it has passed."""
        return max(0.0, (self._deadline_ns - self._clock.monotonic_ns()) / NS_PER_SECOND)

    def restart_deadline(self) -> None:
        """Gives the following calls the whole timeout again."""
        self._deadline_ns = self._clock.monotonic_ns() + int(self._target.timeout * NS_PER_SECOND)

    def retry_during_startup(self, ask: Callable[[], Value], longer_seconds: float = 0.0) -> Value:
        """Calls `ask` and returns its result, retrying for a few seconds while the cluster is unavailable, because its
        nodes may still be starting.

        `longer_seconds` extends the retries. Raises: the last error of `ask`.
        """
        # The last attempt needs time for a response, or its timeout would replace the real reason.
        give_up = max(2 * RETRY_PAUSE_SECONDS, self.seconds_left - STARTUP_WAIT_SECONDS - longer_seconds)
        while True:
            try:
                return ask()
            except (CliError, Unavailable) as error:
                if (isinstance(error, CliError) and error.code != ExitCode.UNAVAILABLE) or self.seconds_left <= give_up:
                    raise
            time.sleep(RETRY_PAUSE_SECONDS)

    def cluster(self) -> admin_pb2.GetClusterResponse:
        """Returns the cluster's status from the endpoint that sees most of it. Later calls ask that endpoint first.

        The search ends at the first endpoint that reaches a majority of every shard.
        Raises: `RaftCacheError`; `CliError` if no node responds.
        """
        request = admin_pb2.GetClusterRequest()
        endpoints = list(self._endpoints)
        widest = self._read(request)
        self._cluster = str(widest.cluster)
        # `_read` has moved the endpoint that responded to the front. Those that were before it have failed.
        # This search does not use `_attempts`, because it continues after a response and ignores all failures.
        for endpoint in endpoints[endpoints.index(self._endpoints[0]) + 1 :]:
            if widest.failure_tolerance >= 0:
                break
            can_fail_over = endpoint != self._endpoints[-1]
            result = self._call(endpoint, request, min(self.seconds_left, RESPONSE_SECONDS_MAX), can_fail_over)
            if not isinstance(result, CallFailure) and _view_rank(result) > _view_rank(widest):
                widest = result
                self._prefer(endpoint)
        self._chosen_until_ns = self._clock.monotonic_ns() + int(ENDPOINT_CHOICE_SECONDS * NS_PER_SECOND)
        return widest

    def jobs(self, *, ended: bool) -> list[admin_pb2.Job]:
        return list(self._read_metadata(admin_pb2.ListJobsRequest(ended=ended)).jobs)

    def job(self, name: str, *, steps: bool = False) -> admin_pb2.GetJobResponse:
        """Returns the job with this number or idempotency key. The response has no job if the cluster knows none.
        `steps` also asks for the progress of each shard.
        """
        return self._read_metadata(admin_pb2.GetJobRequest(name=name, steps=steps))

    def namespaces(self, name: str) -> list[admin_pb2.Namespace]:
        """Returns the namespace `name` with its settings and statistics, or all namespaces if `name` is empty."""
        request = admin_pb2.ListNamespacesRequest(name=name)
        return list(self._read_metadata(request).namespaces)

    def send(self, request: AdminRequest[Response]) -> Response:
        """Sends a request that changes the cluster, and returns its response. It tries one endpoint after the other,
        until a node makes the change or refuses it for a reason that holds on every node.

        CLI commands read the cluster's status beforehand, so the first endpoint is the one that sees most of the
        cluster. Each attempt may take until the deadline, but a node gives up on the catalog after a few seconds. Then
        the next node is tried, or the same one again, if enough time is left for a definite response.

        Raises: `OutcomeUnknown` if the call timed out and the change may be under way; the node's error if it refuses.
        """
        while True:
            failed: list[CallFailure] = []
            for endpoint, can_fail_over in self._attempts(failed):
                seconds = self.seconds_left
                result = self._call(endpoint, request, seconds, can_fail_over)
                if not isinstance(result, CallFailure):
                    return result
                if result.timed_out and not result.definite:
                    raise OutcomeUnknown(
                        f"{endpoint} has not responded within {self._target.timeout:g} s: the change may be in progress"
                    ) from result.error
                took = seconds - self.seconds_left
                elsewhere = result.reason in _NODE_LOCAL_REASONS and self.seconds_left >= took + RESPONSE_SECONDS_MAX
                if not (result.definite and (result.unreachable or elsewhere)):
                    raise result.error
                failed.append(result)
            if all(failure.reason != DeadlineExpired.reason for failure in failed):
                raise next((each.error for each in failed if not each.unreachable), None) or self._no_response_error(
                    failed
                )
            time.sleep(RETRY_PAUSE_SECONDS)

    def query(self, request: AdminRequest[Response]) -> Response:
        """Sends a read-only request with a fresh deadline, first to the endpoint that sees most of the cluster."""
        self.restart_deadline()
        return self._read_metadata(request)

    def read(self, request: AdminRequest[Response]) -> Response:
        """Sends a read-only request with a fresh deadline, to the first endpoint that responds. Unlike `query`,
        it does not ask for the cluster's status first, so it needs no right but the method's own.
        """
        self.restart_deadline()
        return self._read(request)

    def read_all(self, request: Any, field: str) -> list[Any]:
        """Is `read` for a list request. Returns the entries of the repeated `field` from all pages."""
        entries = list(getattr(page := self.read(request), field))
        while page.next:
            request.after = page.next
            entries += getattr(page := self.read(request), field)
        return entries

    def choose_endpoint(self) -> None:
        """Makes later calls go first to the endpoint that sees most of the cluster. If the user may not read the
        cluster's status, they go to the first endpoint that responds.
        """
        with suppress(PermissionDenied):
            self.cluster()

    def call_with_retries(self, request: AdminRequest[Response]) -> Response:
        """Sends a request with a fresh deadline, and retries until a node responds or the deadline passes."""
        return self.with_retries(lambda: self._read(request))

    def with_retries(self, ask: Callable[[], Value]) -> Value:
        """Is `call_with_retries` for a method of this client, such as `cluster`."""
        self.restart_deadline()
        while True:
            try:
                return ask()
            except CliError:
                if self.seconds_left <= 2 * RETRY_PAUSE_SECONDS:
                    raise
            time.sleep(RETRY_PAUSE_SECONDS)

    # --- Asking -------------------------------------------------------------------------------------------------------

    def _read(self, request: AdminRequest[Response]) -> Response:
        """Tries one endpoint after the other, returns the first response, and prefers that endpoint from then on."""
        failed: list[CallFailure] = []
        for endpoint, can_fail_over in self._attempts(failed):
            seconds = min(self.seconds_left, RESPONSE_SECONDS_MAX) if can_fail_over else self.seconds_left
            result = self._call(endpoint, request, seconds, can_fail_over)
            if not isinstance(result, CallFailure):
                self._prefer(endpoint)
                return result
            if not result.retryable:
                self._prefer(endpoint)
                raise result.error
            failed.append(result)
        raise self._no_response_error(failed)

    def _attempts(self, failed: list[CallFailure]) -> Iterator[tuple[str, bool]]:
        """Yields `(endpoint, whether to fail over if it is slow)` for each attempt. The caller appends each failure to
        `failed`.

        If all endpoints seem unreachable, the network may just be slow. So all but the last get a second attempt, this
        time without the early failover.
        """
        *others, last = self._endpoints
        for endpoint in others:
            yield endpoint, True
        yield last, False
        for endpoint in others:
            if self.seconds_left >= RESPONSE_SECONDS_MAX and all(failure.unreachable for failure in failed):
                yield endpoint, False

    def _read_metadata(self, request: AdminRequest[Response]) -> Response:
        """Reads from the endpoint that sees most of the cluster, because a node that is cut off has stale metadata."""
        if len(self._endpoints) > 1 and self._clock.monotonic_ns() >= self._chosen_until_ns:
            self.choose_endpoint()
        return self._read(request)

    def _prefer(self, endpoint: str) -> None:
        """Moves `endpoint` to the front of the list, so that later calls try it first."""
        self._endpoints.remove(endpoint)
        self._endpoints.insert(0, endpoint)

    def _call(
        self, endpoint: str, request: AdminRequest[Response], seconds: float, can_fail_over: bool
    ) -> Response | CallFailure:
        """Sends one call to one endpoint with a timeout of `seconds`. A failure is returned, not raised.

        If the endpoint is a name for several nodes, and one of them hangs, the call goes to the next.
        """
        until_ns = self._clock.monotonic_ns() + int(seconds * NS_PER_SECOND)
        call = ClientCall(endpoint, _METHODS[type(request)], request, seconds, self._cluster, can_fail_over)
        call.authorization, call.outwaits_stalls = self._authorization.current(), True
        while True:
            result: Response | CallFailure = self._transport.call(call)
            if not (isinstance(result, CallFailure) and result.definite):
                return result
            if result.timed_out and seconds > 0:
                return never_sent(endpoint, f"it does not respond within {seconds:.2g} s")
            call.timeout = (until_ns - self._clock.monotonic_ns()) / NS_PER_SECOND - RETRY_PAUSE_SECONDS
            may_retry = result.unreachable and not can_fail_over and call.timeout > RETRY_PAUSE_SECONDS
            if not (may_retry and self._transport.has_untried_address(endpoint)):
                return result
            time.sleep(RETRY_PAUSE_SECONDS)

    def _no_response_error(self, failed: list[CallFailure]) -> CliError | Unauthenticated:
        """Returns the error for a call that has failed on every endpoint."""
        causes = [failure.error for failure in failed]
        if all(failure.reason == Unavailable.reason and not failure.unreachable for failure in failed):
            # The nodes did respond, so the addresses are right.
            return EndpointsFailed(causes[0].message, causes)
        reasons = "; ".join(dict.fromkeys(failure.error.message for failure in failed))
        if any(failure.reason == Unauthenticated.reason for failure in failed):
            return Unauthenticated(reasons)
        return EndpointsFailed(
            f"no node responds: {reasons}",
            causes,
            hint=f"the addresses come from {self._target.origin}; check that they are client addresses, and check the TLS options",
        )


def without_unknown_credentials(target: Target) -> Target:
    """Returns `target` without its credentials if the cluster rejects them but needs none. It is for the commands that
    fill a new cluster, whose credentials may be meant for an earlier or a later step.
    """
    if target.credentials:
        for candidate in (target, replace(target, credentials=Credentials())):
            try:
                with AdminClient(candidate) as admin:
                    me = admin.read(auth_pb2.WhoAmIRequest())
            except Unauthenticated:
                continue
            except (CliError, RaftCacheError):
                break
            return target if me.enabled else candidate
    return target


def _view_rank(view: admin_pb2.GetClusterResponse) -> tuple[bool, int, int]:
    """Returns a sort key for one node's `view` of the cluster. The more of the cluster it reaches, the greater the key."""
    return view.failure_tolerance >= 0, sum(node.alive for node in view.nodes), view.epoch
