"""Watchers that stall, lose their node and resume elsewhere, held against the changes that replicas applied.

a watcher missed nothing    between two positions it is told exactly the changes that it selected: in order, once, in whole revisions
from now                    it begins at or after every write that was acknowledged before it asked
in the end                  every watcher has reached its shards' revisions
"""

import re
from dataclasses import replace
from functools import partial

from raftcache.clock import NS_PER_MS
from raftcache.errors import Compacted, InvalidRequest, RaftCacheError
from raftcache.model.ids import ShardId
from raftcache.shard.watch.watcher import Watcher, WatchEvents, WatchFilter
from raftcache.statemachine.model.slots import slot_of
from raftcache.statemachine.model.watch_position import RevisionSpan, WatchPosition
from raftcache.statemachine.operations import Delete, Put, Transaction, WriteResult
from raftcache.statemachine.tables.changes import Change
from tests.simulation.workloads.feature import Feature, Outcome
from tests.simulation.world.event_kinds import EventKind
from tests.simulation.world.nodes import SimulatedNode

SELECTIONS = (
    WatchFilter(b"", None),
    WatchFilter(b"{w", b"{x"),
    WatchFilter(b"{w", b"{x"),
    WatchFilter(b"{w0}a", b"{w0}a\0"),
)


class WatchWorkload(Feature):
    """Writes keys while watchers stall and move between nodes, and checks that each gets exactly the changes that it
    selected.
    """

    random_stream = "Watching"

    def start(self) -> None:
        self.acknowledged: dict[int, int] = {}
        """The revision of the last acknowledged write to each slot."""
        self._followers = [WatchClient(self, selection) for selection in SELECTIONS]
        for follower in self._followers:
            follower.act()
        self._write()

    def unfinished(self) -> list[str]:
        return [
            f"a watcher at {follower.reached} lacks revision {self.acknowledged[slot]} of slot {slot}"
            for follower in self._followers
            for slot in follower.slots_behind(self.acknowledged)
        ]

    def _write(self) -> None:
        tag = b"{w%d}" % self.random.randrange(4)
        a, b = Put(tag + b"a", b"%d" % self.world.now_ns), Put(tag + b"b", b"")
        operation = self.random.choice([a, Put(a.key, b"", ttl_ms=50), Delete(a.key), Transaction((), (b, a))])
        self.ask(operation, partial(self._on_written, slot_of(tag)))

    def _on_written(self, slot: int, outcome: Outcome) -> None:
        if isinstance(outcome, WriteResult):
            self.acknowledged[slot] = outcome.revision
        self.later(100, self._write)


