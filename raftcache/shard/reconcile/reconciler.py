"""Changes the Raft groups that this node leads until they match the cluster metadata, and records the results there.

    each shard led here ──► next step, from metadata and log ──► the catalog confirms the metadata ──► the step is taken

Rules of this file:
- only a shard's leader carries out that shard's change, and repairs disagreements between the metadata and the group;
- each step is derived from the current facts, never from memory. So a new or restarted leader continues where the last
  one stopped;
- a step is taken only on metadata that the catalog has just confirmed, because this node's copy may be old and the
  change cancelled;
- a leader repairs, or writes to the metadata, only if a majority has responded to it since it saw the shard's entry.
  Otherwise it may be deposed, and know members that are long gone;
- a node that was restarted with another address, name or label corrects its entry in the metadata. A node that the
  metadata does not list was removed, and changes nothing.
"""

from collections.abc import Callable
from contextlib import suppress
from typing import assert_never

from raftcache.catalog.changes import membership, replica_count, split
from raftcache.catalog.changes.steps import (
    ChangeStep,
    ReconfigureStep,
    TransferLeaderStep,
    UpdateMetadataStep,
    WaitStep,
)
from raftcache.catalog.metadata import ClusterMetadata, ShardMetadata, with_node
from raftcache.catalog.shard_change import ClosedShard, NewShard, ReplicaChange, ReplicaCountChange, Split
from raftcache.errors import RaftCacheError
from raftcache.model.ids import NO_REPLICA, ReplicaId, ShardId
from raftcache.shard.env import Env
from raftcache.shard.raft_groups.leader_transfer import LeaderTransfers
from raftcache.shard.raft_groups.lifecycle import ReplicaLifecycle
from raftcache.shard.raft_groups.ready_queue import ReadyQueue
from raftcache.shard.raft_groups.registry import ReplicaRegistry
from raftcache.shard.reconcile.replicated_document import ReplicatedDocument
from raftcache.shard.replica.replica import Replica
from raftcache.shard.split.splitter import Splitter

STEP_EVERY_TICKS = 2
"""The ticks between two steps of reconciliation (five steps a second). A membership change takes four or five steps."""
OWN_ENTRY_EVERY_TICKS = 50
"""The ticks between two checks of whether the cluster metadata has this node's current address, name and labels."""


