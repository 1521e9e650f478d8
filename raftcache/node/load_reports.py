"""What a node tells the catalog's leader about its load, space and health (`KIND_LOAD`).

Counters only grow, and the one who asks computes the rates. So a lost answer loses nothing, and a report wakes no group.
"""

from dataclasses import dataclass
from typing import Any, NamedTuple

from raftcache.ids import NodeId, ShardId
from raftcache.node.leaderships import Leaderships
from raftcache.node.log_delay import STUCK_NS, LogDelay
from raftcache.node.places import Places
from raftcache.node.replica import Replica
from raftcache.node.settings import MS
from raftcache.node.surroundings import Surroundings


class Led(NamedTuple):
    """A shard, as its leader sees it."""

    shard: ShardId
    term: int
    state_bytes: int
    requests: int
    heard: list[NodeId]
    """The nodes whose voters answer, the leader's included."""


@dataclass(slots=True, frozen=True)
class LoadReport:
    """See the module."""

    at_ms: int
    """By the node's monotonic clock."""
    lost_ms: int
    """Time by which its ticks were late though the process did not compute: it was throttled, swapped out or blocked."""
    room_bytes: int
    """Free disk space beyond twice `storage.disk_free_bytes_min`."""
    welcome: bool
    """It takes writes, its disk is not stuck, and it is not about to stop."""
    slow_disk: bool
    led: list[Led]


def read_report(document: dict[str, Any]) -> LoadReport:
    """Raises: `KeyError`, `TypeError`, `ValueError` for what is no report."""
    led = [
        Led(ShardId(int(shard)), int(term), int(state_bytes), int(requests), [NodeId(int(node)) for node in heard])
        for shard, term, state_bytes, requests, heard in document["led"]
    ]
    at_ms, lost_ms, room_bytes = int(document["at_ms"]), int(document["lost_ms"]), int(document["room_bytes"])
    return LoadReport(at_ms, lost_ms, room_bytes, bool(document["welcome"]), bool(document["slow_disk"]), led)


class LoadReporter:
    """Writes this node's reports. One per node; everything runs on the loop."""

    def __init__(self, surroundings: Surroundings, places: Places, leaderships: Leaderships, delay: LogDelay) -> None:
        self._surroundings = surroundings
        self._places = places
        self._leaderships = leaderships
        self._delay = delay
        self._idle_ns = self._lost_ns = 0

    def tick(self) -> None:
        """Measures lost time. CPU time is taken off: a leadership that keeps this loop busy would do so on any node."""
        surroundings = self._surroundings
        idle_ns = surroundings.clock.monotonic_ns() - surroundings.cpu_ns()
        if self._idle_ns:
            self._lost_ns += max(0, idle_ns - self._idle_ns - surroundings.settings.tick_ns)
        self._idle_ns = idle_ns

    def report(self, payload: bytes = b"") -> dict[str, Any]:
        """The answer to `KIND_LOAD`."""
        del payload
        surroundings = self._surroundings
        return {
            "at_ms": surroundings.clock.monotonic_ns() // MS,
            "lost_ms": self._lost_ns // MS,
            "room_bytes": surroundings.disk_free() - 2 * surroundings.settings.disk_free_bytes_min,
            "welcome": self._leaderships.welcome and self._delay.now_ns() < STUCK_NS,
            "slow_disk": self._delay.slow(),
            "led": [self._led(replica) for replica in self._places.replicas.values() if replica.leads],
        }

    def _led(self, replica: Replica) -> Led:
        raft, heard = replica.raft, [self._places.node]
        for peer in raft.configuration.voters:
            node = self._places.node_of(peer)
            if node is not None and raft.may_take_over(peer):
                heard.append(node)
        return Led(replica.shard, raft.term, replica.state_bytes, replica.requests_offered, heard)
