"""The gRPC service `raftcache.admin.v1.AdminService`: its table of methods, and the methods for the cluster, its nodes
and its shards.

Rules of this file:
- it decides nothing: every method converts its request, calls `ClusterAdmin`, and converts the result;
- a `RaftCacheError` becomes a gRPC status, as in the other services.
"""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Generic, TypeVar

from google.protobuf.message import Message

from raftcache.admin.v1 import admin_pb2
from raftcache.catalog.jobs import JobOrigin, ReplicaChangeSpec
from raftcache.errors import InvalidRequest, RaftCacheError
from raftcache.gateway.gateway import Gateway
from raftcache.gateway.grpc.admin.backup import BackupService
from raftcache.gateway.grpc.admin.diagnostics import DiagnosticsService, finding_message
from raftcache.gateway.grpc.admin.jobs import JobService, job_id_of, job_message
from raftcache.gateway.grpc.admin.namespaces import NamespaceService
from raftcache.gateway.grpc.server.handlers import AwaitedMethod, ErrorStatus, GrpcCall
from raftcache.gateway.grpc.server.parsing import parse
from raftcache.gateway.grpc.server.status import error_status_of
from raftcache.ids import NodeId, ShardId
from raftcache.node.admin.model import Administration, ClusterInfo, ShardInfo

SERVICE = "raftcache.admin.v1.AdminService"

CALLS_AT_ONCE_MAX = 8
"""The maximum number of concurrent calls of one admin method. All may continue in the same event loop iteration, and
each takes milliseconds."""
REQUEST_BYTES_MAX = 64 << 10
"""The maximum size of every admin request except `RestoreKeys`. Requests hold names, addresses and reasons, some of
which are stored in the cluster metadata."""

_ACTIONS = {
    admin_pb2.REPLICA_ACTION_ADD: "add",
    admin_pb2.REPLICA_ACTION_REMOVE: "remove",
    admin_pb2.REPLICA_ACTION_MOVE: "move",
    admin_pb2.REPLICA_ACTION_PROMOTE: "promote",
}

AnyRequest = TypeVar("AnyRequest", bound=Message)


class _AdminMethod(Generic[AnyRequest]):
    """An `AwaitedMethod` that parses an admin request, runs its handler and serializes the response.

    Calls beyond `CALLS_AT_ONCE_MAX` wait in the order of their arrival.
    """

    def __init__(
        self,
        gateway: Gateway,
        from_string: Callable[[bytes], AnyRequest],
        run: Callable[[AnyRequest], Awaitable[Message]],
    ) -> None:
        self._gateway = gateway
        self._from_string = from_string
        self._run = run
        self._call_slots = asyncio.Semaphore(CALLS_AT_ONCE_MAX)

    async def __call__(self, call: GrpcCall) -> bytes | ErrorStatus:
        try:
            self._gateway.check_cluster(call.peer.cluster)
            self._gateway.authorizer.authorize(call.peer, call.method, ())
            if len(call.message) > REQUEST_BYTES_MAX and not call.method.endswith("/RestoreKeys"):
                raise InvalidRequest(
                    f"the request has {len(call.message)} bytes; at most {REQUEST_BYTES_MAX} are allowed"
                )
            return await self._respond(call.message)
        except RaftCacheError as error:
            return error_status_of(error)

    async def _respond(self, message: bytes) -> bytes:
        """Waits for a free call slot and for time in the event loop's budget, runs the handler, and returns the
        serialized response.
        """
        await self._call_slots.acquire()
        try:
            # Yield once. Otherwise a call that never waits would pass its slot on within the same event-loop iteration.
            await asyncio.sleep(0)
            while self._gateway.budget.spent():  # noqa: ASYNC110 - the budget is whole again in the next turn
                await asyncio.sleep(0)
            response = await self._run(parse(self._from_string, message))
            return response.SerializeToString()
        finally:
            self._call_slots.release()


