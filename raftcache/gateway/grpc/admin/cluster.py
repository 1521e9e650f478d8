"""The gRPC admin methods for the cluster, its nodes and its shards."""

from raftcache.admin.v1 import admin_pb2
from raftcache.catalog.jobs import ReplicaChangeSpec
from raftcache.catalog.settings import defaults_as_text
from raftcache.errors import InvalidRequest
from raftcache.gateway.gateway import Gateway
from raftcache.gateway.grpc.admin.diagnostics import finding_message
from raftcache.gateway.grpc.admin.jobs import job_id_of, job_message
from raftcache.gateway.grpc.admin.messages import to_message
from raftcache.gateway.grpc.server.parsing import unknown_enum_error
from raftcache.model.ids import NodeId, ShardId
from raftcache.node.admin.auth.caller import AdminCaller
from raftcache.node.admin.bootstrap import FirstAdmin
from raftcache.node.admin.cluster import ClusterAdmin
from raftcache.node.admin.model import ClusterInfo, NodeInfo, ReplicaInfo, ShardInfo
from raftcache.telemetry.events import redact_keys

_ACTIONS = {
    admin_pb2.REPLICA_ACTION_ADD: "add",
    admin_pb2.REPLICA_ACTION_REMOVE: "remove",
    admin_pb2.REPLICA_ACTION_MOVE: "move",
    admin_pb2.REPLICA_ACTION_PROMOTE: "promote",
}


class ClusterService:
    """The gRPC handlers that manage the cluster, its nodes and its shards through `ClusterAdmin`."""

    def __init__(self, admin: ClusterAdmin, gateway: Gateway) -> None:
        self._admin = admin
        self._gateway = gateway

    async def get_cluster(self, _: admin_pb2.GetClusterRequest) -> admin_pb2.GetClusterResponse:
        """Returns the status of the whole cluster: its nodes, shards, leaders, changes in progress and problems."""
        message = cluster_message(await self._admin.cluster())
        message.cluster = self._public_cluster_id(message.cluster)
        return message

    async def init(self, request: admin_pb2.InitRequest) -> admin_pb2.InitResponse:
        """Creates a new cluster from the fresh nodes at the request's addresses, and returns the cluster's id."""
        admin = FirstAdmin(request.admin, request.admin_password) if request.admin or request.admin_password else None
        cluster = await self._admin.init(
            list(request.peer_addresses),
            request.shards,
            replicas=request.replicas,
            for_restore=request.for_restore,
            admin=admin,
        )
        return admin_pb2.InitResponse(cluster=self._public_cluster_id(cluster))

    def _public_cluster_id(self, cluster: int) -> int:
        """Returns the cluster id that clients see. It differs from the stored `cluster` if `node.realm` is set."""
        return int(self._gateway.routes.cluster() or cluster)

    async def join_node(self, request: admin_pb2.JoinNodeRequest, caller: AdminCaller) -> admin_pb2.JoinNodeResponse:
        """Adds the fresh node at the request's address to the cluster, and returns its node id."""
        joined = await self._admin.node_join(request.peer_address, caller.job_origin())
        return to_message(admin_pb2.JoinNodeResponse, joined)

    async def replace_node(
        self, request: admin_pb2.ReplaceNodeRequest, caller: AdminCaller
    ) -> admin_pb2.ReplaceNodeResponse:
        """Starts the jobs that move all replicas of some nodes to a fresh node or host, and remove the old nodes."""
        origin = caller.job_origin(reason=request.reason, key=request.key)
        submitted = await self._admin.node_replace(
            [NodeId(node) for node in request.nodes],
            request.peer_address,
            origin,
            dry_run=request.dry_run,
            force=request.force,
        )
        jobs = [each.job.id for each in submitted if each.job is not None]
        return admin_pb2.ReplaceNodeResponse(
            description="\n".join(each.description for each in submitted), jobs=jobs, labels=submitted[-1].labels
        )

    async def remove_node(self, request: admin_pb2.RemoveNodeRequest) -> admin_pb2.RemoveNodeResponse:
        """Removes a node that holds no replicas from the cluster."""
        description = await self._admin.node_remove(NodeId(request.node), dry_run=request.dry_run)
        return admin_pb2.RemoveNodeResponse(description=description)

    async def change_replicas(
        self, request: admin_pb2.ChangeReplicasRequest, caller: AdminCaller
    ) -> admin_pb2.ChangeReplicasResponse:
        """Starts a job that adds, removes, moves or promotes one replica of a shard.

        Raises: `InvalidRequest` for an unknown action, a move without `target_node`, or another action with it.
        """
        action = _ACTIONS.get(request.action)
        if action is None:
            raise unknown_enum_error("action", request.action)
        target = NodeId(request.target_node) if request.HasField("target_node") else None
        if (target is not None) != (action == "move"):
            raise InvalidRequest(
                "target_node is required for a move, and not allowed for other actions",
                metadata={"field": "target_node"},
            )
        spec = ReplicaChangeSpec(ShardId(request.shard), action, NodeId(request.node), target)
        origin = caller.job_origin(reason=request.reason, key=request.key)
        submitted = await self._admin.change_replicas(spec, origin, dry_run=request.dry_run)
        return admin_pb2.ChangeReplicasResponse(description=submitted.description, job=job_id_of(submitted))

    async def transfer_leader(self, request: admin_pb2.TransferLeaderRequest) -> admin_pb2.TransferLeaderResponse:
        """Transfers the leadership of a shard to `target_node` or, if that is unset, to any other voter."""
        target = NodeId(request.target_node) if request.HasField("target_node") else None
        description = await self._admin.transfer_leader(ShardId(request.shard), target)
        return admin_pb2.TransferLeaderResponse(description=description)

    async def raise_feature_level(
        self, request: admin_pb2.RaiseFeatureLevelRequest
    ) -> admin_pb2.RaiseFeatureLevelResponse:
        """Finishes an upgrade. It is refused while a node is down or runs an older release."""
        description = await self._admin.raise_feature_level(dry_run=request.dry_run)
        return admin_pb2.RaiseFeatureLevelResponse(description=description)

    async def change_setting(
        self, request: admin_pb2.ChangeSettingRequest, caller: AdminCaller
    ) -> admin_pb2.ChangeSettingResponse:
        """Changes one cluster-wide setting while the cluster runs, and returns a description of the change."""
        changed = await self._admin.change_setting(request.name, request.value, caller.job_origin())
        return admin_pb2.ChangeSettingResponse(description=changed.description, job=job_id_of(changed))

    async def locate_key(self, request: admin_pb2.LocateKeyRequest) -> admin_pb2.LocateKeyResponse:
        """Returns the slot and the shard of a key. Raises: `InvalidRequest` if it is empty; `NamespaceNotFound`."""
        if not request.key:
            raise InvalidRequest("the key is empty; keys have at least one byte", metadata={"field": "key"})
        slot, shard = self._admin.locate(request.key, request.namespace)
        return admin_pb2.LocateKeyResponse(slot=slot, shard=shard)


