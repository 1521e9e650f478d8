"""Frees the space of scattered deletes on a nearly full disk, by moving the remaining records closer together.

LMDB merges two pages only when one is less than a quarter full. So deleting half of a shard's small keys at random frees
about 3 % of its pages, and the node would continue to reject writes. A compaction does not help: it copies pages as they
are, and needs disk space for the copy.

Repacking walks through the database in key order, and rewrites a few hundred records at a time in place. It changes no
record, so each node does it on its own while the replica serves. Like applying, it stays within the allowance of
`checkpoint_space`.
"""

from contextlib import suppress
from dataclasses import dataclass
from typing import Final

from raftcache.shard.env import Env
from raftcache.shard.raft_groups.lifecycle import ReplicaLifecycle
from raftcache.shard.raft_groups.registry import ReplicaRegistry
from raftcache.shard.raft_groups.space_guard import SpaceGuard, is_disk_starved
from raftcache.shard.replica.replica import Replica
from raftcache.shard.state.checkpoint_space import CheckpointSpace
from raftcache.shard.state.checkpoints import Checkpointer
from raftcache.statemachine.machine import StateMachine
from raftcache.statemachine.model.collection_records import PAGES
from raftcache.statemachine.model.footprint import PAGE_BYTES
from raftcache.statemachine.model.layout import TABLE_DATA, table_end
from raftcache.storage.state.engine import StateLost

STEP_RECORDS: Final = 400
STEP_BYTES: Final = 1 << 20
"""One step reads at most so many records or bytes, and takes one or two milliseconds."""
STEPS_PER_TICK: Final = 20
"""Limits repacking to about a third of the event loop's time."""
GAIN_DIVISOR: Final = 32
"""A pass begins if it may free more than `max(size of the database, storage.disk_free_bytes_min) / GAIN_DIVISOR`."""

_DATA_END: Final = table_end(TABLE_DATA)


@dataclass(slots=True)
class _RepackPass:
    """One walk through a replica's keys."""

    replica: Replica
    machine: StateMachine
    slack_bytes: int
    """The replica's slack when the pass began."""
    freed_bytes: int = 0
    next_key: bytes = TABLE_DATA


class Repacker:
    """Repacks this node's databases one at a time. A database's *slack* is what its pages take beyond its records."""

    def __init__(
        self,
        env: Env,
        registry: ReplicaRegistry,
        lifecycle: ReplicaLifecycle,
        guard: SpaceGuard,
        space: CheckpointSpace,
        checkpointer: Checkpointer,
    ) -> None:
        self._env = env
        self._registry = registry
        self._lifecycle = lifecycle
        self._guard = guard
        self._space = space
        self._checkpointer = checkpointer
        self._pass: _RepackPass | None = None
        self._steps_left = 0
        self._is_scheduled = False
        self._remaining_slack: dict[Replica, int] = {}
        """The slack that the last pass could not free. The next pass waits until there is more."""

    def tick(self) -> None:
        """Begins a pass if one is due, and lets the running pass take its next steps."""
        self._remaining_slack = {
            key: size for key, size in self._remaining_slack.items() if self._registry.is_running(key)
        }
        if self._pass is None and self._guard.spare_bytes() < self._room_bytes_min():
            with suppress(StateLost):  # The replica meets the same error at its next step.
                self._pass = next(filter(None, map(self._due_pass, self._registry.to_visit())), None)
        self._steps_left = STEPS_PER_TICK
        if not self._is_scheduled:
            self._continue()

    def close(self) -> None:
        """Gives up the running pass."""
        self._pass = None

    def _room_bytes_min(self) -> int:
        """Returns the room below which a shard is repacked. That is shortly before it would reject writes."""
        return self._env.settings.storage.disk_free_bytes_min // 4

    def _due_pass(self, replica: Replica) -> _RepackPass | None:
        """Returns a new pass if the replica is short of room, and has enough slack. Raises: `StateLost`."""
        machine = replica.machine
        if (
            machine is None
            or not self._may_repack(replica)
            or self._guard.room_bytes(replica.shard) >= self._room_bytes_min()
        ):
            return None
        pages = replica.state.pages.space()[0]
        gain_min = max(pages, self._env.settings.storage.disk_free_bytes_min) // GAIN_DIVISOR
        if machine.write_back.storing or machine.write_back.unstored_removals * PAGE_BYTES > gain_min:
            return None  # The pages still hold keys that are deleted.
        # The size of a collection includes its pages.
        slack = pages - sum([used.record_bytes for number, used in machine.table.usage.items() if number != PAGES])
        slack -= machine.expiry_maintenance.stored_bytes() + machine.table.records.tree.stored_bytes
        remaining = self._remaining_slack[replica] = min(slack, self._remaining_slack.get(replica, 0))
        return _RepackPass(replica, machine, slack) if slack - remaining > gain_min else None

    def _may_repack(self, replica: Replica) -> bool:
        """Returns whether the replica's pages can be rewritten, and no snapshot or backup would retain the old ones."""
        is_running = self._registry.is_running(replica)
        return is_running and not replica.state.state_copies.streams and not is_disk_starved(self._env)

    def _continue(self) -> None:
        self._is_scheduled, running = False, self._pass
        if running is None or not self._steps_left:
            return
        if running.replica.machine is not running.machine or not self._may_repack(running.replica):
            self._pass = None
            return
        with self._lifecycle.supervise(running.replica):
            self._step(running)

    def _step(self, running: _RepackPass) -> None:
        """Repacks the next records, unless it must wait for a checkpoint or for their pages. Raises: `StateLost`."""
        replica, state = running.replica, running.replica.state
        if self._space.is_used_up(replica):
            self._checkpointer.request(replica)
            return
        bytes_max = min(STEP_BYTES, self._env.disk_free() // 32)
        if not running.machine.table.records.stored.request_range(running.next_key, _DATA_END, STEP_RECORDS, bytes_max):
            self._is_scheduled = True
            self._env.prefetcher.wait_in_background(self._continue)
            return
        before = state.pages.space()[0]
        running.next_key = state.database.repack(
            running.next_key, _DATA_END, records_max=STEP_RECORDS, bytes_max=bytes_max
        )
        running.freed_bytes += before - state.pages.space()[0]
        self._steps_left -= 1
        if running.next_key < _DATA_END:
            self._is_scheduled = True
            self._env.scheduler.call_soon(self._continue)
            return
        self._pass, self._remaining_slack[replica] = None, running.slack_bytes - running.freed_bytes
        if running.freed_bytes:
            self._checkpointer.request(replica, anew=True)
            self._env.observer.event("state_repacked", shard=replica.shard, bytes=running.freed_bytes)
