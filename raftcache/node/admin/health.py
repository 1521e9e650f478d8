"""Finds what is wrong with a cluster, and since when. It is a pure function of the cluster metadata and the nodes'
status reports.

The times come from `telemetry.problem_times` on each node.
"""

from collections.abc import Iterator
from typing import Any

from raftcache.catalog.jobs import DecommissionSpec, JobState, ReplaceSpec, ReplicaChangeSpec
from raftcache.catalog.metadata import ClusterMetadata, NodeState
from raftcache.catalog.restore import RESTORING_MESSAGE, RestoreSpec
from raftcache.controller.balancer.planner import dead_node_reason
from raftcache.ids import CATALOG_SHARD, NO_REPLICA, NodeId, ReplicaId
from raftcache.node.admin.failure_domains import label_findings, spread_findings
from raftcache.node.admin.findings import NOTICES, PROBLEMS, Finding
from raftcache.node.admin.model import ClusterInfo, ShardInfo
from raftcache.shard.raft_groups.log_latency import STUCK_NS, is_much_slower
from raftcache.shard.settings import MS
from raftcache.telemetry.events import redact_keys

NodeStatuses = dict[NodeId, dict[str, Any]]
ReplicaStatuses = dict[ReplicaId, dict[str, Any]]


def find_problems(
    metadata: ClusterMetadata, info: ClusterInfo, responses: NodeStatuses, reports: ReplicaStatuses
) -> list[Finding]:
    """Returns all problems and notices of the cluster, given the status reports of the nodes that responded and of
    their replicas.

    The texts quote no keys, because the admin port and support bundles show them.
    """
    found = list(_absent_node_findings(metadata, responses))
    for shard in info.shards:
        # Nothing depends on a shard without slots.
        if shard.ranges or shard.shard == CATALOG_SHARD:
            found.extend(_shard_findings(shard, responses, reports))
    for node, response in responses.items():
        found.extend(_node_findings(node, metadata.display_name(node), response))
    found.extend(_slow_disk_findings(metadata, responses))
    found.extend(_job_findings(metadata, responses))
    found.extend(_cluster_findings(metadata, info))
    found.extend(label_findings(metadata))
    found.extend(spread_findings(metadata))
    for finding in found:
        finding.text = redact_keys(finding.text)
    return found


def uneven_timeouts(info: ClusterInfo) -> list[str]:
    """Returns a list with one warning if the nodes have different election timeouts, and otherwise an empty list."""
    timeouts = {node.name: node.election_timeout_ms for node in info.nodes if node.election_timeout_ms}
    if len(set(timeouts.values())) <= 1:
        return []
    told = ", ".join(f"{name} {timeout_ms} ms" for name, timeout_ms in timeouts.items())
    return [f"nodes have different election timeouts ({told}): give all of them the same settings in [raft]"]


def _earliest_onset(witnesses: list[dict[str, Any]], *keys: str) -> int:
    """Returns the earliest time at which any of these nodes first saw one of the conditions `keys`, or 0 if none has.

    The earliest counts, because a node that has restarted saw only the end.
    """
    times: list[int] = [each["since"][key] for each in witnesses for key in keys if key in each.get("since", ())]
    return min(times, default=0)


def _absent_node_findings(metadata: ClusterMetadata, responses: NodeStatuses) -> Iterator[Finding]:
    """Yields a problem for each node that did not respond, and for each node whose connections the others refuse."""
    everybody = list(responses.values())
    refused = {int(other): why for response in everybody for other, why in response.get("refused", {}).items()}
    displaced = {node for response in everybody for node in response.get("displaced", ())}
    for node in metadata.nodes:
        if node not in responses:
            code, text = _describe_silent_node(metadata, node, displaced=node in displaced)
            yield Finding(code, text, node, since_ms=_earliest_onset(everybody, f"node_down/{node}"))
        if node in refused:
            text = f"node {metadata.display_name(node)} is refused by the other nodes: {refused[node]}"
            yield Finding("node_refused", text, node, since_ms=_earliest_onset(everybody, f"node_refused/{node}"))


