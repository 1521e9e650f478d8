"""The inputs and outputs of the Raft core: entries, configurations, messages, and `Ready`.

Rules of this file:
- The classes are plain slotted dataclasses without behaviour. Their wire format is defined elsewhere.
- A replica addresses its peers by `ReplicaId`. The caller keeps track of the shard.
- Ranges are half-open, `[lo, hi)`, unless a name says `last`.

Sources: the extended Raft paper, Figure 2; Ongaro's thesis, chapters 3 to 6.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field
from enum import IntEnum

from raftcache.ids import NO_REPLICA, Index, ReplicaId, Term


class EntryKind(IntEnum):
    """The type of a log entry, which says how to read its `data`. The values are part of the log format."""

    COMMANDS = 0
    """The entry holds a batch of commands for the state machine, which Raft does not look into."""
    CONFIGURATION = 1
    """The entry holds an encoded `Configuration`, which is in force from the moment it is appended."""
    EMPTY = 2
    """The entry is a no-op, such as a leader's first entry of its term. No read index is served until that one commits
    (thesis §6.4).
    """


@dataclass(slots=True)
class LogEntry:
    """One entry of the Raft log. Its `data` usually holds many commands."""

    term: Term
    index: Index
    kind: EntryKind
    data: bytes


def data_bytes_of(entries: Sequence[LogEntry]) -> int:
    """Returns the total payload bytes of `entries`.

    It is a plain loop because there is usually one entry, and `sum` over a list costs several times as much.
    """
    size = 0
    for at in range(len(entries)):
        size += len(entries[at].data)
    return size


@dataclass(slots=True, frozen=True)
class Configuration:
    """The members of a group. All tuples are sorted and free of duplicates.

    Joint (thesis §4.3) while `voters_outgoing` is not empty: elections and commits then need a majority of
    `voters` *and* of `voters_outgoing`. `learners_next` are outgoing voters that become learners when the
    joint configuration is left.
    """

    voters: tuple[ReplicaId, ...] = ()
    voters_outgoing: tuple[ReplicaId, ...] = ()
    learners: tuple[ReplicaId, ...] = ()
    learners_next: tuple[ReplicaId, ...] = ()


@dataclass(slots=True, frozen=True)
class HardState:
    """The term and vote that a replica must persist across a crash. Unlike in etcd, the commit index is not part of
    it.
    """

    term: Term = Term(0)
    vote: ReplicaId = NO_REPLICA


@dataclass(slots=True, frozen=True)
class SnapshotMeta:
    """Identifies a snapshot: the index and term of the last entry applied to it, and the group's membership at that
    point.
    """

    index: Index
    term: Term
    configuration: Configuration


# --- Messages. Every message has `to`, `from_` and the sender's `term`. -------------------------------------------


@dataclass(slots=True)
class AppendEntries:
    """Raft's AppendEntries request: the leader sends a follower the entries after (`previous_index`, `previous_term`),
    and its commit index.

    It has no entries if it is a probe or only announces a commit index. A `commit` of 0 means that the leader was
    paused and withholds its commit index.
    """

    to: ReplicaId
    from_: ReplicaId
    term: Term
    previous_index: Index
    previous_term: Term
    commit: Index
    entries: list[LogEntry] = field(default_factory=list)


@dataclass(slots=True)
class AppendEntriesReply:
    """A follower's response to AppendEntries. It is sent only when the entries that it acknowledges are durable.

    If accepted, `index` is the last index known to match the leader's log *and be durable*. If rejected, `index` is the
    rejected `previous_index`, and `hint_index` and `hint_term` name the last entry at or below it whose term is at most
    the rejected `previous_term`.
    """

    to: ReplicaId
    from_: ReplicaId
    term: Term
    index: Index
    rejected: bool = False
    hint_index: Index = Index(0)
    hint_term: Term = Term(0)


@dataclass(slots=True)
class Heartbeat:
    """The leader's periodic message to every other member. `commit` is clamped to the entries that the follower is
    known to have.

    `read_position` identifies this round of heartbeats; a majority that echoes it confirms the pending reads (thesis
    §6.4). `caught_up` says that `commit` is the leader's own commit index, so a follower that has applied it lacks
    nothing. Without the flag, a follower that receives only heartbeats would consider itself up to date for ever.
    `needs_snapshot` says that the follower lacks entries which the leader has compacted.
    """

    to: ReplicaId
    from_: ReplicaId
    term: Term
    commit: Index
    read_position: int = 0
    caught_up: bool = False
    needs_snapshot: bool = False


@dataclass(slots=True)
class HeartbeatReply:
    """A follower's response to a heartbeat, which echoes its `read_position`. A higher term in it makes an old leader
    step down.
    """

    to: ReplicaId
    from_: ReplicaId
    term: Term
    read_position: int = 0
    state_unverified: bool = False
    """Whether the follower is still checking its stored state machine for damage, and so cannot become leader."""


@dataclass(slots=True)
class RequestVote:
    """A candidate's request for a vote. With `pre` it is a pre-vote, and `term` is the term that the sender *would*
    campaign in (thesis §9.6).

    `transfer` marks a campaign that the leader asked for. Voters then respond even if they have just heard from that
    leader (thesis §4.2.3).
    """

    to: ReplicaId
    from_: ReplicaId
    term: Term
    last_index: Index
    last_term: Term
    pre: bool = False
    transfer: bool = False


@dataclass(slots=True)
class VoteReply:
    """A voter's response to `RequestVote`, which is sent only when the vote is durable. `pre` echoes the request."""

    to: ReplicaId
    from_: ReplicaId
    term: Term
    granted: bool
    pre: bool = False