class AdminService:
    """Implements the gRPC admin service by converting protobuf messages to and from the calls of `ClusterAdmin`."""

    def __init__(self, administration: Administration, gateway: Gateway) -> None:
        self._admin = administration
        self._gateway = gateway

    def methods(self) -> dict[str, AwaitedMethod]:
        """Returns the handler of every admin method, by its full gRPC path."""
        diagnosis = DiagnosticsService(self._admin)
        gateway, namespaces = self._gateway, NamespaceService(self._admin)
        backups, jobs = BackupService(self._admin), JobService(self._admin)
        return {
            f"/{SERVICE}/GetCluster": _AdminMethod(gateway, admin_pb2.GetClusterRequest.FromString, self._get_cluster),
            f"/{SERVICE}/ListEvents": _AdminMethod(gateway, admin_pb2.ListEventsRequest.FromString, diagnosis.events),
            f"/{SERVICE}/ExamineNode": _AdminMethod(
                gateway, admin_pb2.ExamineNodeRequest.FromString, diagnosis.examine
            ),
            f"/{SERVICE}/Init": _AdminMethod(gateway, admin_pb2.InitRequest.FromString, self._init),
            f"/{SERVICE}/JoinNode": _AdminMethod(gateway, admin_pb2.JoinNodeRequest.FromString, self._join_node),
            f"/{SERVICE}/ReplaceNode": _AdminMethod(
                gateway, admin_pb2.ReplaceNodeRequest.FromString, self._replace_node
            ),
            f"/{SERVICE}/RemoveNode": _AdminMethod(gateway, admin_pb2.RemoveNodeRequest.FromString, self._remove_node),
            f"/{SERVICE}/ChangeReplicas": _AdminMethod(
                gateway, admin_pb2.ChangeReplicasRequest.FromString, self._change_replicas
            ),
            f"/{SERVICE}/ChangeNodes": _AdminMethod(
                gateway, admin_pb2.ChangeNodesRequest.FromString, jobs.change_nodes
            ),
            f"/{SERVICE}/ListJobs": _AdminMethod(gateway, admin_pb2.ListJobsRequest.FromString, jobs.list_jobs),
            f"/{SERVICE}/GetJob": _AdminMethod(gateway, admin_pb2.GetJobRequest.FromString, jobs.get),
            f"/{SERVICE}/RecordRollingRestart": _AdminMethod(
                gateway, admin_pb2.RecordRollingRestartRequest.FromString, jobs.record_rolling_restart
            ),
            f"/{SERVICE}/CancelJob": _AdminMethod(gateway, admin_pb2.CancelJobRequest.FromString, jobs.cancel),
            f"/{SERVICE}/TransferLeader": _AdminMethod(
                gateway, admin_pb2.TransferLeaderRequest.FromString, self._transfer_leader
            ),
            f"/{SERVICE}/RaiseFeatureLevel": _AdminMethod(
                gateway, admin_pb2.RaiseFeatureLevelRequest.FromString, self._raise_feature_level
            ),
            f"/{SERVICE}/ChangeSetting": _AdminMethod(
                gateway, admin_pb2.ChangeSettingRequest.FromString, self._change_setting
            ),
            f"/{SERVICE}/LocateKey": _AdminMethod(gateway, admin_pb2.LocateKeyRequest.FromString, self._locate_key),
            f"/{SERVICE}/CreateNamespace": _AdminMethod(
                gateway, admin_pb2.CreateNamespaceRequest.FromString, namespaces.create
            ),
            f"/{SERVICE}/ChangeNamespace": _AdminMethod(
                gateway, admin_pb2.ChangeNamespaceRequest.FromString, namespaces.change
            ),
            f"/{SERVICE}/DropNamespace": _AdminMethod(
                gateway, admin_pb2.DropNamespaceRequest.FromString, namespaces.drop
            ),
            f"/{SERVICE}/ListNamespaces": _AdminMethod(
                gateway, admin_pb2.ListNamespacesRequest.FromString, namespaces.describe
            ),
            f"/{SERVICE}/CopyShard": _AdminMethod(gateway, admin_pb2.CopyShardRequest.FromString, backups.copy),
            f"/{SERVICE}/ReadCopy": _AdminMethod(gateway, admin_pb2.ReadCopyRequest.FromString, backups.read),
            f"/{SERVICE}/ReleaseCopy": _AdminMethod(gateway, admin_pb2.ReleaseCopyRequest.FromString, backups.release),
            f"/{SERVICE}/BeginRestore": _AdminMethod(
                gateway, admin_pb2.BeginRestoreRequest.FromString, backups.begin_restore
            ),
            f"/{SERVICE}/RestoreKeys": _AdminMethod(gateway, admin_pb2.RestoreKeysRequest.FromString, backups.restore),
            f"/{SERVICE}/FinishRestore": _AdminMethod(
                gateway, admin_pb2.FinishRestoreRequest.FromString, backups.finish_restore
            ),
        }

    async def _get_cluster(self, _: admin_pb2.GetClusterRequest) -> admin_pb2.GetClusterResponse:
        message = cluster_message(await self._admin.cluster())
        message.cluster = self._public_cluster_id(message.cluster)
        return message

    async def _init(self, request: admin_pb2.InitRequest) -> admin_pb2.InitResponse:
        cluster = await self._admin.init(list(request.peer_addresses), request.shards, for_restore=request.for_restore)
        return admin_pb2.InitResponse(cluster=self._public_cluster_id(cluster))

    def _public_cluster_id(self, cluster: int) -> int:
        """Returns the cluster id that clients see. It differs from the stored id `cluster` if the nodes are configured
        with a realm.
        """
        return int(self._gateway.routes.cluster() or cluster)

    async def _join_node(self, request: admin_pb2.JoinNodeRequest) -> admin_pb2.JoinNodeResponse:
        joined = await self._admin.node_join(request.peer_address)
        return admin_pb2.JoinNodeResponse(node=joined.node, description=joined.description)

    async def _replace_node(self, request: admin_pb2.ReplaceNodeRequest) -> admin_pb2.ReplaceNodeResponse:
        origin = JobOrigin(reason=request.reason, key=request.key)
        submitted = await self._admin.node_replace(
            [NodeId(node) for node in request.nodes],
            request.peer_address,
            origin,
            dry_run=request.dry_run,
            force=request.force,
        )
        jobs = [each.job.id for each in submitted if each.job is not None]
        return admin_pb2.ReplaceNodeResponse(description="\n".join(each.description for each in submitted), jobs=jobs)

    async def _remove_node(self, request: admin_pb2.RemoveNodeRequest) -> admin_pb2.RemoveNodeResponse:
        description = await self._admin.node_remove(NodeId(request.node), dry_run=request.dry_run)
        return admin_pb2.RemoveNodeResponse(description=description)

    async def _change_replicas(self, request: admin_pb2.ChangeReplicasRequest) -> admin_pb2.ChangeReplicasResponse:
        action = _ACTIONS.get(request.action)
        if action is None:
            raise InvalidRequest(
                f"the action {request.action} is not known to this release", metadata={"field": "action"}
            )
        target = NodeId(request.target_node) if request.HasField("target_node") else None
        if (target is not None) != (action == "move"):
            raise InvalidRequest(
                "a move needs a target_node, and nothing else has one", metadata={"field": "target_node"}
            )
        spec = ReplicaChangeSpec(ShardId(request.shard), action, NodeId(request.node), target)
        origin = JobOrigin(reason=request.reason, key=request.key)
        submitted = await self._admin.change_replicas(spec, origin, dry_run=request.dry_run)
        return admin_pb2.ChangeReplicasResponse(description=submitted.description, job=job_id_of(submitted))

    async def _transfer_leader(self, request: admin_pb2.TransferLeaderRequest) -> admin_pb2.TransferLeaderResponse:
        target = NodeId(request.target_node) if request.HasField("target_node") else None
        description = await self._admin.transfer_leader(ShardId(request.shard), target)
        return admin_pb2.TransferLeaderResponse(description=description)

    async def _raise_feature_level(
        self, request: admin_pb2.RaiseFeatureLevelRequest
    ) -> admin_pb2.RaiseFeatureLevelResponse:
        description = await self._admin.raise_feature_level(dry_run=request.dry_run)
        return admin_pb2.RaiseFeatureLevelResponse(description=description)

    async def _change_setting(self, request: admin_pb2.ChangeSettingRequest) -> admin_pb2.ChangeSettingResponse:
        description = await self._admin.change_setting(request.name, request.value)
        return admin_pb2.ChangeSettingResponse(description=description)

    async def _locate_key(self, request: admin_pb2.LocateKeyRequest) -> admin_pb2.LocateKeyResponse:
        if not request.key:
            raise InvalidRequest("the key is empty; keys have at least one byte", metadata={"field": "key"})
        slot, shard = self._admin.locate(request.key)
        return admin_pb2.LocateKeyResponse(slot=slot, shard=shard)


