"""Tells a planned restart from a failure, so that `raftcache status` and the console can show it as maintenance.

Every planned restart begins with SIGTERM, whether it comes from `raftcache cluster restart`, systemd or Kubernetes. The
node then announces its shutdown to its peers, which remember that and report it with their status. A node that crashes
or loses its network announces nothing.

    SIGTERM ──► stopping ──► stopped ──► starting ──► caught up
                   └─ announced             └─ if it disappears again, it has failed

Rules of this file:
- An announcement changes only how an absence is described. Healing, the failure tolerance and the exit code of
  `raftcache status` treat it like any other.
- Announcements are kept in the peers' memory, and not in the cluster metadata. So a shutdown never waits for the
  catalog, and needs no feature level.
- A node that has not caught up since its start announces nothing. Otherwise one that is restarted again and again, as
  by a failing liveness probe, would look like maintenance for ever.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from msgspec import Struct

from raftcache.catalog.metadata import ClusterMetadata, NodeState
from raftcache.clock import NS_PER_MS
from raftcache.model.ids import NodeId
from raftcache.shard.env import Env
from raftcache.shard.raft_groups.lifecycle import ReplicaLifecycle
from raftcache.shard.raft_groups.registry import ReplicaRegistry
from raftcache.shard.rpc.declaration import Rpc
from raftcache.shard.rpc.endpoint import OnResponse

RESTART_MS_MAX: Final = 600_000
"""The longest that the restart of a node that is not drained counts as planned. It outlasts a reboot."""
RETURN_TICKS: Final = 5
"""A stopped peer has returned once it has been connected again for this many ticks. A process that is exiting may still
accept a connection for a moment.
"""
SETTLE_TICKS: Final = 50
"""A node counts as starting for this many ticks (5 s) after it has caught up, because its leaders take up to two
election timeouts to notice that, and its peers may still be connecting.
"""
CHECK_EVERY_TICKS: Final = 10

ANNOUNCE_SHUTDOWN: Final = Rpc(180, None, None, timeout_ms=500)
"""The RPC that tells the receiver that the sender is shutting down. The timeout is short, because the shutdown waits."""


class AnnouncedShutdown(Struct):
    """What one node knows about the last shutdown that a member has announced."""

    age_ms: int
    """The time since the announcement."""
    failed: bool
    """Whether the member has returned, and then disappeared without another announcement."""


@dataclass(slots=True)
class _Shutdown:
    announced_ns: int
    has_left: bool = False
    """Whether the member has been disconnected since the announcement."""
    connected_ticks: int = 0
    """For how many ticks it has been connected since it left."""
    failed: bool = False

    @property
    def has_returned(self) -> bool:
        return self.connected_ticks >= RETURN_TICKS


def restart_limit_ms(metadata: ClusterMetadata, node: NodeId) -> int:
    """Returns how long after its shutdown `node` must have caught up again, or else count as failed. That is never
    later than `heal.after`, when the cluster begins to rebuild its replicas elsewhere.
    """
    heal_after_ms = metadata.settings.heal_after_ms
    return heal_after_ms if metadata.nodes[node].state is NodeState.DRAINED else min(heal_after_ms, RESTART_MS_MAX)


class RestartTracker:
    """Announces this node's shutdown, and follows each member that has announced one until it is back."""

    def __init__(self, env: Env, registry: ReplicaRegistry, lifecycle: ReplicaLifecycle) -> None:
        self._env = env
        self._registry = registry
        self._lifecycle = lifecycle
        self._shutdowns: dict[NodeId, _Shutdown] = {}
        self._caught_up_tick: int | None = None
        """The tick at which all replicas of this node had caught up for the first time, or None before that."""
        self.is_stopping = False

    @property
    def is_starting(self) -> bool:
        """Whether this node has not caught up since its start, or has only just done so."""
        return self._caught_up_tick is None or self._env.timers.now < self._caught_up_tick + SETTLE_TICKS

    def announce_shutdown(self, done: Callable[[None], None]) -> None:
        """Tells the connected members that this node is shutting down, and calls `done` once they know or time is up."""
        self.is_stopping = True
        self._check_caught_up()
        if self._caught_up_tick is None:
            done(None)
            return
        self._note_shutdown(self._registry.node)
        peers = filter(self._env.network.connected, self._registry.metadata.nodes)
        self._env.rpc.call_all(peers, ANNOUNCE_SHUTDOWN, None, lambda _: done(None))

    def on_announcement(self, from_node: NodeId, _: None, respond: OnResponse[None]) -> None:
        """Serves `ANNOUNCE_SHUTDOWN`."""
        self._note_shutdown(from_node)
        respond(None)

    def _note_shutdown(self, node: NodeId) -> None:
        if node in self._registry.metadata.nodes:
            self._shutdowns[node] = _Shutdown(self._env.clock.monotonic_ns())

    def shutdowns(self) -> dict[NodeId, AnnouncedShutdown]:
        """Returns the shutdowns of the members that have not returned yet, or did so recently."""
        return {node: AnnouncedShutdown(self._age_ms(each), each.failed) for node, each in self._shutdowns.items()}

    def is_planned(self, node: NodeId) -> bool:
        """Returns whether the absence of the member `node` is planned, as far as this node knows."""
        shutdown = self._shutdowns.get(node)
        return shutdown is not None and not shutdown.failed and not self._is_overdue(node, shutdown)

    def tick(self) -> None:
        """Notes which stopped members have returned or failed, and whether this node has caught up."""
        if self._env.timers.is_due(CHECK_EVERY_TICKS):
            self._check_caught_up()
        for node, shutdown in list(self._shutdowns.items()):
            if node not in self._registry.metadata.nodes or (
                shutdown.has_returned and self._is_overdue(node, shutdown)
            ):
                del self._shutdowns[node]
            elif self._env.network.connected(node):
                shutdown.connected_ticks += shutdown.has_left
            elif shutdown.has_returned:
                shutdown.failed = True
            else:
                shutdown.has_left, shutdown.connected_ticks = True, 0

    def _check_caught_up(self) -> None:
        lifecycle = self._lifecycle
        if self._caught_up_tick is None and not (
            lifecycle.leaderless() or lifecycle.catching_up() or lifecycle.without_state()
        ):
            self._caught_up_tick = self._env.timers.now

    def _age_ms(self, shutdown: _Shutdown) -> int:
        return (self._env.clock.monotonic_ns() - shutdown.announced_ns) // NS_PER_MS

    def _is_overdue(self, node: NodeId, shutdown: _Shutdown) -> bool:
        return self._age_ms(shutdown) >= restart_limit_ms(self._registry.metadata, node)
