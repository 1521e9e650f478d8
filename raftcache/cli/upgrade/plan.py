"""Decides the next step of a rolling restart or upgrade from successive polls of the cluster's status. It does no I/O.

    wait ──► restart the first host ──► wait ──► restart the next host ──► ... ──► wait ──► finish

Rules of this file:
- It needs only the response of `GetCluster`, which nodes of both releases give during an upgrade.
- A host stays the current one until it has restarted, so two hosts are never told to stop.
- The whole cluster is checked before each host, not only the previous host.
- A replica has caught up when its *leader* knows that it holds what was committed at the previous poll. That needs no
  threshold, and becomes true under any load.
"""

from collections.abc import Iterator
from dataclasses import dataclass

from raftcache.admin.v1 import admin_pb2
from raftcache.cli.cluster.status_view import Cluster, node_name

VOTING = ("voter", "leaving")


@dataclass(slots=True, frozen=True)
class WaitForCluster:
    """The step of a rolling restart in which no host may stop yet, for this `reason`."""

    reason: str


@dataclass(slots=True, frozen=True)
class RestartHost:
    """The step of a rolling restart in which `host` may be restarted now."""

    host: str


@dataclass(slots=True, frozen=True)
class FinishRestart:
    """The last step of a rolling restart: all hosts have restarted and caught up."""


class RollingPlan:
    """Tracks which hosts have restarted, and decides the next step. A node without a `host` label is its own host."""

    def __init__(self, cluster: Cluster, release: str, *, force: bool = False) -> None:
        """`release` is the version that all nodes should run, or "" for a plain restart. `force` lets hosts stop even
        if the cluster has problems, or stopping them causes an outage.
        """
        self.cluster = cluster
        """The cluster's status at the latest poll."""
        self.release = release
        self.done: set[int] = set()
        """The ids of the nodes that have restarted, or already run the wanted release."""
        self._force = force
        self._started_ms = {node.node: node.started_ms for node in cluster.nodes}
        self._current_host = ""
        self._update_done()

    def hosts(self) -> dict[str, set[int]]:
        """Returns the node ids of each host, in the order in which the hosts restart."""
        hosts: dict[str, set[int]] = {}
        for node in self.cluster.nodes:
            hosts.setdefault(node.host or node_name(self.cluster, node.node), set()).add(node.node)
        return dict(sorted(hosts.items()))

    def pending_hosts(self) -> list[str]:
        """Returns the hosts that have yet to restart."""
        return [host for host, nodes in self.hosts().items() if not nodes <= self.done]

    def next_step(self, cluster: Cluster) -> WaitForCluster | RestartHost | FinishRestart:
        """Takes the status from a new poll, compares it with the previous one, and returns what to do now."""
        if cluster.epoch < self.cluster.epoch or not cluster.nodes:
            return WaitForCluster("the node that responded has stale cluster metadata")
        before, self.cluster = self.cluster, cluster
        self._update_done()
        pending = self.pending_hosts()
        host = self._current_host if self._current_host in pending else next(iter(pending), "")
        if reason := next(self._reasons_to_wait(before, host), ""):
            return WaitForCluster(reason)
        self._current_host = host
        return RestartHost(host) if host else FinishRestart()

    def _update_done(self) -> None:
        """Updates `done` from the latest status."""
        for node in self.cluster.nodes:
            if not self.release:
                if self._has_restarted(node):
                    self.done.add(node.node)
            elif node.version == self.release:
                self.done.add(node.node)
            elif node.alive:
                self.done.discard(node.node)

    def _has_restarted(self, node: admin_pb2.Node) -> bool:
        """Returns whether the start time of `node` has changed since this method first saw it."""
        first_ms = self._started_ms[node.node] = self._started_ms.get(node.node) or node.started_ms
        return node.started_ms not in (0, first_ms)

    def _reasons_to_wait(self, before: Cluster, host: str) -> Iterator[str]:
        """Yields the reasons why `host` may not stop now, or, if `host` is empty, why the restart is not finished.
        `before` is the status at the previous poll.
        """
        cluster, stopping = self.cluster, self.hosts().get(host, set())
        yield from _unstable_nodes(cluster, before=before)
        if host or not self._force:
            yield from _lagging_shards(cluster, before=before, stopping=stopping)
        if self._force:
            return
        # A restart that brings new timeouts makes them uneven until it ends.
        passing = {finding.text for finding in cluster.findings if finding.code == "uneven_timeouts"}
        planned = {finding.text for finding in cluster.findings if finding.planned}
        for problem in cluster.problems:
            if problem not in passing:
                yield problem if problem in planned else f"{problem} (--force ignores this)"
        for shard in cluster.shards:
            lost = sum(each.node in stopping and each.membership in VOTING for each in shard.replicas)
            if lost > shard.failure_tolerance:
                yield f"shard {shard.shard} has no majority without {host} (--force accepts the outage)"


def _unstable_nodes(cluster: Cluster, *, before: Cluster) -> Iterator[str]:
    """Yields a reason to wait for each node that is down, or has started or come back since the poll `before`."""
    for node in cluster.nodes:
        if not node.alive:
            is_needed = node.replicas or node.catalog_voter
            advice = (
                ""
                if is_needed
                else "; it holds no replicas, so if it is permanently lost, remove it with `raftcache node remove`"
            )
            yield f"{node.name} is stopped" if node.maintenance else f"{node.name} does not respond{advice}"
    steady = {(node.node, node.version, node.started_ms) for node in before.nodes if node.alive}
    for node in cluster.nodes:
        if (node.node, node.version, node.started_ms) not in steady:
            yield f"{node.name} is catching up"


def _lagging_shards(cluster: Cluster, *, before: Cluster, stopping: set[int]) -> Iterator[str]:
    """Yields the reasons why the nodes in `stopping` may not stop yet: a shard has no leader, or a voter on another
    node lags or has no usable state. A voter lags if it lacks entries that were already committed at the previous poll,
    `before`.
    """
    for finding in cluster.findings:
        if finding.code in ("replica_verifying", "state_lost") and finding.node not in stopping:
            yield finding.text
    committed = {shard.shard: shard.commit_index for shard in before.shards}
    for shard in cluster.shards:
        if not shard.leader:
            yield f"shard {shard.shard} has no leader"
        for replica in shard.replicas:
            if replica.membership not in VOTING or replica.node in stopping:
                continue
            if replica.role == "unknown":
                yield f"the replica of shard {shard.shard} on {node_name(cluster, replica.node)} is not running"
            if "candidate" in replica.role or replica.match_index < committed.get(shard.shard, shard.commit_index):
                yield f"{node_name(cluster, replica.node)} is catching up"
