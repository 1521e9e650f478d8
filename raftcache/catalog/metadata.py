"""The directory: who is in the cluster, which shard owns which slots, and where its replicas are.

It is *one* document in the catalog (shard 0), so every change of it is one compare-and-swap and every
node sees either all of a change or nothing. Each change adds one to its epoch, and travels as a patch (`patch`).

Rules of this file:
- pure: documents in, documents out; a change that must not happen raises `PreconditionFailed` and says why;
- the id of a replica or change is never used again, not even when the change is given up;
- the directory says where to look and what should become so (`shard_change`). Who is a member of a group is decided by the
  group's own log, and who owns a slot by the shard's own state machine.

Caveat: the whole document is one value in the catalog, of about 250 bytes a shard.
"""

import json
from dataclasses import asdict, dataclass, field, replace
from enum import StrEnum
from itertools import pairwise
from typing import Any

from raftcache.catalog.jobs import Job, JobState, decode_job, encode_job, with_ended_job
from raftcache.catalog.namespaces import NamespaceList, decode_namespaces, initial_namespaces
from raftcache.catalog.placement import Locality, place_groups
from raftcache.catalog.restore import RESTORE_AWAITED, RestoreSpec
from raftcache.catalog.settings import ClusterSettings, encode_settings, with_changed_setting
from raftcache.catalog.shard_change import ReplicaChange, ShardChange, decode_change, encode_change
from raftcache.errors import InvalidRequest, PreconditionFailed, Unavailable, UnsupportedVersion
from raftcache.feature_level import BASE, NEWEST
from raftcache.ids import SHARDS_MAX, ClusterId, NodeId, ReplicaId, ShardId, Slot
from raftcache.statemachine.model.slots import SLOT_COUNT

METADATA_KEY = b"directory"
VOTERS_MAX = 7
"""More voters add latency and no safety that an operator can use; etcd advises at most 7."""
CATALOG_VOTERS = 3


class NodeState(StrEnum):
    """What operators want of a node. It serves clients in each state. Values are part of the directory's format."""

    ACTIVE = "active"
    DRAINED = "drained"
    """Hands its leaderships over, and gets no more replicas."""
    LEAVING = "leaving"
    """The same, and an op moves its replicas away."""


@dataclass(slots=True, frozen=True)
class NodeMetadata:
    """Where a node was last known to be. Addresses are hints: the handshake proves who answers."""

    node: NodeId
    name: str
    peer_address: str
    client_address: str
    admin_address: str
    zone: str = ""
    rack: str = ""
    host: str = ""
    state: NodeState = NodeState.ACTIVE

    @property
    def locality(self) -> Locality:
        return Locality(self.zone, self.rack, self.host)

    @property
    def host_key(self) -> str:
        """The same for all nodes of a host. A node without that label is a host of its own."""
        return self.host or f"node {self.node}"

    @property
    def labels(self) -> dict[str, str]:
        """Those that it has."""
        return {name: value for name, value in self.locality._asdict().items() if value}

    def with_labels(self, labels: dict[str, str]) -> "NodeMetadata":
        """With these labels; the others stay."""
        locality = Locality(**(self.labels | labels))
        return replace(self, zone=locality.zone, rack=locality.rack, host=locality.host)


@dataclass(slots=True, frozen=True)
class ReplicaMetadata:
    """A replica's place. `membership`: `voter`, `learner`, or `join` (allocated; not yet in the group's log)."""

    replica: ReplicaId
    node: NodeId
    membership: str


@dataclass(slots=True, frozen=True)
class ShardMetadata:
    """One shard: the slot ranges `[lo, hi)` it owns (none for the catalog), its replicas, and the change in progress.

    The first replica is the preferred leader.
    """

    shard: ShardId
    ranges: tuple[tuple[Slot, Slot], ...]
    replicas: tuple[ReplicaMetadata, ...]
    change: ShardChange | None = None

    def on_node(self, node: NodeId) -> ReplicaMetadata | None:
        return next((replica for replica in self.replicas if replica.node == node), None)

    def replica(self, replica_id: ReplicaId) -> ReplicaMetadata | None:
        return next((replica for replica in self.replicas if replica.replica == replica_id), None)

    def voters(self) -> tuple[ReplicaMetadata, ...]:
        return tuple(replica for replica in self.replicas if replica.membership == "voter")

    def receiving_node(self) -> NodeId | None:
        """The node on which a change is filling a replica."""
        change = self.change
        coming = (
            self.replica(change.incoming) if isinstance(change, ReplicaChange) and change.action != "cancel" else None
        )
        return coming.node if coming is not None else None


