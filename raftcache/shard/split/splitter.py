"""Takes the next step of each split whose parent this node leads, from the cluster metadata and the parent's state.

    the parent's state   the metadata            the step
    open                 lists the split         copy the records and close the shard (`SplitCopy`)
    open                 the split is cancelled  propose `AbortSplit`, as also after a failed copy
    has aborted it       lists the split         remove the children from the metadata
    closed               lists the split         open the children, and then give them the slots in the metadata

Rules of this file:
- a leader acts only once it has applied an entry of its own term, and only on applied state. So the children open only
  after `CloseShard` is committed, and are removed only after `AbortSplit` is;
- the metadata may be old. Every command and every update names its split, and does nothing for one that has ended;
- from the closing on, nothing waits for a tick or for the catalog, because the slots are not served meanwhile.
"""

from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import Final

from raftcache.catalog.changes.split import (
    is_started,
    listed_split,
    with_split_aborted,
    with_split_finished,
    with_split_progress,
)
from raftcache.catalog.jobs import JobState
from raftcache.catalog.metadata import ClusterMetadata
from raftcache.catalog.shard_change import NewShard, Split
from raftcache.errors import RaftCacheError
from raftcache.model.ids import NO_REPLICA, ShardId
from raftcache.raft.ready import RaftRole
from raftcache.shard.replica.replica import Replica
from raftcache.shard.rpc.messages import SHARD_CLOSED, ShardClosedNotice
from raftcache.shard.split.split_copy import SplitContext, SplitCopy, SplitFailure
from raftcache.statemachine.machine import StateMachine
from raftcache.statemachine.operations import AbortSplit, Result
from raftcache.statemachine.split import open_commands

REPEAT_EVERY_TICKS: Final = 3
"""The ticks between two attempts of a closed parent's leader to finish its split. Each attempt opens the children that
have not responded, and tells all nodes that the parent is closed.
"""
PROGRESS_EVERY_TICKS: Final = 10
PROGRESS_STEP_PERCENT: Final = 2
"""A split's progress is written to its job in steps of at least this size, because each update goes to every node."""

Transform = Callable[[ClusterMetadata], ClusterMetadata]
UpdateMetadata = Callable[[Transform, Callable[[ClusterMetadata | RaftCacheError], None]], None]
"""A function that applies a transformation to the cluster metadata in the catalog, and reports the outcome."""


@dataclass(slots=True)
class ChildOpenProgress:
    """The progress of opening the two children of a closed shard that this node leads."""

    next_tick: int = 0
    """The next tick at which the leader tells the children to open, and tells all nodes that the parent is closed."""
    opened: set[ShardId] = field(default_factory=set)
    split_copy: SplitCopy | None = None
    """The finished split copy of the shard, or None if an earlier leader did the copying and closed the shard."""