class WatchClient:
    """A client that watches keys, and resumes from its last position on another node when it loses its own."""

    def __init__(self, feature: WatchWorkload, selection: WatchFilter) -> None:
        self.feature, self.world, self.selection = feature, feature.world, selection
        self.position = ""
        self.reached: list[RevisionSpan] = []
        self.connection: WatchAttempt | None = None

    def act(self) -> None:
        """Does one random action, and schedules the next: it connects, stalls, resumes or disconnects."""
        random, connection, calm = self.feature.random, self.connection, self.feature.stopped
        self.world.after(random.randint(1, 400) * NS_PER_MS, self.act, kind=EventKind.CLIENT)
        if connection is not None:
            connection.accepting = calm or random.random() < 0.7
            if connection.generation != connection.node.generation or (not calm and random.random() < 0.1):
                self.connection = None
        elif nodes := [node for node in self.world.reachable() if node.engine is not None]:
            if not calm and random.random() < 0.2:
                self.position, self.reached = "", []
            connection = self.connection = WatchAttempt(self, random.choice(nodes))
        if connection is not None:
            self.world.after(0, connection.tell_node, kind=EventKind.CLIENT, node=connection.node)

    def move(self, position: str, told: list[Change] | None) -> None:
        """Advances to `position`, and checks that `told` is exactly what changed since the last one. None means that
        the watch starts anew.
        """
        reached = WatchPosition.decode(position).spans
        if told is not None:
            # A split divides a span, so the new spans are compared with the old ones that they overlap.
            moves = [
                (max(lo, old_lo), min(hi, old_hi), before, after)
                for lo, hi, after in reached
                for old_lo, old_hi, before in self.reached
                if before != after and max(lo, old_lo) < min(hi, old_hi)
            ]
            due = self._changes_in(moves)
            if due != [replace(each, namespace_name="") for each in told] or any(
                after < before for _, _, before, after in moves
            ):
                self.world.fail("a watcher missed nothing", f"from {self.reached} to {reached}: {told}, and not {due}")
        self.position, self.reached = position, reached

    def _changes_in(self, moves: list[tuple[int, int, int, int]]) -> list[Change]:
        """Returns the selected changes that the `moves` pass, each of which has a range of slots, and a revision before
        and after.
        """
        first, end = self.selection.lo, self.selection.hi or b"\xff"
        revisions = sorted({passed for _, _, before, after in moves for passed in range(before + 1, after + 1)})
        return [
            change
            for shard in self.world.splits.slots
            for passed in revisions
            for change in self.world.checker.changes.get((shard, passed), [])
            if first <= change.key < end
            and any(lo <= slot_of(change.key) < hi and before < passed <= after for lo, hi, before, after in moves)
        ]

    def slots_behind(self, acknowledged: dict[int, int]) -> list[int]:
        """Returns the slots in which the watcher has not reached the revision that `acknowledged` has for them."""
        return [
            slot
            for lo, hi, at in self.reached
            for slot, revision in acknowledged.items()
            if lo <= slot < hi and at < revision
        ]


class WatchAttempt:
    """The `WatchSink` of one connection of a `WatchClient`. It ignores everything that arrives after the client has
    disconnected.
    """

    def __init__(self, follower: WatchClient, node: SimulatedNode) -> None:
        self.node, self.generation, self.accepting = node, node.generation, True
        self._follower = follower
        self._acknowledged = dict(follower.feature.acknowledged)
        self._watcher: Watcher | None = None

    @property
    def _is_open(self) -> bool:
        return self._follower.connection is self

    def tell_node(self) -> None:
        """Passes the client's latest action to the node: it opens, resumes or ends the watch."""
        follower, engine = self._follower, self.node.engine
        if engine is None or self.generation != self.node.generation:
            return
        if self._watcher is not None:
            (engine.core.watches.resume if self._is_open else engine.core.watches.end)(self._watcher)
        elif self._is_open:
            try:
                self._watcher = engine.core.watches.open(
                    follower.selection, self, position=follower.position, progress_ms=300
                )
            except RaftCacheError as refusal:
                self.ended(refusal, "")

    def accepts_events(self) -> bool:
        return self.accepting

    def created(self, position: str) -> None:
        follower = self._follower
        if follower.position:
            self.progressed(position)
        elif self._is_open:
            follower.move(position, None)
            if follower.slots_behind(self._acknowledged):
                follower.world.fail("from now", f"it begins at {follower.reached}, before {self._acknowledged}")

    def changed(self, events: WatchEvents, position: str) -> None:
        if self._is_open:
            self._follower.world.checker.count("watch responses")
            self._follower.move(position, events.changes)

    def progressed(self, position: str) -> None:
        if self._is_open:
            self._follower.move(position, [])

    def ended(self, error: RaftCacheError | None, position: str) -> None:
        if self._is_open:
            self._follower.world.checker.count(f"watchers ended as {type(error).__name__}")
            if isinstance(error, InvalidRequest):
                self._follower.world.fail("a watcher missed nothing", f"it cannot resume: {error}")
            if isinstance(error, Compacted):
                ((shard, after),) = re.findall(r"shard (\d+) after revision (\d+)", error.message)
                self._follower.world.splits.on_compacted(ShardId(int(shard)), int(after))
            if position:
                self._follower.move(position, None if isinstance(error, Compacted) else [])
            self._follower.connection = None
