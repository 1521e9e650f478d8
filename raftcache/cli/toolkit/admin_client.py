"""The admin service as commands use it: any node will do, and the next one is asked where one does not answer.

Rules of this file:
- every call of the service may be repeated (see `admin.proto`), so a node that does not answer costs a try and nothing else;
- a node that answers may be cut off from the others. Its view of the cluster is used only if no endpoint has a wider one;
- a `CliError` of the transport ends here: what leaves is a `RaftCacheError`, the node's own where it sent one;
- the deadline is one for all tries together;
- what is changed is the cluster that was looked at: a node of another one refuses.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from types import TracebackType
from typing import TYPE_CHECKING, TypeVar, cast

from google.protobuf.message import Message

from raftcache.admin.v1 import admin_pb2
from raftcache.cli.toolkit.endpoints import require_cluster
from raftcache.cli.toolkit.exits import CliError, ExitCode
from raftcache.client.flows.failure import CallFailure
from raftcache.client.flows.steps import ClientCall
from raftcache.client.model.ops import UnaryMethod
from raftcache.client.model.options import ClientOptions
from raftcache.client.transport.http2.blocking_transport import BlockingTransport
from raftcache.clock import NS_PER_SECOND, SystemClock
from raftcache.errors import DeadlineExpired, OutcomeUnknown, Unauthenticated, Unavailable

if TYPE_CHECKING:
    from raftcache.cli.toolkit.options import Target

RESPONSE_SECONDS_MAX = 3.0
"""For one node to answer while there are others to ask: twice what it waits for nodes that are down itself."""

ENDPOINT_CHOICE_SECONDS = 5.0
"""For how long the endpoint with the widest view is relied on. A command that waits for longer compares the views again."""

STARTUP_WAIT_SECONDS = 5.0
"""For nodes that were started just before the command, as scripts do, to answer. They take about one."""
RETRY_PAUSE_SECONDS = 0.2

_NODE_LOCAL_REASONS = frozenset({DeadlineExpired.reason, Unavailable.reason})
"""Reasons for which a node that is cut off, removed or stopping refuses a change that another node may make."""

Response = TypeVar("Response", bound=Message)
Value = TypeVar("Value")


class AdminClient:
    """Asks the nodes of one cluster, in turn. A context manager."""

    def __init__(self, target: Target, cluster: int = 0) -> None:
        require_cluster(target)
        self._target = target
        self._endpoints = list(target.endpoints)
        self._cluster = str(cluster or "")
        """Which one is meant; empty until a node has said it."""
        self._clock = SystemClock()
        self._chosen_until_ns = 0
        """Until when the first of `_endpoints` counts as the one with the widest view."""
        self._deadline_ns = self._clock.monotonic_ns() + int(target.timeout * NS_PER_SECOND)
        self._transport = BlockingTransport(ClientOptions(endpoints=target.endpoints, tls=target.tls))

    def __enter__(self) -> AdminClient:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._transport.close()

    @property
    def seconds_left(self) -> float:
        """Until the deadline; never negative."""
        return max(0.0, (self._deadline_ns - self._clock.monotonic_ns()) / NS_PER_SECOND)

    def retry_during_startup(self, ask: Callable[[], Value], longer_seconds: float = 0.0) -> Value:
        """What `ask` returns; it is called again while a node does not answer that may be starting. Raises: as `ask` in the end."""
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
        Raises: `RaftCacheError`, `CliError` where no node answers.
        """
        request, response = admin_pb2.GetClusterRequest(), admin_pb2.GetClusterResponse
        untried = list(self._endpoints)
        widest = self._read("GetCluster", request, response)
        self._cluster = str(widest.cluster)
        for endpoint in untried[untried.index(self._endpoints[0]) + 1 :]:
            if widest.failure_tolerance >= 0:
                break
            answer = self._call(endpoint, "GetCluster", request, response, min(self.seconds_left, RESPONSE_SECONDS_MAX))
            if not isinstance(answer, CallFailure) and _view_rank(answer) > _view_rank(widest):
                widest = answer
                self._prefer(endpoint)
        self._chosen_until_ns = self._clock.monotonic_ns() + int(ENDPOINT_CHOICE_SECONDS * NS_PER_SECOND)
        return widest

    def locate(self, key: bytes) -> admin_pb2.LocateKeyResponse:
        """A key's slot and shard."""
        return self._read_metadata("LocateKey", admin_pb2.LocateKeyRequest(key=key), admin_pb2.LocateKeyResponse)

    def init(self, request: admin_pb2.InitRequest) -> admin_pb2.InitResponse:
        """Makes a cluster of the first endpoint's node and others."""
        return self._change("Init", request, admin_pb2.InitResponse)

    def join_node(self, request: admin_pb2.JoinNodeRequest) -> admin_pb2.JoinNodeResponse:
        """Takes a node in."""
        return self._change("JoinNode", request, admin_pb2.JoinNodeResponse)

    def replace_node(self, request: admin_pb2.ReplaceNodeRequest) -> admin_pb2.ReplaceNodeResponse:
        """Gives a node a successor."""
        return self._change("ReplaceNode", request, admin_pb2.ReplaceNodeResponse)

    def remove_node(self, request: admin_pb2.RemoveNodeRequest) -> admin_pb2.RemoveNodeResponse:
        """Lets a node go."""
        return self._change("RemoveNode", request, admin_pb2.RemoveNodeResponse)

    def change_replicas(self, request: admin_pb2.ChangeReplicasRequest) -> admin_pb2.ChangeReplicasResponse:
        """Begins a change of a shard's members."""
        return self._change("ChangeReplicas", request, admin_pb2.ChangeReplicasResponse)

    def change_nodes(self, request: admin_pb2.ChangeNodesRequest) -> admin_pb2.ChangeNodesResponse:
        """Files an op for some nodes."""
        return self._change("ChangeNodes", request, admin_pb2.ChangeNodesResponse)

    def jobs(self, *, ended: bool) -> list[admin_pb2.Op]:
        """The open ops, or the history."""
        return list(
            self._read_metadata("ListOps", admin_pb2.ListOpsRequest(ended=ended), admin_pb2.ListOpsResponse).ops
        )

    def job(self, name: str, *, steps: bool = False) -> admin_pb2.GetOpResponse:
        """The op with this number or key, if there is one."""
        return self._read_metadata("GetOp", admin_pb2.GetOpRequest(name=name, steps=steps), admin_pb2.GetOpResponse)

    def cancel_job(self, request: admin_pb2.CancelOpRequest) -> admin_pb2.Op:
        """Stops an op."""
        return self._change("CancelOp", request, admin_pb2.CancelOpResponse).op

    def transfer_leader(self, request: admin_pb2.TransferLeaderRequest) -> admin_pb2.TransferLeaderResponse:
        """Hands a shard's lead over."""
        return self._change("TransferLeader", request, admin_pb2.TransferLeaderResponse)

    def raise_feature_level(self, request: admin_pb2.RaiseFeatureLevelRequest) -> admin_pb2.RaiseFeatureLevelResponse:
        """Allows what all nodes understand since the last upgrade."""
        return self._change("RaiseFeatureLevel", request, admin_pb2.RaiseFeatureLevelResponse)

    def change_setting(self, request: admin_pb2.ChangeSettingRequest) -> admin_pb2.ChangeSettingResponse:
        """Changes a setting of the whole cluster."""
        return self._change("ChangeSetting", request, admin_pb2.ChangeSettingResponse)

    def create_namespace(self, name: str, settings: admin_pb2.NamespaceSettings) -> str:
        """Returns what was done, in words; so do the next two."""
        request = admin_pb2.CreateNamespaceRequest(name=name, settings=settings)
        return self._change("CreateNamespace", request, admin_pb2.CreateNamespaceResponse).description

    def change_namespace(self, name: str, settings: admin_pb2.NamespaceSettings) -> str:
        """Changes the settings that are set."""
        request = admin_pb2.ChangeNamespaceRequest(name=name, settings=settings)
        return self._change("ChangeNamespace", request, admin_pb2.ChangeNamespaceResponse).description

    def drop_namespace(self, name: str) -> str:
        """Drops it with all its keys."""
        request = admin_pb2.DropNamespaceRequest(name=name)
        return self._change("DropNamespace", request, admin_pb2.DropNamespaceResponse).description

    def namespaces(self, name: str) -> list[admin_pb2.Namespace]:
        """One namespace, or all without a name."""
        request = admin_pb2.ListNamespacesRequest(name=name)
        return list(self._read_metadata("ListNamespaces", request, admin_pb2.ListNamespacesResponse).namespaces)

    def query(self, name: str, request: Message, response: type[Response]) -> Response:
        """A call that changes nothing. It has the whole timeout to itself, and each node is asked once."""
        self._deadline_ns = self._clock.monotonic_ns() + int(self._target.timeout * NS_PER_SECOND)
        return self._read_metadata(name, request, response)

    def call_with_retries(self, name: str, request: Message, response: type[Response]) -> Response:
        """One of the many calls of a long command. It has the whole timeout to itself, and is repeated while that may help."""
        self._deadline_ns = self._clock.monotonic_ns() + int(self._target.timeout * NS_PER_SECOND)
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
        """Asks one node after the other, until one answers; that one is asked first from then on."""
        failed: list[CallFailure] = []
        for endpoint in list(self._endpoints):
            last = endpoint == self._endpoints[-1]
            seconds = self.seconds_left if last else min(self.seconds_left, RESPONSE_SECONDS_MAX)
            answer = self._call(endpoint, name, request, response, seconds)
            if not isinstance(answer, CallFailure):
                self._prefer(endpoint)
                return answer
            if not answer.retryable:
                raise answer.error
            failed.append(answer)
        raise self._no_response_error(failed)

    def _read_metadata(self, name: str, request: Message, response: type[Response]) -> Response:
        """Makes a read that a node answers from its own copy of the cluster metadata, which is stale if the node is cut
        off.

        If there are several endpoints and none was chosen recently, it first chooses the one that sees most of the
        cluster.
        """
        if len(self._endpoints) > 1 and self._clock.monotonic_ns() >= self._chosen_until_ns:
            self.cluster()
        return self._read(name, request, response)

    def _prefer(self, endpoint: str) -> None:
        self._endpoints.remove(endpoint)
        self._endpoints.insert(0, endpoint)

    def _change(self, name: str, request: Message, response: type[Response]) -> Response:
        """Asks one node after the other, until one makes the change or refuses it for a reason that holds on every node.

        A node may take as long as the whole deadline to answer. Commands look at the cluster before they change it, so the first
        endpoint is the one with the widest view. A node waits only some seconds for the catalog; then the next node is asked, or
        the same one again, while there is time for a definite answer.
        """
        while True:
            failed: list[CallFailure] = []
            for endpoint in self._endpoints:
                seconds = self.seconds_left
                answer = self._call(endpoint, name, request, response, seconds)
                if not isinstance(answer, CallFailure):
                    return answer
                if answer.timed_out and not answer.definite:
                    raise OutcomeUnknown(
                        f"{endpoint} has not answered within {self._target.timeout:g} s: the change may be under way"
                    ) from answer.error
                took = seconds - self.seconds_left
                elsewhere = answer.reason in _NODE_LOCAL_REASONS and self.seconds_left >= took + RESPONSE_SECONDS_MAX
                if not (answer.definite and (answer.unreachable or elsewhere)):
                    raise answer.error
                failed.append(answer)
            if all(failure.reason != DeadlineExpired.reason for failure in failed):
                raise next((each.error for each in failed if not each.unreachable), None) or self._no_response_error(
                    failed
                )
            time.sleep(RETRY_PAUSE_SECONDS)

    def _call(
        self, endpoint: str, name: str, request: Message, response: type[Response], seconds: float
    ) -> Response | CallFailure:
        """One call to one node."""
        method = UnaryMethod(f"/raftcache.admin.v1.AdminService/{name}", response.FromString)
        answer: Response | CallFailure = self._transport.call(
            ClientCall(endpoint, method, request, seconds, self._cluster, can_fail_over=endpoint != self._endpoints[-1])
        )
        return answer

    def _no_response_error(self, failed: list[CallFailure]) -> CliError | Unauthenticated:
        if all(failure.reason == Unavailable.reason and not failure.unreachable for failure in failed):
            # They did answer.
            return CliError(failed[0].error.message, code=ExitCode.UNAVAILABLE)
        reasons = "; ".join(dict.fromkeys(failure.error.message for failure in failed))
        if any(failure.reason == Unauthenticated.reason for failure in failed):
            return Unauthenticated(reasons)
        return CliError(
            f"no node answers: {reasons}",
            code=ExitCode.UNAVAILABLE,
            hint=f"the addresses come from {self._target.origin}; are they those for clients, and is TLS as it should be?",
        )


def _view_rank(view: admin_pb2.GetClusterResponse) -> tuple[bool, int, int]:
    """Returns a sort key that is greater for a node that sees more of the cluster.

    It compares whether every shard has a majority, then the number of live nodes, then the epoch.
    """
    return view.failure_tolerance >= 0, sum(node.alive for node in view.nodes), view.epoch
