"""Remembers since when each problem has lasted, as far as this process has seen. One event begins a problem, and
another ends it.

Whether something is wrong is decided elsewhere, for `raftcache status`. That code looks up the start time here, by the
code of its finding.
"""

from collections.abc import Callable, Mapping
from typing import NamedTuple

PROBLEMS_MAX = 8_192
"""The most problems whose start time is kept: several for each of a thousand shards. Beyond it the oldest is forgotten.
"""


class ProblemEvents(NamedTuple):
    """The events that begin and end the problem that `raftcache status` reports as `code`."""

    code: str
    subject: str
    """The event field that names the affected peer or shard; empty if the problem concerns this node."""
    begins: tuple[str, ...]
    ends: tuple[str, ...]
    """The events that end the problem. An event that is also in `begins` resets its start time."""


PROBLEM_EVENTS = (
    ProblemEvents(
        "node_down", "peer", ("peer_disconnected", "peer_unreachable", "peer_displaced"), ("peer_connected",)
    ),
    ProblemEvents("node_refused", "peer", ("peer_refused",), ("peer_connected",)),
    ProblemEvents("disk_full", "", ("disk_low",), ("disk_low", "disk_recovered")),
    ProblemEvents("memory_full", "", ("memory_low",), ("memory_recovered",)),
    ProblemEvents("disk_slow", "", ("disk_slow",), ("disk_latency_recovered",)),
    ProblemEvents("log_damaged", "", ("log_damaged",), ("log_repaired",)),
    ProblemEvents("damage_found", "", ("damage_found", "log_damaged"), ()),
    ProblemEvents("quarantined_data", "", ("data_quarantined",), ()),
    ProblemEvents("no_leader", "shard", ("leader_lost", "replica_opened"), ("leader_changed", "replica_removed")),
    ProblemEvents("replica_stopped", "shard", ("replica_stopped", "state_lost"), ("replica_opened", "replica_removed")),
    ProblemEvents("replica_verifying", "shard", ("state_verifying",), ("replica_opened", "replica_removed")),
    ProblemEvents(
        "state_lost",
        "shard",
        ("state_lost", "state_discarded"),
        ("state_lost", "snapshot_installed", "replica_removed"),
    ),
    ProblemEvents("log_incomplete", "shard", ("log_incomplete",), ("log_refilled", "replica_removed")),
    ProblemEvents("shard_full", "shard", ("state_full",), ("state_space_recovered", "replica_removed")),
    ProblemEvents(
        "replicas_differ", "shard", ("replicas_differ",), ("replicas_agree", "leader_changed", "replica_removed")
    ),
)


class ProblemTimes:
    """Derives the start time of each current problem, such as a full disk, from a node's events."""

    def __init__(self, wall_ms: Callable[[], int]) -> None:
        self.since_ms: dict[str, int] = {}
        """The Unix time at which each current problem began, by its code, with `/ID` for a peer or a shard."""
        self._wall_ms = wall_ms

    def record(self, name: str, fields: Mapping[str, object]) -> None:
        """Notes the start of each problem that the event `name` begins, and forgets those that it ends."""
        if name == "leader_changed" and not fields.get("leader"):
            name = "leader_lost"
        for code, subject, begins, ends in PROBLEM_EVENTS:
            if name in begins or name in ends:
                key = f"{code}/{fields.get(subject)}" if subject else code
                if name in ends:
                    self.since_ms.pop(key, None)
                if name in begins:
                    self.since_ms.setdefault(key, self._wall_ms())
        while len(self.since_ms) > PROBLEMS_MAX:
            del self.since_ms[next(iter(self.since_ms))]
