"""Brings the groups led here to what the directory wants, and the directory to what they are: one step after the other.

    each shard led here ──► next step, by directory and log ──► catalog confirms the directory ──► the step is taken

Rules of this file:
- the leader of a shard, and nobody else, carries out that shard's change, and repairs what the directory and the group disagree
  on;
- a step is decided anew from facts each time, never from memory: a new leader, or a restarted one, goes on where the last stood;
- a step is taken by a directory that the catalog has just confirmed: this node's copy may be old, and what it wants taken back;
- a leader repairs, or writes to the directory, only if a majority has answered it since it saw the shard's entry. It may be deposed,
  and know members that are long gone;
- a node that was restarted under another address, name or label corrects the directory; one that the directory does not list was
  removed, and leaves it alone.
"""

from collections.abc import Callable
from contextlib import suppress
from typing import assert_never

from raftcache.catalog.changes import membership, new_shard
from raftcache.catalog.changes.steps import (
    ChangeStep,
    ReconfigureStep,
    TransferLeaderStep,
    UpdateMetadataStep,
    WaitStep,
)
from raftcache.catalog.metadata import ClusterMetadata, ShardMetadata, with_node
from raftcache.catalog.shard_change import NewShard, ReplicaChange
from raftcache.errors import RaftCacheError
from raftcache.ids import NO_REPLICA, ReplicaId, ShardId
from raftcache.shard.env import Env
from raftcache.shard.raft_groups.leader_transfer import LeaderTransfers
from raftcache.shard.raft_groups.lifecycle import ReplicaLifecycle
from raftcache.shard.raft_groups.ready_queue import ReadyQueue
from raftcache.shard.raft_groups.registry import ReplicaRegistry
from raftcache.shard.reconcile.replicated_document import ReplicatedDocument
from raftcache.shard.replica.replica import Replica

STEP_EVERY_TICKS = 2
"""Steps are taken five times a second: a change has four or five of them."""
OWN_ENTRY_EVERY_TICKS = 50
"""How often a node looks whether the directory has it as it is; also the pause after a failed correction."""


