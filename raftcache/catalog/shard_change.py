"""The membership change that a shard has in progress. It stays in the cluster metadata until the shard's Raft group has
made it.

    `ShardMetadata.change` ──► the shard's leader takes step after step ──► the metadata records the new members

Rules of this file:
- a change says what is wanted, never how far it is. Progress is read from the group's log and the metadata at each
  step, so a new leader continues where the last one stopped;
- a shard has at most one change, and the shard's leader carries it out (`Reconciler`);
- ids are never used again.
"""

from dataclasses import asdict, dataclass
from typing import Any

from raftcache.ids import NO_REPLICA, ReplicaId


@dataclass(slots=True, frozen=True)
class ReplicaChange:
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
        """The replica that this change removes: `outgoing`, or `incoming` if the change was cancelled."""
        return self.incoming if self.action == "cancel" else self.outgoing

    def describe(self) -> str:
        """Returns a description of the change for operators."""
        if self.action == "cancel":
            return f"cancel: replica {self.incoming} is not to come after all"
        parts = [self.action]
        if self.incoming:
            parts.append(f"replica {self.incoming} comes")
        if self.outgoing:
            parts.append(f"replica {self.outgoing} goes")
        return ", ".join(parts)


@dataclass(slots=True, frozen=True)
class NewShard:
    """The change in progress of a shard that was added to a running cluster, and whose Raft group has yet to start with
    one replica.
    """

    founder: ReplicaId
    """The replica that starts the Raft group as its only voter."""
    id: int = 0

    def describe(self) -> str:
        """Returns a description of the change for operators."""
        return f"new shard, which begins with replica {self.founder}"


ShardChange = ReplicaChange | NewShard

CHANGE_KINDS: dict[str, type[ReplicaChange] | type[NewShard]] = {"replicas": ReplicaChange, "birth": NewShard}
"""By the names that stand in the directory."""


def encode_change(change: ShardChange) -> dict[str, Any]:
    """Converts a shard's change in progress into the JSON-compatible dict that the cluster metadata stores."""
    document = asdict(change)
    kind = next(name for name, kind in CHANGE_KINDS.items() if isinstance(change, kind))
    return {"kind": kind, **document}


def decode_change(document: dict[str, Any]) -> ShardChange:
    """The inverse of `encode_change`. Raises: `KeyError`, `TypeError` for what is none."""
    fields = dict(document)
    return CHANGE_KINDS[fields.pop("kind")](**fields)
