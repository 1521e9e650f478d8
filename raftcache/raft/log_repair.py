"""Mending a damaged log without a leader: which entries to take next, and from whom.

Index and term name an entry *and all before it* (Raft §5.3, Log Matching). So the entries of a group form a tree, and each path
from its root is a log that some leader had. Replicas tell each other which parts of the tree they hold, as `TermSpan`s, and each
follows the path to the most up-to-date entry that all of them together can reach:

    A   1 2 . 4 5        A takes 3 from B, and 4 and 5 from its own remnants. B takes 4 from A.
    B   1 2 3 . 5        Both reach their floor, 5, and an ordinary election follows.
    C   1 2

Why that is safe. Elections need two things: a candidate's log is such a path, and a voter refuses logs that end before what it
acknowledged (Raft §5.4.1). Where damage has shortened a log, its *floor* stands for that end. Mending builds only paths,
acknowledges nothing, and never lowers the larger of floor and last entry.

Source: Alagappan et al., "Protocol-Aware Recovery for Consensus-Based Storage" (FAST 2018). Its "have it" is a span here. Its
"never had it" and "damaged" are votes: granted to a log without the entry, or refused because of the floor.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from raftcache.ids import Index, ReplicaId, Term

LogEnd = tuple[Term, Index]
"""The last entry of a log. The larger one is more up to date."""

OPEN_END: Final = Index(1 << 60)
"""The index of a floor where nobody knows how long the log was: only a log with a later term reaches it."""


@dataclass(frozen=True, slots=True)
class TermSpan:
    """The entries from `first` to `last`, all of one term."""

    term: Term
    first: Index
    last: Index
    previous_term: Term
    """Of the entry before `first`."""


@dataclass(frozen=True, slots=True)
class RepairFetch:
    """Entries that continue the own log, and who has them."""

    holder: ReplicaId
    span: TermSpan


@dataclass(slots=True)
class _Reachable:
    """The entries of one term to which a path leads."""

    first: Index
    last: Index
    fetch: RepairFetch | None
    """The first step towards `last`; None if the own log has it."""

    def towards(self, index: Index) -> RepairFetch | None:
        """The first step towards `index`."""
        if self.fetch is None or self.fetch.span.first > index:
            return None
        span = self.fetch.span
        return RepairFetch(
            self.fetch.holder, TermSpan(span.term, span.first, min(span.last, index), span.previous_term)
        )


def spans_of(term_at: Callable[[Index], Term | None], *, after: Index, last: Index) -> list[TermSpan]:
    """The entries `(after, last]` of a log, term by term."""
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
    """The next step for a log that has `own` after its `committed` entry; None if no offer leads further.

    A step replaces own entries only on the way up to the `floor`: they may be the last copy.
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
    if fetch is None or fetch.span.first > end[1] or (floor is not None and end < floor <= best):
        return fetch
    return None


def _most_up_to_date(reached: dict[Term, _Reachable]) -> LogEnd:
    term = max(reached)
    return term, reached[term].last