class Reconciler:
    """See the module. One per node; everything runs on the loop."""

    def __init__(
        self,
        env: Env,
        registry: ReplicaRegistry,
        ready_queue: ReadyQueue,
        lifecycle: ReplicaLifecycle,
        leaderships: LeaderTransfers,
        directory: ReplicatedDocument[ClusterMetadata],
    ) -> None:
        self.waiting_for: dict[ShardId, str] = {}
        """What each change that this node carries out waits for."""
        self.disagreements: dict[ShardId, str] = {}
        """Where the group has other members than the directory lists, though no change is in progress: what is being done."""
        self._env = env
        self._registry = registry
        self._ready_queue = ready_queue
        self._lifecycle = lifecycle
        self._leaderships = leaderships
        self._metadata = directory
        self._ticks = 0
        self._metadata_updates: dict[ShardId, Callable[[ClusterMetadata], ClusterMetadata]] = {}
        """What the directory is to say of shards led here, as of the last look."""
        self._seen: dict[ShardId, tuple[ShardMetadata, int]] = {}
        """The entries of the shards that have a step to take, and since when this node knows each."""
        self._updating_metadata = False
        self._confirming = False
        """The directory is being read from the catalog."""
        self._confirm_failure = ""
        """Why that failed last."""
        self._correcting = False

    def tick(self) -> None:
        """Takes the next steps of all that is under way."""
        self._ticks += 1
        if self._ticks % STEP_EVERY_TICKS == 0 and self._reconcile_shards(act=False) and not self._confirming:
            self._confirming = True
            self._metadata.update(lambda directory: directory, self._on_confirmed)
        if self._ticks % OWN_ENTRY_EVERY_TICKS == 0:
            self._correct_own_entry()

    def _on_confirmed(self, outcome: ClusterMetadata | RaftCacheError) -> None:
        self._confirming = False
        if isinstance(outcome, RaftCacheError):
            self._confirm_failure = f"the catalog to answer ({outcome.message})"
            return
        self._confirm_failure = ""
        if outcome.epoch == self._registry.metadata.epoch:
            # What this leader begins now, its successor finds in the log; a change that is written from now on finds it there.
            self._reconcile_shards(act=True)
            self._write_metadata_updates()

    def _reconcile_shards(self, *, act: bool) -> bool:
        """Takes the next steps in the shards led here, or says whether there are any."""
        due = False
        shards = self._registry.metadata.shards
        self.waiting_for, self.disagreements, self._metadata_updates = {}, {}, {}
        seen, self._seen = self._seen, {}
        for replica in self._registry.to_visit():
            shard = shards.get(replica.shard)
            if shard is None or not replica.is_leader:
                continue
            notes = self.disagreements if shard.change is None else self.waiting_for
            try:
                step = self._next_step(replica, shard)
                if step is None:
                    continue
                known = seen.get(shard.shard)
                if known is None or known[0] != shard:
                    known = shard, self._env.clock.monotonic_ns()
                self._seen[shard.shard] = known
                if (
                    shard.change is None or isinstance(step, UpdateMetadataStep)
                ) and replica.raft.leadership_confirmed_ns() < known[1]:
                    step = WaitStep("a majority to confirm its leader")
                if act or isinstance(step, WaitStep):
                    notes[shard.shard] = self._execute(replica, step)
                else:
                    due = True
                    notes[shard.shard] = self._confirm_failure or "the catalog to confirm it"
            except RaftCacheError as refusal:
                notes[shard.shard] = refusal.message
            except Exception as error:  # noqa: BLE001 - the supervisor of replicas
                self._lifecycle.on_error(replica, error)
        return due

    def _next_step(self, replica: Replica, shard: ShardMetadata) -> ChangeStep | None:
        """None: the directory and the group are at one."""
        change, raft, own = shard.change, replica.raft, replica.replica_id
        if waits_for := membership.pending_configuration(raft):
            return WaitStep(waits_for) if change is not None else None
        match change:
            case None:
                next_replica = ReplicaId(self._registry.metadata.next_replica)
                return membership.next_repair_step(shard, raft, own=own, next_replica=next_replica)
            case ReplicaChange():
                lag_entries_max = self._env.settings.learner_lag_entries_max
                now_ms = self._env.clock.wall_ms()
                return membership.next_step(
                    change, shard.shard, raft, own=own, lag_entries_max=lag_entries_max, now_ms=now_ms
                )
            case NewShard():
                return new_shard.next_step(change, shard.shard)
            case _:
                assert_never(change)

    def _execute(self, replica: Replica, step: ChangeStep) -> str:
        """Takes the step; returns what the shard waits for now."""
        match step:
            case WaitStep():
                pass
            case ReconfigureStep():
                replica.raft.propose_configuration(step.change)
                self._ready_queue.add(replica)
            case TransferLeaderStep():
                # Whom it asked first may need a moment: asking another one now would begin anew.
                if replica.raft.lead_transferee == NO_REPLICA:
                    self._leaderships.transfer(replica, reason="its replica leaves this node")
                return f"replica {replica.replica_id}, which is to go, to hand leadership over"
            case UpdateMetadataStep():
                self._metadata_updates[replica.shard] = step.transform
            case _:
                assert_never(step)
        return step.waits_for

    def _write_metadata_updates(self) -> None:
        """Writes down in the directory what became of the shards led here: of all of them at once. A hundred writes would be in each
        other's way, and each takes the whole document."""
        if self._updating_metadata or not self._metadata_updates:
            return
        records = self._metadata_updates

        def transform(directory: ClusterMetadata) -> ClusterMetadata:
            for record in records.values():
                # What is refused is decided anew, and keeps nothing else from being written.
                with suppress(RaftCacheError):
                    directory = record(directory)
            return directory

        def done(outcome: ClusterMetadata | RaftCacheError) -> None:
            self._updating_metadata = False
            if isinstance(outcome, RaftCacheError):
                return
            for shard in sorted(records.keys() & outcome.shards.keys()):
                voters = [placed.replica for placed in outcome.shards[shard].voters()]
                self._env.observer.event("membership_changed", shard=shard, voters=sorted(voters))

        self._updating_metadata = True
        self._metadata.update(transform, done)

    def _correct_own_entry(self) -> None:
        entry = self._registry.node_entry

        def transform(directory: ClusterMetadata) -> ClusterMetadata:
            return with_node(directory, entry) if entry.node in directory.nodes else directory

        def done(outcome: ClusterMetadata | RaftCacheError) -> None:
            self._correcting = False

        if not self._correcting and transform(self._registry.metadata) is not self._registry.metadata:
            self._correcting = True
            self._metadata.update(transform, done)
