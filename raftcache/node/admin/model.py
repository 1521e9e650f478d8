"""What the administrative services ask of a node, and the plain data that they get back.

`request.py` has the same for the operations on keys.
"""

from dataclasses import dataclass, field
from typing import Any, Protocol

from raftcache.catalog.jobs import OPERATOR, Job, JobOrigin, JobSpec, ReplicaChangeSpec, RollingRestartSpec
from raftcache.catalog.namespaces import NamespaceChange
from raftcache.catalog.restore import RestoreSpec
from raftcache.ids import ClusterId, Index, NodeId, ReplicaId, ShardId, Slot, Term
from raftcache.node.admin.findings import Finding
from raftcache.statemachine.operations.internal.restore import SavedKey
from raftcache.statemachine.tables.namespaces import Namespace
from raftcache.telemetry.events import EventFilter, JournalEvent


@dataclass(slots=True)
class ReplicaInfo:
    """One replica of a shard, as its leader (or, without one, the answering node) knows it."""

    replica: ReplicaId
    node: NodeId
    membership: str
    """`voter`, `learner`, `join` (allocated, not yet a learner) or `leaving`."""
    role: str = "unknown"
    """`leader`, `follower`, `candidate`, `pre-candidate`, or `unknown` (no answer)."""
    match_index: Index = Index(0)
    lag_entries: int = -1
    """Entries behind the leader's last one; -1 = unknown."""
    votes: bool = False
    """Whether its vote counts now, be it on its way out."""


@dataclass(slots=True)
class ShardInfo:
    """One shard. `failure_tolerance` is how many more of its voters may fail before it stops."""

    shard: ShardId
    ranges: list[tuple[int, int]]
    leader: ReplicaId
    leader_node: NodeId
    term: Term
    commit_index: Index
    applied_index: Index
    failure_tolerance: int
    replicas: list[ReplicaInfo] = field(default_factory=list)
    change: str = ""
    """The membership change in progress and what it waits for, in words; empty = none."""
    keys: int = -1
    state_bytes: int = 0
    """The size in bytes of the shard's live state. It is also 0 if no replica answers."""


@dataclass(slots=True)
class NodeInfo:
    """One node. Addresses are the advertised ones."""

    node: NodeId
    name: str
    peer_address: str
    client_address: str
    admin_address: str
    alive: bool
    version: str = ""
    build: str = ""
    """`compiled` or `interpreted`; empty = unknown."""
    replicas: int = 0
    leaders: int = 0
    catalog_voter: bool = False
    feature_level: int = 0
    """The newest that its release knows; 0 = no answer."""
    election_timeout_ms: int = 0
    """By its settings; 0 = unknown."""
    labels: dict[str, str] = field(default_factory=dict)
    state: str = "active"
    started_ms: int = 0
    """When its process started, by its own clock; 0: unknown."""
    free_bytes: int = -1
    """The bytes that the node can store before it refuses writes, or -1 if that is unknown."""


@dataclass(slots=True)
class ClusterInfo:
    """The whole cluster. `failure_tolerance` is the smallest of its shards'."""

    cluster: ClusterId
    epoch: int
    nodes: list[NodeInfo] = field(default_factory=list)
    shards: list[ShardInfo] = field(default_factory=list)
    failure_tolerance: int = 0
    healthy: bool = False
    problems: list[str] = field(default_factory=list)
    notices: list[str] = field(default_factory=list)
    """What will become a problem if nobody acts, such as a certificate that expires. The cluster is healthy all the same."""
    feature_level: int = 0
    """What all nodes understand, and what may therefore be used."""
    settings: dict[str, str] = field(default_factory=dict)
    """The settings of the whole cluster, as operators write them."""
    findings: list[Finding] = field(default_factory=list)
    """`problems` and `notices`, each with its time and its advice."""
    jobs: list[Job] = field(default_factory=list)
    """The open ones."""


@dataclass(slots=True)
class SubmitResult:
    """The answer to an operator who asks for a change."""

    description: str
    job: Job | None = None
    """The record of the change. It is None after a dry run, or if there was nothing to do."""


@dataclass(slots=True)
class JoinResult:
    """The result of `node join`: the id of the node that joined, and a report for the operator.

    If a machine runs several nodes, all of them join. The id is then that of the first.
    """

    node: NodeId
    """The node at the given address."""
    description: str
    """One line for each node: whether it is new, and whether it gets replicas."""