@dataclass(slots=True)
class InstallSnapshot:
    """The leader's message that brings a follower a snapshot, because the entries it needs are compacted or its state
    is lost.

    The caller ships the checkpoint file that `meta` names, or a newer one with `meta` updated. It steps this message on
    the receiver once the file is there and verified.
    """

    to: ReplicaId
    from_: ReplicaId
    term: Term
    meta: SnapshotMeta


@dataclass(slots=True)
class TimeoutNow:
    """The leader's order to the target of a leader transfer to campaign at once (thesis §3.10)."""

    to: ReplicaId
    from_: ReplicaId
    term: Term


@dataclass(slots=True)
class ReadIndexRequest:
    """A follower's request to the leader for a read index, to serve linearizable reads locally. The response echoes
    `context`.
    """

    to: ReplicaId
    from_: ReplicaId
    term: Term
    context: int


@dataclass(slots=True)
class ReadIndexReply:
    """The leader's response to a `ReadIndexRequest`. Every entry that was committed when the request arrived is at or
    below `index`.
    """

    to: ReplicaId
    from_: ReplicaId
    term: Term
    context: int
    index: Index
    time_ms: int = 0
    """The leader's time, by which the follower judges expiry, or 0 if the leader does not know it yet. The leader's
    caller sets it before sending. Raft only passes it on, in `ReadState`.
    """


@dataclass(slots=True)
class SnapshotRequest:
    """A follower's request for a snapshot of at least `min_index`, because it lost its state machine although its log
    is intact.
    """

    to: ReplicaId
    from_: ReplicaId
    term: Term
    min_index: Index


Message = (
    AppendEntries
    | AppendEntriesReply
    | Heartbeat
    | HeartbeatReply
    | RequestVote
    | VoteReply
    | InstallSnapshot
    | TimeoutNow
    | ReadIndexRequest
    | ReadIndexReply
    | SnapshotRequest
)


@dataclass(slots=True)
class ReadState:
    """Raft's confirmation of a linearizable read: it may be served once the entry at `index` is applied locally.
    `context` is the id that the caller gave the read in `Raft.read_index`.
    """

    context: int
    index: Index
    time_ms: int = 0
    """On a follower, the shard time in milliseconds that the leader sent with the read index, by which the read judges
    expiry. It is 0 on a leader.
    """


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
    """The sequence number of this `Ready`. It counts from 1 for each replica, and starts again when the process
    restarts.
    """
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
