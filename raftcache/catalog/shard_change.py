"""The change that a shard has in progress: one of its members, or its part in a split. It stays in the cluster metadata
until the shard's Raft group has made it.

    `ShardMetadata.change` ──► the shard's leader takes step after step ──► the metadata records the new members

Rules of this file:
- a change says what is wanted, never how far it is. Progress is read from the group's log and the metadata at each
  step, so a new leader continues where the last one stopped;
- a shard has at most one change, and the shard's leader carries it out (`Reconciler`, `Splitter`);
- ids are never used again.
"""

from msgspec import Struct

from raftcache.model.ids import NO_REPLICA, ReplicaId, ShardId, Slot


class ReplicaChange(Struct, frozen=True, tag="replicas"):
    """A shard's membership change in progress, which adds a voter, removes a replica, or does both."""

    action: str
    """`add`, `remove`, `move`, `promote` or `rebuild`. Cancelling the change sets it to `cancel`. The leader then
    removes the replica `incoming`, unless it has already become a voter.
    """
    incoming: ReplicaId = NO_REPLICA
    """The replica that is to become a voter, or `NO_REPLICA`."""
    outgoing: ReplicaId = NO_REPLICA
    """The replica that is to leave the Raft group, or `NO_REPLICA`."""
    id: int = 0
    """The id of the job that this change belongs to. One job may have changes in many shards."""

    @property
    def leaving(self) -> ReplicaId:
        """The replica that this change removes: the old one, or the new one if the change was cancelled."""
        return self.incoming if self.action == "cancel" else self.outgoing

    @property
    def arriving(self) -> tuple[ReplicaId, ...]:
        """The replica that is being added, as a tuple. It is empty if there is none, or if the change was cancelled."""
        return (self.incoming,) if self.incoming and self.action != "cancel" else ()

    def removes(self, replica: ReplicaId) -> bool:
        """Returns whether this change, as it stands, takes `replica` out of the Raft group."""
        return replica == self.leaving

    def describe(self) -> str:
        if self.action == "cancel":
            return f"cancel: replica {self.incoming} is no longer to be added"
        parts = [self.action]
        if self.incoming:
            parts.append(f"adding replica {self.incoming}")
        if self.outgoing:
            parts.append(f"removing replica {self.outgoing}")
        return ", ".join(parts)


class ReplicaCountChange(Struct, frozen=True, tag="replica-count"):
    """A membership change that adds or removes several voters in one step. It never does both."""

    incoming: tuple[ReplicaId, ...] = ()
    """The replicas that are to become voters."""
    outgoing: tuple[ReplicaId, ...] = ()
    """The replicas that are to leave the Raft group."""
    cancelled: bool = False
    """Whether the leader is asked to keep the present voters, and to remove the learners that this change added."""
    id: int = 0
    """The id of the job that this change belongs to."""

    @property
    def arriving(self) -> tuple[ReplicaId, ...]:
        """The replicas that are being added. There are none if the change was cancelled."""
        return () if self.cancelled else self.incoming

    def removes(self, replica: ReplicaId) -> bool:
        """Returns whether this change, as it stands, takes `replica` out of the Raft group."""
        return replica in (self.incoming if self.cancelled else self.outgoing)

    def describe(self) -> str:
        replicas = self.incoming or self.outgoing
        named = f"replica{'s' if len(replicas) > 1 else ''} {', '.join(map(str, replicas))}"
        if self.cancelled:
            return f"cancel: no longer {'adding' if self.incoming else 'removing'} {named}"
        return f"{'adding' if self.incoming else 'removing'} {named}"


class Split(Struct, frozen=True, tag="split"):
    """Marks the parent of a split. In the cluster metadata, the parent keeps its slots until both children serve them."""

    first_child: ShardId
    """The id of the child that gets the slots below `at`. It also identifies the split. The second child has the next
    id.
    """
    at: Slot
    """The first slot of the second child."""
    id: int
    """The id of the job that this split belongs to."""
    cancelled: bool = False
    """Whether the shard's leader is asked to abort the split. It may be too late for that."""

    @property
    def children(self) -> tuple[ShardId, ShardId]:
        """The two new shards, in the order of their slots."""
        return self.first_child, ShardId(self.first_child + 1)

    def describe(self) -> str:
        split = f"split at slot {self.at} into shards {self.first_child} and {self.first_child + 1}"
        return f"cancel: no longer to be {split}" if self.cancelled else split


class NewShard(Struct, frozen=True, tag="new-shard"):
    """Marks a child that has no slots yet. All its listed replicas start its Raft group together."""

    parent: ShardId
    id: int
    """The id of the job that splits it."""

    def describe(self) -> str:
        return f"new shard, split from shard {self.parent}"


class ClosedShard(Struct, frozen=True, tag="closed"):
    """Marks a closed parent. It is kept for `split.retention`, to answer retried writes and serve slow watchers."""

    slots: tuple[Slot, Slot]
    """The half-open range of slots that the shard had."""
    first_child: ShardId
    """The child that got the lower slots. The second child has the next id."""
    id: int
    """The id of the job that has split the shard."""

    def describe(self) -> str:
        return f"was split into shards {self.first_child} and {self.first_child + 1}, and will be removed"


ShardChange = ReplicaChange | ReplicaCountChange | Split | NewShard | ClosedShard
"""The change that a shard has in progress. Its tag is stored with it, and `describe` returns text for operators."""