@dataclass(slots=True)
class ShareInfo:
    """What one shard holds of a namespace, and may hold."""

    shard: ShardId
    used_bytes: int
    keys: int
    bytes_max: int
    keys_max: int


@dataclass(slots=True)
class NamespaceInfo:
    """One namespace, summed over the shards that reported."""

    namespace: Namespace
    shares: list[ShareInfo]
    silent_shards: list[ShardId]
    hits: int = 0
    misses: int = 0
    evictions: int = 0
    expirations: int = 0


class NamespaceAdministration(Protocol):
    """The part of `Administration` that concerns namespaces. A change returns what it did, in words."""

    async def create(self, name: str, settings: NamespaceChange) -> str: ...
    async def change(self, name: str, change: NamespaceChange) -> str: ...
    async def drop(self, name: str) -> str: ...
    async def describe(self, name: str) -> list[NamespaceInfo]: ...


class BackupAdministration(Protocol):
    """The part of `Administration` that saves and restores."""

    async def copy(self, backup: int, shard: ShardId, node: NodeId) -> tuple[int, int]: ...
    async def read(self, backup: int, shard: ShardId, node: NodeId, *, copy: int, offset: int) -> bytes: ...
    async def release(self, backup: int, shard: ShardId, node: NodeId) -> None: ...
    async def begin_restore(self, backup: int, *, revision: int, saved_ms: int) -> RestoreSpec: ...
    async def restore(self, backup: int, namespace: str | None, keys: list[SavedKey]) -> None: ...
    async def finish_restore(self, backup: int) -> None: ...


class Diagnosis(Protocol):
    """The part of `Administration` that looks for causes."""

    async def events(self, wanted: EventFilter) -> tuple[list[JournalEvent], list[str]]: ...
    async def examine(self, node: NodeId, *, metrics: bool) -> dict[str, Any]: ...


class JobAdministration(Protocol):
    """The part of `Administration` that concerns ops."""

    async def list_jobs(self, *, ended: bool = False) -> list[Job]: ...
    async def find(self, name: str) -> Job | None: ...
    async def steps(self, job: Job) -> list[str]: ...
    async def submit(self, spec: JobSpec, origin: JobOrigin = OPERATOR, *, dry_run: bool = False) -> SubmitResult: ...
    async def record_rolling_restart(self, roll: RollingRestartSpec, *, note: str, finished: bool) -> Job: ...
    async def cancel(self, job_id: int, *, dry_run: bool = False) -> Job: ...


class Administration(Protocol):
    """What the admin service of every node can be asked. Any node answers; it asks the others itself.

    Raises: `PreconditionFailed` (with reason and failure tolerance before and after), `InvalidRequest`, `Unavailable`,
    `OutcomeUnknown`. Every call is idempotent: asked again, it reports the state it finds.
    With `dry_run` a change is checked and described, not made.
    """

    @property
    def diagnostics(self) -> Diagnosis: ...
    @property
    def namespaces(self) -> NamespaceAdministration: ...
    @property
    def jobs(self) -> JobAdministration: ...
    @property
    def backups(self) -> BackupAdministration: ...
    async def init(self, peer_addresses: list[str], shards: int, *, for_restore: bool = False) -> ClusterId: ...
    async def cluster(self) -> ClusterInfo: ...
    async def node_join(self, peer_address: str) -> JoinResult: ...
    async def node_replace(
        self,
        nodes: list[NodeId],
        peer_address: str,
        origin: JobOrigin = OPERATOR,
        *,
        dry_run: bool = False,
        force: bool = False,
    ) -> list[SubmitResult]: ...
    async def node_remove(self, node: NodeId, *, dry_run: bool = False) -> str: ...
    async def change_replicas(
        self, spec: ReplicaChangeSpec, origin: JobOrigin = OPERATOR, *, dry_run: bool = False
    ) -> SubmitResult: ...
    async def transfer_leader(self, shard: ShardId, target: NodeId | None) -> str: ...
    async def raise_feature_level(self, *, dry_run: bool = False) -> str:
        """To the newest that this node's release knows. Refused, with their names, while some nodes do not know it."""
        ...

    async def change_setting(self, name: str, value: str) -> str:
        """Changes a setting of the whole cluster; both as operators write them."""
        ...

    def locate(self, key: bytes) -> tuple[Slot, ShardId]: ...
