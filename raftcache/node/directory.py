"""The directory: who is in the cluster, which shard owns which slots, and where its replicas are.

It is *one* document under one key of the catalog (shard 0), so every change of it is one compare-and-swap and every
node sees either all of a change or nothing. Its epoch is the version of that key: each change adds one.

Rules of this file:
- pure: documents in, documents out; a change that must not happen raises `PreconditionFailed` and says why;
- the id of a replica or change is never used again, not even when the change is given up;
- the directory says where to look and what should become so (`cluster_changes`). Who is a member of a group is decided by the
  group's own log, and who owns a slot by the shard's own state machine.

Caveats: the document must fit in one value (`value_bytes_max`): some 3,000 shards of three replicas at 1 MiB.
"""

import json
from dataclasses import asdict, dataclass, field, replace
from itertools import pairwise
from typing import Any

from raftcache.errors import InvalidRequest, PreconditionFailed, Unavailable, UnsupportedVersion
from raftcache.feature_level import BASE, CLUSTER_SETTINGS, GENERAL_CHANGES, NEWEST
from raftcache.ids import SHARDS_MAX, ClusterId, NodeId, ReplicaId, ShardId, Slot
from raftcache.kv.slots import SLOT_COUNT
from raftcache.node.cluster_changes import Change, decode_change, encode_change
from raftcache.node.namespace_list import NamespaceList, decode_namespaces, first_namespaces

DIRECTORY_KEY = b"directory"
VOTERS_MAX = 7
"""More voters add latency and no safety that an operator can use; etcd advises at most 7."""
CATALOG_VOTERS = 3


@dataclass(slots=True, frozen=True)
class DirectoryNode:
    """Where a node was last known to be. Addresses are hints: the handshake proves who answers."""

    node: NodeId
    name: str
    peer_address: str
    client_address: str
    admin_address: str


@dataclass(slots=True, frozen=True)
class DirectoryReplica:
    """A replica's place. `membership`: `voter`, `learner`, or `joining` (allocated; not yet in the group's log)."""

    replica: ReplicaId
    node: NodeId
    membership: str


@dataclass(slots=True, frozen=True)
class DirectoryShard:
    """One shard: the slot ranges `[lo, hi)` it owns (none for the catalog), its replicas, and the change in progress.

    The first replica is the preferred leader.
    """

    shard: ShardId
    ranges: tuple[tuple[Slot, Slot], ...]
    replicas: tuple[DirectoryReplica, ...]
    change: Change | None = None

    def on_node(self, node: NodeId) -> DirectoryReplica | None:
        return next((replica for replica in self.replicas if replica.node == node), None)

    def replica(self, replica_id: ReplicaId) -> DirectoryReplica | None:
        return next((replica for replica in self.replicas if replica.replica == replica_id), None)

    def voters(self) -> tuple[DirectoryReplica, ...]:
        return tuple(replica for replica in self.replicas if replica.membership == "voter")


@dataclass(slots=True, frozen=True)
class ClusterSettings:
    """What operators decide for the whole cluster, while it runs. Each field is a setting of `raftcache cluster set`.

    A node may act by an old copy for a while, so nothing may depend on all nodes changing at once.
    """

    read_leases: bool = False
    """Whether leaders answer linearizable reads by their lease, without asking other nodes."""


