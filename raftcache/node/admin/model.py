"""The plain data that the admin calls return. The gRPC admin service and the web console convert it for their
clients.
"""

from dataclasses import dataclass, field

from raftcache.catalog.jobs import Job
from raftcache.model.ids import NO_REPLICA, ClusterId, Index, NodeId, ReplicaId, ShardId, Term
from raftcache.node.admin.findings import Finding
from raftcache.node.topology.job_progress import JobProgress, RestoreProgress, SnapshotProgress
from raftcache.shard.rpc.declaration import Rpc
from raftcache.statemachine.tables.namespaces import Namespace
from raftcache.telemetry.events import JournalEvent
from raftcache.telemetry.facts import NodeFacts


@dataclass(slots=True)
class ReplicaInfo:
    """The status of one replica, as its leader reports it. Without a leader, the most up-to-date replica reports."""

    replica: ReplicaId
    node: NodeId
    membership: str
    """`voter`, `learner`, `joining` (allocated, not yet a learner) or `leaving`."""
    role: str = "unknown"
    """The Raft role: `leader`, `follower`, `candidate` or `pre-candidate`. It is `unknown` if the replica is stopped or
    its node did not respond.
    """
    match_index: Index = Index(0)
    lag_entries: int = -1
    """The number of entries by which the replica's log is behind the leader's, or -1 if that is unknown."""
    votes: bool = False
    """Whether the replica is a voter in the current Raft configuration, even if it is being removed."""
    replicates: bool = False
    """Whether the replica runs and, unless the shard has no leader, acknowledges new entries."""
    catching_up: bool = False
    """Whether the replica lacks committed entries, and has just returned or has not responded to a new leader yet. The
    leader needs several election timeouts to judge such a follower, and assumes until then that it is in sync.
    """
    unreachable: list[ReplicaId] = field(default_factory=list)
    """The shard's other voters to which this voter cannot connect, although their nodes run."""


@dataclass(slots=True)
class ShardInfo:
    """The status of one shard for operators: its slots, leader, log position and replicas."""

    shard: ShardId
    ranges: list[tuple[int, int]]
    leader: ReplicaId = NO_REPLICA
    leader_node: NodeId = NodeId(0)
    term: Term = Term(0)
    commit_index: Index = Index(0)
    applied_index: Index = Index(0)
    failure_tolerance: int = 0
    """How many more of the shard's voters may fail before it stops. It is negative if the shard has lost its quorum."""
    replicas: list[ReplicaInfo] = field(default_factory=list)
    change: str = ""
    """A description of the membership change in progress and of what it waits for, or "" if there is none."""
    keys: int = -1
    """The number of keys in the shard, or -1 if no replica reported it."""
    used_bytes: int = 0
    """The size of the keys and values, as quotas count it. It is also 0 if no replica answers."""
    state_bytes: int = 0
    """The size of the pages that hold them on disk. It lacks the newest writes and deletes."""
    closed: bool = False
    """Whether a split has closed the shard."""


@dataclass(slots=True)
class NodeInfo:
    """The status of one node for operators."""

    node: NodeId
    name: str
    peer_address: str
    client_address: str
    admin_address: str
    alive: bool
    version: str = ""
    build: str = ""
    """The build that the node runs, `compiled` or `interpreted`, or "" if it did not respond."""
    replicas: int = 0
    """Like `leaders`, this counts only shards that own slots: not the catalog, nor a filling or closed shard."""
    leaders: int = 0
    catalog_voter: bool = False
    feature_level: int = 0
    """The newest feature level that the node's release supports, or 0 if it did not respond."""
    election_timeout_ms: int = 0
    """The Raft election timeout in the node's settings, or 0 if it did not respond."""
    labels: dict[str, str] = field(default_factory=dict)
    state: str = "active"
    started_ms: int = 0
    """When the node's process started, by its own wall clock, or 0 if it did not respond."""
    free_bytes: int = -1
    """The bytes that the node can store before it refuses writes, or -1 if that is unknown."""
    maintenance: str = ""
    """`stopping`, `stopped` or `starting` during a planned restart of the node, and otherwise ""."""


@dataclass(slots=True)
class ClusterInfo:
    """The status of the whole cluster, as `raftcache status` shows it: nodes, shards, open jobs and problems."""

    cluster: ClusterId
    epoch: int
    nodes: list[NodeInfo] = field(default_factory=list)
    shards: list[ShardInfo] = field(default_factory=list)
    failure_tolerance: int = 0
    """How many more nodes may fail, whichever they are, before a shard stops. It is the minimum over all shards."""
    healthy: bool = False
    problems: list[str] = field(default_factory=list)
    notices: list[str] = field(default_factory=list)
    """Messages on what will become a problem if nobody acts. The cluster still counts as healthy."""
    feature_level: int = 0
    settings: dict[str, str] = field(default_factory=dict)
    """The cluster settings that differ from their defaults, as operators write them."""
    findings: list[Finding] = field(default_factory=list)
    """All problems and notices, each with its code, its advice and the time at which it began."""
    jobs: list[Job] = field(default_factory=list)
    """The jobs that have not ended yet, oldest first."""
    job_progress: dict[int, JobProgress] = field(default_factory=dict)
    """The progress of these jobs, by their ids."""
    snapshots: list[SnapshotProgress] = field(default_factory=list)
    """The snapshots that nodes are receiving."""
    restores: list[RestoreProgress] = field(default_factory=list)
    """The namespaces that are being restored or converted."""
    auth_enabled: bool = False
    maintenance: bool = False
    """Whether the cluster has problems, and all of them are planned."""
    host_failure_tolerance: int | None = None
    """Like `failure_tolerance`, for machines. It is lower if voters of a shard share one, whatever their labels say."""