class Reconciler:
    """Changes and repairs the members of the groups that this node leads, one step at a time."""

    def __init__(
        self,
        env: Env,
        registry: ReplicaRegistry,
        ready_queue: ReadyQueue,
        lifecycle: ReplicaLifecycle,
        leaderships: LeaderTransfers,
        metadata: ReplicatedDocument[ClusterMetadata],
        splitter: Splitter,
    ) -> None:
        self.waiting_for: dict[ShardId, str] = {}
        """For each shard led here that has a change in progress, what the change waits for, in words for operators."""
        self.disagreements: dict[ShardId, str] = {}
        """The shards led here whose Raft members differ from the metadata although no change is in progress. Each maps
        to text that says what its repair waits for.
        """
        self._env = env
        self._registry = registry
        self._ready_queue = ready_queue
        self._lifecycle = lifecycle
        self._leaderships = leaderships
        self._metadata = metadata
        self._splitter = splitter
        self._metadata_updates: dict[ShardId, Callable[[ClusterMetadata], ClusterMetadata]] = {}
        """The updates of the cluster metadata that the last step has requested, by shard. They are written together."""
        self._seen: dict[ShardId, tuple[ShardMetadata, int]] = {}
        """For each shard with a step to take, its entry in the metadata and when this node first saw that entry."""
        self._updating_metadata = False
        self._confirming = False
        """Whether a read of the metadata from the catalog is in flight."""
        self._confirm_failure = ""
        """Why the last read of the metadata from the catalog failed; empty if it succeeded."""
        self._correcting = False

    def start_timers(self) -> None:
        """Starts to reconcile the groups led here, and this node's own entry in the metadata, periodically."""
        self._env.timers.every(STEP_EVERY_TICKS, self._begin_step)
        self._env.timers.every(OWN_ENTRY_EVERY_TICKS, self._correct_own_entry)

    def _begin_step(self) -> None:
        """Asks the catalog to confirm the cached metadata if a shard needs a step, which `_on_confirmed` then takes."""
        if self._reconcile_shards(act=False) and not self._confirming:
            self._confirming = True
            self._metadata.read(self._on_confirmed)

    def _on_confirmed(self, outcome: ClusterMetadata | RaftCacheError) -> None:
        """Takes the next step of each shard, unless the catalog's response is an error or is already out of date."""
        self._confirming = False
        if isinstance(outcome, RaftCacheError):
            self._confirm_failure = f"the catalog to respond ({outcome.message})"
            return
        self._confirm_failure = ""
        if outcome.epoch == self._registry.metadata.epoch:
            # Whatever this leader starts now is in its log, where a successor or a later change will find it.
            self._reconcile_shards(act=True)
            self._write_metadata_updates()

    def _reconcile_shards(self, *, act: bool) -> bool:
        """Works out the next step of each shard led here, and records for operators what the shard waits for. If `act`
        is True, it takes the steps. Otherwise it only returns whether any step is due.
        """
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
        """Returns the next step that brings the group closer to the shard's metadata, or None if there is none."""
        change, raft, own = shard.change, replica.raft, replica.replica_id
        if waits_for := membership.pending_configuration(raft):
            return WaitStep(waits_for) if change is not None else None
        lag_entries_max = self._env.settings.raft.learner_lag_entries_max
        match change:
            case None:
                next_replica = ReplicaId(self._registry.metadata.next_replica)
                return membership.next_repair_step(shard, raft, own=own, next_replica=next_replica)
            case ReplicaChange():
                now_ms = self._env.clock.wall_ms()
                return membership.next_step(
                    change, shard.shard, raft, own=own, lag_entries_max=lag_entries_max, now_ms=now_ms
                )
            case ReplicaCountChange():
                return replica_count.next_step(change, shard.shard, raft, lag_entries_max=lag_entries_max)
            case NewShard():
                step = split.new_shard_step(shard, raft)
                if isinstance(step, UpdateMetadataStep) and self._leaderships.maybe_transfer_new_shard(replica, shard):
                    return WaitStep("its preferred replica to lead")
                return step
            case Split():
                return WaitStep(self._splitter.waits_for(shard.shard))
            case ClosedShard():
                return None
            case _:
                assert_never(change)

    def _execute(self, replica: Replica, step: ChangeStep) -> str:
        """Takes `step`, and returns what the shard waits for now, in words for operators."""
        match step:
            case WaitStep():
                if step.replica != NO_REPLICA:
                    return f"{step.waits_for} (on {self._registry.node_name_of(step.replica)})"
            case ReconfigureStep():
                replica.raft.propose_configuration(step.change)
                self._ready_queue.add(replica)
            case TransferLeaderStep():
                # Let a running transfer finish: choosing another target now would start it again.
                if replica.raft.lead_transferee == NO_REPLICA:
                    self._leaderships.transfer(replica, reason="its replica leaves this node")
                return f"replica {replica.replica_id}, which is being removed, to transfer its leadership"
            case UpdateMetadataStep():
                self._metadata_updates[replica.shard] = step.transform
            case _:
                assert_never(step)
        return step.waits_for

    def _write_metadata_updates(self) -> None:
        """Writes the updates of all shards in one compare-and-swap. Separate writes would conflict with each other."""
        if self._updating_metadata or not self._metadata_updates:
            return
        records = self._metadata_updates

        def transform(metadata: ClusterMetadata) -> ClusterMetadata:
            for record in records.values():
                # A refused update is derived again later, and must not block the others.
                with suppress(RaftCacheError):
                    metadata = record(metadata)
            return metadata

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
        """Updates this node's entry in the cluster metadata if its address, name or labels have changed."""
        entry = self._registry.node_entry

        def transform(metadata: ClusterMetadata) -> ClusterMetadata:
            return with_node(metadata, entry) if entry.node in metadata.nodes else metadata

        def done(outcome: ClusterMetadata | RaftCacheError) -> None:
            self._correcting = False

        if not self._correcting and transform(self._registry.metadata) is not self._registry.metadata:
            self._correcting = True
            self._metadata.update(transform, done)
