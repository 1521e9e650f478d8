"""An exhaustive check of vote floors and log repair in a small scope. The real core and the real `next_fetch` take
every decision.

A replica whose log was damaged has a *vote floor*: a log position at or beyond its true end. It votes only for
candidates whose logs reach that position.

**Safety** (`explore`) tries all orders of elections, appends, heartbeats, repairs and damage. A leader is only a log
here: its messages arrive at any later time, any number of times, and an acknowledgement counts for ever. Damage strikes
any replica any number of times, and leaves *any* log that it could have had, so truncated entries come back. Repair
offers any entry, however stale, also as a step towards the log of any leader, as a replica without a state does.

Replicas affect each other only by votes and acknowledgements. So a `Group` holds for each replica the *set* of states
in which it may be after those, and stands for every combination of them. That keeps the search small, and leaves
nothing out.

**Recovery** (`repair_all`) tries all logs that three replicas may have, with every subset of their entries destroyed.

The model assumes, and the simulator checks, that term and vote survive and that the floor is at least the log's true
end. It leaves out membership changes, snapshots, writes in flight, and a leader's log end that arrives after later
entries of the same leader.
"""

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from functools import cache
from itertools import combinations, combinations_with_replacement, product
from random import Random
from typing import NamedTuple

from raftcache.model.ids import Index, ReplicaId, Term
from raftcache.raft import log_repair
from raftcache.raft.core import Raft
from raftcache.raft.log_repair import OPEN_END, LogEnd, TermSpan, spans_of
from raftcache.raft.messages import (
    AppendEntries,
    AppendEntriesReply,
    Configuration,
    Heartbeat,
    LogEntry,
    RequestVote,
    VoteReply,
)
from raftcache.raft.ready import HardState
from tests.framework.raft.memory_storage import Storage, entry
from tests.framework.settings import raft_config

Log = tuple[int, ...]
"""A log, as the terms of its entries. The same value also identifies the log's last entry."""

ME, PEER = ReplicaId(1), ReplicaId(2)
CONFIG = raft_config(ME, check_quorum=False)
"""The core's settings. There is no vote embargo, because any time may pass between two steps."""
VOTERS = Configuration(voters=(ME, PEER, ReplicaId(3)))
RANDOM = Random(0)
TERM_MAX = 3
"""The last term in which any search has a leader."""


class Violation(Exception):
    """An invariant is violated. The message names it and the steps that led there."""


class State(NamedTuple):
    """The state of one replica between two steps."""

    term: int = 0
    log: Log = ()
    commit: int = 0
    floor: LogEnd | None = None


class Member(NamedTuple):
    """One replica in the search: what it has acknowledged, and all states in which it may be."""

    acknowledged: tuple[int, ...]
    """The highest index that the replica has acknowledged to the leader of each term."""
    states: frozenset[State]


class Leader(NamedTuple):
    log: Log
    commit: int


class Group(NamedTuple):
    leaders: tuple[Leader, ...]
    """The leader of each term, from term 1 on."""
    members: tuple[Member, ...]
    """The replicas, sorted, because their order does not matter."""


# --- One step of the real core ----------------------------------------------------------------------------------------


def _append(raft: Raft, term: Term, log: Log, after: Index, commit: Index) -> None:
    raft.step(AppendEntries(ME, PEER, term, after, _end(log[:after])[0], commit, _entries(log)[after:]), 0)


def _heartbeat(raft: Raft, term: Term, commit: Index) -> None:
    raft.step(Heartbeat(ME, PEER, term, commit, 0, False), 0)


def _vote(raft: Raft, term: Term, log: Log) -> None:
    raft.step(RequestVote(ME, PEER, term, Index(len(log)), _end(log)[0]), 0)


def _repair(raft: Raft, log: Log, target: LogEnd | None = None) -> None:
    raft.repair_log(_end(log[:-1])[0], _entries(log)[-1:], target)


def _lower_floor(raft: Raft, log: Log) -> None:
    raft.lower_vote_floor(_end(log))


def _open(state: State, storage: Storage) -> Raft:
    return Raft(
        CONFIG,
        storage,
        hard_state=HardState(Term(state.term)),
        configuration=VOTERS,
        configurations=[],
        applied=Index(state.commit),
        random=RANDOM,
        now_ns=0,
        vote_floor=state.floor,
    )


@cache
def _step(state: State, action: Callable[..., None], *arguments: object) -> tuple[State, int]:
    """Runs one action on the real core. Returns the next state, and the acknowledged index, 1 for a granted vote, or
    0.
    """
    storage = Storage(entries=_entries(state.log))
    raft = _open(state, storage)
    action(raft, *arguments)
    ready = raft.ready()
    storage.write(ready.entries, None, keeps_log=False)
    raft.persisted(ready)
    raft.tick(0)
    after = State(raft.term, tuple(each.term for each in storage.held), raft.commit, raft.vote_floor)
    match ready.messages_after_persist:
        case [AppendEntriesReply(rejected=False, index=index)]:
            return after, index
        case [VoteReply(granted=True)]:
            return after, 1
        case _:
            return after, 0


