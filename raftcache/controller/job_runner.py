"""The catalog's leader gathers facts, and writes the next steps of the open ops (`job_steps`) into the directory.

Rules of this file:
- steps are decided inside the catalog's compare-and-swap, so a deposed leader or an old copy of the directory undoes no cancel;
- the shards are looked at only when the directory or a fact has changed.
"""

import struct
from dataclasses import replace
from functools import partial
from typing import Final

from raftcache.catalog.changes.job_steps import Facts, advance
from raftcache.catalog.jobs import Drain, Op
from raftcache.catalog.metadata import Directory
from raftcache.controller.balancer.balancer import Planning
from raftcache.errors import RaftCacheError
from raftcache.ids import CATALOG_SHARD, NodeId, ShardId
from raftcache.shard.env import Surroundings
from raftcache.shard.raft_groups.leader_transfer import Leaderships
from raftcache.shard.raft_groups.registry import Places
from raftcache.shard.reconcile.replicated_document import SharedDocument
from raftcache.shard.rpc.kinds import KIND_LEADING
from raftcache.shard.settings import MS

STEP_EVERY_TICKS: Final = 2
"""As often as shards' leaders take theirs."""
GONE_NS: Final = 60_000 * MS
"""A move to a node that is away, full, stuck or out of its leader's reach for this long is given up. A restart takes less."""
SILENT_ELECTIONS: Final = 3
"""A node that is away for so many election timeouts counts as leading nothing."""
ASK_TIMEOUT_NS: Final = 1_000 * MS

_NUMBER: Final = struct.Struct("<Q")


