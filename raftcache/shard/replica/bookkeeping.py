"""What other components of the node note about one replica, in one record per concern.

Only `Replica` assigns its own fields. A component that must remember something for as long as a replica runs has a
record here. Everybody may read a record, and each field has one module that writes it, which its docstring names.
`tests/shard/replica/test_ownership.py` checks both rules.
"""

from dataclasses import dataclass, field

from raftcache.model.ids import NO_REPLICA, ReplicaId, Term
from raftcache.raft.ready import RaftRole


@dataclass(slots=True)
class ReplicaSpace:
    """The size of a replica's state, and which writes the replica refuses for lack of space when it leads."""

    state_bytes: int = 0
    """The size of the live state, as `flusher` last measured it."""
    free_bytes: int = 0
    """By how much the live state may still grow, as `flusher` last measured it; 0 until it has."""
    cold_since_bytes: int = 0
    """`Prefetcher.read_bytes` when a write in the active memtable first needed a disk read. `flusher` sets it."""
    awaits_checkpoint: bool = False
    """Whether the replica applies nothing until a checkpoint has released old pages. `checkpoint_space` sets it."""
    local_refusal: str = ""
    """Why writes that add data are refused because this replica's state is nearly full, or "". `flusher` sets it."""
    quorum_refusal: str = ""
    """Why writes that add data are refused because no majority has space for them, or "". `peer_health` sets it."""
    refuses_new_ttls: bool = False
    """Whether a key without a TTL may not get one either, because the shard is out of room. `peer_health` sets it."""
    refuses_deletes: bool = False
    """Whether deletes are refused too, because no majority has space even for them. `peer_health` sets it."""
    blocked_followers: dict[ReplicaId, int] = field(default_factory=dict)
    """The followers whose disks accept no entries, as in `SpaceGuard.blocked_replicas`. `peer_health` sets it."""


@dataclass(slots=True)
class ElectionHistory:
    """A replica's last observed role and leader, and its counts of elections. `election_events` writes all fields."""

    role: RaftRole = RaftRole.FOLLOWER
    role_since_ns: int = 0
    """When the replica took on `role`, on the monotonic clock."""
    leader: ReplicaId = NO_REPLICA
    previous_leader: ReplicaId = NO_REPLICA
    """The last leader before `leader`, ignoring any period without a leader."""
    by_transfer: bool = False
    """Whether a leader transfer started the replica's last campaign."""
    leader_changes: int = 0
    """How often `leader` has changed, including changes to or from `NO_REPLICA`. It feeds a metric."""
    campaigns: int = 0
    """How often the replica has campaigned; pre-votes do not count. It feeds a metric."""


@dataclass(slots=True)
class TransferAttempts:
    """A leader's attempts to transfer its leadership. `leader_transfer` writes all fields."""

    term: Term = Term(0)
    by_target: dict[ReplicaId, int] = field(default_factory=dict)
    """How often each voter was told to take over in `term`. If the replica still leads, all these attempts failed."""
    to_preferred_at_ns: int = 0
    """When the last transfer to the shard's preferred leader began, on the monotonic clock."""