@dataclass(slots=True, frozen=True)
class ClusterMetadata:
    """The document. `epoch` is not stored in it: it is the version of the key that holds it (1 at `init`)."""

    cluster: ClusterId
    epoch: int
    nodes: dict[NodeId, NodeMetadata] = field(default_factory=dict)
    shards: dict[ShardId, ShardMetadata] = field(default_factory=dict)
    next_replica: int = 1
    next_change: int = 1
    session_limits: dict[str, int] = field(default_factory=dict)
    """`KvLimits`' limits of sessions, which decide state and so must be the same wherever a shard is created: those of
    the node that made the cluster."""
    settings: ClusterSettings = field(default_factory=ClusterSettings)
    feature_level: int = BASE
    """What all nodes of the cluster understand (`feature_level`). It is the document's format, so that an older release refuses
    to read it, and cannot write it back without what it does not know."""
    namespaces: NamespaceList = field(default_factory=initial_namespaces)
    ops: dict[int, Job] = field(default_factory=dict)
    """By id: the open ones and the history. They share `next_change` with the changes of shards."""

    @property
    def restore_job(self) -> Job | None:
        """The record of this cluster's restore from a backup, whether running or ended, or None if there is none.

        A restore that was cancelled before a backup was named does not count.
        """
        restores = (job for job in self.ops.values() if isinstance(job.goal, RestoreSpec))
        return next((job for job in restores if job.is_open or job.goal != RESTORE_AWAITED), None)

    @property
    def restoring(self) -> bool:
        """Whether the cluster is closed to clients."""
        job = self.restore_job
        return job is not None and job.state is not JobState.DONE

    def open_jobs(self) -> list[Job]:
        """The oldest first."""
        return sorted([job for job in self.ops.values() if job.is_open], key=lambda job: job.id)

    def with_job(self, job: Job) -> "ClusterMetadata":
        """With this op in place of the one of its id; the same directory if they are equal."""
        if self.ops.get(job.id) == job:
            return self
        return replace(self, ops=self.ops | {job.id: job} if job.is_open else with_ended_job(self.ops, job))

    def shards_of_job(self, job: Job) -> list[ShardMetadata]:
        """The shards that are changing for the op."""
        return [shard for shard in self.shards.values() if shard.change is not None and shard.change.id == job.id]

    def shards_on(self, nodes: tuple[NodeId, ...]) -> list[ShardMetadata]:
        """The shards with a replica on any of the nodes."""
        return [shard for shard in self.shards.values() if any(placed.node in nodes for placed in shard.replicas)]

    def is_active(self, node: NodeId) -> bool:
        return node in self.nodes and self.nodes[node].state is NodeState.ACTIVE

    def short_name(self, node: NodeId) -> str:
        """Its name; the id of a node that is not listed."""
        return self.nodes[node].name if node in self.nodes else str(node)

    def with_shard(self, shard: ShardMetadata) -> "ClusterMetadata":
        """The same directory with this shard, in place of the one of its number."""
        return replace(self, shards=self.shards | {shard.shard: shard})

    def display_name(self, node: NodeId) -> str:
        """How messages name it: an operator types names, and only the id is certain."""
        entry = self.nodes.get(node)
        return f"{entry.name} ({node})" if entry is not None else str(node)

    def slot_table(self) -> list[ShardId]:
        """The owner of each of the 16384 slots, by index; -1 where nobody owns it."""
        table = [ShardId(-1)] * SLOT_COUNT
        for shard in self.shards.values():
            for lo, hi in shard.ranges:
                table[lo:hi] = [shard.shard] * (hi - lo)
        return table

    def encode(self) -> bytes:
        document = {
            "format": self.feature_level,
            "cluster": str(self.cluster),
            "next_replica": self.next_replica,
            "session_limits": self.session_limits,
            "nodes": [encode_node(self.nodes[node]) for node in sorted(self.nodes)],
            "shards": [_encode_shard(self.shards[shard]) for shard in sorted(self.shards)],
            "next_change": self.next_change,
            "settings": encode_settings(self.settings),
        }
        if self.namespaces.epoch:
            document["namespaces"] = self.namespaces.encode()
        if self.ops:
            document["ops"] = [encode_job(self.ops[number]) for number in sorted(self.ops)]
        return json.dumps(document, separators=(",", ":"), sort_keys=True).encode()

    @staticmethod
    def decode(data: bytes, epoch: int) -> "ClusterMetadata":
        """Raises: `UnsupportedVersion` for a document that a newer release wrote."""
        document = json.loads(data)
        level = document["format"]
        if level > NEWEST:
            raise UnsupportedVersion(
                f"the cluster has feature level {level}, and this release knows up to {NEWEST}: upgrade this node"
            )
        nodes = [decode_node(entry) for entry in document["nodes"]]
        shards = [_decode_shard(entry) for entry in document["shards"]]
        return ClusterMetadata(
            cluster=ClusterId(int(document["cluster"])),
            epoch=epoch,
            nodes={node.node: node for node in nodes},
            shards={shard.shard: shard for shard in shards},
            next_replica=document["next_replica"],
            next_change=document["next_change"],
            session_limits=document["session_limits"],
            settings=ClusterSettings(**document["settings"]),
            feature_level=level,
            namespaces=decode_namespaces(document.get("namespaces")),
            ops={entry["id"]: decode_job(entry) for entry in document.get("ops", ())},
        )


