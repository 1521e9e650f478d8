"""Log repair without a leader: which entries are fetched, which the core accepts, and what it distrusts after
damage.
"""

import pytest

from raftcache.model.ids import Index, ReplicaId, Term
from raftcache.raft.log_repair import OPEN_END, TermSpan, next_fetch, spans_of
from tests.framework.raft.memory_storage import entry
from tests.framework.raft.single_replica import TICK_NS, TIMEOUT, Solo, append, heartbeat, lost_tail


def spans(terms: str, after: int = 0) -> list[TermSpan]:
    """Returns the term spans of a log whose entries from index 1 on have these terms, one digit each."""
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
    """`next_fetch` picks the next range towards the best entry that can be reached from the replica's own log."""
    fetch = next_fetch((Term(0), Index(0)), spans(own), {ReplicaId(2): offered}, floor)
    assert fetched == (fetch and (fetch.span.first, fetch.span.last))


def test_a_heartbeat_does_not_commit_entries_that_may_have_come_back() -> None:
    """A replica with an incomplete log ignores a heartbeat's commit index, because it may have acknowledged other
    entries there.
    """
    solo = lost_tail()
    before = solo.raft.commit
    solo.step(heartbeat(3, commit=5))
    assert before == solo.raft.commit


@pytest.mark.parametrize(("end", "floor"), [((2, 7), (3, OPEN_END)), ((3, 7), (3, 7)), ((4, 7), (3, OPEN_END))])
def test_only_the_leader_of_its_term_lowers_a_floor(end: tuple[Term, Index], floor: tuple[int, int]) -> None:
    """Only the leader of the replica's current term lowers the vote floor, because others do not know what it
    acknowledged.
    """
    solo = Solo(term=3, vote_floor=(3, OPEN_END))
    solo.raft.lower_vote_floor(end)
    assert floor == solo.raft.vote_floor


def test_a_replica_with_an_incomplete_log_forgets_a_silent_leader() -> None:
    """A replica with an incomplete log forgets a silent leader, so that its node does not report itself ready."""
    solo = lost_tail()
    solo.step(heartbeat(3))
    for _ in range(2 * TIMEOUT):
        solo.tick()
    assert 0 == solo.raft.leader


def test_repair_raises_the_term_and_acknowledges_nothing() -> None:
    """Log repair ignores entries with the wrong predecessor, and appends matching ones with a raised term and no
    message.
    """
    solo = lost_tail()
    for _ in range(2 * TIMEOUT):
        solo.tick()
    solo.raft.repair_log(Term(3), [entry(6, 4)])
    assert 5 == solo.raft.last_index
    solo.raft.repair_log(Term(2), [entry(6, 4)])
    assert (4, False, []) == (solo.raft.term, solo.raft.log_incomplete, solo.turn())


def test_repair_replaces_no_entry_of_a_log_that_reaches_its_floor() -> None:
    """Once the log reaches its vote floor, a late repair response replaces no entry."""
    solo = lost_tail()
    for _ in range(2 * TIMEOUT):
        solo.tick()
    solo.raft.repair_log(Term(2), [entry(6, 4)])
    solo.raft.repair_log(Term(2), [entry(6, 3)])
    assert 4 == solo.raft.log.last_term


@pytest.mark.parametrize(
    ("target", "term", "last"),
    [
        pytest.param((4, 9), 6, (2, 3), id="a more up-to-date log"),
        pytest.param((3, 4), 5, (3, 4), id="not an equal one"),
        pytest.param((2, 9), 5, (3, 4), id="not a longer one of an older term"),
        pytest.param(None, 5, (3, 4), id="not an unknown one"),
    ],
)
def test_intact_entries_give_way_only_to_a_better_log_and_in_a_new_term(
    target: tuple[Term, Index] | None, term: int, last: tuple[int, int]
) -> None:
    """An intact log is cut only on the way to a more up-to-date one, and the replica then leaves its term."""
    solo = Solo(entries=[entry(2, 1), entry(3, 3), entry(4, 3)], term=5)
    solo.tick()
    solo.raft.repair_log(Term(1), [entry(3, 2)], target)
    assert (term, last) == (solo.raft.term, (solo.raft.log.last_term, solo.raft.last_index))


def test_old_leader_cannot_commit_what_took_the_place_of_acknowledged_entries() -> None:
    """A late heartbeat from the leader to which the replaced entries were acknowledged commits nothing."""
    solo = Solo(entries=[entry(2, 2)], term=2)
    solo.step(append(4, (2, 2)))
    solo.turn()
    solo.now_ns += TIMEOUT * TICK_NS
    solo.tick()
    solo.raft.repair_log(Term(1), [entry(2, 3)], (Term(3), Index(2)))
    solo.step(heartbeat(4, commit=2))
    assert (3, 1) == (solo.raft.log.last_term, solo.raft.commit)
