"""What replicas send each other: log entries, configurations and messages.

Rules of this file:
- The classes have no behaviour. They are their own wire format, so any change needs a new peer protocol.
- A replica addresses its peers by `ReplicaId`. The caller keeps track of the shard.
- Ranges are half-open, `[lo, hi)`, unless a name says `last`.

Sources: the extended Raft paper, Figure 2; Ongaro's thesis, chapters 3 to 6.
"""

from dataclasses import dataclass
from enum import IntEnum
from typing import Final, final

from msgspec import field

from raftcache.errors import ProtocolError
from raftcache.formats.struct_format import U64, Packed, Unsigned, Unsigned32, VersionedFormat
from raftcache.model.ids import Index, ReplicaId, ShardId, Term


class EntryKind(IntEnum):
    """The type of a log entry, which says how to read its `data`. The values are part of the log format."""

    COMMANDS = 0
    """The entry holds a batch of commands for the state machine, which Raft does not look into."""
    CONFIGURATION = 1
    """The entry holds an encoded `Configuration`, which is in force from the moment it is appended."""
    EMPTY = 2
    """The entry is a no-op. A leader begins its term with one, and serves no read index until that entry commits
    (thesis §6.4).
    """


class LogEntry(Packed):
    """One entry of the Raft log. Its `data` usually holds many commands."""

    term: Unsigned[Term]
    index: Unsigned[Index]
    kind: EntryKind
    data: bytes


@dataclass(slots=True, frozen=True)
class Configuration:
    """The members of a group. All tuples are sorted and free of duplicates.

    Joint (thesis §4.3) while `voters_outgoing` is not empty: elections and commits then need a majority of
    `voters` *and* of `voters_outgoing`. `learners_next` are outgoing voters that become learners when the
    joint configuration is left.
    """

    voters: tuple[Unsigned[ReplicaId], ...] = ()
    voters_outgoing: tuple[Unsigned[ReplicaId], ...] = ()
    learners: tuple[Unsigned[ReplicaId], ...] = ()
    learners_next: tuple[Unsigned[ReplicaId], ...] = ()


@dataclass(slots=True, frozen=True)
class SnapshotMeta:
    """Identifies a snapshot: the index and term of its last applied entry, and the configuration at that point."""

    index: Unsigned[Index]
    term: Unsigned[Term]
    configuration: Configuration


# --- Messages. Every message has `to`, `from_` and the sender's `term`. -------------------------------------------


@final
class AppendEntries(Packed, tag=1):
    """Raft's AppendEntries request: the leader sends a follower the entries after (`previous_index`, `previous_term`),
    and its commit index.

    It has no entries if it is a probe or only announces a commit index. A `commit` of 0 means that the leader was
    paused and withholds its commit index.
    """

    to: Unsigned[ReplicaId]
    from_: Unsigned[ReplicaId]
    term: Unsigned[Term]
    previous_index: Unsigned[Index]
    previous_term: Unsigned[Term]
    commit: Unsigned[Index]
    entries: list[LogEntry] = field(default_factory=list)


@final
class AppendEntriesReply(Packed, tag=2):
    """A follower's response to AppendEntries. It is sent only when the entries that it acknowledges are durable.

    If accepted, `index` is the last index known to match the leader's log *and be durable*. If rejected, `index` is the
    request's `previous_index`. `hint_index` and `hint_term` then name the follower's last entry that could still match:
    its index is at most `previous_index`, and its term at most `previous_term`.
    """

    to: Unsigned[ReplicaId]
    from_: Unsigned[ReplicaId]
    term: Unsigned[Term]
    index: Unsigned[Index]
    rejected: bool = False
    hint_index: Unsigned[Index] = Index(0)
    hint_term: Unsigned[Term] = Term(0)