def encode_node(node: NodeMetadata) -> dict[str, Any]:
    """Converts a node's entry into the JSON-compatible dict that the cluster metadata stores."""
    entry = {
        "node": str(node.node),
        "name": node.name,
        "peer_address": node.peer_address,
        "client_address": node.client_address,
        "admin_address": node.admin_address,
        **node.labels,
    }
    if node.state is not NodeState.ACTIVE:
        entry["state"] = node.state.value
    return entry


def decode_node(entry: dict[str, Any]) -> NodeMetadata:
    """The inverse of `encode_node`."""
    return NodeMetadata(
        **(entry | {"node": NodeId(int(entry["node"])), "state": NodeState(entry.get("state", "active"))})
    )


def _encode_shard(shard: ShardMetadata) -> dict[str, Any]:
    return {
        "shard": shard.shard,
        "ranges": [list(pair) for pair in shard.ranges],
        "replicas": [asdict(replica) | {"node": str(replica.node)} for replica in shard.replicas],
        "change": None if shard.change is None else encode_change(shard.change),
    }


def _decode_shard(entry: dict[str, Any]) -> ShardMetadata:
    return ShardMetadata(
        shard=ShardId(entry["shard"]),
        ranges=tuple((Slot(lo), Slot(hi)) for lo, hi in entry["ranges"]),
        replicas=tuple(
            ReplicaMetadata(ReplicaId(r["replica"]), NodeId(int(r["node"])), r["membership"]) for r in entry["replicas"]
        ),
        change=None if entry["change"] is None else decode_change(entry["change"]),
    )


# --- Changes of the document ---------------------------------------------------------------------------------------


