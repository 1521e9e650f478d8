"""Repair without a leader: what is fetched, what the core takes, and what it no longer believes after damage."""

import pytest

from raftcache.ids import Index, ReplicaId, Term
from raftcache.raft.log_repair import OPEN_END, TermSpan, next_fetch, spans_of
from tests.framework.raft.memory_storage import entry
from tests.framework.raft.single_replica import TIMEOUT, Solo, heartbeat, lost_tail


def spans(terms: str, after: int = 0) -> list[TermSpan]:
    """Of a log whose entries from index 1 on have these terms."""
    return spans_of(lambda index: Term(int(f"0{terms}"[index])), after=Index(after), last=Index(len(terms)))


@pytest.mark.parametrize(
    ("own", "offered", "floor", "fetched"),
    [
        pytest.param("11", spans("1112"), None, (3, 3), id="one term at a time"),
        pytest.param("11", spans("1111", after=3), (1, 4), None, id="not across a gap"),
        pytest.param("11", spans("122", after=2), (2, 3), None, id="not onto another branch"),
        pytest.param("1", spans("1111") + spans("112", after=2), None, (2, 2), id="only up to the fork"),
        pytest.param("11", spans("122"), (2, 3), (2, 3), id="own entries give way to the floor"),
        pytest.param("11", spans("122"), (2, 4), None, id="not to less than the floor"),
        pytest.param("11", spans("122"), None, None, id="never in a sound log"),
    ],
)
def test_the_next_fetch_leads_to_the_best_reachable_entry(
    own: str, offered: list[TermSpan], floor: tuple[Term, Index] | None, fetched: tuple[int, int] | None
) -> None:
    """Logs are written as the terms of their entries."""
    fetch = next_fetch((Term(0), Index(0)), spans(own), {ReplicaId(2): offered}, floor)
    assert fetched == (fetch and (fetch.span.first, fetch.span.last))


def test_a_heartbeat_does_not_commit_entries_that_may_have_come_back() -> None:
    """The leader remembers the acknowledgement of other entries at these indexes."""
    solo = lost_tail()
    before = solo.raft.commit
    solo.step(heartbeat(3, commit=5))
    assert before == solo.raft.commit


@pytest.mark.parametrize(("end", "floor"), [((2, 7), (3, OPEN_END)), ((3, 7), (3, 7)), ((4, 7), (3, OPEN_END))])
def test_only_the_leader_of_its_term_lowers_a_floor(end: tuple[Term, Index], floor: tuple[int, int]) -> None:
    """An earlier one does not know what was acknowledged since."""
    solo = Solo(term=3, vote_floor=(3, OPEN_END))
    solo.raft.lower_vote_floor(end)
    assert floor == solo.raft.vote_floor


def test_a_replica_with_an_incomplete_log_forgets_a_silent_leader() -> None:
    """Otherwise its node would seem ready."""
    solo = lost_tail()
    solo.step(heartbeat(3))
    for _ in range(2 * TIMEOUT):
        solo.tick()
    assert 0 == solo.raft.leader


def test_repair_raises_the_term_and_acknowledges_nothing() -> None:
    """Entries that follow another predecessor are ignored."""
    solo = lost_tail()
    for _ in range(2 * TIMEOUT):
        solo.tick()
    solo.raft.repair_log(Term(3), [entry(6, 4)])
    assert 5 == solo.raft.last_index
    solo.raft.repair_log(Term(2), [entry(6, 4)])
    assert (4, False, []) == (solo.raft.term, solo.raft.log_incomplete, solo.turn())


def test_repair_replaces_no_entry_of_a_log_that_reaches_its_floor() -> None:
    """The entries may have been asked for while its log was still incomplete."""
    solo = lost_tail()
    for _ in range(2 * TIMEOUT):
        solo.tick()
    solo.raft.repair_log(Term(2), [entry(6, 4)])
    solo.raft.repair_log(Term(2), [entry(6, 3)])
    assert 4 == solo.raft.log.last_term
