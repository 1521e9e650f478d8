"""What a node reports about itself and its replicas. `admin.cluster_status` combines the reports of all nodes."""

from contextlib import suppress
from typing import Final

from msgspec import Struct

from raftcache.clock import NS_PER_MS
from raftcache.formats.feature_level import NEWEST
from raftcache.model.ids import Index, NodeId, ReplicaId, ShardId, Term
from raftcache.node.engine import Engine
from raftcache.node.topology.job_progress import RestoreProgress, SnapshotProgress
from raftcache.node.topology.restarts import AnnouncedShutdown
from raftcache.raft.progress import FollowerHealth
from raftcache.raft.ready import RaftRole
from raftcache.shard.env import Env
from raftcache.shard.raft_groups.log_latency import STUCK_NS
from raftcache.shard.replica.replica import Replica
from raftcache.shard.rpc.declaration import Rpc
from raftcache.shard.settings import MIB
from raftcache.shard.state.headroom import lacking_headroom
from raftcache.statemachine.model.slots import is_pinned
from raftcache.storage.state.engine import StateLost

ROLE_NAMES: Final = {
    RaftRole.FOLLOWER: "follower",
    RaftRole.PRE_CANDIDATE: "pre-candidate",
    RaftRole.CANDIDATE: "candidate",
    RaftRole.LEADER: "leader",
}
CONNECT_TICKS: Final = 30
"""For this many ticks (3 s) after its start, a node reports no unreachable peers, as it may still be connecting."""


class LeaderStatus(Struct, kw_only=True):
    """The part of a replica's status report that only the shard's leader knows."""

    write_refusal: str
    """Why the shard refuses writes for lack of space, or "" if it accepts them."""
    match_index: dict[ReplicaId, Index]
    """For each other replica, the highest index up to which its log is known to match the leader's."""
    unreliable: dict[ReplicaId, FollowerHealth]
    """The health of each member that is not in sync."""
    change_waits_for: str
    """What the shard's membership change is waiting for, or "" if there is none."""
    repair_waits_for: str
    """What the repair of the Raft group's membership is waiting for, or "" if the members match the cluster metadata.
    """
    diverged: list[ReplicaId]
    """The replicas whose states differ from each other, if no majority agrees on one state."""


class ReplicaStatus(Struct, kw_only=True):
    """One replica's report of its Raft state, its size and its problems."""

    replica: ReplicaId
    shard: ShardId
    role: str
    """The name of the replica's Raft role, or `unknown` if it has stopped."""
    term: Term
    commit_index: Index
    applied_index: Index
    last_index: Index
    voters: tuple[ReplicaId, ...]
    learners: tuple[ReplicaId, ...]
    voters_outgoing: tuple[ReplicaId, ...]
    """The voters of the old configuration during joint consensus; otherwise empty."""
    can_lead: bool
    """Whether the replica may campaign: it is a voter, and has its whole log and its state."""
    keys: int
    """The number of keys in the replica's namespaces, or -1 if it has no state."""
    used_bytes: int
    state_bytes: int
    pinned_bytes: dict[int, int]
    """The bytes that the replica holds of each pinned namespace that has keys there, by the namespace's number."""
    stopped: str
    """Why the replica has stopped, or "" if it runs."""
    log_incomplete: str
    """A message if the replica has lost log entries to damage and is fetching them again; otherwise ""."""
    replaying: bool
    """Whether the replica is still applying the log that it found at its start."""
    verifying: bool
    """Whether the replica cannot use its state yet, because its checkpoint is being checked for damage."""
    verification_progress: str
    """How far this check has got, or "" if there is none."""
    state_lost: bool
    """Whether the replica's state is damaged, missing or wrong, so that it waits for a snapshot."""
    unreachable_logs: list[ReplicaId]
    """The peers whose logs this replica cannot catch up with, so that they refuse to vote for it. They have compacted
    the entries that it lacks, and have no state machine to make a snapshot from.
    """
    as_leader: LeaderStatus | None
    """What the replica knows as the shard's leader, or None if it does not lead."""
    catching_up: bool = False
    """Whether the replica is a voter that has not caught up with a leader since it was opened, or needs a snapshot."""


class UnopenedReplica(Struct):
    """A replica that a node should run and cannot open, with the reason."""

    replica: ReplicaId
    shard: ShardId
    reason: str


class ProcessFindings(Struct):
    """The problems and notices that a node's process finds in itself, such as an expired certificate."""

    problems: dict[str, str] = {}
    """Maps the message of each problem to its finding code. A problem makes the cluster unhealthy."""
    notices: dict[str, str] = {}
    """Maps the message of each notice to its finding code. A notice leaves the cluster healthy."""
    since_ms: dict[str, int] = {}
    """The wall-clock time at which the node first saw each condition. The key is the condition's code, followed by
    `/shard` or `/node` if it concerns one.
    """
    kernel: str = ""
    """The boot id of the kernel, which all processes and containers of a machine share, or "" if it is unknown."""