class OpQueue:
    """See the module. One per node; everything runs on the loop."""

    def __init__(
        self,
        surroundings: Surroundings,
        places: Places,
        leaderships: Leaderships,
        planning: Planning,
        directory: SharedDocument[Directory],
    ) -> None:
        self._surroundings = surroundings
        self._places = places
        self._directory = directory
        self._leaderships = leaderships
        self._planning = planning
        self._ticks = 0
        self._reported = places.directory
        """The events of its ops are in the log of the node that led then."""
        self._away_since_ns: dict[NodeId, int] = {}
        self._unable_since_ns: dict[NodeId, int] = {}
        """Of nodes that are full or stuck."""
        self._blocked_since_ns: dict[tuple[ShardId, NodeId], int] = {}
        """By shard and receiver: since when the shard's leader has been unable to fill the new replica."""
        self._leading: dict[tuple[int, NodeId], int] = {}
        """See `Facts.leading`."""
        self._at_rest: tuple[int, Facts] | None = None
        """With this epoch and these facts, whatever the time, every op waits."""
        self._writing = False

    def tick(self) -> None:
        """Takes the next steps, if this node leads the catalog."""
        self._ticks += 1
        catalog, directory = self._places.local(CATALOG_SHARD), self._places.directory
        before, self._reported = self._reported, directory
        if catalog is None or not catalog.leads:
            self._away_since_ns, self._unable_since_ns, self._blocked_since_ns, self._leading = {}, {}, {}, {}
            return
        if directory is not before:
            for op in directory.ops.values():
                self._report(before.ops.get(op.id), op)
        if self._ticks % STEP_EVERY_TICKS or self._writing:
            return
        facts = self._gather(directory)
        if self._at_rest == (directory.epoch, facts):
            return
        step = partial(advance, facts=replace(facts, now_ms=self._surroundings.clock.wall_ms()))
        if step(directory) is directory:
            self._at_rest = directory.epoch, facts
        else:
            self._writing = True
            self._directory.update(step, self._on_written)

    def stalled(self) -> list[int]:
        """The ids of the ops that make no progress."""
        now_ms = self._surroundings.clock.wall_ms()
        return [op.id for op in self._places.directory.ops.values() if op.stalled(now_ms)]

    def _on_written(self, _: Directory | RaftCacheError) -> None:
        self._writing = False

    def _report(self, before: Op | None, op: Op) -> None:
        observer = self._surroundings.observer
        if before is None:
            observer.event("op_filed", op=op.id, what=op.what, by=op.origin.by, reason=op.origin.reason)
        if not op.open and (before is None or before.open):
            observer.event("op_ended", op=op.id, what=op.what, state=op.state.value, reason=op.note)

    def _gather(self, directory: Directory) -> Facts:
        """The facts but for the time."""
        network, now_ns = self._surroundings.network, self._surroundings.clock.monotonic_ns()
        live = {node for node in directory.nodes if node == self._places.node or network.connected(node)}
        self._away_since_ns = {
            node: self._away_since_ns.get(node, now_ns) for node in directory.nodes if node not in live
        }
        full, stuck = self._leaderships.full_nodes(), self._leaderships.stuck_nodes()
        self._unable_since_ns = {node: self._unable_since_ns.get(node, now_ns) for node in full | stuck}
        unable = self._away_since_ns | self._unable_since_ns
        gone = {node for node, since_ns in unable.items() if now_ns - since_ns >= GONE_NS}
        draining = [
            (op.id, node) for op in directory.open_ops() if isinstance(op.goal, Drain) for node in op.goal.nodes
        ]
        self._leading = {asked: self._leading[asked] for asked in draining if asked in self._leading}
        for op_id, node in draining:
            self._count_leaderships(op_id, node, now_ns)
        receivers = self._planning.receivers()
        return Facts(
            0,
            live,
            gone,
            dict(self._leading),
            full,
            stuck,
            last_resorts=receivers.last_resorts,
            space=receivers.space,
            blocked=receivers.blocked,
            blocked_for_long=self._blocked_for_long(directory, receivers.blocked, now_ns),
        )

    def _blocked_for_long(
        self, directory: Directory, blocked: dict[ShardId, dict[NodeId, str]], now_ns: int
    ) -> set[tuple[ShardId, NodeId]]:
        """Updates since when each replica move has been `blocked`, and returns `(shard, receiving node)` for those
        blocked for at least `GONE_NS`.
        """
        before, self._blocked_since_ns = self._blocked_since_ns, {}
        for shard, nodes in blocked.items():
            receiver = directory.shards[shard].receiver() if shard in directory.shards else None
            if receiver is not None and receiver in nodes:
                self._blocked_since_ns[shard, receiver] = before.get((shard, receiver), now_ns)
        return {change for change, since_ns in self._blocked_since_ns.items() if now_ns - since_ns >= GONE_NS}

    def _count_leaderships(self, op_id: int, node: NodeId, now_ns: int) -> None:
        settings, question = self._surroundings.settings, _NUMBER.pack(op_id)
        if node == self._places.node:
            self._on_counted(op_id, node, self.on_leading_asked(question))
        elif node not in self._away_since_ns:
            on_reply = partial(self._on_counted, op_id, node)
            self._surroundings.network.request(node, KIND_LEADING, question, on_reply, now_ns + ASK_TIMEOUT_NS)
        elif (
            now_ns - self._away_since_ns[node] >= SILENT_ELECTIONS * settings.election_timeout_ticks * settings.tick_ns
        ):
            self._leading[op_id, node] = 0

    def _on_counted(self, op_id: int, node: NodeId, answer: bytes | RaftCacheError) -> None:
        if isinstance(answer, bytes) and len(answer) == _NUMBER.size:
            self._leading[op_id, node] = _NUMBER.unpack(answer)[0]

    def on_leading_asked(self, payload: bytes) -> bytes:
        """See `KIND_LEADING`. Raises: `struct.error`."""
        if _NUMBER.unpack(payload)[0] not in self._places.directory.ops:
            # Until this node knows of its drain, it still accepts leaderships.
            return b""
        return _NUMBER.pack(sum(replica.leads for replica in self._places.replicas.values()))