def _describe_silent_node(metadata: ClusterMetadata, node: NodeId, *, displaced: bool) -> tuple[str, str]:
    """Returns `(code, text)` of the status finding for a node that does not answer. The text says what the cluster does
    or did about it.

    `displaced` says that a different node answers at this member's address.
    """
    listed, held = metadata.nodes[node], len(metadata.shards_on((node,)))
    text = f"node {metadata.display_name(node)} does not answer"
    for job in metadata.open_jobs():
        if (
            isinstance(job.spec, (DecommissionSpec, ReplaceSpec))
            and node in job.spec.nodes
            and job.state is not JobState.CANCELLING
        ):
            return "lost_node_leaving", f"{text}; job {job.id} ({job.what}) has {held} of its replicas left to rebuild"
    if displaced:
        text += f"; a node that is not this member answers at {listed.peer_address}"
    healing = [
        job
        for job in metadata.jobs.values()
        if isinstance(job.spec, ReplicaChangeSpec)
        and job.spec.node == node
        and job.origin.reason == dead_node_reason(listed.name)
    ]
    if held:
        return "node_down", text + (
            f"; its replicas are being rebuilt on other nodes ({held} left)"
            if any(job.is_open for job in healing)
            else ""
        )
    rebuilt = any(job.state is JobState.DONE for job in healing)
    state = "its replicas were rebuilt on other nodes" if rebuilt else "it holds no replicas"
    return "node_down", f"{text}; {state}: `raftcache node remove {listed.name}` if it is gone for good"


def _node_findings(node: NodeId, name: str, response: dict[str, Any]) -> Iterator[Finding]:
    """Yields the problems and notices that one node reports about itself, such as a full disk or a replica that cannot
    be opened.
    """
    told: list[tuple[str, str]] = []
    if refusing := response.get("refusing"):
        told.append(("memory_full" if refusing.startswith("the memory") else "disk_full", refusing))
    if repairing := response.get("repairing"):
        told.append(("log_damaged", repairing))
    codes = response.get("codes", {})
    for key, known, other in (("problems", PROBLEMS, "node_problem"), ("notices", NOTICES, "node_notice")):
        told += [(codes[each] if codes.get(each, "") in known else other, each) for each in response.get(key, ())]
    for code, text in told:
        yield Finding(code, f"node {name}: {text}", node, since_ms=_earliest_onset([response], code))
    if outpaced_ms := response.get("outpaced_ms"):
        text = f"node {name} leaves the leading to faster disks: each write to its log takes {outpaced_ms} ms"
        yield Finding("disk_outpaced", text, node, since_ms=_earliest_onset([response], "disk_slow"))
    for absent in response["absent"]:
        shard = absent["shard"]
        text = f"replica {absent['replica']} of shard {shard} is not running: {absent['reason']}"
        yield Finding("replica_stopped", text, node, shard, _earliest_onset([response], f"replica_stopped/{shard}"))


def _slow_disk_findings(metadata: ClusterMetadata, responses: NodeStatuses) -> Iterator[Finding]:
    """Yields a problem for each node whose log writes hang, or are so much slower than the best other node's that it
    gives up its leaderships.
    """
    delays = {node: response["log_delay_ms"] for node, response in responses.items() if "log_delay_ms" in response}
    for node, (now_ms, _) in delays.items():
        best_ms = min((told for other, (_, told) in delays.items() if other != node), default=now_ms)
        if now_ms * MS >= STUCK_NS or is_much_slower(here_ns=now_ms * MS, there_ns=best_ms * MS):
            text = f"the disk of node {metadata.display_name(node)} is slow: a write to its log takes {now_ms} ms now"
            yield Finding("disk_slow", text, node, since_ms=_earliest_onset([responses[node]], "disk_slow"))


