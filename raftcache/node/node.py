"""A node's life cycle: it starts without a cluster, becomes a member by `init` or `join`, and runs an `Engine` from
then on.

    empty data directory ──serve──► no cluster ──init / join──► engine ──SIGTERM──► closed
                                                                  ▲
    data directory with a cluster id ──serve──────────────────────┘

Rules of this file:
- the cluster id in the data directory makes a node a member. It is written after the first replicas are durable, so a
  node that crashed during `init` starts again from nothing;
- a node without a cluster serves only the RPCs that identify it and make it a member;
- each first member stores the plan of its cluster, which is the initial cluster metadata. So any of them can finish an
  interrupted `init` with exactly the same plan;
- a request that fails gets an error response. Nothing that another node sends can crash this one.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterator, Sequence
from typing import Final, Protocol

from raftcache.catalog.metadata import ClusterMetadata, NodeMetadata
from raftcache.catalog.node_identity import NodeIdentity
from raftcache.errors import (
    Corruption,
    InitInProgress,
    InvalidRequest,
    NotInCluster,
    PreconditionFailed,
    RaftCacheError,
    StorageFull,
    Unavailable,
    UnsupportedVersion,
)
from raftcache.formats.feature_level import NEWEST
from raftcache.model.ids import ClusterId, NodeId, ReplicaId
from raftcache.node.engine import Engine
from raftcache.node.status import NODE_STATUS, NodeStatus, ProcessFindings, node_status
from raftcache.shard.env import Env
from raftcache.shard.raft_groups.bootstrap import create_first_replicas
from raftcache.shard.raft_groups.space_guard import usable_bytes
from raftcache.shard.reconcile.replicated_document import unpack_document
from raftcache.shard.request import Reply, ReplySink, Request
from raftcache.shard.rpc.bootstrap import FETCH_INIT_PLAN, IDENTIFY_NODE, INIT_NODE, JOIN_CLUSTER
from raftcache.shard.rpc.declaration import Rpc
from raftcache.shard.rpc.endpoint import OnResponse
from raftcache.shard.rpc.messages import TRANSFER_LEADER, TransferLeaderRequest
from raftcache.storage.boot_ids import BootHistory
from raftcache.storage.fs.small_files import SmallFiles
from raftcache.storage.wal.wal import Wal

REQUIRE_FEATURE_LEVEL: Final = Rpc(10, int, None, timeout_ms=1500)
"""The RPC that durably bars releases below the given feature level from the receiver's data directory."""


class NodeFiles(Protocol):
    """The files in a node's data directory, as `Node` uses them."""

    @property
    def cluster(self) -> ClusterId | None:
        """The id of the cluster that this node belongs to, or None before `init` or `join`."""
        ...

    @property
    def boot_ids(self) -> BootHistory:
        """The boot ids that this data directory has had."""

    @property
    def files(self) -> SmallFiles:
        """The small files in which background tasks keep their state across restarts."""

    def load_metadata(self) -> ClusterMetadata | None:
        """Returns the saved cluster metadata, or None if there is none. Raises: `Corruption`."""

    def save_metadata(self, metadata: ClusterMetadata) -> bool:
        """Saves the metadata for the next start. Returns False if the disk is full; the caller may retry later."""
        ...

    def load_plan(self) -> ClusterMetadata | None:
        """Returns the initial cluster metadata that was saved during `raftcache init`, or None if there is none."""

    def save_plan(self, plan: ClusterMetadata) -> bool:
        """Durably saves the initial cluster metadata during `raftcache init`. Returns False if the disk is full."""

    def join_cluster(self, cluster: ClusterId) -> None:
        """Durably records that this node is a member of `cluster`."""
        ...

    def require_level(self, level: int) -> None:
        """Durably bars releases below this feature level from the data directory. Raises: `StorageFull`."""
        ...

    def open_wal(self, cluster: ClusterId, *, fresh: bool) -> Wal:
        """Opens the write-ahead log. With `fresh`, it first deletes whatever an interrupted `init` left behind."""
        ...


