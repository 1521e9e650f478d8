"""The problems and notices that `raftcache status` can report, each with advice for operators. Scripts rely on the
codes, so they are never renamed.
"""

from dataclasses import dataclass
from typing import Final

from raftcache.model.ids import NodeId

PROBLEMS: Final = {
    "node_down": "start it, or check the network; if it is gone for good, see `raftcache help membership`",
    "node_stopping": "start it again when it has stopped, and stop no other node meanwhile",
    "lost_node_leaving": "wait for the job; `raftcache jobs show` says what it waits for; see `raftcache help membership`",
    "node_refused": "stop it, and see `raftcache help corruption`",
    "quorum_lost": "start the nodes that are down; if their disks are gone, see `raftcache help quorum-lost`",
    "no_leader": "an election takes seconds; if it lasts, `raftcache doctor` shows who cannot reach whom",
    "no_usable_state": "start its other nodes if they are down; otherwise restore a backup, or run `raftcache debug recover`; see `raftcache help corruption`",
    "disk_full": "free some disk space, delete keys, or give a namespace an eviction policy; see `raftcache help disk-full`",
    "memory_full": "raise its memory limit, move shards away, or restart it; deleting keys helps only below feature level 2; see `raftcache help troubleshooting`",
    "shard_full": "delete keys, let caches evict with `raftcache namespace set NAME --evict s3fifo`, or give its nodes more disk space or memory; see `raftcache help disk-full`",
    "disk_slow": "find what else uses the disk, or replace it; see `raftcache help slow-requests`",
    "log_damaged": "the node repairs it; check its disk; see `raftcache help corruption`",
    "log_incomplete": "check the disk, and keep the shard's other nodes running if it has any; see `raftcache help corruption`",
    "replica_verifying": "wait, and stop no other node meanwhile; it takes some seconds per gigabyte; see `raftcache help corruption`",
    "state_lost": "keep the shard's other nodes running, and check the disk; see `raftcache help corruption`",
    "record_lost": "the node's log names the keys; start any node that is down, and see `raftcache help corruption`",
    "replica_stopped": "the cluster replaces it after `heal.after`; sooner, remove the cause and restart its node. `raftcache events` says more",
    "replica_behind": "wait, and stop no other node meanwhile; if it lasts, see `raftcache help troubleshooting`",
    "link_down": "check the network and the firewalls; `raftcache doctor` shows who cannot reach whom",
    "replicas_differ": "check the memory and disks of their nodes; see `raftcache help corruption`",
    "members_differ": "wait; if it lasts, see `raftcache help membership`",
    "uneven_timeouts": "`raftcache doctor` lists the settings that differ",
    "certificate_expired": "renew it before any node restarts; see `raftcache help tls`",
    "auth_table_unconfirmed": "restore its connection to the catalog's replicas; see `raftcache help access-control`",
    "auth_table_expired": "restore its connection to the catalog's replicas; see `raftcache help access-control`",
    "restoring": "run `raftcache backup restore LOCATION`, or wait if it is running; see `raftcache help backup`",
    "node_problem": "`raftcache events` and the node's log say more",
}
"""The advice for each code of a problem. A problem makes the cluster unhealthy."""

NOTICES: Final = {
    "disk_short": "grow the disk, add or replace nodes, delete keys, or let caches evict with `raftcache namespace set NAME --evict s3fifo`; see `raftcache help disk-full`",
    "disk_outpaced": "nothing, if that disk is meant to be slower; see `raftcache help slow-requests`",
    "certificate_expires": "renew it; see `raftcache help tls`",
    "backup_overdue": "read the output of `raftcache backup schedule`, or start it; if you have ended it on purpose: `raftcache backup expect never`",
    "backups_undeleted": "read the output of `raftcache backup schedule`, and give it the right to delete before the store is full",
    "not_healing": "see `raftcache help membership`",
    "not_splitting": "see `raftcache help membership`",
    "labels_missing": "`raftcache node label` sets it; see `raftcache help membership`",
    "spread_lost": "start or add nodes in other zones, racks or hosts, and leave `balance` on; see `raftcache help membership`",
    "too_few_hosts": "add nodes with `raftcache node join`, or lower the count with `raftcache cluster set replicas`; see `raftcache help membership`",
    "too_few_zones": "add nodes there, or lower the count with `raftcache cluster set replicas`; see `raftcache help membership`",
    "under_replicated": "see `raftcache help membership`",
    "damage_found": "`raftcache events --level warning` names the files; see `raftcache help corruption`",
    "recovering": "wait; it ends by itself",
    "quarantined_data": "keep it until the cluster is healthy",
    "job_stalled": "`raftcache jobs show` says what it waits for; see `raftcache help membership`",
    "node_not_joined": "run that command, or lower `--processes` if you have decommissioned that node; see `raftcache help install`",
    "node_drained": "`raftcache node undrain` lets it lead again",
    "upgrade_unfinished": "finish it once you will not go back; see `raftcache help upgrade`",
    "pinned_near_limit": "more nodes do not help: give its nodes more room, make it sharded, or let it evict if it is a cache; see `raftcache help slow-requests`",
    "node_notice": "",
}
"""The advice for each code of a notice. A notice needs attention, but the cluster still counts as healthy."""

PLANNED_ADVICE: Final = "stop no other node until this one is back and has caught up; see `raftcache help upgrade`"
"""The advice for every problem that is a normal part of a planned restart."""

UPGRADE_FREES_DISKS: Final = "if a large command filled the disks under 0.5.0, `raftcache cluster upgrade --force` repairs that without deleting keys"
"""What to try first for full disks, if only the last step of the upgrade from 0.5 remains."""


@dataclass(slots=True)
class Finding:
    """One problem or notice in `raftcache status`: a stable code, a message, and the node or shard that it concerns."""

    code: str
    text: str
    node: NodeId = NodeId(0)
    shard: int = -1
    since_ms: int = 0
    """The wall-clock time at which a node first saw the condition, or 0 if unknown. Only nodes that still run count."""
    first_advice: str = ""
    """What to consider in this cluster before the usual advice for `code`, or ""."""
    planned: bool = False
    """Whether the finding is a normal part of maintenance. A planned problem is still a problem, so that no script
    takes the cluster for healthy and stops a second node.
    """

    @property
    def severity(self) -> str:
        """`problem` if the finding makes the cluster unhealthy, otherwise `notice`."""
        return "problem" if self.code in PROBLEMS else "notice"

    @property
    def advice(self) -> str:
        """What an operator should do about the finding, or "" if its text says so already."""
        if self.planned and self.code in PROBLEMS:
            return PLANNED_ADVICE
        usual = PROBLEMS.get(self.code) or NOTICES[self.code]
        return f"{self.first_advice}; otherwise {usual}" if self.first_advice else usual