def cluster_message(info: ClusterInfo) -> admin_pb2.GetClusterResponse:
    """Converts the status of the cluster into its protobuf message."""
    response = admin_pb2.GetClusterResponse(
        cluster=info.cluster,
        epoch=info.epoch,
        jobs=[job_message(job) for job in info.jobs],
        failure_tolerance=info.failure_tolerance,
        healthy=info.healthy,
        problems=info.problems,
        notices=info.notices,
        findings=[finding_message(finding) for finding in info.findings],
        feature_level=info.feature_level,
        settings=info.settings,
    )
    for node in info.nodes:
        response.nodes.add(
            node=node.node,
            name=node.name,
            peer_address=node.peer_address,
            client_address=node.client_address,
            admin_address=node.admin_address,
            zone=node.labels.get("zone", ""),
            rack=node.labels.get("rack", ""),
            host=node.labels.get("host", ""),
            state=node.state,
            alive=node.alive,
            version=node.version,
            build=node.build,
            started_ms=node.started_ms,
            replicas=node.replicas,
            leaders=node.leaders,
            catalog_voter=node.catalog_voter,
            feature_level=node.feature_level,
        )
    for shard in info.shards:
        _fill_shard(response.shards.add(), shard)
    return response


def _fill_shard(message: admin_pb2.Shard, shard: ShardInfo) -> None:
    message.shard = shard.shard
    for lo, hi in shard.ranges:
        message.ranges.add(lo=lo, hi=hi)
    message.leader = shard.leader
    message.leader_node = shard.leader_node
    message.term = shard.term
    message.commit_index = shard.commit_index
    message.applied_index = shard.applied_index
    message.failure_tolerance = shard.failure_tolerance
    message.change = shard.change
    if shard.keys >= 0:
        message.keys = shard.keys
    for replica in shard.replicas:
        entry = message.replicas.add(
            replica=replica.replica,
            node=replica.node,
            membership=replica.membership,
            role=replica.role,
            match_index=replica.match_index,
        )
        if replica.lag_entries >= 0:
            entry.lag_entries = replica.lag_entries
