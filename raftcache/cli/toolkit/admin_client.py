"""A client of the admin service that fails over between nodes.

Rules of this file:
- Admin calls are idempotent (see `admin.proto`), so a call that gets no response is sent to the next node. `change`
  does that only if the call certainly had no effect.
- A node that responds may be partitioned from the others. Its view of the cluster is used only if no other endpoint
  sees more.
- Transport failures end here. Callers get a `CliError` or a `RaftCacheError`, which is the node's own if it sent one.
- All attempts of a call share one deadline.
- Once a node has told the cluster's id, every call carries it, and a node of another cluster refuses the call.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import suppress
from types import TracebackType
from typing import TypeVar, cast

from google.protobuf.message import Message

from raftcache.admin.v1 import admin_pb2
from raftcache.cli.toolkit.connect import require_cluster
from raftcache.cli.toolkit.exits import CliError, EndpointsFailed, ExitCode
from raftcache.cli.toolkit.options import Target
from raftcache.client.flows.authorization import AuthorizationHeader
from raftcache.client.flows.failure import CallFailure
from raftcache.client.flows.steps import ClientCall
from raftcache.client.model.ops import UnaryMethod
from raftcache.client.model.options import ClientOptions
from raftcache.clock import NS_PER_SECOND, SystemClock
from raftcache.errors import DeadlineExpired, OutcomeUnknown, PermissionDenied, Unauthenticated, Unavailable

RESPONSE_SECONDS_MAX = 3.0
"""Timeout of a call to one node while other endpoints are left to try. It is twice as long as that node itself waits
for nodes that are down.
"""

ENDPOINT_CHOICE_SECONDS = 5.0
"""How long the endpoint that sees most of the cluster stays preferred. After that, the endpoints are compared again."""

STARTUP_WAIT_SECONDS = 5.0
"""How long a command waits for nodes that a script has started just before it. A node takes about one second to
start.
"""
RETRY_PAUSE_SECONDS = 0.2

_NODE_LOCAL_REASONS = frozenset({DeadlineExpired.reason, Unavailable.reason})
"""Error reasons with which a partitioned, removed or stopping node refuses a change that another node could make."""

Response = TypeVar("Response", bound=Message)
Value = TypeVar("Value")


class AdminClient:
    """A blocking client of the admin service, which tries a cluster's endpoints one after the other until a node
    responds.

    Use it as a context manager. All calls share one deadline, `target.timeout` seconds after construction, except
    `query`, `read`, `write` and `call_with_retries`, which start a new one.
    """

    def __init__(self, target: Target, cluster: int = 0) -> None:
        # Imported late, so that the commands of a module that make no admin call do not pay for grpcio.
        from raftcache.client.transport.grpcio_transport import GrpcioTransport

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
        self._transport = GrpcioTransport(options)

    def __enter__(self) -> AdminClient:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        """Closes the client's connections."""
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
        give_up = max(0.0, self.seconds_left - STARTUP_WAIT_SECONDS - longer_seconds)
        while True:
            try:
                return ask()
            except (CliError, Unavailable) as error:
                if (isinstance(error, CliError) and error.code != ExitCode.UNAVAILABLE) or self.seconds_left <= give_up:
                    raise
            time.sleep(RETRY_PAUSE_SECONDS)

    def cluster(self) -> admin_pb2.GetClusterResponse:
        """Returns the state of the cluster from the endpoint that sees most of it. Later calls ask that endpoint
        first.

        The search ends at the first endpoint that reaches a majority of every shard.
        Raises: `RaftCacheError`, `CliError` where no node responds.
        """
        request, response = admin_pb2.GetClusterRequest(), admin_pb2.GetClusterResponse
        untried = list(self._endpoints)
        widest = self._read("GetCluster", request, response)
        self._cluster = str(widest.cluster)
        for endpoint in untried[untried.index(self._endpoints[0]) + 1 :]:
            if widest.failure_tolerance >= 0:
                break
            result = self._call(endpoint, "GetCluster", request, response, min(self.seconds_left, RESPONSE_SECONDS_MAX))
            if not isinstance(result, CallFailure) and _view_rank(result) > _view_rank(widest):
                widest = result
                self._prefer(endpoint)
        self._chosen_until_ns = self._clock.monotonic_ns() + int(ENDPOINT_CHOICE_SECONDS * NS_PER_SECOND)
        return widest

    def locate(self, key: bytes, namespace: str = "") -> admin_pb2.LocateKeyResponse:
        """Returns the slot of `key` in `namespace`, and the shard that owns the slot."""
        request = admin_pb2.LocateKeyRequest(key=key, namespace=namespace)
        return self._read_metadata("LocateKey", request, admin_pb2.LocateKeyResponse)

    def init(self, request: admin_pb2.InitRequest) -> admin_pb2.InitResponse:
        """Creates a cluster from the node at the first endpoint and the peers that `request` names."""
        return self.change("Init", request, admin_pb2.InitResponse)

    def join_node(self, request: admin_pb2.JoinNodeRequest) -> admin_pb2.JoinNodeResponse:
        """Adds a running node that belongs to no cluster to this one."""
        return self.change("JoinNode", request, admin_pb2.JoinNodeResponse)

    def replace_node(self, request: admin_pb2.ReplaceNodeRequest) -> admin_pb2.ReplaceNodeResponse:
        """Submits the jobs that move all replicas of the given nodes to a fresh node or host."""
        return self.change("ReplaceNode", request, admin_pb2.ReplaceNodeResponse)

    def remove_node(self, request: admin_pb2.RemoveNodeRequest) -> admin_pb2.RemoveNodeResponse:
        """Removes a node that holds no replicas from the cluster."""
        return self.change("RemoveNode", request, admin_pb2.RemoveNodeResponse)

    def change_replicas(self, request: admin_pb2.ChangeReplicasRequest) -> admin_pb2.ChangeReplicasResponse:
        """Submits a job that adds, removes, moves or promotes one replica of a shard."""
        return self.change("ChangeReplicas", request, admin_pb2.ChangeReplicasResponse)

    def split_shard(self, request: admin_pb2.SplitShardRequest) -> admin_pb2.SplitShardResponse:
        """Submits the job that splits a shard into two, or describes it in a dry run."""
        return self.change("SplitShard", request, admin_pb2.SplitShardResponse)

    def change_nodes(self, request: admin_pb2.ChangeNodesRequest) -> admin_pb2.ChangeNodesResponse:
        """Submits a job (an operation that the cluster carries out in the background) that drains, undrains, labels or
        decommissions nodes.
        """
        return self.change("ChangeNodes", request, admin_pb2.ChangeNodesResponse)

    def jobs(self, *, ended: bool) -> list[admin_pb2.Job]:
        """Returns the cluster's jobs (long operations, such as replica moves) that are still open, or with `ended`
        those that have ended.
        """
        return list(
            self._read_metadata("ListJobs", admin_pb2.ListJobsRequest(ended=ended), admin_pb2.ListJobsResponse).jobs
        )

    def job(self, name: str, *, steps: bool = False) -> admin_pb2.GetJobResponse:
        """Returns the job with this number or idempotency key. The response has no job if the cluster knows none.
        `steps` also asks for the progress of each shard.
        """
        return self._read_metadata("GetJob", admin_pb2.GetJobRequest(name=name, steps=steps), admin_pb2.GetJobResponse)

    def cancel_job(self, request: admin_pb2.CancelJobRequest) -> admin_pb2.Job:
        """Cancels a job (a long cluster operation, such as a drain), and returns it in its new state."""
        return self.change("CancelJob", request, admin_pb2.CancelJobResponse).job

    def transfer_leader(self, request: admin_pb2.TransferLeaderRequest) -> admin_pb2.TransferLeaderResponse:
        """Transfers the leadership of a shard to another voter."""
        return self.change("TransferLeader", request, admin_pb2.TransferLeaderResponse)

    def raise_feature_level(self, request: admin_pb2.RaiseFeatureLevelRequest) -> admin_pb2.RaiseFeatureLevelResponse:
        """Raises the cluster's feature level, which enables the formats and features that all nodes support after an
        upgrade.
        """
        return self.change("RaiseFeatureLevel", request, admin_pb2.RaiseFeatureLevelResponse)

    def change_setting(self, request: admin_pb2.ChangeSettingRequest) -> admin_pb2.ChangeSettingResponse:
        """Changes a setting of the whole cluster."""
        return self.change("ChangeSetting", request, admin_pb2.ChangeSettingResponse)

    def create_namespace(self, name: str, settings: admin_pb2.NamespaceSettings) -> str:
        """Creates a namespace, and returns a sentence that describes the change."""
        request = admin_pb2.CreateNamespaceRequest(name=name, settings=settings)
        return self.change("CreateNamespace", request, admin_pb2.CreateNamespaceResponse).description

    def change_namespace(self, name: str, settings: admin_pb2.NamespaceSettings) -> str:
        """Changes those settings of a namespace that are present in `settings`, and returns a sentence that describes
        the change.
        """
        request = admin_pb2.ChangeNamespaceRequest(name=name, settings=settings)
        return self.change("ChangeNamespace", request, admin_pb2.ChangeNamespaceResponse).description

    def drop_namespace(self, name: str) -> str:
        """Drops a namespace with all its keys, and returns a sentence that describes the change."""
        request = admin_pb2.DropNamespaceRequest(name=name)
        return self.change("DropNamespace", request, admin_pb2.DropNamespaceResponse).description

    def namespaces(self, name: str) -> list[admin_pb2.Namespace]:
        """Returns the namespace `name` with its settings and statistics, or all namespaces if `name` is empty."""
        request = admin_pb2.ListNamespacesRequest(name=name)
        return list(self._read_metadata("ListNamespaces", request, admin_pb2.ListNamespacesResponse).namespaces)

    def query(self, name: str, request: Message, response: type[Response]) -> Response:
        """Calls the read-only admin method `name` with a fresh deadline, trying each endpoint once. `response` is the
        type of the result.
        """
        self.restart_deadline()
        return self._read_metadata(name, request, response)

    def read(self, name: str, request: Message, response: type[Response]) -> Response:
        """Calls the read-only method `name` with a fresh deadline, at the first endpoint that responds. Unlike `query`,
        it does not ask for the cluster's status first, so it needs no right but the method's own.
        """
        self.restart_deadline()
        return self._read(name, request, response)

    def write(self, name: str, request: Message, response: type[Response]) -> Response:
        """Calls the admin method `name` with a fresh deadline, and returns its response. The call goes to another node
        only if it certainly had no effect.
        """
        self.restart_deadline()
        return self.change(name, request, response)

    def choose_endpoint(self) -> None:
        """Selects the endpoint that later calls try first: the node that sees most of the cluster or, if the user may
        not see the cluster's status, the first node that responds.
        """
        with suppress(PermissionDenied):
            self.cluster()

    def call_with_retries(self, name: str, request: Message, response: type[Response]) -> Response:
        """Calls the admin method `name` with a fresh deadline, and retries until then while no node responds. Long
        commands, such as a backup, use it for each of their calls.
        """
        self.restart_deadline()
        while True:
            try:
                if name == "GetCluster":
                    return cast(Response, self.cluster())
                return self._read(name, request, response)
            except CliError:
                if self.seconds_left <= 2 * RETRY_PAUSE_SECONDS:
                    raise
            time.sleep(RETRY_PAUSE_SECONDS)

    # --- Asking -------------------------------------------------------------------------------------------------------

    def _read(self, name: str, request: Message, response: type[Response]) -> Response:
        """Sends the read-only admin call `name` to one endpoint after the other, and returns the first response. That
        endpoint is tried first from then on.
        """
        failed: list[CallFailure] = []
        for endpoint in list(self._endpoints):
            last = endpoint == self._endpoints[-1]
            seconds = self.seconds_left if last else min(self.seconds_left, RESPONSE_SECONDS_MAX)
            result = self._call(endpoint, name, request, response, seconds)
            if not isinstance(result, CallFailure):
                self._prefer(endpoint)
                return result
            if not result.retryable:
                self._prefer(endpoint)
                raise result.error
            failed.append(result)
        raise self._no_response_error(failed)

    def _read_metadata(self, name: str, request: Message, response: type[Response]) -> Response:
        """Makes a read that a node answers from its own copy of the cluster metadata, which is stale if the node is cut
        off.

        If there are several endpoints and none was chosen recently, it first chooses the one that sees most of the
        cluster.
        """
        if len(self._endpoints) > 1 and self._clock.monotonic_ns() >= self._chosen_until_ns:
            self.choose_endpoint()
        return self._read(name, request, response)

    def _prefer(self, endpoint: str) -> None:
        """Moves `endpoint` to the front of the list, so that later calls try it first."""
        self._endpoints.remove(endpoint)
        self._endpoints.insert(0, endpoint)

    def change(self, name: str, request: Message, response: type[Response]) -> Response:
        """Calls the admin method `name`, which changes the cluster, and returns its reply, of the type `response`. It
        tries one endpoint after the other, until a node makes the change or refuses it for a reason that holds on every
        node.

        A node may take the whole deadline to respond. Commands read the cluster's status before they change it, so the
        first endpoint is the one that sees most of it. A node waits only a few seconds for the catalog; then the next
        node is tried, or the same one again, while there is time for a definite response.

        Raises: `OutcomeUnknown` if the call timed out and the change may be under way; the node's error if it refuses.
        """
        while True:
            failed: list[CallFailure] = []
            for endpoint in self._endpoints:
                seconds = self.seconds_left
                result = self._call(endpoint, name, request, response, seconds)
                if not isinstance(result, CallFailure):
                    return result
                if result.timed_out and not result.definite:
                    raise OutcomeUnknown(
                        f"{endpoint} has not responded within {self._target.timeout:g} s: the change may be under way"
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

    def _call(
        self, endpoint: str, name: str, request: Message, response: type[Response], seconds: float
    ) -> Response | CallFailure:
        """Sends one call to one endpoint with a timeout of `seconds`. Returns the response or the failure; it does not
        raise.
        """
        (service,) = request.DESCRIPTOR.file.services_by_name.values()
        method = UnaryMethod(f"/{service.full_name}/{name}", response.FromString)
        call = ClientCall(endpoint, method, request, seconds, self._cluster, endpoint != self._endpoints[-1])
        call.authorization = self._authorization.current()
        result: Response | CallFailure = self._transport.call(call)
        return result

    def _no_response_error(self, failed: list[CallFailure]) -> CliError | Unauthenticated:
        """Returns the error to raise after a call has failed on every endpoint. Its message lists the distinct
        reasons.
        """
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
            hint=f"the addresses come from {self._target.origin}; check that they are client addresses, and the TLS options",
        )


def _view_rank(view: admin_pb2.GetClusterResponse) -> tuple[bool, int, int]:
    """Returns a sort key that is greater for the status from a node that sees more of the cluster. It compares whether
    every shard has a majority, then the number of live nodes, then the version (epoch) of the node's cluster metadata.
    """
    return view.failure_tolerance >= 0, sum(node.alive for node in view.nodes), view.epoch
