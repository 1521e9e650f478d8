"""Since when each trouble lasts, as far as this process has seen: one event begins it, another ends it.

Only `raftcache status` decides whether something is wrong. It looks the time up here, by the code of its finding.
"""

from collections.abc import Callable, Mapping
from typing import NamedTuple

PROBLEMS_MAX = 8_192
"""Several for each of a thousand shards. Beyond it the oldest is forgotten."""


class ProblemEvents(NamedTuple):
    """The events around one kind of finding."""

    code: str
    subject: str
    """The field that says whom it concerns; empty: this node."""
    begins: tuple[str, ...]
    ends: tuple[str, ...]
    """An event that also begins it starts the time anew."""


PROBLEM_EVENTS = (
    ProblemEvents(
        "node_down", "peer", ("peer_disconnected", "peer_unreachable", "peer_displaced"), ("peer_connected",)
    ),
    ProblemEvents("node_refused", "peer", ("peer_refused",), ("peer_connected",)),
    ProblemEvents("disk_full", "", ("disk_low",), ("disk_low", "disk_recovered")),
    ProblemEvents("memory_full", "", ("memory_low",), ("memory_recovered",)),
    ProblemEvents("disk_slow", "", ("disk_slow",), ("disk_fast",)),
    ProblemEvents("log_damaged", "", ("log_damaged",), ("log_repaired",)),
    ProblemEvents("damage_found", "", ("damage_found", "log_damaged"), ()),
    ProblemEvents("old_data", "", ("directory_set_aside",), ()),
    ProblemEvents("no_leader", "shard", ("leader_lost", "replica_opened"), ("leader_changed", "replica_removed")),
    ProblemEvents("replica_stopped", "shard", ("replica_stopped", "state_lost"), ("replica_opened", "replica_removed")),
    ProblemEvents("replica_in_limbo", "shard", ("limbo_entered",), ("limbo_left", "replica_removed")),
    ProblemEvents("shard_full", "shard", ("state_full",), ("state_has_room", "replica_removed")),
    ProblemEvents(
        "replicas_differ", "shard", ("replicas_differ",), ("replicas_agree", "leader_changed", "replica_removed")
    ),
)


class ProblemTimes:
    """See the module."""

    def __init__(self, wall_ms: Callable[[], int]) -> None:
        self.since_ms: dict[str, int] = {}
        """By `code`, or by `code/subject`."""
        self._wall_ms = wall_ms

    def record(self, name: str, fields: Mapping[str, object]) -> None:
        """Something happened at this node."""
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