def split_slots(shards: int) -> list[tuple[Slot, Slot]]:
    """`shards` contiguous ranges `[lo, hi)` that differ by at most one slot and cover all 16384."""
    bounds = [SLOT_COUNT * i // shards for i in range(shards + 1)]
    return [(Slot(lo), Slot(hi)) for lo, hi in pairwise(bounds)]


def initial_metadata(
    cluster: ClusterId,
    nodes: list[NodeMetadata],
    shards: int,
    session_limits: dict[str, int] | None = None,
    *,
    feature_level: int = BASE,
) -> ClusterMetadata:
    """The plan of `init`: the catalog and `shards` shards, each with up to three voters on different hosts.

    Raises: `InvalidRequest` where the number of shards or nodes makes no sense.
    """
    if not 1 <= shards <= SHARDS_MAX:
        raise InvalidRequest(f"a cluster has 1 to {SHARDS_MAX} shards, not {shards}")
    if not nodes:
        raise InvalidRequest("init needs at least one node")
    if len({node.node for node in nodes}) != len(nodes):
        raise InvalidRequest("init was given the same node twice: name each node's peer address once")
    ordered = sorted(nodes, key=lambda node: node.node)
    voters = min(CATALOG_VOTERS, len(ordered))
    localities = {node.node: node.locality for node in ordered}
    if any(any(locality) for locality in localities.values()):
        groups = place_groups(localities, groups=shards + 1, voters=voters)
    else:
        groups = [[ordered[(number + k) % len(ordered)].node for k in range(voters)] for number in range(shards + 1)]
    next_replica = 1
    placed: dict[ShardId, ShardMetadata] = {}
    for number, ranges in enumerate([(), *[(pair,) for pair in split_slots(shards)]]):
        members = []
        for member in groups[number]:
            members.append(ReplicaMetadata(ReplicaId(next_replica), member, "voter"))
            next_replica += 1
        placed[ShardId(number)] = ShardMetadata(ShardId(number), ranges, tuple(members))
    listed = {node.node: node for node in ordered}
    return ClusterMetadata(
        cluster,
        epoch=1,
        nodes=listed,
        shards=placed,
        next_replica=next_replica,
        session_limits=session_limits or {},
        feature_level=feature_level,
    )


RENAME_ADVICE = "start this one with another --name (node.name; without it, a node has its host's name)"


def with_node(metadata: ClusterMetadata, node: NodeMetadata) -> ClusterMetadata:
    """Adds a node, or brings it up to date. Names are unique: commands know nodes by them.

    A listed node keeps its state, and the labels that `node` does not have.

    Raises: `PreconditionFailed` where another node has the name. One that is listed already keeps its old name instead, so that
    its addresses are right in any case.
    """
    listed = metadata.nodes.get(node.node)
    if listed is not None:
        node = replace(node.with_labels(listed.labels | node.labels), state=listed.state)
    if node.name in (other.name for other in metadata.nodes.values() if other.node != node.node):
        if listed is None:
            raise PreconditionFailed(f"the cluster has a node named {node.name} already: {RENAME_ADVICE}")
        node = replace(node, name=listed.name)
    return metadata if node == listed else replace(metadata, nodes=metadata.nodes | {node.node: node})


def with_feature_level(metadata: ClusterMetadata, level: int, *, promised: set[NodeId]) -> ClusterMetadata:
    """Raises the feature level; `promised` are the nodes on whose data no older release starts any more.

    Raises: `Unavailable` where a node has joined since they were asked.
    """
    if metadata.feature_level >= level:
        return metadata
    if metadata.nodes.keys() - promised:
        raise Unavailable("a node has joined meanwhile; ask again")
    return replace(metadata, feature_level=level)


def with_setting(metadata: ClusterMetadata, name: str, value: str) -> ClusterMetadata:
    """Changes one of `ClusterSettings`. Raises: as `with_changed_setting`."""
    settings = with_changed_setting(metadata.settings, name=name, value=value)
    return metadata if settings == metadata.settings else replace(metadata, settings=settings)


def without_node(metadata: ClusterMetadata, node: NodeId) -> ClusterMetadata:
    """Forgets a node that holds nothing. Raises: `PreconditionFailed` while it holds replicas or is to receive one."""
    if node not in metadata.nodes:
        return metadata
    holding = sorted(shard.shard for shard in metadata.shards.values() if shard.on_node(node))
    if holding:
        name = metadata.nodes[node].name
        raise PreconditionFailed(
            f"node {name} still holds replicas, of shards {format_shard_ranges(holding)}; run `raftcache node decommission {name}`, or move each:\n"
            f"  raftcache shard replicas move {holding[0]} {name} TARGET"
        )
    return replace(metadata, nodes={n: d for n, d in metadata.nodes.items() if n != node})


def format_shard_ranges(shards: list[ShardId]) -> str:
    """`0-4, 7`: there may be a thousand of them, and an error has room for some lines."""
    runs: list[tuple[int, int]] = []
    for number in sorted(shards):
        first = runs.pop()[0] if runs and runs[-1][1] == number - 1 else number
        runs.append((first, number))
    return ", ".join(f"{first}-{last}" if first < last else f"{first}" for first, last in runs)


def with_change(metadata: ClusterMetadata, shard: ShardMetadata, change: ShardChange) -> ClusterMetadata:
    """`shard` as it is listed from now on, with the change that begins. A change without an op gets its id here."""
    assert shard.change is None, f"shard {shard.shard} has a change in progress: {shard.change}"
    if change.id:
        return metadata.with_shard(replace(shard, change=change))
    allocated = replace(metadata, next_change=metadata.next_change + 1)
    return allocated.with_shard(replace(shard, change=replace(change, id=metadata.next_change)))