@cache
def _campaigns(state: State) -> bool:
    return _open(state, Storage(entries=_entries(state.log))).promotable()


def _entries(log: Log) -> list[LogEntry]:
    return [entry(index, term) for index, term in enumerate(log, 1)]


def _end(log: Log) -> LogEnd:
    return Term(log[-1] if log else 0), Index(len(log))


def _prefixes(logs: Iterable[Log]) -> list[Log]:
    """Returns all entries of these logs, each as the prefix that ends with it."""
    return sorted({log[:length] for log in logs for length in range(1, len(log) + 1)})


def _shared(one: Log, other: Log) -> int:
    """Returns the length of the common prefix of two logs (Raft §5.3)."""
    return sum(a == b for a, b in zip(one, other, strict=False))


def _forget() -> None:
    """Clears the caches of steps, because the core may have been patched since the last search."""
    for cached in (_step, _campaigns, _unnoticed, _damaged, _settled, _acknowledgements, _voted):
        cached.cache_clear()


# --- Safety -----------------------------------------------------------------------------------------------------------


def explore(*, replicas: int, entries_by_term: tuple[int, ...]) -> tuple[int, int]:
    """Searches all reachable states, and returns the number of groups and of distinct steps of the core.

    Raises: `Violation`.
    """
    _forget()
    first = Group((), (Member((), frozenset([State()])),) * replicas)
    ways: dict[Group, tuple[str, ...]] = {first: ()}
    queue = deque([first])
    while queue:
        group = queue.popleft()
        for what, logs, members in (*_elections(group, entries_by_term), *_replications(group)):
            try:
                leaders = _leaders(logs, members)
                after = Group(leaders, tuple(sorted((_settled(each, leaders) for each in members), key=hash)))
            except Violation as violation:
                raise Violation(f"{violation}, after: {'; '.join((*ways[group], what))}") from None
            if after not in ways:
                ways[after] = (*ways[group], what)
                queue.append(after)
    return len(ways), _step.cache_info().currsize


_Move = tuple[str, list[Log], list[Member]]


