"""Changes in progress: what a shard is to become, kept in the directory until its group has got there.

    directory: `ShardMetadata.change` ──► the shard's leader: next step, from facts ──► ... ──► the directory says it is so

Rules of this file:
- a change says what is wanted, and never how far it is: that is read from the group's log and the directory each time, so
  a new leader goes on where the last one stood;
- a shard has at most one change, and its leader carries it out (`Reconciler`);
- ids are never used again.

A new kind of change is a class here, a file like `membership.py` that begins it in the directory and decides its next
step, and a line in `Reconciler._next_step`.
"""

from dataclasses import asdict, dataclass
from typing import Any

from raftcache.ids import NO_REPLICA, ReplicaId


@dataclass(slots=True, frozen=True)
class ReplicaChange:
    """Replicas of a shard come and go (`membership`)."""

    action: str
    """`add`, `remove`, `move`, `promote`, `rebuild`; or `cancel`: whatever brings `incoming` is given up, if it is not too late."""
    incoming: ReplicaId = NO_REPLICA
    """Becomes a voter (0 = none)."""
    outgoing: ReplicaId = NO_REPLICA
    """Leaves the group (0 = none)."""
    id: int = 0
    """The id of the op (see `jobs`) that this change belongs to. One op may have changes in many shards."""

    @property
    def leaving(self) -> ReplicaId:
        """The replica that is to go, be it one that has only begun to come."""
        return self.incoming if self.action == "cancel" else self.outgoing

    def describe(self) -> str:
        """In words, for operators."""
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
    """A new shard begins with one replica (`new_shard`)."""

    founder: ReplicaId
    """The first replica."""
    id: int = 0

    def describe(self) -> str:
        """In words, for operators."""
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
