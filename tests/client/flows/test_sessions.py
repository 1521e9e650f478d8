"""Sequence numbers and windows: the client's side of exactly-once."""

import threading
import uuid
from random import Random

import pytest

from raftcache import Client
from raftcache.client.flows.sessions import WINDOW, ReservedSequence, WriteSessions
from tests.framework.client.shared_cluster import TIMEOUT_SECONDS
from tests.framework.processes.cluster import Cluster


@pytest.fixture
def sessions() -> WriteSessions:
    return WriteSessions(threading.Event)


def opened(sessions: WriteSessions, shard: int = 1, session_id: int = 100) -> None:
    assert sessions.take(shard) is None
    sessions.on_opened(shard, session_id)


def reserve(sessions: WriteSessions, shard: int = 1) -> ReservedSequence:
    found = sessions.take(shard)
    assert isinstance(found, ReservedSequence)
    return found


def waiter(sessions: WriteSessions, shard: int = 1) -> threading.Event:
    found = sessions.take(shard)
    assert isinstance(found, threading.Event)
    return found


def test_the_first_opens_and_the_others_wait(sessions: WriteSessions) -> None:
    """Only one session is opened for a shard, however many threads begin at once."""
    assert sessions.take(1) is None
    waiting = [waiter(sessions) for _ in range(3)]
    assert sessions.take(2) is None, "another shard has another session"
    sessions.on_opened(1, 100)
    assert all(one.is_set() for one in waiting)
    assert 1 == reserve(sessions).sequence


def test_when_opening_fails_the_next_in_line_tries(sessions: WriteSessions) -> None:
    """When opening a session fails, exactly one of the waiting callers tries next."""
    assert sessions.take(1) is None
    waiting = [waiter(sessions) for _ in range(3)]
    sessions.on_open_failed(1)
    assert [True, False, False] == [one.is_set() for one in waiting]
    assert sessions.take(1) is None


def test_the_first_unacknowledged_number_skips_released_numbers(sessions: WriteSessions) -> None:
    """The first unacknowledged sequence number advances past released numbers, in whatever order they were released."""
    opened(sessions)
    reserved = [reserve(sessions) for _ in range(5)]
    session = reserved[0].session
    for position, expected in ((1, 1), (2, 1), (0, 4), (4, 4), (3, 6)):
        sessions.release(reserved[position])
        assert expected == session.first_unacked


def test_a_full_window_blocks_callers_until_it_advances(sessions: WriteSessions) -> None:
    """An advancing window wakes as many waiters as there are free sequence numbers."""
    opened(sessions)
    reserved = [reserve(sessions) for _ in range(WINDOW)]
    assert not sessions.can_take(1)
    waiting = [waiter(sessions) for _ in range(3)]
    sessions.release(reserved[1])
    assert [False] * 3 == [one.is_set() for one in waiting], "the first is out still"
    sessions.release(reserved[0])
    assert [True, True, False] == [one.is_set() for one in waiting]


def test_a_caller_that_stops_waiting_passes_the_wake_up_on(sessions: WriteSessions) -> None:
    """A wake-up for a caller that has timed out goes to the next waiter."""
    opened(sessions)
    reserved = [reserve(sessions) for _ in range(WINDOW)]
    first, second, third = (waiter(sessions) for _ in range(3))
    sessions.stop_waiting(1, second)
    sessions.release(reserved[0])
    assert first.is_set()
    assert not third.is_set()
    sessions.stop_waiting(1, first)
    assert third.is_set()


def test_an_expired_session_is_replaced_and_its_sequences_still_come_back(sessions: WriteSessions) -> None:
    """Writes in flight under an expired session can still finish after it was replaced."""
    opened(sessions)
    old = reserve(sessions)
    sessions.on_expired(old.session)
    opened(sessions, session_id=101)
    new = reserve(sessions)
    assert (101, 1) == (new.session.id, new.sequence)
    sessions.on_expired(old.session)
    assert 2 == reserve(sessions).sequence, "the news was about the old session"
    sessions.release(old)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(5))
def test_numbers_are_unique_and_within_the_window_whatever_happens(seed: int) -> None:
    """Under random acquisitions and releases, every stamp obeys the shard's rules."""
    random = Random(seed)
    sessions = WriteSessions(threading.Event)
    opened(sessions)
    out: list[ReservedSequence] = []
    seen: set[int] = set()
    for _ in range(4 * WINDOW):
        if out and random.random() < 0.45:
            sessions.release(out.pop(random.randrange(min(len(out), 50))))
            continue
        found = sessions.take(1)
        if isinstance(found, ReservedSequence):
            assert found.sequence not in seen, f"seed {seed}"
            seen.add(found.sequence)
            out.append(found)
            first = found.session.first_unacked
            assert first <= min(one.sequence for one in out), f"seed {seed}"
            assert first <= found.sequence < first + WINDOW, f"seed {seed}"
        else:
            assert isinstance(found, threading.Event)
            sessions.stop_waiting(1, found)


def test_threads_share_a_session() -> None:
    """Threads that share a session use no sequence number twice and skip none."""
    sessions = WriteSessions(threading.Event)
    opened(sessions)
    taken: list[int] = []

    def work() -> None:
        for _ in range(300):
            while not isinstance(found := sessions.take(1), ReservedSequence):
                assert isinstance(found, threading.Event)
                found.wait()
            taken.append(found.sequence)
            sessions.release(found)

    threads = [threading.Thread(target=work) for _ in range(8)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert list(range(1, 2401)) == sorted(taken)
    assert [2401] == [session.first_unacked for session in sessions.idle()]


@pytest.mark.slow
@pytest.mark.parametrize("writes_before", [0, 1])
def test_writes_go_on_after_an_interrupt_has_lost_a_sequence(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch, writes_before: int
) -> None:
    """A signal handler raises just after a write has got its sequence number, or the task of opening the session."""
    take, key = WriteSessions.take, uuid.uuid4().hex

    def interrupted_take(sessions: WriteSessions, shard: int) -> None:
        take(sessions, shard)
        raise KeyboardInterrupt

    monkeypatch.setattr("raftcache.client.flows.sessions.WINDOW", 4)
    with Client(cluster.endpoints, timeout=TIMEOUT_SECONDS) as rc:
        for _ in range(writes_before):
            rc.put(key, b"0")
        with monkeypatch.context() as patch:
            patch.setattr(WriteSessions, "take", interrupted_take)
            with pytest.raises(KeyboardInterrupt):
                rc.incr(key)
        assert list(range(1, 11)) == [rc.incr(key) for _ in range(10)]