@dataclass(slots=True, frozen=True)
class Directory:
    """The document. `epoch` is not stored in it: it is the version of the key that holds it (1 at `init`)."""

    cluster: ClusterId
    epoch: int
    nodes: dict[NodeId, DirectoryNode] = field(default_factory=dict)
    shards: dict[ShardId, DirectoryShard] = field(default_factory=dict)
    next_replica: int = 1
    next_change: int = 1
    """Not kept below the feature level `GENERAL_CHANGES`, nor are the ids of changes."""
    session_limits: dict[str, int] = field(default_factory=dict)
    """`KvLimits`' limits of sessions, which decide state and so must be the same wherever a shard is created: those of
    the node that made the cluster."""
    settings: ClusterSettings = field(default_factory=ClusterSettings)
    """Not kept below the feature level `CLUSTER_SETTINGS`."""
    feature_level: int = BASE
    """What all nodes of the cluster understand (`feature_level`). It is the document's format, so that an older release refuses
    to read it, and cannot write it back without what it does not know."""
    namespaces: NamespaceList = field(default_factory=first_namespaces)

    def with_shard(self, shard: DirectoryShard) -> "Directory":
        """The same directory with this shard, in place of the one of its number."""
        return replace(self, shards=self.shards | {shard.shard: shard})

    def name_of(self, node: NodeId) -> str:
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
        level = self.feature_level
        document = {
            "format": level,
            "cluster": str(self.cluster),
            "next_replica": self.next_replica,
            "session_limits": self.session_limits,
            "nodes": [asdict(self.nodes[node]) | {"node": str(node)} for node in sorted(self.nodes)],
            "shards": [_encode_shard(self.shards[shard], level) for shard in sorted(self.shards)],
        }
        if level >= GENERAL_CHANGES:
            document["next_change"] = self.next_change
        if level >= CLUSTER_SETTINGS:
            document["settings"] = asdict(self.settings)
        if self.namespaces.epoch:
            document["namespaces"] = self.namespaces.encode()
        return json.dumps(document, separators=(",", ":"), sort_keys=True).encode()

    @staticmethod
    def decode(data: bytes, epoch: int) -> "Directory":
        """Raises: `UnsupportedVersion` for a document that a newer release wrote."""
        document = json.loads(data)
        level = document["format"]
        if level > NEWEST:
            raise UnsupportedVersion(
                f"the cluster has feature level {level}, and this release knows up to {NEWEST}: upgrade this node"
            )
        nodes = [DirectoryNode(**(entry | {"node": NodeId(int(entry["node"]))})) for entry in document["nodes"]]
        shards = [_decode_shard(entry) for entry in document["shards"]]
        return Directory(
            cluster=ClusterId(int(document["cluster"])),
            epoch=epoch,
            nodes={node.node: node for node in nodes},
            shards={shard.shard: shard for shard in shards},
            next_replica=document["next_replica"],
            next_change=document.get("next_change", 1),
            session_limits=document["session_limits"],
            settings=ClusterSettings(**document.get("settings", {})),
            feature_level=level,
            namespaces=decode_namespaces(document.get("namespaces")),
        )


def _encode_shard(shard: DirectoryShard, level: int) -> dict[str, Any]:
    return {
        "shard": shard.shard,
        "ranges": [list(pair) for pair in shard.ranges],
        "replicas": [asdict(replica) | {"node": str(replica.node)} for replica in shard.replicas],
        "change": None if shard.change is None else encode_change(shard.change, level),
    }


def _decode_shard(entry: dict[str, Any]) -> DirectoryShard:
    return DirectoryShard(
        shard=ShardId(entry["shard"]),
        ranges=tuple((Slot(lo), Slot(hi)) for lo, hi in entry["ranges"]),
        replicas=tuple(
            DirectoryReplica(ReplicaId(r["replica"]), NodeId(int(r["node"])), r["membership"])
            for r in entry["replicas"]
        ),
        change=None if entry["change"] is None else decode_change(entry["change"]),
    )


# --- Changes of the document ---------------------------------------------------------------------------------------


