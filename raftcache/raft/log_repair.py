"""Repair of a damaged log while the group has no leader: which entries to fetch next, and from which replica.

An index and a term identify an entry *and all before it* (Raft §5.3, Log Matching). So the entries of a group form a
tree, and each path from its root is a log that some leader had. Replicas tell each other which parts of the tree they
hold, as `TermSpan`s. Each follows the path to the most up-to-date entry that all of them together can reach:

    A   1 2 . 4 5        A takes 3 from B, and 4 and 5 from what is left of its own log. B takes 4 from A.
    B   1 2 3 . 5        Both reach their vote floor, 5, and an ordinary election follows.
    C   1 2

Why that is safe: elections need a candidate's log to be such a path, and a voter to refuse logs that end before what it
acknowledged (Raft §5.4.1). If damage has shortened a log, its *vote floor* records where it really ended. Repair builds
only paths, acknowledges nothing, and never lowers the larger of floor and last entry, except as follows.

A replica without a state machine cannot lead, yet refuses its vote to a shorter log. So a replica that has a state
adopts that more up-to-date log, although its own is intact. Where the two diverge, its own entries are replaced. None
of them is committed in its own term, or the other log, which ends in a later term, would have it (Raft §5.4.3). The
replica also moves to a new term, because a leader to which it has acknowledged them would otherwise still count on
them.

Source: Alagappan et al., "Protocol-Aware Recovery for Consensus-Based Storage" (FAST 2018). Its "have it" is a span
here. Its "never had it" and "damaged" are votes: granted to a log without the entry, or refused because of the floor.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from raftcache.model.ids import Index, ReplicaId, Term

LogEnd = tuple[Term, Index]
"""The term and index of a log's last entry. Of two such pairs, the larger belongs to the more up-to-date log."""

OPEN_END: Final = Index(1 << 60)
"""A placeholder for the last index of a damaged log whose true length is unknown. It exceeds every real index, so only
a log with a later term counts as at least as up to date.
"""


@dataclass(frozen=True, slots=True)
class TermSpan:
    """A run of consecutive log entries of one term, from index `first` to `last` inclusive."""

    term: Term
    first: Index
    last: Index
    previous_term: Term
    """The term of the entry just before index `first`."""


@dataclass(frozen=True, slots=True)
class RepairFetch:
    """One step of a log repair: the entries that continue this replica's log, and the replica that has them."""

    holder: ReplicaId
    span: TermSpan
    target: LogEnd | None = None
    """The entry up to which this fetch and the following ones refill the log. `next_fetch` sets it."""


@dataclass(slots=True)
class _Reachable:
    """A run of entries of one term that the local log already has, or could get by a chain of fetches."""

    first: Index
    last: Index
    fetch: RepairFetch | None
    """The first fetch of the chain that leads to the entry `last`, or None if the local log already has that entry."""

    def towards(self, index: Index) -> RepairFetch | None:
        """Returns the first fetch needed to get the entry at `index`, or None if the local log has it. The fetch
        includes no entry after `index`.
        """
        if self.fetch is None or self.fetch.span.first > index:
            return None
        span = self.fetch.span
        return RepairFetch(
            self.fetch.holder, TermSpan(span.term, span.first, min(span.last, index), span.previous_term)
        )


def spans_of(term_at: Callable[[Index], Term | None], *, after: Index, last: Index) -> list[TermSpan]:
    """Splits the log entries `(after, last]` into runs of one term each. `term_at` returns the term of an index."""
    spans = []
    while after < last:
        first = Index(after + 1)
        previous_term, term = term_at(after), term_at(first)
        assert previous_term is not None, f"entry {after} is not in the log"
        assert term is not None, f"entry {first} is not in the log"
        after, beyond = first, last + 1
        while beyond - after > 1:
            middle = Index((after + beyond) // 2)
            if term_at(middle) == term:
                after = middle
            else:
                beyond = middle
        spans.append(TermSpan(term, first, after, previous_term))
    return spans


def next_fetch(
    committed: LogEnd, own: list[TermSpan], offers: dict[ReplicaId, list[TermSpan]], floor: LogEnd | None
) -> RepairFetch | None:
    """Returns the entries that a damaged log should fetch next and from whom, or None if no replica's offer makes it
    more up to date.

    `committed` is the last committed entry of the local log, and `own` the entries after it. `offers` lists the entries
    that each replica holds. `floor` is the position that the local log must reach: its own end before the damage, or
    the log end of a replica that has lost its state.

    A local entry may be the only surviving copy. So a fetch overwrites local entries only if it and further fetches can
    reach `floor`.
    """
    reached = {committed[0]: _Reachable(committed[1], committed[1], None)}
    for span in own:
        reached.setdefault(span.term, _Reachable(span.first, span.last, None)).last = span.last
    end = _most_up_to_date(reached)
    offered = [RepairFetch(holder, span) for holder, spans in offers.items() for span in spans]
    for offer in sorted(offered, key=lambda each: (each.span.term, each.span.first)):
        span = offer.span
        same, parent = reached.get(span.term), reached.get(span.previous_term)
        if same is not None:
            if span.first <= same.last + 1 <= span.last:
                rest = TermSpan(span.term, Index(same.last + 1), span.last, span.term)
                same.last, same.fetch = span.last, same.fetch or RepairFetch(offer.holder, rest)
        elif parent is not None and parent.first <= span.first - 1 <= parent.last:
            reached[span.term] = _Reachable(span.first, span.last, parent.towards(Index(span.first - 1)) or offer)
    best = _most_up_to_date(reached)
    fetch = reached[best[0]].fetch
    if fetch is not None and (fetch.span.first > end[1] or (floor is not None and end < floor <= best)):
        return RepairFetch(fetch.holder, fetch.span, best)
    return None


def _most_up_to_date(reached: dict[Term, _Reachable]) -> LogEnd:
    term = max(reached)
    return term, reached[term].last
