"""Follows the shards through their splits, and checks after every event that no split loses a slot or its data.

    split: two owners       a child is open although its parent is not closed, or has other slots than the parent gave it
    split: shard dropped    the cluster metadata has dropped a shard whose slots no open descendant has
    split: early switch     the cluster metadata gives slots to a shard that is not open
    split: both outcomes    a parent's log has accepted both `CloseShard` and `AbortSplit` for one split
    split: copy differs     a child has opened with other records than its closed parent has in those slots
    split: closed changes   the records or the revision of a closed shard have changed
    split: going back       a child's revision or time is below that at which its parent closed
    split: unknown outcome  a session has expired, although its shard still exists
    split: compacted        a watcher got `Compacted` for changes that no replica has lost

The workloads check what clients see across a split, and `convergence` that every split ends.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING

from raftcache.catalog.metadata import ClusterMetadata
from raftcache.catalog.shard_change import ClosedShard, Split
from raftcache.model.ids import ShardId
from raftcache.statemachine.machine import StateMachine
from raftcache.statemachine.tables.meta import ShardPhase

if TYPE_CHECKING:
    from tests.simulation.world.nodes import SimulatedNode
    from tests.simulation.world.world import World

SlotRange = tuple[int, int]
Checksum = tuple[int, int]
"""A number of records, and the sum of their hashes."""


@dataclass(frozen=True, slots=True)
class _FinalState:
    """The state of a shard when it was first seen closed."""

    revision: int
    checksum: Checksum
    halves: dict[ShardId, Checksum]
    """The records that each child must open with."""


class SplitChecker:
    """Knows which shard really owns each slot, whatever the nodes believe, and calls `World.fail` if a split is unsafe.

    A child owns its slots from the moment at which any replica of its parent has applied `CloseShard`.
    """

    def __init__(self, world: World) -> None:
        self.slots: dict[ShardId, SlotRange] = {}
        """The half-open range of slots of every shard that owns or has owned any."""
        self.parents = world.history.parents
        """The parent of each shard in `slots` that a split has made."""
        self.closed: dict[ShardId, _FinalState] = {}
        self.metadata: ClusterMetadata | None = None
        """The newest cluster metadata that any node has had. Only worlds with splits keep it up to date."""
        self.on_step: list[Callable[[str, SimulatedNode], None]] = []
        """Called when a split reaches one of `plan.SPLIT_STEPS`, with the step and the node that has reached it."""
        self._world = world
        self._slot_table: list[ShardId] = []
        self._opened: set[ShardId] = set()
        self._copies: dict[ShardId, tuple[int, int, Checksum]] = {}
        """The applied index, the number of imports and the records of each child, as far as it was seen filling."""
        self._open_clocks_ms: dict[ShardId, int] = {}
        """The latest time that each shard was seen to have while it was open."""
        self._applied: dict[int, tuple[StateMachine, int, int]] = {}
        """The state machine of each replica, and how far it had got when it was last checked."""
        self._loaded_revisions: dict[ShardId, int] = {}
        """The highest revision at which a replica of each shard has loaded a checkpoint or a snapshot."""
        self._steps: set[tuple[object, ...]] = set()

    def start(self, metadata: ClusterMetadata) -> None:
        """Takes the shards of a new cluster from its first `metadata`."""
        self.metadata, self._slot_table = metadata, metadata.slot_table()
        self.slots = {shard: ranges[0] for shard, ranges in sorted(metadata.owners().items())}
        self._opened = set(self.slots)

    def owner(self, slot: int) -> ShardId:
        return self._slot_table[slot]

    def owners(self) -> list[ShardId]:
        """Returns the shards that own slots now."""
        return [shard for shard in self.slots if shard not in self.closed]

    def needed(self) -> list[ShardId]:
        """Returns the shards that own slots, and the closed ones that have yet to open a child."""
        unopened = {self.parents[shard] for shard in self.slots if shard not in self._opened}
        return [shard for shard in self.slots if shard not in self.closed or shard in unopened]

    def owners_so_far(self, slot: int) -> list[ShardId]:
        """Returns the shards that have owned the slot, the present one last."""
        return [shard for shard, (lo, hi) in self.slots.items() if lo <= slot < hi]

    def is_gone(self, shard: ShardId) -> bool:
        """Returns whether the cluster metadata has dropped the shard, so that nodes may delete its replicas."""
        return self.metadata is not None and shard < self.metadata.next_shard and shard not in self.metadata.shards

    def on_session_expired(self, shard: ShardId) -> None:
        """Checks that a session of `shard` has expired only because the shard is gone. Simulated clients open too few
        sessions to reach a limit.
        """
        if self._world.plan.split_every_ms:
            self._world.checker.count("sessions of removed shards")
            # A node may have learned of the removal, and replied, in the current event.
            self._world.after(0, lambda: self._check_removed(shard))

    def _check_removed(self, shard: ShardId) -> None:
        if not self.is_gone(shard):
            self._fail("unknown outcome", f"a session of shard {shard} has expired, and the shard still exists")

    def on_compacted(self, shard: ShardId, after: int) -> None:
        """Checks that a watcher of `shard` was rightly refused the changes after the revision `after`: the shard that
        made them is gone, or one of its replicas has loaded a later state. No simulated history reaches its size limit.
        """
        if self._world.plan.split_every_ms:
            # The cause may lie in the current event, which `look` has not seen yet.
            self._world.after(0, lambda: self._check_history_lost(shard, after))

    def _check_history_lost(self, shard: ShardId, after: int) -> None:
        while not self.is_gone(shard) and shard in self.parents and after < self.closed[self.parents[shard]].revision:
            shard = self.parents[shard]
        if not self.is_gone(shard) and self._loaded_revisions.get(shard, 0) <= after:
            self._fail("compacted", f"no replica of shard {shard} has lost the changes after revision {after}")

    # --- After every event --------------------------------------------------------------------------------------------

    def look(self, node: SimulatedNode) -> None:
        """Checks the node's replicas and its cluster metadata, and reports the steps that its splits have reached."""
        engine = node.engine
        if engine is None or node.impostor:
            return
        # By shard, so that a parent is seen closed before its child is seen open.
        for replica in sorted(engine.replicas.values(), key=lambda each: each.shard):
            machine = replica.machine
            if machine is not None and replica.shard and not machine._halted:
                applied = machine, machine.applied_index, machine.pauses
                if (before := self._applied.get(replica.replica_id)) != applied:
                    if before is None or before[0] is not machine:
                        loaded = self._loaded_revisions
                        loaded[replica.shard] = max(loaded.get(replica.shard, 0), machine.revision)
                    self._applied[replica.replica_id] = applied
                    self._check_state(node, machine)
        if self.metadata is not None and engine.metadata.epoch > self.metadata.epoch:
            self.metadata = engine.metadata
            self._check_metadata(node, engine.metadata)
        for copy in engine.topology.splitter.split_copies.values():
            if copy._gate.blocks_all:
                last = copy._last_step
                step = "closing" if last.is_closing else "paused" if last.compared is None else "comparing"
                self._reach(step, node, copy.split.first_child, last.attempts)
            elif 0 < copy._gate.changed_bytes_max <= copy._tracker.changed_bytes:
                self._reach("slowed", node, copy.split.first_child)

    def _reach(self, step: str, node: SimulatedNode, *split: int) -> None:
        """Reports that the split or attempt that the numbers `split` identify has reached `step`, unless it had."""
        if (step, *split) not in self._steps:
            self._steps.add((step, *split))
            self._world.checker.count(f"split step: {step}")
            self._world.note(node.node, f"split {step} {split[0]}")
            for subscriber in self.on_step:
                subscriber(step, node)

    def _check_state(self, node: SimulatedNode, machine: StateMachine) -> None:
        shard, ownership = machine.shard, machine.ownership
        if ownership.phase is ShardPhase.FILLING:
            self._reach("importing" if ownership.import_number else "created", node, shard)
            if machine.applied_index >= self._copies.get(shard, (0,))[0]:
                self._copies[shard] = machine.applied_index, ownership.import_number, _checksum(machine)
            return
        if ownership.parent:
            self._check_child(node, machine)
        if ownership.aborted_split:
            self._reach("aborted", node, ownership.aborted_split)
        if machine.is_open:
            self._open_clocks_ms[shard] = max(self._open_clocks_ms.get(shard, 0), machine.clock_ms)
        elif shard not in self.closed:
            self._on_closed(node, machine)
        elif (machine.revision, _checksum(machine)) != (self.closed[shard].revision, self.closed[shard].checksum):
            self._fail("closed changes", f"shard {shard} at index {machine.applied_index}")

    def _on_closed(self, node: SimulatedNode, machine: StateMachine) -> None:
        shard, ownership = machine.shard, machine.ownership
        if ownership.split <= ownership.aborted_split:
            self._fail("both outcomes", f"shard {shard} has aborted split {ownership.split}, and is closed by it")
        ((lo, hi),), at = machine.ranges, ownership.split_at
        halves = {ownership.split: (lo, at), ShardId(ownership.split + 1): (at, hi)}
        checksums = {child: machine.table.hashes.of_range(*slots) for child, slots in halves.items()}
        self.closed[shard] = _FinalState(machine.revision, _checksum(machine), checksums)
        for child, (first, end) in halves.items():
            self.slots[child], self.parents[child] = (first, end), shard
            self._slot_table[first:end] = [child] * (end - first)
        # The children may take writes from now on. So a read of the parent that begins later must see that it is closed.
        self._world.checker.acknowledge(shard, machine.applied_index)
        self._check_listed()
        self._reach("closed", node, ownership.split)
        if shard in self.parents:
            self._world.checker.count("children split again")

    def _check_child(self, node: SimulatedNode, machine: StateMachine) -> None:
        shard, ownership = machine.shard, machine.ownership
        if (self.parents.get(shard), (self.slots.get(shard),)) != (ownership.parent, machine.ranges):
            self._fail("two owners", f"shard {shard} has {machine.ranges}, which shard {ownership.parent} has not left")
            return
        final, clock_ms = self.closed[ownership.parent], self._open_clocks_ms.get(ownership.parent, 0)
        revisions_min = min(ownership.first_revision, machine.revision)
        if revisions_min < final.revision or machine.clock_ms < clock_ms:
            found = f"revision {revisions_min} and time {machine.clock_ms}"
            self._fail("going back", f"shard {shard} has {found}; its parent had {final.revision} and {clock_ms}")
        if shard not in self._opened:
            self._opened.add(shard)
            self._reach("opened", node, shard)
            _, imports, checksum = self._copies.get(shard, (0, -1, (0, 0)))
            if imports == ownership.import_number and checksum != final.halves[shard]:
                self._fail("copy differs", f"shard {shard} opens with {checksum}, and not {final.halves[shard]}")

    def _check_metadata(self, node: SimulatedNode, metadata: ClusterMetadata) -> None:
        self._check_listed()
        for shard in metadata.shards.values():
            if shard.ranges and shard.shard not in self._opened:
                self._fail("early switch", f"epoch {metadata.epoch} gives {shard.ranges} to shard {shard.shard}")
            if isinstance(shard.change, Split):
                self._reach("listed", node, shard.change.first_child)
            elif isinstance(shard.change, ClosedShard):
                self._reach("recorded", node, shard.change.first_child)
        for shard in self.closed.keys() - metadata.shards.keys():
            self._reach("removed", node, shard)

    def _check_listed(self) -> None:
        assert self.metadata is not None, "the world has started"
        if dropped := [shard for shard in self.needed() if shard not in self.metadata.shards]:
            self._fail("shard dropped", f"epoch {self.metadata.epoch} lacks the shards {dropped}")

    def _fail(self, kind: str, text: str) -> None:
        self._world.fail(f"split: {kind}", text)


def _checksum(machine: StateMachine) -> Checksum:
    return machine.record_count, machine.state_hash
