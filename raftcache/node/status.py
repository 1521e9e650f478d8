"""The status of a node (`KIND_STATUS`), and the status of the cluster, which is made of all nodes' answers.

Rules of this file:
- pure: answers in, `ClusterInfo` out; a node that did not answer is `alive = False`, and what only it knows is unknown;
- the leader's answer decides what is said of a shard; if two replicas claim to lead, the one with the higher term.
"""

from collections import Counter
from collections.abc import Iterator
from typing import Any

from raftcache.catalog.changes.membership import failure_tolerance
from raftcache.catalog.metadata import ClusterMetadata, ShardMetadata
from raftcache.catalog.settings import settings_as_text
from raftcache.catalog.shard_change import ReplicaChange
from raftcache.feature_level import NEWEST
from raftcache.ids import CATALOG_SHARD, NO_REPLICA, Index, NodeId, ReplicaId, ShardId, Term
from raftcache.node.admin.health import find_problems
from raftcache.node.admin.model import ClusterInfo, NodeInfo, ReplicaInfo, ShardInfo
from raftcache.node.engine import Engine
from raftcache.raft.messages import Role
from raftcache.shard.replica.replica import Replica
from raftcache.shard.settings import MS

ROLE_NAMES = {
    Role.FOLLOWER: "follower",
    Role.PRE_CANDIDATE: "pre-candidate",
    Role.CANDIDATE: "candidate",
    Role.LEADER: "leader",
}

STEP_SHARDS = 100
"""Described between two turns of the event loop: a few milliseconds."""