def split_slots(shards: int) -> list[tuple[Slot, Slot]]:
    """`shards` contiguous ranges `[lo, hi)` that differ by at most one slot and cover all 16384."""
    bounds = [SLOT_COUNT * i // shards for i in range(shards + 1)]
    return [(Slot(lo), Slot(hi)) for lo, hi in pairwise(bounds)]


def first_directory(
    cluster: ClusterId,
    nodes: list[DirectoryNode],
    shards: int,
    session_limits: dict[str, int] | None = None,
    *,
    feature_level: int = NEWEST,
) -> Directory:
    """The plan of `init`: the catalog and `shards` shards, each with up to three voters, spread round-robin.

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
    next_replica = 1
    placed: dict[ShardId, DirectoryShard] = {}
    for number, ranges in enumerate([(), *[(pair,) for pair in split_slots(shards)]]):
        members = []
        for k in range(voters):
            node = ordered[(number + k) % len(ordered)]
            members.append(DirectoryReplica(ReplicaId(next_replica), node.node, "voter"))
            next_replica += 1
        placed[ShardId(number)] = DirectoryShard(ShardId(number), ranges, tuple(members))
    listed = {node.node: node for node in ordered}
    return Directory(
        cluster,
        epoch=1,
        nodes=listed,
        shards=placed,
        next_replica=next_replica,
        session_limits=session_limits or {},
        feature_level=feature_level,
    )


ON_OFF = {"on": True, "off": False}
NAME_IT = "start this one with another --name (node.name; without it, a node has its host's name)"


def with_node(directory: Directory, node: DirectoryNode) -> Directory:
    """Adds a node, or brings it up to date. Names are unique: commands know nodes by them.

    Raises: `PreconditionFailed` where another node has the name. One that is listed already keeps its old name instead, so that
    its addresses are right in any case.
    """
    listed = directory.nodes.get(node.node)
    if node.name in (other.name for other in directory.nodes.values() if other.node != node.node):
        if listed is None:
            raise PreconditionFailed(f"the cluster has a node named {node.name} already: {NAME_IT}")
        node = replace(node, name=listed.name)
    return directory if node == listed else replace(directory, nodes=directory.nodes | {node.node: node})


def with_feature_level(directory: Directory, level: int, *, promised: set[NodeId]) -> Directory:
    """Raises the feature level; `promised` are the nodes on whose data no older release starts any more.

    Raises: `Unavailable` where a node has joined since they were asked.
    """
    if directory.feature_level >= level:
        return directory
    if directory.nodes.keys() - promised:
        raise Unavailable("a node has joined meanwhile; ask again")
    return replace(directory, feature_level=level)


def with_setting(directory: Directory, name: str, value: str) -> Directory:
    """Changes one of `ClusterSettings`; `name` and `value` are as operators write them: `read-leases`, `on`.

    Raises: `InvalidRequest` for a setting or value that does not exist; `PreconditionFailed` below its feature level.
    """
    known = settings_as_text(directory.settings)
    if name not in known:
        raise InvalidRequest(f"there is no setting {name!r}; there are: {', '.join(known)}", metadata={"field": "name"})
    if value not in ON_OFF:
        raise InvalidRequest(f"{name} is {' or '.join(ON_OFF)}, not {value!r}", metadata={"field": "value"})
    if directory.feature_level < CLUSTER_SETTINGS:
        raise PreconditionFailed(
            f"{name} needs feature level {CLUSTER_SETTINGS}, and the cluster has {directory.feature_level}: `raftcache upgrade` "
            "raises it once all nodes run this release"
        )
    settings = replace(directory.settings, **{name.replace("-", "_"): ON_OFF[value]})
    return directory if settings == directory.settings else replace(directory, settings=settings)


def settings_as_text(settings: ClusterSettings) -> dict[str, str]:
    """All settings as operators write them."""
    return {name.replace("_", "-"): "on" if value else "off" for name, value in asdict(settings).items()}


def without_node(directory: Directory, node: NodeId) -> Directory:
    """Forgets a node that holds nothing. Raises: `PreconditionFailed` while it holds replicas or is to receive one."""
    if node not in directory.nodes:
        return directory
    holding = sorted(shard.shard for shard in directory.shards.values() if shard.on_node(node))
    if holding:
        name = directory.nodes[node].name
        raise PreconditionFailed(
            f"node {name} still holds replicas, of shards {_spans(holding)}; move or remove each of them first:\n"
            f"  raftcache shard replicas move {holding[0]} {name} TARGET"
        )
    return replace(directory, nodes={n: d for n, d in directory.nodes.items() if n != node})


def _spans(ascending: list[ShardId]) -> str:
    """`0-4, 7`: there may be a thousand of them, and an error has room for some lines."""
    spans: list[tuple[int, int]] = []
    for number in ascending:
        first = spans.pop()[0] if spans and spans[-1][1] == number - 1 else number
        spans.append((first, number))
    return ", ".join(f"{first}-{last}" if first < last else f"{first}" for first, last in spans)


def with_change(directory: Directory, shard: DirectoryShard, change: Change) -> Directory:
    """`shard` as it is listed from now on, with the change that begins. The change gets its id here."""
    assert shard.change is None, f"shard {shard.shard} has a change in progress: {shard.change}"
    allocated = replace(directory, next_change=directory.next_change + 1)
    return allocated.with_shard(replace(shard, change=replace(change, id=directory.next_change)))
