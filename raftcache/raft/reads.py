"""The queues behind ReadIndex, which serves linearizable reads without a log entry (thesis §6.4).

Rules of this file:
- Reads that arrive in one event-loop iteration share one *round* of heartbeats. A round has a **position**, a number
  that the process never uses twice. Followers echo positions, never the callers' contexts, so a retried read cannot be
  confused with its first attempt (etcd #20418).
- A position is the time at which its round was sent, or a little earlier. So an echo also says since when its sender
  refuses to vote, which leader leases rely on (`Raft.lease_ends_ns`).
- The read index of a round is the commit index when the round opens, which is at or after the arrival of its reads.
- A round is confirmed when a quorum has echoed its position *or a later one*, because each such echo was sent after the
  round opened.
- A follower's request serves only the reads that arrived before it was sent. Later ones wait for the next request.
- Both queues are bounded, and every read in them is eventually confirmed or reported as dropped.
"""

from collections import deque
from dataclasses import dataclass, field

from raftcache.model.ids import NO_REPLICA, Index, ReplicaId


@dataclass(slots=True)
class PendingRead:
    """A read that waits at the leader. `origin` is the follower that asked, or 0 for the leader itself."""

    origin: ReplicaId
    context: int


@dataclass(slots=True)
class ReadRound:
    """The reads that one round of heartbeats confirms."""

    position: int
    index: Index
    """The read index of the round's reads, which is the commit index when the round opened."""
    reads: list[PendingRead] = field(default_factory=list)


class ReadQueue:
    """The leader's queue of linearizable reads. A read first waits for the next round of heartbeats, and then for a
    majority to acknowledge that round.

    A round is identified by its *position*, which is its send time, and a read by its caller's *context*.
    """

    __slots__ = ("_count", "_position", "_rounds", "_waiting")

    def __init__(self) -> None:
        self._waiting: list[PendingRead] = []
        self._rounds: deque[ReadRound] = deque()
        self._position = 0
        self._count = 0

    def __len__(self) -> int:
        """Returns the number of reads that have no read index yet."""
        return self._count

    @property
    def waiting(self) -> bool:
        """Whether some reads wait for a round of heartbeats to be sent."""
        return bool(self._waiting)

    @property
    def position(self) -> int:
        """The position of the newest round, whether or not it carried reads."""
        return self._position

    @property
    def pending(self) -> bool:
        """Whether some reads wait for a majority to acknowledge their round of heartbeats."""
        return bool(self._rounds)

    def add(self, origin: ReplicaId, context: int) -> None:
        """Queues a read for the next round. `origin` is the follower that asked, or 0 for the leader itself."""
        self._waiting.append(PendingRead(origin, context))
        self._count += 1

    def next_position(self, now_ns: int) -> int:
        """Allocates the position of a round that is sent now. It exceeds all earlier positions."""
        self._position = max(self._position + 1, now_ns)
        return self._position

    def open_round(self, *, index: Index, now_ns: int) -> int:
        """Assigns all waiting reads to a new round with the read index `index`, and returns the round's position."""
        position = self.next_position(now_ns)
        self._rounds.append(ReadRound(position, index, self._waiting))
        self._waiting = []
        return position

    def confirm(self, position: int) -> list[ReadRound]:
        """Removes and returns the rounds up to `position`, which a quorum has echoed, oldest first."""
        confirmed: list[ReadRound] = []
        while self._rounds and self._rounds[0].position <= position:
            read_round = self._rounds.popleft()
            self._count -= len(read_round.reads)
            confirmed.append(read_round)
        return confirmed

    def drop(self) -> list[int]:
        """Empties the queue when leadership is lost. Returns the contexts of the leader's own reads, oldest first."""
        reads = [read for read_round in self._rounds for read in read_round.reads] + self._waiting
        self._rounds.clear()
        self._waiting = []
        self._count = 0
        return [read.context for read in reads if read.origin == NO_REPLICA]


@dataclass(slots=True)
class _ForwardedBatch:
    """The reads that share one ReadIndex request, with the request's id (`position`) and the tick when it was sent."""

    position: int
    tick: int
    contexts: list[int]


class ForwardedReads:
    """A follower's queue of linearizable reads. All reads of one event-loop iteration share one ReadIndex request to
    the leader.

    Each request has an id, its *position*. Positions start at a random number, so that a response to a request from
    before a restart matches nothing. A request without a response is dropped by `expire`, and the caller retries its
    reads.
    """

    __slots__ = ("_batches", "_count", "_position", "_waiting", "highest_index")

    def __init__(self, *, first_position: int) -> None:
        self.highest_index = Index(0)
        """The highest read index that any leader has sent to this follower. `Raft` updates it."""
        self._position = first_position
        self._waiting: list[int] = []
        self._batches: deque[_ForwardedBatch] = deque()
        self._count = 0

    def __len__(self) -> int:
        """Returns the number of reads that have no read index yet."""
        return self._count

    @property
    def waiting(self) -> bool:
        """Whether some reads wait for their ReadIndex request to be sent."""
        return bool(self._waiting)

    def add(self, context: int) -> None:
        """Queues a read, which its caller identifies by `context`, for the next request."""
        self._waiting.append(context)
        self._count += 1

    def open_batch(self, *, tick: int) -> int:
        """Assigns all waiting reads to one request that is sent at `tick`, and returns the request's position."""
        assert self._waiting, "no read waits"
        self._position += 1
        self._batches.append(_ForwardedBatch(self._position, tick, self._waiting))
        self._waiting = []
        return self._position

    def on_reply(self, position: int) -> list[int]:
        """Removes the answered request, and returns the contexts of its reads, or none if the request is unknown."""
        for at, batch in enumerate(self._batches):
            if batch.position == position:
                del self._batches[at]
                self._count -= len(batch.contexts)
                return batch.contexts
        return []

    def expire(self, *, sent_before: int) -> list[int]:
        """Drops the requests that were sent before the tick `sent_before`, and returns the contexts of their reads."""
        expired: list[int] = []
        while self._batches and self._batches[0].tick < sent_before:
            contexts = self._batches.popleft().contexts
            self._count -= len(contexts)
            expired.extend(contexts)
        return expired

    def drop(self) -> list[int]:
        """Empties the queue when the leader changes or is lost. Returns the contexts of all reads, oldest first."""
        contexts = [context for batch in self._batches for context in batch.contexts] + self._waiting
        self._batches.clear()
        self._waiting = []
        self._count = 0
        return contexts