@dataclass(slots=True)
class SubmitResult:
    """The result of an operator's request to change the cluster."""

    description: str
    job: Job | None = None
    """The job that records the change. It is None after a dry run, or if there was nothing to do."""
    labels: dict[str, str] = field(default_factory=dict)
    """The zone and rack of the successor, if the request begins a node replacement."""


@dataclass(slots=True)
class JoinResult:
    """The result of `node join`, which adds all nodes of a host."""

    node: NodeId
    """The node at the given address."""
    description: str
    """One line for each node: whether it is new, and whether it gets replicas."""


@dataclass(slots=True)
class ShareInfo:
    """One shard's usage of a namespace, and its share of the namespace's limits."""

    shard: ShardId
    used_bytes: int
    keys: int
    bytes_max: int
    keys_max: int


@dataclass(slots=True)
class NamespaceInfo:
    """The settings of one namespace, and its statistics summed over all shards but the `silent_shards`."""

    namespace: Namespace
    shares: list[ShareInfo]
    silent_shards: list[ShardId]
    limited_by: list[str]
    """The resources for lack of which the namespace evicts; see `SpaceLimiter.causes`."""
    sampled_on: list[str]
    """The names of the nodes that evict its keys by sampling."""
    sealed: bool = False
    hits: int = 0
    misses: int = 0
    evictions: int = 0
    expirations: int = 0
    version: str = ""
    """A token that differs after any change of the namespace's keys other than an expiry."""


@dataclass(slots=True)
class EventListing:
    """The events that a query has found, oldest first."""

    events: list[JournalEvent]
    omitted: dict[str, int]
    """How many more events of each name match, but exceed the query's limits. The most frequent name comes first."""
    silent_nodes: list[str]


@dataclass(slots=True)
class NodeExamination:
    """One node's report on its settings and its host, for `raftcache doctor` and support bundles."""

    facts: NodeFacts
    metrics: str
    """The node's metrics in Prometheus' text format; empty unless they were requested."""


EXAMINE_NODE = Rpc(78, bool, NodeExamination, timeout_ms=1500)
"""The RPC that returns the receiver's report on its settings and host, with its metrics if the request is True."""

LoadHistory = dict[str, list[float | None]]
"""Time series by name, newest first, with one value for each window of 5 s, or None if it had no samples."""


@dataclass(slots=True)
class NodeLoad:
    """One node's load in its latest window of 5 s. It is empty until the first window has ended."""

    figures: dict[str, float | None] = field(default_factory=dict)
    """The node's rates, latencies and use of resources by name. A latency without samples is None."""
    shards: list[tuple[int, float]] = field(default_factory=list)
    """`(shard, requests per second)` for each replica that got requests."""
    namespaces: list[tuple[int, str, float]] = field(default_factory=list)
    """`(namespace number, what, rate per second)`, where `what` is hits, misses, evictions or expirations."""
    room_in_files: list[tuple[int, int, int]] = field(default_factory=list)
    """`(shard, bytes of new keys that fit into its file, bytes of flushed keys)` for each replica."""

    # The details, which only the console asks for.
    hot_keys: list[tuple[int, bytes, float]] = field(default_factory=list)
    """`(namespace number, key, operations per second)` for the most used keys."""
    history: LoadHistory = field(default_factory=dict)
    key_history: list[tuple[int, int, list[int | None]]] = field(default_factory=list)
    """`(shard, its number of slots, its keys in each window)`. None means that no replica on this node served it then."""
    namespaces_last_minute: list[tuple[int, str, float]] = field(default_factory=list)
    errors: list[tuple[str, str, int]] = field(default_factory=list)
    """`(method, gRPC status, count)` for the requests that have failed in the last ten minutes."""
    absent_histories: dict[NodeId, LoadHistory] = field(default_factory=dict)
    """This node's copies of the histories of nodes that are down, or have only just returned."""


@dataclass(slots=True)
class ClusterLoad:
    """The current load of the nodes that have reported one, as `raftcache cluster top` shows it."""

    nodes: dict[NodeId, dict[str, float | None]]
    """Each node's rates, latencies and use of resources by name."""
    shards: dict[int, float]
    """The requests per second of each shard that got any."""
    namespaces: dict[str, dict[str, float]]
    """The hits, misses, evictions and expirations per second, by the namespace's name. Rates of 0 are left out."""
    room_in_files: dict[NodeId, list[tuple[int, int, int]]] = field(default_factory=dict)
    """Each node's `NodeLoad.room_in_files`."""


NODE_LOAD = Rpc(140, bool, NodeLoad, timeout_ms=1500)
"""The RPC that returns the receiver's load. If the request is True, it adds the details that the web console shows."""