def _elections(group: Group, entries_by_term: tuple[int, ...]) -> Iterator[_Move]:
    term = len(group.leaders) + 1
    if term > len(entries_by_term):
        return
    members = [Member((*each.acknowledged, 0), each.states) for each in group.members]
    for place, candidate in enumerate(members):
        others = members[:place] + members[place + 1 :]
        able = [state._replace(term=term) for state in candidate.states if state.term < term and _campaigns(state)]
        for log in sorted({state.log for state in able}):
            winner = candidate._replace(states=frozenset(state for state in able if state.log == log))
            logs = [*(leader.log for leader in group.leaders), log + (term,) * entries_by_term[term - 1]]
            for voters in combinations(range(len(others)), len(members) // 2):
                after = [_voted(each, term, log) if at in voters else each for at, each in enumerate(others)]
                if all(each.states for each in after):
                    yield f"{log} wins term {term}", logs, [winner, *after]


@cache
def _voted(member: Member, term: int, log: Log) -> Member:
    steps = (_step(state, _vote, term, log) for state in member.states)
    return member._replace(states=frozenset(after for after, granted in steps if granted))


def _replications(group: Group) -> Iterator[_Move]:
    logs = [leader.log for leader in group.leaders]
    for place, member in enumerate(group.members):
        for after in _acknowledgements(member, group.leaders):
            members = [*group.members[:place], after, *group.members[place + 1 :]]
            yield f"acknowledged {member.acknowledged} -> {after.acknowledged}", logs, members


@cache
def _acknowledgements(member: Member, leaders: tuple[Leader, ...]) -> list[Member]:
    """Returns the member as it would be after each acknowledgement beyond its earlier ones.

    Only the newest leader is considered. A replica that acknowledges to an older one has seen nothing of later terms,
    and might as well have done so before them.
    """
    found: dict[tuple[int, ...], set[State]] = {}
    before = member.acknowledged
    for state, leader in product(member.states, leaders[-1:]):
        for after, index in _appends(state, len(leaders), leader):
            if index > before[-1]:
                found.setdefault((*before[:-1], index), set()).add(after)
    return [Member(acknowledged, frozenset(states)) for acknowledged, states in sorted(found.items())]


def _appends(state: State, term: int, leader: Leader) -> Iterator[tuple[State, int]]:
    if term >= state.term:
        shared = _shared(state.log, leader.log)
        for last in range(len(leader.log) + 1):
            for commit in range(min(last, leader.commit) + 1):
                yield _step(state, _append, term, leader.log[:last], min(shared, last), commit)


def _leaders(logs: list[Log], members: list[Member]) -> tuple[Leader, ...]:
    leaders: list[Leader] = []
    committed: Log = ()
    for term, log in enumerate(logs, 1):
        if log[: len(committed)] != committed:
            raise Violation(f"leader completeness: {committed} is committed, and {log} leads")
        held = log[: sorted(member.acknowledged[term - 1] for member in members)[(len(members) - 1) // 2]]
        if term in held:
            committed = held
        leaders.append(Leader(log, len(committed)))
    return tuple(leaders)


@cache
def _settled(member: Member, leaders: tuple[Leader, ...]) -> Member:
    """Returns the member with all states that it can reach without a new vote or acknowledgement."""
    committed = leaders[-1].log[: leaders[-1].commit]
    logs = tuple(leader.log for leader in leaders)
    states, waiting = set(member.states), list(member.states)
    while waiting:
        state = waiting.pop()
        if state.log[: state.commit] != committed[: state.commit]:
            raise Violation(f"state machine safety: {committed} is committed, and there is {state}")
        reached = _damaged(state, logs).union(*map(_unnoticed, [state] * len(leaders), leaders, member.acknowledged))
        waiting += reached - states
        states |= reached
    return member._replace(states=frozenset(states))


@cache
def _unnoticed(state: State, leader: Leader, acknowledged: int) -> frozenset[State]:
    """Returns the states to which one leader's messages and entries can bring a replica without a new
    acknowledgement.
    """
    term = leader.log[-1]
    own = [log for log in _prefixes([leader.log]) if term in log]
    steps = [step for step in _appends(state, term, leader) if step[1] <= acknowledged]
    steps += [_step(state, _heartbeat, term, commit) for commit in range(min(acknowledged, leader.commit) + 1)]
    steps += [_step(state, _repair, log) for log in own]
    # Each adoption of another log raises the term. Beyond the last leader's, all terms are alike.
    if state.term <= TERM_MAX:
        steps += [_step(state, _repair, log, _end(leader.log)) for log in _prefixes([leader.log])]
    steps += [_step(state, _lower_floor, log) for log in own if len(log) >= acknowledged]
    return frozenset(after for after, _ in steps)


@cache
def _damaged(state: State, logs: tuple[Log, ...]) -> frozenset[State]:
    floors = [max(_end(state.log), state.floor or _end(())), (Term(state.term), OPEN_END)]
    return frozenset(
        State(state.term, log, commit, floor)
        for log, floor in product([(), *_prefixes(logs[: state.term])], floors)
        for commit in range(min(state.commit, _shared(log, state.log)) + 1)
    )


# --- Recovery ---------------------------------------------------------------------------------------------------------


def repair_all(*, entries_by_term: tuple[int, ...]) -> tuple[int, int]:
    """Checks that a leader is elected whenever each entry of a majority's logs is intact on some replica.

    Returns the number of cases that elect a leader, and of those that do not.

    Raises: `Violation`.
    """
    _forget()
    trees: list[list[Log]] = [[()]]
    for term, count in enumerate(entries_by_term, 1):
        trees = [[(), *_prefixes([*tree, log + (term,) * count])] for tree in trees for log in tree]
    outcomes = []
    for logs in sorted({logs for tree in trees for logs in combinations_with_replacement(tree, 3)}):
        for sound in product(*(_subsets(_prefixes([log])) for log in logs)):
            left = {each for held in sound for each in held}
            outcomes.append(_elects(_repaired(logs, sound)))
            if not outcomes[-1] and sum(left.issuperset(_prefixes([log])) for log in logs) >= 2:
                raise Violation(f"recovery: nobody is elected with the logs {logs}, of which {sound} is sound")
    return outcomes.count(True), outcomes.count(False)


def _subsets(entries: list[Log]) -> list[tuple[Log, ...]]:
    return [subset for count in range(len(entries) + 1) for subset in combinations(entries, count)]


def _repaired(logs: tuple[Log, ...], sound: tuple[tuple[Log, ...], ...]) -> list[State]:
    offers = {
        ReplicaId(holder): [TermSpan(*_end(each), Index(len(each)), _end(each[:-1])[0]) for each in held]
        for holder, held in enumerate(sound)
    }
    named = {_end(each): each for held in sound for each in held}
    states = []
    for log, held in zip(logs, sound, strict=True):
        kept = next((each[:-1] for each in _prefixes([log]) if each not in held), log)
        state = State(_end(log)[0], kept, 0, None if kept == log else _end(log))
        for _ in named:
            own = spans_of(Storage(entries=_entries(state.log)).term, after=Index(0), last=Index(len(state.log)))
            fetch = log_repair.next_fetch(_end(()), own, offers, state.floor)
            if fetch is None:
                break
            state = _step(state, _repair, named[fetch.span.term, fetch.span.first])[0]
        states.append(state)
    return states


def _elects(states: list[State]) -> bool:
    term = max(state.term for state in states) + 1
    return any(
        _campaigns(candidate) and sum(_step(voter, _vote, term, candidate.log)[1] for voter in states) >= 2
        for candidate in states
    )
