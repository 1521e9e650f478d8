"""A fake node that serves the admin service on a real port, with responses that a test sets."""

import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Self

import grpc
from google.protobuf.message import Message

from raftcache.admin.v1 import admin_pb2, admin_pb2_grpc
from raftcache.catalog.settings import SETTINGS
from raftcache.errors import RaftCacheError
from raftcache.gateway.grpc.server.status import error_status_of
from raftcache.node.admin.findings import NOTICES, PROBLEMS

A, B, C = 4065183404355984058, 1651903361495519483, 4543011734490518702
"""Node ids of a realistic size."""
CLUSTER = 17237436991929493444
"""A cluster id that a JSON number cannot hold exactly: jq would round it to end in 494000."""
PREVIOUS_BUILD = "0.6.0.dev"
"""The version that the fake nodes report. It is older than this tree, and has the same formats."""


def small_cluster() -> admin_pb2.GetClusterResponse:
    """Returns the description of a healthy cluster with three nodes, the catalog and one shard."""
    cluster = admin_pb2.GetClusterResponse(cluster=CLUSTER, epoch=3, failure_tolerance=1, healthy=True, feature_level=2)
    for number, (node, name) in enumerate(((A, "n1"), (B, "n2"), (C, "n3"))):
        cluster.nodes.add(
            node=node,
            name=name,
            peer_address=f"127.0.0.1:74{number}1",
            client_address=f"127.0.0.1:74{number}0",
            alive=True,
            version=PREVIOUS_BUILD,
            replicas=2,
            leaders=2 if name == "n1" else 0,
            catalog_voter=True,
        )
    for number in (0, 1):
        shard = cluster.shards.add(
            shard=number, leader=4 * number + 1, leader_node=A, term=2, commit_index=9, failure_tolerance=1, keys=12
        )
        if number:
            shard.ranges.add(lo=0, hi=16384)
        for offset, node in enumerate((A, B, C), 1):
            shard.replicas.add(
                replica=4 * number + offset,
                node=node,
                membership="voter",
                role="leader" if node == A else "follower",
                match_index=9,
                lag_entries=0,
            )
    return cluster


