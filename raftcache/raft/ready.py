"""What the Raft core tells its caller: its role, and in a `Ready` what to persist, send and apply."""

from collections.abc import Sequence
from dataclasses import dataclass, field
from enum import IntEnum

from raftcache.model.ids import NO_REPLICA, Index, ReplicaId, Term
from raftcache.raft.messages import LogEntry, Message, SnapshotMeta


@dataclass(slots=True, frozen=True)
class HardState:
    """The term and vote, which must survive a crash. Unlike in etcd, the commit index is not part of it."""

    term: Term = Term(0)
    vote: ReplicaId = NO_REPLICA


@dataclass(slots=True)
class ReadState:
    """Raft's confirmation of a linearizable read: it may be served once the entry at `index` is applied locally.
    `context` is the id that the caller gave the read in `Raft.read_index`.
    """

    context: int
    index: Index
    time_ms: int = 0
    """On a follower, the leader's shard time, by which the read judges expiry. It is 0 on a leader."""


class RaftRole(IntEnum):
    """The Raft role of a replica. The values appear in metrics."""

    FOLLOWER = 0
    PRE_CANDIDATE = 1
    CANDIDATE = 2
    LEADER = 3


@dataclass(slots=True)
class Ready:
    """The output of the Raft core since the previous `Ready`: what its caller must persist, send and apply, and the
    reads that are confirmed.

    The caller must:

    1. send `messages` at once;
    2. make `hard_state`, `entries` and `snapshot` durable, *together or in that order*, and then call
       `Raft.persisted(ready)`;
    3. send `messages_after_persist` only after that;
    4. apply `committed` in order, and call `Raft.applied_to(index)`.

    Several `Ready`s may be in flight. They must be persisted in the order in which they were taken.
    """

    number: int
    """The sequence number of this `Ready`. Each replica counts from 1 again when the process restarts."""
    hard_state: HardState | None = None
    """The term and vote to persist, or None if neither has changed."""
    entries: list[LogEntry] = field(default_factory=list)
    """The entries to append to the log in storage. If the first one is at or below the last stored index, the log is
    truncated there first.
    """
    snapshot: SnapshotMeta | None = None
    """A received snapshot that the caller must now install atomically, before it writes `entries`."""
    snapshot_keeps_log: bool = False
    """Whether `snapshot` only replaces a lost state machine. The log must then *not* be reset, because entries after
    the snapshot may have been acknowledged. It may be compacted up to the snapshot.
    """
    committed: list[LogEntry] = field(default_factory=list)
    """The committed entries to apply, in order. All of them are already durable on this replica."""
    messages: list[Message] = field(default_factory=list)
    messages_after_persist: list[Message] = field(default_factory=list)
    """The messages that must be sent only after the fsync, because they vouch for durable state: votes, vote requests
    and acknowledgements.
    """
    read_states: list[ReadState] = field(default_factory=list)
    reads_dropped: list[int] = field(default_factory=list)
    """The contexts of reads that will never get a read index, because the leader changed or did not respond. They may
    be retried.
    """
    must_sync: bool = False
    """Whether `hard_state`, `entries` or `snapshot` needs a durable write before `Raft.persisted` is called."""


def data_bytes_of(entries: Sequence[LogEntry]) -> int:
    """Returns the total payload bytes of `entries`.

    It is a plain loop because there is usually one entry, and `sum` over a list costs several times as much.
    """
    size = 0
    for at in range(len(entries)):
        size += len(entries[at].data)
    return size
