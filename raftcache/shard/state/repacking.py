"""Frees the space of scattered deletes on a nearly full disk, by moving the remaining records closer together.

LMDB merges two pages only when one is less than a quarter full. So deleting half of a shard's small keys at random frees
about 3 % of its pages, and the node would continue to reject writes. A compaction does not help: it copies pages as they
are, and needs disk space for the copy.

Repacking walks through the database in key order, and rewrites a few hundred records at a time in place. It changes no
record, so each node does it on its own while the replica serves. Like applying, it stays within the allowance of
`checkpoint_space`.
"""

from contextlib import suppress
from functools import partial
from typing import Final

from raftcache.shard.background import StepRunner, Steps, Until
from raftcache.shard.env import Env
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
GAIN_DIVISOR: Final = 32
"""A pass begins if it may free more than `max(size of the database, storage.disk_free_bytes_min) / GAIN_DIVISOR`."""

_DATA_END: Final = table_end(TABLE_DATA)


class Repacker:
    """Repacks this node's databases one at a time. A database's *slack* is what its pages take beyond its records."""

    def __init__(
        self,
        env: Env,
        registry: ReplicaRegistry,
        background: StepRunner,
        guard: SpaceGuard,
        space: CheckpointSpace,
        checkpointer: Checkpointer,
    ) -> None:
        self._env = env
        self._registry = registry
        self._lane = background.add_lane()
        self._guard = guard
        self._space = space
        self._checkpointer = checkpointer
        self._remaining_slack: dict[Replica, int] = {}
        """The slack that the last pass could not free. The next pass waits until there is more."""

    def tick(self) -> None:
        """Begins a pass through a database if one is due, and no other is under way."""
        self._remaining_slack = {
            key: size for key, size in self._remaining_slack.items() if self._registry.is_running(key)
        }
        if self._lane.tasks or self._guard.spare_bytes() >= self._room_bytes_min():
            return
        with suppress(StateLost):  # The replica meets the same error at its next step.
            for replica in self._registry.to_visit():
                if (machine := replica.machine) is not None and (slack := self._slack_to_free(replica, machine)):
                    steps = self._repack(replica, machine, slack)
                    self._lane.start(replica, steps, replica, partial(self._may_repack, replica))
                    return

    def _room_bytes_min(self) -> int:
        """Returns the room below which a shard is repacked. That is shortly before it would reject writes."""
        return self._env.settings.storage.disk_free_bytes_min // 4

    def _slack_to_free(self, replica: Replica, machine: StateMachine) -> int:
        """Returns the replica's slack if it is short of room and has enough, and otherwise 0. Raises: `StateLost`."""
        if not self._may_repack(replica) or self._guard.room_bytes(replica.shard) >= self._room_bytes_min():
            return 0
        pages = replica.state.pages.space()[0]
        gain_min = max(pages, self._env.settings.storage.disk_free_bytes_min) // GAIN_DIVISOR
        if machine.write_back.storing or machine.write_back.unstored_removals * PAGE_BYTES > gain_min:
            return 0  # The pages still hold keys that are deleted.
        # The size of a collection includes its pages.
        slack = pages - sum([used.record_bytes for number, used in machine.table.usage.items() if number != PAGES])
        slack -= machine.expiry_maintenance.stored_bytes() + machine.table.records.tree.stored_bytes
        remaining = self._remaining_slack[replica] = min(slack, self._remaining_slack.get(replica, 0))
        return slack if slack - remaining > gain_min else 0

    def _may_repack(self, replica: Replica) -> bool:
        """Returns whether the replica's pages can be rewritten, and no snapshot or backup would retain the old ones."""
        is_running = self._registry.is_running(replica)
        return is_running and not replica.state.state_copies.streams and not is_disk_starved(self._env)

    def _repack(self, replica: Replica, machine: StateMachine, slack_bytes: int) -> Steps[None]:
        """Walks once through the replica's keys. Raises: `StateLost`."""
        state, key, freed_bytes = replica.state, TABLE_DATA, 0
        while key < _DATA_END:
            bytes_max = min(STEP_BYTES, self._env.disk_free() // 32)
            if self._space.is_used_up(replica):
                self._checkpointer.request(replica)
                yield Until.TICK
            elif not machine.table.records.stored.request_range(key, _DATA_END, STEP_RECORDS, bytes_max):
                yield Until.PAGES
            else:
                before = state.pages.space()[0]
                key = state.database.repack(key, _DATA_END, records_max=STEP_RECORDS, bytes_max=bytes_max)
                freed_bytes += before - state.pages.space()[0]
                if key < _DATA_END:
                    yield Until.TURN
        self._remaining_slack[replica] = slack_bytes - freed_bytes
        if freed_bytes:
            self._checkpointer.request(replica, anew=True)
            self._env.observer.event("state_repacked", shard=replica.shard, bytes=freed_bytes)