class FakeAdmin(admin_pb2_grpc.AdminServiceServicer):
    """An admin service that records its requests and returns preset responses. It serves inside a `with` block."""

    def __init__(self) -> None:
        self.asked: list[Message] = []
        self.meant: list[str] = []
        """The cluster that each call named; empty where it named none."""
        self.clusters: list[admin_pb2.GetClusterResponse] = [small_cluster()]
        """The responses to GetCluster, in order; the last one is repeated."""
        self.error: RaftCacheError | None = None
        """If set, every call but GetCluster fails with this error."""
        self.cluster_error: RaftCacheError | None = None
        self.job = admin_pb2.Job()
        """The response to GetJob."""
        self.events: list[admin_pb2.ClusterEvent] = []
        """The response to ListEvents."""
        self.load = admin_pb2.GetLoadResponse()
        """The response to GetLoad."""
        self.namespaces = admin_pb2.ListNamespacesResponse()
        """The response to ListNamespaces."""
        self.held: threading.Event | None = None
        """If set, every call but GetCluster waits for this event."""
        self._server = grpc.server(ThreadPoolExecutor(2), options=[("grpc.so_reuseport", 0)])
        admin_pb2_grpc.add_AdminServiceServicer_to_server(self, self._server)
        self.address = f"127.0.0.1:{self._server.add_insecure_port('127.0.0.1:0')}"

    def __enter__(self) -> Self:
        self._server.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._server.stop(None).wait()

    @property
    def changes(self) -> list[Message]:
        """All recorded requests but those of GetCluster."""
        return [request for request in self.asked if not isinstance(request, admin_pb2.GetClusterRequest)]

    def _answer(self, request: Message, context: Any, answer: Callable[[], Any], error: RaftCacheError | None) -> Any:
        self.asked.append(request)
        self.meant.append(dict(context.invocation_metadata()).get("raftcache-cluster", ""))
        if self.held is not None and not isinstance(request, admin_pb2.GetClusterRequest):
            self.held.wait(30)
        if error is not None:
            refusal = error_status_of(error)
            context.set_trailing_metadata((("grpc-status-details-bin", refusal.details),))
            code = next(code for code in grpc.StatusCode if code.value[0] == refusal.code)
            context.abort(code, refusal.message)
        return answer()

    def GetCluster(self, request: Any, context: Any) -> Any:
        return self._answer(request, context, self._next_cluster, self.cluster_error)

    def _next_cluster(self) -> admin_pb2.GetClusterResponse:
        return self.clusters.pop(0) if len(self.clusters) > 1 else self.clusters[0]

    def Init(self, request: Any, context: Any) -> Any:
        if self.error is None:
            self.cluster_error = None
        return self._answer(request, context, lambda: admin_pb2.InitResponse(cluster=CLUSTER), self.error)

    def JoinNode(self, request: Any, context: Any) -> Any:
        return self._answer(
            request, context, lambda: admin_pb2.JoinNodeResponse(node=C, description="is already a member"), self.error
        )

    def RemoveNode(self, request: Any, context: Any) -> Any:
        return self._answer(
            request, context, lambda: admin_pb2.RemoveNodeResponse(description="was removed"), self.error
        )

    def ChangeReplicas(self, request: Any, context: Any) -> Any:
        return self._answer(
            request, context, lambda: admin_pb2.ChangeReplicasResponse(description="will change"), self.error
        )

    def TransferLeader(self, request: Any, context: Any) -> Any:
        return self._answer(
            request, context, lambda: admin_pb2.TransferLeaderResponse(description="leads now"), self.error
        )

    def RaiseFeatureLevel(self, request: Any, context: Any) -> Any:
        return self._answer(
            request, context, lambda: admin_pb2.RaiseFeatureLevelResponse(description="has level 2 now"), self.error
        )

    def RecordRollingRestart(self, request: Any, context: Any) -> Any:
        return self._answer(request, context, lambda: admin_pb2.RecordRollingRestartResponse(job=7), self.error)

    def ChangeSetting(self, request: Any, context: Any) -> Any:
        return self._answer(
            request, context, lambda: admin_pb2.ChangeSettingResponse(description="is on now"), self.error
        )

    def LocateKey(self, request: Any, context: Any) -> Any:
        return self._answer(request, context, lambda: admin_pb2.LocateKeyResponse(slot=2780, shard=1), self.error)

    def ListEvents(self, request: Any, context: Any) -> Any:
        return self._answer(request, context, lambda: admin_pb2.ListEventsResponse(events=self.events), self.error)

    def GetLoad(self, request: Any, context: Any) -> Any:
        return self._answer(request, context, lambda: self.load, self.error)

    def ListNamespaces(self, request: Any, context: Any) -> Any:
        return self._answer(request, context, lambda: self.namespaces, self.error)

    def ChangeNamespace(self, request: Any, context: Any) -> Any:
        return self._answer(request, context, admin_pb2.ChangeNamespaceResponse, self.error)

    def DropNamespace(self, request: Any, context: Any) -> Any:
        return self._answer(request, context, admin_pb2.DropNamespaceResponse, self.error)

    def ChangeNodes(self, request: Any, context: Any) -> Any:
        return self._answer(request, context, admin_pb2.ChangeNodesResponse, self.error)

    def GetJob(self, request: Any, context: Any) -> Any:
        return self._answer(request, context, lambda: admin_pb2.GetJobResponse(job=self.job), self.error)


def troubled_cluster(name: str, shards: int) -> admin_pb2.GetClusterResponse:
    """Returns the description of a cluster with long addresses, a dead node, a job and every kind of finding. `name` is
    the pattern of the nodes' names, such as `n{}`.
    """
    cluster = small_cluster()
    cluster.healthy, cluster.failure_tolerance, cluster.nodes[2].alive = False, 0, False
    cluster.settings.update(dict.fromkeys(SETTINGS, "10m"))
    for number, node in enumerate(cluster.nodes):
        node.name, node.build, node.zone = name.format(number), "interpreted", "europe-west4-a"
        node.client_address = f"raftcache-{number}.raftcache-headless.payments-production.svc.cluster.local:7400"
    dead, first = cluster.nodes[2].name, cluster.shards[1]
    first.keys, first.used_bytes, first.failure_tolerance = 12_345_678, 3 << 29, 0
    first.replicas[2].role = "unknown"
    for number in range(2, shards + 1):
        cluster.shards.append(first)
        cluster.shards[number].shard = number
    first.change = f"move, adding replica 9; waits for a connection between {dead} and the shard's leader {dead}"
    cluster.jobs.add(id=7, state="running", total=shards, what=f"decommission {dead}", note=f"{dead} to respond")
    for severity, advices in (("problem", PROBLEMS), ("notice", NOTICES)):
        for code, advice in advices.items():
            cluster.findings.add(code=code, severity=severity, text=f"{code} on node {dead} ({C})", advice=advice)
    return cluster