class NodeStatus(Struct, kw_only=True):
    """One node's report of its release, resources, connections, problems and replicas, for `raftcache status`."""

    version: str
    build: str
    """`compiled` or `interpreted`."""
    feature_level: int
    """The newest feature level that the node's release supports."""
    started_ms: int
    election_timeout_ms: int
    free_bytes: int
    """The bytes that the node can store before it refuses writes."""
    memory_short: bool
    """Whether the node's memory use has passed 80 % of the level at which it refuses writes."""
    cpu_percent: int
    """The recent CPU use of the node's process, in per cent of one core."""
    hot_slot: int | None
    """The slot with over half of the operations that the node's replicas have received recently, if there is one."""
    write_refusal: str
    """Why the node refuses writes for lack of disk space or memory, or "" if it accepts them."""
    disk_full: bool
    """Whether `write_refusal` is about the disk. Otherwise it is about the memory."""
    log_damage: str
    """A message if the node is repairing its write-ahead log; otherwise ""."""
    log_blocked: bool
    """Whether the node's log takes no entries, because it is full or its disk is stuck."""
    snapshot_failures: dict[ShardId, str]
    """A message for each shard whose snapshot the node cannot make or receive."""
    log_latency_ms: int
    """How long a write to the node's log takes now."""
    advertised_log_latency_ms: int
    """The log write latency that the node reports to its peers. They use it to decide on leader transfers."""
    outpaced_latency_ms: int
    """The node's usual log latency, if it is so slow that the node hands its leaderships to faster nodes. Otherwise 0.
    """
    refused_peers: dict[NodeId, str]
    """The nodes whose connections this node has refused, each with the latest reason."""
    unreachable_peers: list[NodeId] | None
    """The members to which the node has no connection, or None during its first `CONNECT_TICKS`."""
    displaced_peers: list[NodeId]
    """The members at whose address another node answers."""
    stalled_jobs: list[int]
    findings: ProcessFindings
    replicas: list[ReplicaStatus]
    unopened: list[UnopenedReplica]
    stopping: bool = False
    """Whether the node is shutting down."""
    starting: bool = False
    """Whether the node has not caught up since its start, or has only just done so."""
    shutdowns: dict[NodeId, AnnouncedShutdown] = {}
    """The shutdowns that members have announced to this node, including its own."""
    snapshots: list[SnapshotProgress] = []
    restores: list[RestoreProgress] = []


NODE_STATUS: Final = Rpc(4, None, NodeStatus, timeout_ms=1500)
"""The RPC that returns the receiver's status. A node that is up responds in milliseconds, and one that is down must not
delay `raftcache status` for longer than this timeout.
"""


def node_status(
    env: Env,
    engine: Engine,
    *,
    version: str,
    build: str,
    started_ms: int,
    findings: ProcessFindings,
    siblings: dict[str, str],
) -> NodeStatus:
    """Returns this node's report for `raftcache status`. It includes `findings` and the engine's notices.

    `siblings` maps the names of the host's other nodes to their peer addresses. A notice lists those that have not
    joined the cluster.
    """
    network, latency, metadata = env.network, engine.log.latency, engine.metadata
    reserve = env.settings.memory_reserve_bytes
    notices = dict.fromkeys(engine.storage.backups.notices() + engine.storage.write_pacer.notices(), "node_notice")
    notices |= dict.fromkeys(engine.repair.scrub.notices() + engine.repair.record_repair.notices(), "damage_found")
    notices |= {f"it is {each.describe()}": "recovering" for each in engine.repair.recovery_progress.current()}
    problems = findings.problems | dict.fromkeys(engine.repair.record_repair.problems(), "record_lost")
    notices |= dict.fromkeys(engine.topology.controller.notices(), "not_healing")
    notices |= dict.fromkeys(engine.topology.controller.split_notices(), "not_splitting")
    lacking, work = lacking_headroom(env, engine.registry)
    if lacking and not engine.core.space_guard.disk_low:
        free = f"{env.disk_free() // MIB:,} MiB are free, and {lacking // MIB + 1:,} MiB more are needed"
        notices[f"its disk is running out of space to {work}: {free}"] = "disk_short"
    # A member may be listed under its old name or address for a few seconds after a restart.
    listed = {each for entry in metadata.nodes.values() for each in (entry.name, entry.peer_address)}
    if waiting := ", ".join(name for name, address in siblings.items() if not {name, address} & listed):
        command = f"raftcache node join {engine.registry.node_entry.peer_address}"
        notices[f"its host also runs {waiting}, waiting to join the cluster: `{command}`"] = "node_not_joined"
    peers = [node for node in metadata.nodes if node != engine.registry.node]
    unreachable = [node for node in peers if not network.connected(node)]
    catching_up = set(engine.lifecycle.catching_up())
    return NodeStatus(
        version=version,
        build=build,
        feature_level=NEWEST,
        started_ms=started_ms,
        election_timeout_ms=env.settings.raft.election_timeout_ns // NS_PER_MS,
        free_bytes=engine.core.space_guard.free_bytes(),
        memory_short=5 * (env.memory_free() - reserve) < env.settings.limits.memory_bytes_max - reserve,
        cpu_percent=engine.topology.load_reporter.cpu_percent,
        hot_slot=_hot_slot(engine),
        write_refusal=engine.core.space_guard.write_refusal,
        disk_full=bool(engine.core.space_guard.disk_low),
        log_damage=engine.repair.log_repair.problem,
        log_blocked=bool(engine.log.starved_reason) or engine.log.wal.full or latency.pending_ns() >= STUCK_NS,
        snapshot_failures=engine.storage.snapshots.failures(),
        log_latency_ms=latency.current_ns() // NS_PER_MS,
        advertised_log_latency_ms=latency.report().current_ns // NS_PER_MS,
        outpaced_latency_ms=latency.steady_ns() // NS_PER_MS if latency.outpaced else 0,
        refused_peers=network.refusals(),
        unreachable_peers=unreachable if env.timers.now >= CONNECT_TICKS else None,
        displaced_peers=[node for node in peers if network.is_address_taken(node)],
        stalled_jobs=engine.topology.controller.stalled_jobs(),
        findings=ProcessFindings(problems, findings.notices | notices, findings.since_ms),
        replicas=[_replica_status(engine, each, each.shard in catching_up) for each in engine.replicas.values()],
        unopened=[
            UnopenedReplica(replica, each.shard, each.reason) for replica, each in engine.lifecycle.absent.items()
        ],
        stopping=engine.topology.restarts.is_stopping,
        starting=engine.topology.restarts.is_starting,
        shutdowns=engine.topology.restarts.shutdowns(),
        snapshots=engine.topology.progress.snapshots(),
        restores=engine.topology.progress.restores(),
    )