class Splitter:
    """Carries out the splits of the shards that this node leads. There is one per node, used only on the event loop."""

    def __init__(self, context: SplitContext, update_metadata: UpdateMetadata) -> None:
        self.split_copies: dict[ShardId, SplitCopy] = {}
        """The split copies on this node, by parent shard. They include copies that have failed and stopped."""
        self._context = context
        self._env = context.env
        self._registry = context.registry
        self._update_metadata = update_metadata
        self._openings: dict[ShardId, ChildOpenProgress] = {}
        self._aborting: set[ShardId] = set()
        """The shards that have an `AbortSplit` in flight."""
        self._recording: set[ShardId] = set()
        """The shards for which an update of the cluster metadata is in flight."""

    def waits_for(self, shard: ShardId) -> str:
        """Returns what the split of a shard that this node leads is waiting for, in words for operators."""
        if (opening := self._openings.get(shard)) is not None:
            return "the catalog to record the split" if len(opening.opened) == 2 else "the two new shards to open"
        if (split_copy := self.split_copies.get(shard)) is None:
            return "its leader to begin"
        return (
            split_copy.waits_for()
            if split_copy.failure is None
            else f"the attempt to end, because {split_copy.failure.why}"
        )

    def tick(self) -> None:
        """Takes the next step of each split, and forgets those that have ended or that this node no longer leads."""
        metadata = self._registry.metadata
        for shard, split_copy in list(self.split_copies.items()):
            if not split_copy.is_current or listed_split(metadata, shard, split_copy.split.first_child) is None:
                self.split_copies.pop(shard).stop()
        self._openings = {shard: each for shard, each in self._openings.items() if self._listed_split(shard)}
        # No replica of a shard that has a change is quiesced for long.
        for replica in list(self._registry.active.values()):
            listed = metadata.shards.get(replica.shard)
            if listed is None or listed.change is None or not self._registry.has_state(replica):
                continue
            if isinstance(listed.change, Split):
                self._step(replica, listed.change)
            elif isinstance(listed.change, NewShard) and listed.replicas[0].replica == replica.replica_id:
                self._campaign_if_leaderless(replica)

    def on_applied(self, replica: Replica) -> None:
        """Continues a split at once, because the entries may have opened or closed a shard, or unblocked the copy."""
        split = self._listed_split(replica.shard)
        if not replica.is_open:
            if split is not None:
                self._step(replica, split)
        elif (split_copy := self.split_copies.get(replica.shard)) is not None:
            split_copy.advance()
        else:
            self._context.router.on_opened(replica.shard)
            if replica.is_leader:
                replica.raft.push_commit()  # The followers serve reads once they know.
                self._context.ready_queue.add(replica)

    def on_closed_notice(self, notice: ShardClosedNotice) -> None:
        """Routes the slots of a closed shard to its children from now on. It serves the RPC `SHARD_CLOSED`."""
        self._registry.on_shard_closed(notice.shard, notice.first_child)

    def _listed_split(self, shard: ShardId) -> Split | None:
        listed = self._registry.metadata.shards.get(shard)
        return listed.change if listed is not None and isinstance(listed.change, Split) else None

    def _campaign_if_leaderless(self, replica: Replica) -> None:
        """Lets a new shard's preferred leader campaign at once, which saves an election timeout and a transfer."""
        raft = replica.raft
        if raft.leader == NO_REPLICA and raft.role is not RaftRole.CANDIDATE and raft.term <= 1:
            raft.campaign(self._env.clock.monotonic_ns())
            self._context.ready_queue.add(replica)

    def _step(self, replica: Replica, split: Split) -> None:
        """Takes the next step of `split` at a replica of the parent. A follower only updates its routes."""
        machine = replica.machine
        assert machine is not None, f"replica {replica.replica_id} has no state"
        if not machine.is_open:
            self._registry.on_shard_closed(replica.shard, machine.ownership.split)
        if not replica.is_clock_synced:
            return
        if not machine.is_open:
            self._open_children(replica, machine)
        elif split.first_child <= machine.ownership.aborted_split:
            self._record_abort(replica.shard, split)
        else:
            self._copy_or_abort(replica, machine, split)

    # --- Before the shard closes --------------------------------------------------------------------------------------

    def _copy_or_abort(self, replica: Replica, machine: StateMachine, split: Split) -> None:
        """Starts or continues copying the parent into its children, or aborts a cancelled or failed split."""
        shard, metadata = replica.shard, self._registry.metadata
        if (split_copy := self.split_copies.get(shard)) is None:
            if machine.namespaces.allocation.next_number < metadata.namespaces.next_number:
                # After a flush that came before the split, one child must not serve the old number, and one the new.
                return
            split_copy = self.split_copies[shard] = SplitCopy(self._context, replica, machine, split)
        if split.cancelled:
            by_operator = metadata.jobs[split.id].state is JobState.CANCELLING
            split_copy.fail(
                SplitFailure("it was cancelled" if by_operator else "one of its nodes was down, full or stuck")
            )
        if split_copy.failure is not None:
            if shard not in self._aborting:
                self._aborting.add(shard)
                abort = AbortSplit(split.first_child)
                self._context.proposals.propose(shard, abort, lambda _: self._aborting.discard(shard))
        elif not split_copy.is_started and all(is_started(metadata.shards[child]) for child in split.children):
            self._env.observer.event("split_copy_started", shard=shard, job=split.id, records=machine.record_count)
            split_copy.start()
        else:
            split_copy.tick()
            has_advanced = split_copy.percent >= metadata.jobs[split.id].done + PROGRESS_STEP_PERCENT
            if has_advanced and self._env.timers.is_due(PROGRESS_EVERY_TICKS):
                self._record(shard, split.first_child, partial(with_split_progress, percent=split_copy.percent))

    def _record_abort(self, shard: ShardId, split: Split) -> None:
        """Removes the children of `split` from the cluster metadata, once the parent has logged its abort."""
        split_copy = self.split_copies.get(shard)
        failure = (split_copy.failure if split_copy else None) or SplitFailure(f"shard {shard} got another leader")

        def on_recorded() -> None:
            self._env.observer.event("split_aborted", shard=shard, job=split.id, reason=failure.why)

        aborted = partial(with_split_aborted, why=failure.why, may_retry=failure.may_retry)
        self._record(shard, split.first_child, aborted, on_recorded)

    # --- After it has closed ------------------------------------------------------------------------------------------

    def _open_children(self, replica: Replica, machine: StateMachine) -> None:
        """Tells all nodes that the parent is closed, opens its children, and then records the split as finished."""
        env, shard, first_child = self._env, replica.shard, machine.ownership.split
        if (split_copy := self.split_copies.pop(shard, None)) is not None:
            env.observer.event("split_closed", shard=shard, job=split_copy.split.id, paused_ms=split_copy.paused_ms)
            split_copy.stop()
        opening = self._openings.setdefault(shard, ChildOpenProgress(split_copy=split_copy))
        if env.timers.now >= opening.next_tick:
            opening.next_tick = env.timers.now + REPEAT_EVERY_TICKS
            for child, command in open_commands(machine, replica.clock.now_ms(env.clock.monotonic_ns())).items():
                if child not in opening.opened:
                    self._context.send(child, command, partial(self._on_opened, shard, first_child, opening, child))
            notice = ShardClosedNotice(shard, first_child)
            env.rpc.call_all(self._registry.metadata.nodes, SHARD_CLOSED, notice, lambda _: None)
        if len(opening.opened) == 2:
            self._record(shard, first_child, with_split_finished)

    def _on_opened(
        self,
        shard: ShardId,
        first_child: ShardId,
        opening: ChildOpenProgress,
        child: ShardId,
        outcome: Result | RaftCacheError,
    ) -> None:
        """Notes that `child` has opened, unless that failed. Once both have, it records the split as finished."""
        if not isinstance(outcome, RaftCacheError) and child not in opening.opened:
            opening.opened.add(child)
            if len(opening.opened) == 2:
                pause = {} if opening.split_copy is None else {"paused_ms": opening.split_copy.paused_ms}
                self._env.observer.event("split_opened", shard=shard, **pause)
                self._record(shard, first_child, with_split_finished)

    def _record(
        self,
        shard: ShardId,
        first_child: ShardId,
        record: Callable[..., ClusterMetadata],
        on_recorded: Callable[[], None] = lambda: None,
    ) -> None:
        """Records a step of the split of `shard` in the cluster metadata. The function `record` makes the change, and
        `on_recorded` is called if the update succeeds.

        It does nothing while an earlier update for `shard` is in flight. A failed update is not retried here, so the
        caller must call again.
        """

        def done(outcome: ClusterMetadata | RaftCacheError) -> None:
            self._recording.discard(shard)
            if not isinstance(outcome, RaftCacheError):
                on_recorded()

        if shard not in self._recording:
            self._recording.add(shard)
            now_ms = self._env.clock.wall_ms()
            self._update_metadata(partial(record, parent=shard, first_child=first_child, now_ms=now_ms), done)
