"""The problems and notices that `raftcache status` can report, each with advice for operators. Scripts rely on the
codes, so they are never renamed.
"""

from dataclasses import dataclass
from typing import Final

from raftcache.ids import NodeId

PROBLEMS: Final = {
    "node_down": "start it, or check the network; if it is gone for good: docs/operating/node-lost.md",
    "lost_node_leaving": "wait for the job; `raftcache jobs show` says what it waits for: docs/operating/stuck-change.md",
    "node_refused": "stop it, and see docs/operating/data-directories.md",
    "quorum_lost": "start the nodes that are down; if their disks are gone: docs/operating/quorum-lost.md",
    "no_leader": "an election takes seconds; if it lasts, `raftcache doctor` shows who cannot reach whom",
    "no_usable_state": "start its other nodes if they are down; otherwise restore a backup, or run `raftcache recover`: docs/operating/corruption.md",
    "disk_full": "free disk space before you restart the node: docs/operating/disk-full.md",
    "memory_full": "`raftcache namespace list` shows what uses the memory: docs/operating/troubleshooting.md",
    "shard_full": "delete keys, or give its nodes more disk space or memory: docs/operating/disk-full.md",
    "disk_slow": "find what else uses the disk, or replace it: docs/operating/slow-disk.md",
    "log_damaged": "the node repairs it; check its disk: docs/operating/corruption.md",
    "log_incomplete": "check the disk, and keep the shard's other nodes running if it has any: docs/operating/corruption.md",
    "replica_verifying": "wait, and stop no other node meanwhile; it takes some seconds per gigabyte: docs/operating/corruption.md",
    "state_lost": "keep the shard's other nodes running, and check the disk: docs/operating/corruption.md",
    "replica_stopped": "the cluster replaces it after `heal.after`; sooner, remove the cause and restart its node. `raftcache events` says more",
    "replica_behind": "wait; if it lasts, `raftcache events --level warning` shows why snapshots fail",
    "replicas_differ": "check the memory and disks of their nodes: docs/operating/corruption.md",
    "members_differ": "wait; if it lasts: docs/operating/stuck-change.md",
    "uneven_timeouts": "`raftcache doctor` lists the settings that differ",
    "certificate_expired": "renew it before any node restarts: docs/operating/certificates.md",
    "auth_table_unconfirmed": "restore its connection to the catalog's replicas: docs/operating/access-control.md",
    "auth_table_expired": "restore its connection to the catalog's replicas: docs/operating/access-control.md",
    "restoring": "run `raftcache backup restore LOCATION`, or wait if it is running: docs/operating/restore.md",
    "node_problem": "`raftcache events` and the node's log say more",
}
"""The advice for each code of a problem. A problem makes the cluster unhealthy."""

NOTICES: Final = {
    "disk_outpaced": "nothing, if that disk is meant to be slower: docs/operating/slow-disk.md",
    "certificate_expires": "renew it: docs/operating/certificates.md",
    "backup_overdue": "read the output of `raftcache backup schedule`, or start it; if you have ended it on purpose: `raftcache backup expect never`",
    "not_healing": "see docs/operating/node-lost.md",
    "not_splitting": "see docs/operating/splitting.md",
    "labels_missing": "`raftcache node label` sets it: docs/operating/grow-and-shrink.md",
    "spread_lost": "start or add nodes in other zones, racks or hosts, and leave `balance` on: docs/operating/grow-and-shrink.md",
    "too_few_hosts": "add nodes with `raftcache node join`, or lower the count with `raftcache cluster set replicas`: docs/operating/replica-count.md",
    "too_few_zones": "add nodes there, or lower the count with `raftcache cluster set replicas`: docs/operating/replica-count.md",
    "under_replicated": "see docs/operating/replica-count.md",
    "damage_found": "`raftcache events --level warning` names the files: docs/operating/corruption.md",
    "quarantined_data": "keep it until the cluster is healthy",
    "job_stalled": "`raftcache jobs show` says what it waits for: docs/operating/stuck-change.md",
    "node_drained": "`raftcache node undrain` lets it lead again",
    "upgrade_unfinished": "finish it once you will not go back: docs/operating/upgrade.md",
    "pinned_near_limit": "more nodes do not help: give its nodes more room, or make it sharded: docs/operating/hot-shard.md",
    "node_notice": "",
}
"""The advice for each code of a notice. A notice needs attention, but the cluster still counts as healthy."""


@dataclass(slots=True)
class Finding:
    """One problem or notice in `raftcache status`: a stable code, a message, and the node or shard that it concerns."""

    code: str
    text: str
    node: NodeId = NodeId(0)
    shard: int = -1
    since_ms: int = 0
    """When a node that is still running first saw the condition, by that node's wall clock, or 0 if that is unknown."""

    @property
    def severity(self) -> str:
        """`problem` if the finding makes the cluster unhealthy, otherwise `notice`."""
        return "problem" if self.code in PROBLEMS else "notice"

    @property
    def advice(self) -> str:
        """What an operator should do about the finding, or "" if its text says so already."""
        return PROBLEMS.get(self.code) or NOTICES[self.code]
