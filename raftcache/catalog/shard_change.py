"""The membership change that a shard has in progress. It stays in the cluster metadata until the shard's Raft group has
made it.

    `ShardMetadata.change` ──► the shard's leader takes step after step ──► the metadata records the new members

Rules of this file:
- a change says what is wanted, never how far it is. Progress is read from the group's log and the metadata at each
  step, so a new leader continues where the last one stopped;
- a shard has at most one change, and the shard's leader carries it out (`Reconciler`);
- ids are never used again.
"""

from msgspec import Struct

from raftcache.ids import NO_REPLICA, ReplicaId


class ReplicaChange(Struct, frozen=True, tag="replicas"):
    """A shard's membership change in progress, which adds a voter, removes a replica, or does both."""

    action: str
    """`add`, `remove`, `move`, `promote` or `rebuild`. It becomes `cancel` to ask the leader to remove `incoming`
    again, unless that is a voter already.
    """
    incoming: ReplicaId = NO_REPLICA
    """The replica that is to become a voter, or `NO_REPLICA`."""
    outgoing: ReplicaId = NO_REPLICA
    """The replica that is to leave the Raft group, or `NO_REPLICA`."""
    id: int = 0
    """The id of the job that this change belongs to. One job may have changes in many shards."""

    @property
    def leaving(self) -> ReplicaId:
        """The replica that this membership change removes from the Raft group: the old one (`outgoing`), or the new one
        (`incoming`) if the change was cancelled.
        """
        return self.incoming if self.action == "cancel" else self.outgoing

    def describe(self) -> str:
        """Returns a description of the change for operators."""
        if self.action == "cancel":
            return f"cancel: replica {self.incoming} is no longer to be added"
        parts = [self.action]
        if self.incoming:
            parts.append(f"adding replica {self.incoming}")
        if self.outgoing:
            parts.append(f"removing replica {self.outgoing}")
        return ", ".join(parts)


class NewShard(Struct, frozen=True, tag="new-shard"):
    """Marks, in the cluster metadata, a shard that was added to a running cluster and whose Raft group has not started
    yet. It names the replica that starts the group as its only voter.
    """

    founder: ReplicaId
    """The replica that starts the Raft group as its only voter."""
    id: int = 0

    def describe(self) -> str:
        """Returns a description of the change for operators."""
        return f"new shard, which begins with replica {self.founder}"


ShardChange = ReplicaChange | NewShard
"""The membership change that a shard has in progress. The tag of its class is stored with it."""