@final
class Heartbeat(Packed, tag=3):
    """The leader's periodic message to every other member. `commit` is clamped to the entries that the follower is
    known to have.

    `read_position` identifies this round of heartbeats; a majority that echoes it confirms the pending reads (thesis
    §6.4). `caught_up` says that `commit` is the leader's own commit index, so a follower that has applied it lacks
    nothing. Without the flag, a follower that receives only heartbeats would consider itself up to date for ever.
    `needs_snapshot` says that the follower lacks entries which the leader has compacted.
    """

    to: Unsigned[ReplicaId]
    from_: Unsigned[ReplicaId]
    term: Unsigned[Term]
    commit: Unsigned[Index]
    read_position: U64 = 0
    caught_up: bool = False
    needs_snapshot: bool = False


@final
class HeartbeatReply(Packed, tag=4):
    """The response to a heartbeat, which echoes its `read_position`. A higher term makes an old leader step down."""

    to: Unsigned[ReplicaId]
    from_: Unsigned[ReplicaId]
    term: Unsigned[Term]
    read_position: U64 = 0
    state_unverified: bool = False
    """Whether the follower is still checking its stored state machine for damage, and so cannot become leader."""


@final
class RequestVote(Packed, tag=5):
    """A candidate's request for a vote. With `pre` it is a pre-vote, and `term` is the term that the sender *would*
    campaign in (thesis §9.6).

    `transfer` marks a campaign that the leader asked for. Voters then respond even if they have just heard from that
    leader (thesis §4.2.3).
    """

    to: Unsigned[ReplicaId]
    from_: Unsigned[ReplicaId]
    term: Unsigned[Term]
    last_index: Unsigned[Index]
    last_term: Unsigned[Term]
    pre: bool = False
    transfer: bool = False


@final
class VoteReply(Packed, tag=6):
    """A voter's response to `RequestVote`, which is sent only when the vote is durable. `pre` echoes the request."""

    to: Unsigned[ReplicaId]
    from_: Unsigned[ReplicaId]
    term: Unsigned[Term]
    granted: bool
    pre: bool = False


@final
class InstallSnapshot(Packed, tag=7):
    """The leader's message that brings a follower a snapshot, because the entries it needs are compacted or its state
    is lost.

    Raft's caller transfers the checkpoint file that `meta` names, or a newer one with `meta` updated. Once the file has
    arrived and is verified, the receiving node passes this message to `Raft.step`.
    """

    to: Unsigned[ReplicaId]
    from_: Unsigned[ReplicaId]
    term: Unsigned[Term]
    meta: SnapshotMeta


@final
class TimeoutNow(Packed, tag=8):
    """The leader's order to the target of a leader transfer to campaign at once (thesis §3.10)."""

    to: Unsigned[ReplicaId]
    from_: Unsigned[ReplicaId]
    term: Unsigned[Term]


@final
class ReadIndexRequest(Packed, tag=9):
    """A follower's request to the leader for a read index. The response echoes `context`."""

    to: Unsigned[ReplicaId]
    from_: Unsigned[ReplicaId]
    term: Unsigned[Term]
    context: U64


@final
class ReadIndexReply(Packed, tag=10):
    """The leader's response to a `ReadIndexRequest`. Every entry that was committed when the request arrived is at or
    below `index`.
    """

    to: Unsigned[ReplicaId]
    from_: Unsigned[ReplicaId]
    term: Unsigned[Term]
    context: U64
    index: Unsigned[Index]
    time_ms: U64 = 0
    """The leader's shard time, or 0 if it is not known yet. The follower uses it to decide which keys have expired.
    Code outside the Raft core sets it before sending; the core only passes it on in `ReadState`.
    """


@final
class SnapshotRequest(Packed, tag=11):
    """The request for a snapshot of at least `min_index`, from a follower that lost its state but not its log."""

    to: Unsigned[ReplicaId]
    from_: Unsigned[ReplicaId]
    term: Unsigned[Term]
    min_index: Unsigned[Index]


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


SECTION: Final = VersionedFormat(
    "a section of Raft messages", list[tuple[Unsigned32[ShardId], Message]], ProtocolError, version=2
)
"""The messages of one frame between two nodes, each with its shard."""