def cluster_message(info: ClusterInfo) -> admin_pb2.GetClusterResponse:
    """Converts the status of the cluster into its protobuf message."""
    return to_message(
        admin_pb2.GetClusterResponse,
        info,
        omit=("job_progress",),
        nodes=map(_node_message, info.nodes),
        shards=map(_shard_message, info.shards),
        jobs=[job_message(job, info.job_progress.get(job.id)) for job in info.jobs],
        snapshots=[to_message(admin_pb2.Snapshot, each) for each in info.snapshots],
        restores=[to_message(admin_pb2.NamespaceRestore, each) for each in info.restores],
        findings=map(finding_message, info.findings),
        default_settings=defaults_as_text(info.settings),
    )


def _node_message(node: NodeInfo) -> admin_pb2.Node:
    """Converts the status of a node to protobuf. The labels `zone`, `rack` and `host` become separate fields."""
    labels = {name: node.labels.get(name) for name in ("zone", "rack", "host")}
    return to_message(admin_pb2.Node, node, omit=("labels", "election_timeout_ms", "free_bytes"), **labels)


def _shard_message(shard: ShardInfo) -> admin_pb2.Shard:
    """Converts the status of a shard. Its size stays unset if no replica reported it."""
    return to_message(
        admin_pb2.Shard,
        shard,
        ranges=[admin_pb2.SlotRange(lo=lo, hi=hi) for lo, hi in shard.ranges],
        replicas=map(_replica_message, shard.replicas),
        change=redact_keys(shard.change),
        keys=shard.keys if shard.keys >= 0 else None,
        used_bytes=shard.used_bytes if shard.keys >= 0 else None,
        state_bytes=shard.state_bytes if shard.keys >= 0 else None,
    )


def _replica_message(replica: ReplicaInfo) -> admin_pb2.Replica:
    """Converts the status of a replica. An unknown lag stays unset."""
    lag = replica.lag_entries if replica.lag_entries >= 0 else None
    internal = ("votes", "replicates", "catching_up", "unreachable")
    return to_message(admin_pb2.Replica, replica, omit=internal, lag_entries=lag)
