"""What a node tells the catalog's leader about its load, space and health (`KIND_LOAD`).

Counters only grow, and the one who asks computes the rates. So a lost answer loses nothing, and a report wakes no group.
"""

from dataclasses import dataclass, field
from typing import Any, NamedTuple

from raftcache.ids import NodeId, ReplicaId, ShardId
from raftcache.shard.env import Surroundings
from raftcache.shard.raft_groups.leader_transfer import Leaderships
from raftcache.shard.raft_groups.lifecycle import Lifecycle
from raftcache.shard.raft_groups.log_latency import STUCK_NS, LogDelay
from raftcache.shard.raft_groups.registry import Places
from raftcache.shard.raft_groups.space_guard import DiskRoom
from raftcache.shard.replica.replica import Replica
from raftcache.shard.settings import MS

STOPPED_EVERY_TICKS = 10
"""How often the node looks for stopped replicas. That is a pass over all its replicas, once a second."""


class Led(NamedTuple):
    """A shard, as its leader sees it."""

    shard: ShardId
    term: int
    state_bytes: int
    requests: int
    heard: list[NodeId]
    """The nodes whose voters answer, the leader's first."""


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
    free_bytes: int = 0
    """The bytes that the node can store before it refuses writes, or 0 if it refuses them now."""
    unreachable: list[NodeId] = field(default_factory=list)
    """The members of the cluster to which the node has no connection, or can open no further one."""
    stopped_ms: dict[ReplicaId, int] = field(default_factory=dict)
    """The node's replicas that have stopped or cannot be opened, each with the time for which that has lasted."""


def read_report(document: dict[str, Any]) -> LoadReport:
    """Raises: `KeyError`, `TypeError`, `ValueError` for what is no report."""
    led = [
        Led(ShardId(int(shard)), int(term), int(state_bytes), int(requests), [NodeId(int(node)) for node in heard])
        for shard, term, state_bytes, requests, heard in document["led"]
    ]
    at_ms, lost_ms, room_bytes = int(document["at_ms"]), int(document["lost_ms"]), int(document["room_bytes"])
    return LoadReport(
        at_ms,
        lost_ms,
        room_bytes,
        bool(document["welcome"]),
        bool(document["slow_disk"]),
        led,
        free_bytes=int(document["free_bytes"]),
        unreachable=[NodeId(int(node)) for node in document["unreachable"]],
        stopped_ms={ReplicaId(int(replica)): int(stopped_ms) for replica, stopped_ms in document["stopped_ms"]},
    )


class LoadReporter:
    """Writes this node's reports. One per node; everything runs on the loop."""

    def __init__(
        self,
        surroundings: Surroundings,
        places: Places,
        lifecycle: Lifecycle,
        leaderships: Leaderships,
        delay: LogDelay,
        room: DiskRoom,
    ) -> None:
        self._surroundings = surroundings
        self._places = places
        self._lifecycle = lifecycle
        self._leaderships = leaderships
        self._delay = delay
        self._room = room
        self._idle_ns = self._lost_ns = 0
        self._stopped_ms: dict[ReplicaId, int] = {}

    def tick(self) -> None:
        """Measures the time by which this tick is late without the process having used the CPU, and how long each
        replica has been stopped.

        CPU time is left out, because a leader that keeps this event loop busy would do so on any other node too.
        """
        surroundings = self._surroundings
        idle_ns = surroundings.clock.monotonic_ns() - surroundings.cpu_ns()
        if self._idle_ns:
            self._lost_ns += max(0, idle_ns - self._idle_ns - surroundings.settings.tick_ns)
        self._idle_ns = idle_ns
        if self._places.ticks % STOPPED_EVERY_TICKS == 0:
            passed_ms = STOPPED_EVERY_TICKS * surroundings.settings.tick_ns // MS
            stopped = [replica.replica_id for replica in self._places.replicas.values() if replica.stopped]
            self._stopped_ms = {
                replica: self._stopped_ms[replica] + passed_ms if replica in self._stopped_ms else 0
                for replica in [*stopped, *self._lifecycle.absent]
            }

    def report(self, payload: bytes = b"") -> dict[str, Any]:
        """The answer to `KIND_LOAD`."""
        del payload
        surroundings, places, network = self._surroundings, self._places, self._surroundings.network
        others = [node for node in places.directory.nodes if node != places.node]
        return {
            "at_ms": surroundings.clock.monotonic_ns() // MS,
            "lost_ms": self._lost_ns // MS,
            "room_bytes": surroundings.disk_free() - 2 * surroundings.settings.disk_free_bytes_min,
            "free_bytes": self._room.free_bytes(),
            "welcome": self._leaderships.welcome and self._delay.now_ns() < STUCK_NS,
            "slow_disk": self._delay.slow(),
            "led": [self._led(replica) for replica in places.replicas.values() if replica.leads],
            "unreachable": [node for node in others if not network.connected(node) or network.drops_connections(node)],
            "stopped_ms": list(self._stopped_ms.items()),
        }

    def _led(self, replica: Replica) -> Led:
        raft, heard = replica.raft, [self._places.node]
        for peer in raft.configuration.voters:
            node = self._places.node_of(peer)
            if node is not None and raft.may_take_over(peer):
                heard.append(node)
        return Led(replica.shard, raft.term, replica.state_bytes, replica.requests_offered, heard)
