"""One Raft core without peers. The test decides when each `Ready` is taken, written and persisted."""

import random
from typing import TypeVar

from raftcache.config.settings import RaftSection
from raftcache.model.ids import Index, ReplicaId, Term
from raftcache.raft.core import Raft, RaftConfig
from raftcache.raft.messages import (
    AppendEntries,
    AppendEntriesReply,
    Configuration,
    Heartbeat,
    HeartbeatReply,
    LogEntry,
    Message,
    RequestVote,
    SnapshotMeta,
    VoteReply,
)
from raftcache.raft.ready import HardState, Ready
from tests.framework.raft.memory_storage import Storage, entry
from tests.framework.settings import raft_config

M = TypeVar("M", bound=Message)

THREE = Configuration(voters=(ReplicaId(1), ReplicaId(2), ReplicaId(3)))
TIMEOUT = 10
"""The election timeout, in ticks."""
TICK_NS = RaftSection().tick_ns


class Solo:
    """The Raft core of replica 1, with its log in memory. `start` is the index and term of its checkpoint, where its
    log begins.
    """

    def __init__(
        self,
        *,
        entries: list[LogEntry] | None = None,
        start: tuple[int, int] = (1, 1),
        term: int = 1,
        vote: int = 0,
        configuration: Configuration = THREE,
        applied: int | None = None,
        vote_floor: tuple[int, int] | None = None,
        settings: RaftConfig | None = None,
        state_unverified: bool = False,
    ) -> None:
        self.now_ns = 0
        self.storage = Storage(start[0], start[1], list(entries or []))
        self.checkpoint = SnapshotMeta(Index(start[0]), Term(start[1]), configuration)
        self.storage.snapshot = lambda: self.checkpoint  # type: ignore[method-assign]
        self.raft = Raft(
            settings or raft_config(ReplicaId(1)),
            self.storage,
            hard_state=HardState(Term(term), ReplicaId(vote)),
            configuration=configuration,
            configurations=[],
            applied=Index(start[0] if applied is None else applied),
            state_unverified=state_unverified,
            random=random.Random(1),
            # The vote embargo after a start has already ended.
            now_ns=-TIMEOUT * TICK_NS,
            vote_floor=None if vote_floor is None else (Term(vote_floor[0]), Index(vote_floor[1])),
        )

    def tick(self) -> None:
        """Advances the time by one tick."""
        self.now_ns += TICK_NS
        self.raft.tick(self.now_ns)

    def step(self, message: Message) -> None:
        """Delivers one message."""
        self.raft.step(message, self.now_ns)

    def campaign(self) -> None:
        """Campaigns as if nobody had led for an election timeout."""
        self.now_ns += TIMEOUT * TICK_NS
        self.raft.campaign(self.now_ns)

    def take(self) -> Ready:
        """Takes one `Ready` and writes it, without reporting it as persisted."""
        ready = self.raft.ready()
        self.storage.write(ready.entries, ready.snapshot, ready.snapshot_keeps_log)
        return ready

    def turn(self) -> list[Message]:
        """Takes, persists and applies all `Ready`s, and returns their messages in the order of sending."""
        sent: list[Message] = []
        while self.raft.has_ready():
            ready = self.take()
            self.raft.persisted(ready)
            sent += [*ready.messages, *ready.messages_after_persist]
            if ready.committed:
                self.raft.applied_to(ready.committed[-1].index)
        return sent

    def lead(self) -> None:
        """Wins an election with the votes of all voters, and finishes the resulting `Ready`s."""
        self.campaign()
        self.turn()
        for pre in (True, False):
            term = Term(self.raft.term + 1) if pre else self.raft.term
            for voter in self.raft.configuration.voters:
                if voter != self.raft.id:
                    self.step(VoteReply(self.raft.id, voter, term, granted=True, pre=pre))
            self.turn()

    def acknowledge(self, *peers: int) -> None:
        """Delivers an acknowledgement of the whole log from each of these followers."""
        for peer in peers:
            self.step(AppendEntriesReply(self.raft.id, ReplicaId(peer), self.raft.term, self.raft.last_index))


def append(
    term: int, previous: tuple[int, int], entries: list[LogEntry] | None = None, *, commit: int = 0, from_: int = 2
) -> AppendEntries:
    """Returns an AppendEntries to replica 1 whose entries follow the (index, term) `previous`."""
    index, previous_term = previous
    return AppendEntries(
        ReplicaId(1), ReplicaId(from_), Term(term), Index(index), Term(previous_term), Index(commit), entries or []
    )


def heartbeat(term: int, *, commit: int = 0, position: int = 0, from_: int = 2) -> Heartbeat:
    """Returns a heartbeat to replica 1."""
    return Heartbeat(ReplicaId(1), ReplicaId(from_), Term(term), Index(commit), position)


def beaten(term: int, *, from_: int, position: int = 0) -> HeartbeatReply:
    """Returns a follower's response to a heartbeat of replica 1."""
    return HeartbeatReply(ReplicaId(1), ReplicaId(from_), Term(term), position)


def ask_vote(
    term: int, last: tuple[int, int], *, from_: int = 2, pre: bool = False, transfer: bool = False
) -> RequestVote:
    """Returns a vote request to replica 1 from a candidate whose log ends at the (index, term) `last`."""
    index, last_term = last
    return RequestVote(ReplicaId(1), ReplicaId(from_), Term(term), Index(index), Term(last_term), pre, transfer)


def of(kind: type[M], messages: list[Message]) -> list[M]:
    """Returns the messages of one type."""
    return [message for message in messages if isinstance(message, kind)]


def lost_tail() -> Solo:
    """Returns a replica whose log ended at index 9 of term 3, and has only the entries 2 to 5 after damage."""
    return Solo(entries=[entry(index, 2) for index in range(2, 6)], term=3, vote_floor=(3, 9))