def local_status(engine: Engine, *, version: str, build: str, shards: list[int] | None = None) -> dict[str, Any]:
    """This node's answer to `KIND_STATUS`, with all replicas, or with those of the given `shards`."""
    replicas = [
        _replica_status(engine, each) for each in engine.replicas.values() if shards is None or each.shard in shards
    ]
    absent = [
        {"replica": replica_id, "shard": absent.shard, "reason": absent.reason}
        for replica_id, absent in engine.lifecycle.absent.items()
    ]
    election_timeout_ms = engine.settings.election_timeout_ticks * engine.settings.tick_ns // MS
    return {
        "version": version,
        "build": build,
        "election_timeout_ms": election_timeout_ms,
        "feature_level": NEWEST,
        "epoch": engine.metadata.epoch,
        "refusing": engine.space_guard.write_refusal,
        "free_bytes": engine.space_guard.free_bytes(),
        **({"repairing": engine.log_repair.problem} if engine.log_repair.problem else {}),
        **({"stalled_jobs": stalled} if (stalled := engine.job_runner.stalled_jobs()) else {}),
        "refused": {str(node): why for node, why in engine.network.refusals().items()},
        "displaced": [
            node
            for node in engine.metadata.nodes
            if node != engine.registry.node and engine.network.is_address_taken(node)
        ],
        "log_delay_ms": [engine.log.latency.current_ns() // MS, engine.log.latency.report().current_ns // MS],
        **({"outpaced_ms": engine.log.latency.steady_ns() // MS} if engine.log.latency.outpaced else {}),
        "replicas": replicas,
        "absent": absent,
    }


def _replica_status(engine: Engine, replica: Replica) -> dict[str, Any]:
    raft, configuration = replica.raft, replica.raft.configuration
    report: dict[str, Any] = {
        "replica": replica.replica_id,
        "shard": replica.shard,
        "role": ROLE_NAMES[raft.role] if not replica.stopped else "unknown",
        "stopped": replica.stopped,
        "term": raft.term,
        "leader": raft.leader,
        "commit": raft.commit,
        "applied": raft.applied,
        "last": raft.last_index,
        "configured": raft.configuration_index,
        "promotable": raft.promotable(),
        "keys": replica.machine.record_count if replica.machine is not None else -1,
        "state_bytes": replica.state_bytes,
        "voters": configuration.voters,
        "learners": configuration.learners,
        "voters_outgoing": configuration.voters_outgoing,
    }
    if limbo := engine.log_refill.problem(replica):
        report["limbo"] = limbo
    elif replica.is_replaying and raft.promotable():
        report["replaying"] = "it is applying its log"
    # Every release reads these only in a leader's report.
    if report["role"] == "leader":
        report["full"] = replica.full or replica.short
        report["match"] = {str(peer): (each.match, each.recent_active) for peer, each in raft.progress.items()}
        report["behind"] = [voter for voter in configuration.voters if raft.needs_snapshot(voter)]
        report["waiting_for"] = engine.reconciler.waiting_for.get(replica.shard, "")
        report["undecided"] = engine.consistency_check.undecided.get(replica.shard, [])
        report["disagreement"] = engine.reconciler.disagreements.get(replica.shard, "")
    return report


def cluster_info(metadata: ClusterMetadata, responses: dict[NodeId, dict[str, Any]]) -> ClusterInfo:
    """The cluster, from the directory and the nodes' answers. Nodes without an answer are down."""
    info = ClusterInfo(metadata.cluster, metadata.epoch)
    for _ in fill_in_steps(info, metadata, responses):
        continue
    return info


def fill_in_steps(
    info: ClusterInfo, metadata: ClusterMetadata, responses: dict[NodeId, dict[str, Any]]
) -> Iterator[None]:
    """`cluster_info` for a caller on the event loop, which lets it run between the steps."""
    reports: dict[ReplicaId, dict[str, Any]] = {
        report["replica"]: report for response in responses.values() for report in response["replicas"]
    }
    info.feature_level = metadata.feature_level
    info.settings = settings_as_text(metadata.settings)
    info.jobs = metadata.open_jobs()
    for listed in metadata.shards.values():
        info.shards.append(_shard_info(listed, reports))
        if len(info.shards) % STEP_SHARDS == 0:
            yield
    leaders = Counter([shard.leader_node for shard in info.shards])
    replicas = Counter([replica.node for shard in info.shards for replica in shard.replicas])
    for node in metadata.nodes.values():
        response = responses.get(node.node)
        info.nodes.append(
            NodeInfo(
                node=node.node,
                name=node.name,
                peer_address=node.peer_address,
                client_address=node.client_address,
                admin_address=node.admin_address,
                labels=node.labels,
                state=node.state.value,
                started_ms=response.get("started_ms", 0) if response is not None else 0,
                free_bytes=response.get("free_bytes", -1) if response is not None else -1,
                alive=response is not None,
                version=response["version"] if response is not None else "",
                build=response["build"] if response is not None else "",
                replicas=replicas[node.node],
                leaders=leaders[node.node],
                catalog_voter=any(r.node == node.node for r in metadata.shards[ShardId(0)].voters()),
                feature_level=response["feature_level"] if response is not None else 0,
                election_timeout_ms=response["election_timeout_ms"] if response is not None else 0,
            )
        )
    # Nothing depends on a shard without slots: it is new, and has one voter at first.
    needed = [shard for shard in info.shards if shard.ranges or shard.shard == CATALOG_SHARD]
    info.failure_tolerance = min((shard.failure_tolerance for shard in needed), default=0)
    info.findings = find_problems(metadata, info, responses, reports)
    info.problems = [finding.text for finding in info.findings if finding.severity == "problem"]
    info.notices = [finding.text for finding in info.findings if finding.severity == "notice"]
    info.healthy = not info.problems


def feature_level_blockers(info: ClusterInfo, level: int) -> list[str]:
    """Which nodes keep the cluster below a feature level, and what to do about each."""
    refusals = []
    for node in info.nodes:
        if not node.alive:
            refusals.append(f"node {node.name} ({node.node}) does not answer: start it, or remove it from the cluster")
        elif node.feature_level < level:
            refusals.append(f"node {node.name} ({node.node}) runs release {node.version}: upgrade it")
    return refusals


def _shard_info(shard: ShardMetadata, reports: dict[ReplicaId, dict[str, Any]]) -> ShardInfo:
    own = [reports[placed.replica] for placed in shard.replicas if placed.replica in reports]
    leading = max((r for r in own if r["role"] == "leader"), key=lambda r: r["term"], default=None)
    best = leading or max(own, key=lambda r: (r["term"], r["commit"]), default=None)
    leader = ReplicaId(leading["replica"]) if leading is not None else NO_REPLICA
    leads_at = shard.replica(leader)
    listed = {placed.replica for placed in shard.voters()}
    voters = set(best["voters"]) or listed if best is not None else listed
    # Thesis §4.3: while the configuration is joint, each half needs its majority.
    outgoing = set(best["voters_outgoing"]) if best is not None else set()
    # A replica without its log or its state votes, but cannot lead.
    behind = leading.get("behind", ()) if leading is not None else ()
    up = {ReplicaId(r["replica"]) for r in own if not r["stopped"] and r["replica"] not in behind}
    able = {replica for replica in up if reports[replica].get("promotable", True)}
    info = ShardInfo(
        shard=shard.shard,
        ranges=[(lo, hi) for lo, hi in shard.ranges],
        leader=leader,
        leader_node=leads_at.node if leads_at is not None else NodeId(0),
        term=Term(best["term"]) if best is not None else Term(0),
        commit_index=Index(best["commit"]) if best is not None else Index(0),
        applied_index=Index(best["applied"]) if best is not None else Index(0),
        failure_tolerance=min(
            min(failure_tolerance(half, up), len(half & able) - 1) for half in (voters, outgoing or voters)
        ),
        state_bytes=best.get("state_bytes", 0) if best is not None else 0,
        keys=best["keys"] if best is not None else -1,
    )
    if shard.change is not None:
        waits = leading["waiting_for"] if leading is not None else "a leader"
        info.change = shard.change.describe() + (f"; waits for {waits}" if waits else "")
    matches = leading["match"] if leading is not None else {}
    for placed in shard.replicas:
        report = reports.get(placed.replica)
        match = (
            leading["last"]
            if leading is not None and placed.replica == leader
            else matches.get(str(placed.replica), [None])[0]
        )
        info.replicas.append(
            ReplicaInfo(
                replica=placed.replica,
                node=placed.node,
                membership=_membership(placed.replica, placed.membership, best, shard),
                votes=placed.replica in voters | outgoing,
                role=report["role"] if report is not None and not report["stopped"] else "unknown",
                match_index=Index(match or 0),
                lag_entries=max(0, leading["last"] - match) if leading is not None and match is not None else -1,
            )
        )
    return info


def _membership(replica: ReplicaId, listed: str, best: dict[str, Any] | None, shard: ShardMetadata) -> str:
    if isinstance(shard.change, ReplicaChange) and replica == shard.change.leaving:
        return "leaving"
    if best is None:
        return listed
    if replica in best["voters"]:
        return "voter"
    return "learner" if replica in best["learners"] else "joining"