def _shard_findings(shard: ShardInfo, responses: NodeStatuses, reports: ReplicaStatuses) -> Iterator[Finding]:
    """Yields the problems of one shard, such as a lost quorum, no leader, or replicas that are stopped, behind or
    inconsistent.
    """
    number, leader = shard.shard, reports.get(shard.leader, {})
    if shard.failure_tolerance < 0:
        # If no replica is left to report it, the quorum has been lost at least since the last one went down.
        since_ms = _earliest_onset(_statuses_of_shard_nodes(shard, responses), f"no_leader/{number}") or max(
            [_earliest_onset(list(responses.values()), f"node_down/{each.node}") for each in shard.replicas], default=0
        )
        yield Finding("quorum_lost", f"shard {number} has lost its quorum", shard=number, since_ms=since_ms)
    elif shard.leader == NO_REPLICA:
        since_ms = _earliest_onset(_statuses_of_shard_nodes(shard, responses), f"no_leader/{number}")
        yield Finding("no_leader", f"shard {number} has no leader", shard=number, since_ms=since_ms)
    for replica in shard.replicas:
        report = reports.get(replica.replica, {})
        for key, code, state in (
            ("stopped", "replica_stopped", "stopped"),
            ("limbo", "log_incomplete", "has an incomplete log"),
            ("replaying", "replica_behind", "is behind"),
        ):
            if why := report.get(key):
                text = f"replica {replica.replica} of shard {number} {state}: {why}"
                yield Finding(
                    code,
                    text,
                    replica.node,
                    number,
                    _earliest_onset([responses.get(replica.node, {})], f"{code}/{number}"),
                )
    if full := leader.get("full"):
        since_ms = _earliest_onset(
            _statuses_of_shard_nodes(shard, responses), f"shard_full/{number}", "disk_full", "memory_full"
        )
        yield Finding("shard_full", f"shard {number} refuses writes: {full}", shard=number, since_ms=since_ms)
    if disagreement := leader.get("disagreement"):
        text = f"shard {number} has other members than the cluster metadata lists; waits for {disagreement}"
        yield Finding("members_differ", text, shard=number)
    if undecided := leader.get("undecided"):
        text = (
            f"replicas {', '.join(map(str, undecided))} of shard {number} have different states, and no majority says "
            "which is right: bring its other replicas back, or replace one of these"
        )
        since_ms = _earliest_onset(_statuses_of_shard_nodes(shard, responses), f"replicas_differ/{number}")
        yield Finding("replicas_differ", text, shard=number, since_ms=since_ms)
    for behind in leader.get("behind", ()):
        text = f"replica {behind} of shard {number} is behind and waits for a snapshot: it cannot lead yet"
        yield Finding("replica_behind", text, shard=number)


def _statuses_of_shard_nodes(shard: ShardInfo, responses: NodeStatuses) -> list[dict[str, Any]]:
    """Returns the status reports of the responding nodes that hold a replica of the shard."""
    return [responses[replica.node] for replica in shard.replicas if replica.node in responses]


def _job_findings(metadata: ClusterMetadata, responses: NodeStatuses) -> Iterator[Finding]:
    """Yields a notice for each job that makes no progress, and for each drained node."""
    stalled = {job_id for response in responses.values() for job_id in response.get("stalled_jobs", ())}
    for job in metadata.open_jobs():
        if job.id in stalled:
            text = f"job {job.id} ({job.what}) makes no progress"
            yield Finding("job_stalled", text, since_ms=job.progressed_ms or job.submitted_ms)
    for listed in metadata.nodes.values():
        if listed.state is NodeState.DRAINED:
            yield Finding("node_drained", f"node {metadata.display_name(listed.node)} is drained", listed.node)


def _cluster_findings(metadata: ClusterMetadata, info: ClusterInfo) -> Iterator[Finding]:
    """Yields the findings about the cluster as a whole: different election timeouts, an unfinished upgrade, an
    unfinished restore.
    """
    for text in uneven_timeouts(info):
        yield Finding("uneven_timeouts", text)
    known = min([node.feature_level for node in info.nodes], default=0)
    if known > info.feature_level:
        text = f"all nodes know feature level {known}, and the cluster has {info.feature_level}: `raftcache upgrade` raises it"
        yield Finding("upgrade_unfinished", text)
    if metadata.restoring:
        submitted = [job.submitted_ms for job in metadata.open_jobs() if isinstance(job.spec, RestoreSpec)]
        yield Finding("restoring", RESTORING_MESSAGE, since_ms=min(submitted, default=0))