class Node:
    """Becomes a member of a cluster, and owns the `Engine` from then on. All its methods run on the event loop."""

    def __init__(
        self,
        env: Env,
        files: NodeFiles,
        *,
        entry: NodeMetadata,
        version: str,
        build: str,
        findings: Callable[[], ProcessFindings] = ProcessFindings,
        siblings: dict[str, str] | None = None,
        auth_required: bool = False,
    ) -> None:
        """Registers the node's RPCs. Its replicas do not run before `open`.

        `entry` is this node as the cluster metadata should list it. `siblings` are the peer addresses of the other
        nodes on this host, by name. With `auth_required` the node enters no cluster whose access control is off.
        """
        self.node = entry.node
        self.cluster = files.cluster
        self.env = env
        self.network = env.network
        self.clock = env.clock
        self.engine: Engine | None = None
        """The engine that runs this node's replicas, or None while the node belongs to no cluster."""
        self.initializing_cluster: ClusterId | None = None
        """The cluster that this node is creating for an `init`, or None. Meanwhile it joins no other one."""
        self._init_running = False
        self.address_changed = False
        """Whether this process started with another peer address than the cluster metadata lists for the node."""
        self.metadata_subscribers: list[Callable[[], None]] = []
        """The functions that are called when the engine has started, and at each newer version of the metadata."""
        self.entry = entry
        self.siblings = siblings or {}
        self.auth_required = auth_required
        self._version = version
        self._build = build
        self._started_ms = self.clock.wall_ms()
        self._files = files
        self._findings = findings
        env.rpc.serve(TRANSFER_LEADER, self._transfer)
        env.rpc.serve(NODE_STATUS, lambda _: self.status())
        env.rpc.serve(REQUIRE_FEATURE_LEVEL, self._require_level)
        env.rpc.serve(IDENTIFY_NODE, lambda _: self.identity())
        env.rpc.serve(FETCH_INIT_PLAN, lambda _: self._encoded_plan())
        env.rpc.serve_deferred(INIT_NODE, self._on_init)
        env.rpc.serve(JOIN_CLUSTER, self._on_join)

    # --- Life cycle ---------------------------------------------------------------------------------------------------

    def open(self) -> None:
        """Opens the write-ahead log and starts all replicas of this node, if it belongs to a cluster.

        Raises: `RaftCacheError` if the data directory cannot be used; the message says what to do.
        """
        if self.cluster is None:
            return
        try:
            metadata = self._files.load_metadata()
            lost = "it is not there" if metadata is None else ""
        except Corruption as damage:
            metadata, lost = None, damage.message
        if metadata is None:
            # It is only a copy. A catalog replica on this or another node has the metadata, and the log lists the local
            # replicas.
            self.env.observer.event("metadata_lost", reason=lost)
            metadata = ClusterMetadata(self.cluster, 0)
        for _ in self._start(metadata, self._files.open_wal(self.cluster, fresh=False)):
            continue

    def _start(self, metadata: ClusterMetadata, wal: Wal) -> Iterator[None]:
        """Builds and starts the engine. It yields after opening each replica, so that the event loop can run."""
        listed = metadata.nodes.get(self.node)
        self.address_changed = listed is not None and listed.peer_address != self.entry.peer_address
        self.network.enable_membership(
            self._files.boot_ids,
            wal.durable,
            lambda: metadata.feature_level if self.engine is None else self.engine.feature_level,
        )
        engine = Engine(
            self.env,
            wal,
            entry=self.entry,
            metadata=metadata,
            save_metadata=self._files.save_metadata,
            files=self._files.files,
        )
        yield from engine.start()
        self.engine = engine
        engine.topology.metadata_cache.subscribers.append(self._on_metadata)
        self._on_metadata()

    def _on_metadata(self) -> None:
        """Calls the `metadata_subscribers`, including those that were added after the engine's start."""
        for subscriber in self.metadata_subscribers:
            subscriber()

    def tick(self) -> None:
        """Ticks the engine. The engine handles the errors of single replicas; any other exception ends the process."""
        if self.engine is None:
            return
        try:
            self.engine.tick()
        except Exception as error:  # noqa: BLE001 - the supervisor of the process, as in `server.loop`
            self.env.fatal(f"{type(error).__name__}: {error}")

    def is_removed(self) -> bool:
        """Returns whether this node has belonged to a cluster, and knows that it was removed from it."""
        return self.engine is not None and self.engine.registry.removed

    def not_member_reason(self) -> str:
        """Returns why this node is not a member of a cluster and what to do, or "" if it is one."""
        if self.engine is None:
            return (
                "this node does not belong to a cluster yet: run `raftcache init` on one of the initial nodes, or "
                "`raftcache node join` or `raftcache node replace` against a running cluster"
            )
        if self.engine.registry.removed:
            return (
                f"this node was removed from cluster {self.cluster}: stop it, or add it again with `raftcache node join` "
                "against one of the cluster's nodes"
            )
        return ""

    def require_engine(self) -> Engine:
        """Returns the engine. Raises: `Unavailable` if the node belongs to no cluster, or was removed from it."""
        if self.engine is None:
            raise NotInCluster(self.not_member_reason())
        if self.engine.registry.removed:
            raise Unavailable(self.not_member_reason())
        return self.engine

    def submit(self, requests: Sequence[Request], sink: ReplySink) -> None:
        """Routes requests to their shards. Each gets exactly one reply, which is `Unavailable` outside a cluster."""
        try:
            engine = self.require_engine()
        except Unavailable as error:
            sink.deliver([Reply(request.token, error) for request in requests])
            return
        engine.submit(requests, sink)

    def load_plan(self) -> ClusterMetadata | None:
        """Returns the initial cluster metadata that `init` has saved, or None if it is absent or unreadable."""
        try:
            return self._files.load_plan()
        except (Corruption, UnsupportedVersion):
            # All first members have a copy.
            return None

    def save_plan(self, plan: ClusterMetadata) -> None:
        """Durably saves the initial metadata of a cluster that is being created. Raises: `StorageFull`."""
        if not self._files.save_plan(plan):
            raise StorageFull("there is no disk space for the metadata of the new cluster; free some and try again")

    # --- RPCs from other nodes ----------------------------------------------------------------------------------------

    def status(self) -> NodeStatus:
        """Returns this node's report for `raftcache status`. Raises: `Unavailable` outside a cluster."""
        return node_status(
            self.env,
            self.require_engine(),
            version=self._version,
            build=self._build,
            started_ms=self._started_ms,
            findings=self._findings(),
            siblings=self.siblings,
        )

    def _transfer(self, request: TransferLeaderRequest) -> ReplicaId:
        """Begins a leader transfer for an operator, and returns the replica that is to take over."""
        return self.require_engine().core.leader_transfers.on_transfer_request(request)

    def _require_level(self, level: int) -> None:
        """Serves `REQUIRE_FEATURE_LEVEL`. Raises: `UnsupportedVersion` if this release is too old for `level`."""
        if level > NEWEST:
            # This node was restarted with this release after it was asked which one it runs.
            raise UnsupportedVersion(f"its release supports feature levels up to {NEWEST}, not {level}: upgrade it")
        self._files.require_level(level)

    def identity(self) -> NodeIdentity:
        return NodeIdentity(
            self.entry.peer_address,
            self.entry,
            self.cluster,
            NEWEST,
            self.env.realm,
            siblings=tuple(self.siblings.values()),
            free_bytes=usable_bytes(self.env),
            auth_required=self.auth_required,
        )

    def _encoded_plan(self) -> bytes:
        """Returns the encoded initial metadata of this node's cluster, or b"" if the node took no part in `init`."""
        plan = self.load_plan() if self.cluster is not None else None
        return plan.encode() if plan is not None and plan.cluster == self.cluster else b""

    # --- Becoming a member --------------------------------------------------------------------------------------------

    def _on_init(self, from_node: NodeId, payload: bytes, respond: OnResponse[None]) -> None:
        """Makes this node a member of the new cluster whose initial metadata is in `payload`, and then responds."""
        del from_node
        try:
            plan = ClusterMetadata.decode(payload, 1)
        except ValueError as error:
            raise InvalidRequest(f"the initial cluster metadata cannot be read: {error}") from error
        self.finish_init(self.init_steps(plan), respond)

    def finish_init(self, steps: Iterator[None], respond: OnResponse[None]) -> None:
        """Runs the remaining `init_steps`, and then calls `respond` with None or the error. It takes one step per
        event-loop iteration, because they take seconds in all, and peers must be served meanwhile.
        """

        def step() -> None:
            try:
                next(steps)
            except StopIteration:
                respond(None)
            except RaftCacheError as error:
                respond(error)
            else:
                self.env.scheduler.call_soon(step)

        step()

    def init_steps(self, plan: ClusterMetadata) -> Generator[None, None, None]:
        """Makes this node a founding member of the new cluster whose initial metadata is `plan`, step by step.

        The first steps create one replica each, and the next step makes the node a member. Before that step, the caller
        may abort by throwing an exception into the generator.

        Raises: `PreconditionFailed` if the node belongs to another cluster; `InvalidRequest` if it is not in the plan;
        `Unavailable` if another `init` is in progress.
        """
        if self.cluster is not None:
            if self.cluster == plan.cluster:
                return
            raise PreconditionFailed(f"node {self.node} already belongs to cluster {self.cluster}")
        if self.node not in plan.nodes:
            raise InvalidRequest(f"node {self.node} is not in the plan of cluster {plan.cluster}")
        if self._init_running or self.initializing_cluster not in (None, plan.cluster):
            refusal = InitInProgress if self._init_running else Unavailable
            raise refusal(f"an init of node {self.node} is in progress; try again when it is done")
        self._init_running = True
        try:
            known = self.load_plan()
            if known is None or known.cluster != plan.cluster:
                self.save_plan(plan)
            wal = self._files.open_wal(plan.cluster, fresh=True)
            try:
                yield from create_first_replicas(plan, self.node, wal, self.env)
                yield from self._enter_cluster(plan, wal)
            except Exception:
                if self.engine is None:
                    wal.close()
                raise
        finally:
            self._init_running = False

    def _on_join(self, payload: bytes) -> None:
        """Joins the existing cluster whose metadata is in `payload`. The node starts without replicas. If it is already
        a member, it only adopts the metadata.

        Raises: `PreconditionFailed` if the node belongs to another cluster; `InvalidRequest` if the metadata does not
        list it; `Unavailable` during an `init`.
        """
        metadata = ClusterMetadata.decode(*unpack_document(payload))
        if self.cluster is not None:
            if self.cluster == metadata.cluster and self.engine is not None:
                # It may have been out of the cluster while the level was raised.
                self._files.require_level(metadata.feature_level)
                self.engine.topology.metadata_cache.adopt(metadata)
                return
            raise PreconditionFailed(f"node {self.node} already belongs to cluster {self.cluster}")
        if self.node not in metadata.nodes:
            raise InvalidRequest(f"node {self.node} is not in the metadata of cluster {metadata.cluster}")
        if self._init_running or self.initializing_cluster is not None:
            raise Unavailable(f"an init of node {self.node} is in progress; try again when it is done")
        wal = self._files.open_wal(metadata.cluster, fresh=True)
        try:
            for _ in self._enter_cluster(metadata, wal):
                continue
        except Exception:
            if self.engine is None:
                wal.close()
            raise

    def _enter_cluster(self, metadata: ClusterMetadata, wal: Wal) -> Iterator[None]:
        """Durably makes this node a member of the cluster, and opens its replicas, yielding after each.

        Raises: `StorageFull`, in which case the node has not become a member.
        """
        if not self._files.save_metadata(metadata):
            raise StorageFull("there is no disk space for the cluster metadata; free some and try again")
        self._files.require_level(metadata.feature_level)
        self._files.join_cluster(metadata.cluster)
        self.cluster = metadata.cluster
        self.network.set_cluster(metadata.cluster)
        self.env.observer.event("joined_cluster", cluster=metadata.cluster, epoch=metadata.epoch)
        yield from self._start(metadata, wal)