def disk_used_bytes(engine: Engine) -> int:
    """Returns the disk space of the node's log and databases, with their free pages and unfinished copies."""
    total = engine.log.wal.log_bytes
    for replica in engine.replicas.values():
        state = replica.state
        with suppress(StateLost, OSError):  # The replica meets the same error at its next step.
            total += state.pages.allocated_bytes() if engine.registry.has_state(replica) else state.files.file_bytes()
            total += state.state_copies.draft_bytes()
    return total


def _hot_slot(engine: Engine) -> int | None:
    samples: dict[int, int] = {}
    for replica in engine.replicas.values():
        samples.update(replica.slot_sampler.samples())
    top = max(samples, key=samples.__getitem__, default=None)
    return top if top is not None and 2 * samples[top] > sum(samples.values()) else None


def _replica_status(engine: Engine, replica: Replica, catching_up: bool) -> ReplicaStatus:
    raft, configuration = replica.raft, replica.raft.configuration
    log_incomplete = engine.repair.log_refill.problem(replica)
    used = replica.machine.namespaces.total_usage() if replica.machine is not None else None
    return ReplicaStatus(
        replica=replica.replica_id,
        shard=replica.shard,
        role="unknown" if replica.stopped else ROLE_NAMES[raft.role],
        term=raft.term,
        commit_index=raft.commit,
        applied_index=raft.applied,
        last_index=raft.last_index,
        voters=configuration.voters,
        learners=configuration.learners,
        voters_outgoing=configuration.voters_outgoing,
        can_lead=raft.promotable(),
        keys=used.keys if used else -1,
        used_bytes=used.record_bytes if used else 0,
        state_bytes=replica.space.state_bytes,
        pinned_bytes=_pinned_bytes(replica),
        stopped=replica.stopped,
        log_incomplete=log_incomplete,
        replaying=replica.is_replaying and raft.promotable(),
        verifying=replica.is_verifying and not replica.stopped,
        verification_progress=replica.state.verification.describe_progress() if replica.is_verifying else "",
        state_lost=replica.has_lost_state,
        unreachable_logs=engine.repair.log_refill.unreachable_logs(replica),
        as_leader=_leader_status(engine, replica) if raft.role is RaftRole.LEADER and not replica.stopped else None,
        catching_up=catching_up,
    )


def _pinned_bytes(replica: Replica) -> dict[int, int]:
    """Returns the replica's bytes in each pinned namespace, by namespace number. Empty namespaces are left out."""
    if replica.machine is None:
        return {}
    table = replica.machine.namespaces
    return {number: size for number in filter(is_pinned, table.shares) if (size := table.usage(number).record_bytes)}


def _leader_status(engine: Engine, replica: Replica) -> LeaderStatus:
    raft = replica.raft
    return LeaderStatus(
        write_refusal=replica.space.local_refusal or replica.space.quorum_refusal,
        match_index={peer: progress.match for peer, progress in raft.progress.items()},
        unreliable={
            peer: health for peer in raft.progress if (health := raft.health_of(peer)) is not FollowerHealth.IN_SYNC
        },
        change_waits_for=engine.topology.reconciler.waiting_for.get(replica.shard, ""),
        repair_waits_for=engine.topology.reconciler.disagreements.get(replica.shard, ""),
        diverged=engine.repair.consistency_check.undecided.get(replica.shard, []),
    )
