"""A write under a session is applied once, whatever is sent twice, and sessions stay bounded."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftcache.config.settings import KEY_BYTES_CEILING, LimitsSection
from raftcache.errors import Corruption, UnsupportedVersion
from raftcache.model.ids import NO_USER, Index, Revision, Slot, UserId
from raftcache.statemachine import write_back
from raftcache.statemachine.codec import encode_batch, put_run_of
from raftcache.statemachine.machine import StateMachine
from raftcache.statemachine.model.layout import seal
from raftcache.statemachine.model.restore_revisions import COUNTED_FROM_MS, first_revision
from raftcache.statemachine.model.result_codec import RETRIED_FAILURE
from raftcache.statemachine.model.slots import PINNED, SHARD_WIDE, slot_of
from raftcache.statemachine.operations import (
    CloseSession,
    CloseSessionResult,
    CloseShard,
    Command,
    CompareAndSwap,
    Failure,
    Increment,
    IncrementResult,
    OpenSession,
    Operation,
    Put,
    PutMany,
    PutManyResult,
    Requester,
    Restore,
    Result,
    SessionResult,
    SessionStamp,
    WriteResult,
)
from raftcache.statemachine.tables.meta import STATE_KEY
from raftcache.statemachine.tables.namespaces import Namespace, QuotaShare
from raftcache.statemachine.tables.session_record import SESSION_VERSION
from raftcache.statemachine.tables.sessions import (
    PLAIN_REPLY_BYTES,
    REPLY_OVERHEAD_BYTES,
    session_key,
)
from raftcache.statemachine.verification import verify
from tests.framework.fakes.records import MemoryRecords
from tests.framework.statemachine.shard import TERM, Shard, with_runs


@pytest.fixture
def shard() -> Shard:
    return Shard()


def test_a_retry_gets_the_same_reply_and_changes_nothing(shard: Shard) -> None:
    """A retry gets the reply of the first attempt, also after a reload, and is not applied again."""
    session = shard.open()
    first = shard.one(Increment(b"n", 5), SessionStamp(session, 1, 1))
    shard.one(Put(b"other", b""))
    assert first == shard.one(Increment(b"n", 5), SessionStamp(session, 1, 1))
    shard.reload()
    assert first == shard.one(Increment(b"n", 5), SessionStamp(session, 1, 1))
    assert IncrementResult(1, 5) == first  # type: ignore[arg-type]
    assert (b"5", 2) == (shard.value(b"n"), shard.machine.revision)
    shard.assert_verified()


@pytest.mark.parametrize("reloaded", [False, True])
def test_retries_repeat_every_kind_of_reply(shard: Shard, reloaded: bool) -> None:
    """Retries of puts, failed swaps and increments get exactly their first replies."""
    session = shard.open()
    operations: list[Operation] = [
        Put(b"k", b"1"),
        Put(b"k", b"2", return_previous=True),
        CompareAndSwap(b"k", b"no", b"3"),
        Increment(b"n"),
    ]
    stamps = [SessionStamp(session, number, 1) for number in range(1, 5)]
    first = shard.run(*operations, stamps=stamps)
    if reloaded:
        shard.reload()
    assert first == shard.run(*operations, stamps=stamps)


def test_retries_within_one_entry_are_caught(shard: Shard) -> None:
    """Two copies of a command in one batch are one command."""
    session = shard.open()
    stamps = [SessionStamp(session, 1, 1)] * 3
    results = shard.run(*[Increment(b"n")] * 3, stamps=stamps)
    assert [IncrementResult(1, 1)] * 3 == results  # type: ignore[arg-type]


def test_a_stamp_of_another_shard_is_refused() -> None:
    """Two shards with equal logs give out different ids, so a stray write takes no number from another client's session."""
    first, second = Shard(shard=1), Shard(shard=2)
    stray, own = first.open(), second.open()
    refusal = second.refused(Put(b"stray", b"1"), SessionStamp(stray, 1, 1))
    assert "SESSION_EXPIRED" == refusal.reason
    assert "its id belongs to shard 1" in refusal.message
    second.one(CloseSession(stray))
    second.one(Put(b"own", b"2"), SessionStamp(own, 1, 1))
    assert (None, b"2") == (second.value(b"stray"), second.value(b"own"))


def test_the_id_of_a_closed_session_is_not_given_out_after_a_reload(shard: Shard) -> None:
    """A closed session's id is not reused after a reload, so that its delayed writes cannot enter a new session."""
    closed = shard.open()
    shard.one(CloseSession(closed))
    shard.reload()
    assert closed < shard.open()


def test_a_restored_shard_gives_out_no_id_of_the_clusters_before_it() -> None:
    """A shard and two restores of its backup, a second apart, never give out the same session id."""
    ids = []
    for now_ms in (None, COUNTED_FROM_MS, COUNTED_FROM_MS + 1000):
        shard = Shard()
        if now_ms is not None:
            shard.one(Restore(first_revision(saved=5, saved_ms=COUNTED_FROM_MS, now_ms=now_ms), []))
        ids += [shard.open() for _ in range(100)]
    assert sorted(set(ids)) == ids


def test_numbers_in_the_window_come_in_any_order(shard: Shard) -> None:
    """A pipelining client's commands are applied as they arrive."""
    session = shard.open()
    for sequence in (3, 1, 4, 2):
        assert isinstance(shard.one(Increment(b"n"), SessionStamp(session, sequence, 1)), IncrementResult)
    assert b"4" == shard.value(b"n")
    assert IncrementResult(2, 2) == shard.one(Increment(b"n"), SessionStamp(session, 1, 1))  # type: ignore[arg-type]


def test_numbers_outside_the_window_are_refused() -> None:
    """Acknowledged numbers and numbers too far ahead get SESSION_WINDOW, and change nothing."""
    shard = Shard(limits=LimitsSection(session_window=4))
    session = shard.open()
    assert isinstance(shard.one(Increment(b"n"), SessionStamp(session, 4, 1)), IncrementResult)
    ahead = shard.refused(Increment(b"n"), SessionStamp(session, 5, 1))
    assert "SESSION_WINDOW" == ahead.reason
    assert "the server allows 4" in ahead.message
    # The refused number is free: with a higher first_unacked it is applied.
    assert isinstance(shard.one(Increment(b"n"), SessionStamp(session, 5, 3)), IncrementResult)
    below = shard.refused(Increment(b"n"), SessionStamp(session, 2, 1))
    assert "SESSION_WINDOW" == below.reason
    assert "below 3" in below.message
    # An old message with an old first_unacked does not move the window back.
    assert "SESSION_WINDOW" == shard.refused(Increment(b"n"), SessionStamp(session, 7, 1)).reason


def test_acknowledged_replies_are_forgotten(shard: Shard) -> None:
    """Replies below `first_unacked` are dropped, however far it advances."""
    session = shard.open()
    for sequence in range(1, 21):
        shard.one(Put(b"k", b""), SessionStamp(session, sequence, max(1, sequence - 3)))
    assert 4 * (REPLY_OVERHEAD_BYTES + 11) == shard.machine._sessions.reply_bytes
    shard.one(Put(b"k", b""), SessionStamp(session, 2**40, 2**40))
    assert REPLY_OVERHEAD_BYTES + 11 == shard.machine._sessions.reply_bytes


@pytest.mark.parametrize("stamp", [(1, 2), (0, 0), (5, 6)])
def test_invalid_stamps_are_refused(shard: Shard, stamp: tuple[int, int]) -> None:
    """A command that acknowledges its own reply is refused, and the session is as before."""
    session = shard.open()
    shard.refused(Increment(b"n"), SessionStamp(session, *stamp))
    assert isinstance(shard.one(Increment(b"n"), SessionStamp(session, 1, 1)), IncrementResult)


def test_unknown_sessions_are_refused(shard: Shard) -> None:
    """A command of an unknown or closed session is refused with SESSION_EXPIRED."""
    session = shard.open()
    assert "SESSION_EXPIRED" == shard.refused(Increment(b"n"), SessionStamp(session + 1, 1, 1)).reason
    assert CloseSessionResult(0, True) == shard.one(CloseSession(session))  # type: ignore[arg-type]
    assert "SESSION_EXPIRED" == shard.refused(Increment(b"n"), SessionStamp(session, 1, 1)).reason
    assert CloseSessionResult(0, False) == shard.one(CloseSession(session))  # type: ignore[arg-type]
    shard.reload()
    assert "SESSION_EXPIRED" == shard.refused(Increment(b"n"), SessionStamp(session, 1, 1)).reason


def test_refusals_are_kept_like_replies(shard: Shard) -> None:
    """A duplicate of a refused command stays refused, even where it would succeed by now."""
    session = shard.open()
    shard.one(Put(b"n", b"x"))
    first = shard.refused(Increment(b"n"), SessionStamp(session, 1, 1))
    shard.one(Put(b"n", b"1"))
    for _ in range(2):
        assert Failure(first.reason, RETRIED_FAILURE) == shard.refused(Increment(b"n"), SessionStamp(session, 1, 1))
        shard.reload()
    assert b"1" == shard.value(b"n")


def test_a_write_that_got_wrong_shard_is_never_applied() -> None:
    """The client repeats it in another session, so a late attempt must fail even if its key's slot has changed."""
    slot, pinned = slot_of(b"n"), PINNED | 16
    shard = Shard(ranges=((slot, Slot(slot + 1)),))
    shard.allocate(QuotaShare(Namespace(pinned, "pinned")))
    stamp = SessionStamp(shard.open(), 1, 1)
    assert "WRONG_SHARD" == shard.refused(Increment(b"n", namespace=pinned), stamp).reason
    shard.reload()
    assert "WRONG_SHARD" == shard.refused(Increment(b"n"), stamp).reason


def test_a_closed_shard_keeps_no_refusal(shard: Shard) -> None:
    """A WRONG_SHARD refusal is not stored as a reply, and replies stored before the shard closed are still returned."""
    session = shard.open()
    first = shard.one(Increment(b"foo"), SessionStamp(session, 1, 1))
    shard.one(CloseShard(8, Slot(9), shard.machine.applied_index))
    assert first == shard.one(Increment(b"foo"), SessionStamp(session, 1, 1))
    assert "WRONG_SHARD" == shard.refused(Increment(b"foo"), SessionStamp(session, 2, 1)).reason
    assert [1] == list(shard.machine._sessions._sessions[session].replies)


def test_session_ids_come_from_the_log_position(shard: Shard) -> None:
    """Session ids are unique, never 0, and the same on every replica."""
    results = shard.run(OpenSession(), OpenSession())
    other = Shard().run(OpenSession(), OpenSession())
    assert results == other
    ids = [result.session for result in results if isinstance(result, SessionResult)]
    assert [1 << 16 | 7, 2 << 16 | 7] == ids


@pytest.mark.parametrize("reloaded", [False, True])
def test_the_least_recently_used_session_makes_space(reloaded: bool) -> None:
    """One session too many pushes out the one whose last command is the oldest, also after a reload."""
    shard = Shard(limits=LimitsSection(sessions_max=3))
    first, second, third = (shard.open() for _ in range(3))
    shard.one(Put(b"k", b""), SessionStamp(first, 1, 1))
    if reloaded:
        shard.reload()
    fourth = shard.open()
    assert 3 == shard.machine.session_count
    assert "SESSION_EXPIRED" == shard.refused(Put(b"k", b""), SessionStamp(second, 1, 1)).reason
    for session in (first, third, fourth):
        assert isinstance(shard.one(Put(b"k", b""), SessionStamp(session, 9, 1)), WriteResult)
    shard.assert_verified()


def test_a_session_full_of_replies_takes_no_new_commands() -> None:
    """A session at its limit of reply bytes refuses new commands until it acknowledges replies, but still serves
    retries.
    """
    shard = Shard(limits=LimitsSection(session_reply_bytes_max=2 * (REPLY_OVERHEAD_BYTES + 11)))
    session = shard.open()
    for sequence in (1, 2):
        shard.one(Put(b"k", b""), SessionStamp(session, sequence, 1))
    full = shard.refused(Put(b"k", b""), SessionStamp(session, 3, 1))
    assert "SESSION_WINDOW" == full.reason
    assert "cached replies" in full.message
    assert WriteResult(2) == shard.one(Put(b"k", b""), SessionStamp(session, 2, 1))  # type: ignore[arg-type]
    assert WriteResult(3) == shard.one(Put(b"k", b""), SessionStamp(session, 3, 2))  # type: ignore[arg-type]


def test_too_many_bytes_of_replies_push_out_the_least_recently_used() -> None:
    """When a shard's reply bytes exceed the limit, the least recently used session that holds replies is closed."""
    reply = REPLY_OVERHEAD_BYTES + 11
    shard = Shard(limits=LimitsSection(session_reply_bytes_max=reply * 10, session_reply_bytes_total_max=reply * 10))
    idle, old, new = (shard.open() for _ in range(3))
    for sequence in range(1, 6):
        shard.one(Put(b"k", b""), SessionStamp(old, sequence, 1))
    for sequence in range(1, 7):
        shard.one(Put(b"k", b""), SessionStamp(new, sequence, 1))
    assert reply * 6 == shard.machine._sessions.reply_bytes
    assert "SESSION_EXPIRED" == shard.refused(Put(b"k", b""), SessionStamp(old, 6, 1)).reason
    for session in (idle, new):
        assert isinstance(shard.one(Put(b"k", b""), SessionStamp(session, 9, 1)), WriteResult)
    shard.assert_verified()


def test_no_more_sessions_are_pushed_out_than_must_be() -> None:
    """Closing sessions for their reply bytes stops as soon as a tenth of the limit is free."""
    reply = REPLY_OVERHEAD_BYTES + 11
    shard = Shard(limits=LimitsSection(session_reply_bytes_max=reply * 10, session_reply_bytes_total_max=reply * 10))
    oldest, older, new = (shard.open() for _ in range(3))
    for session, count in ((oldest, 4), (older, 4), (new, 3)):
        for sequence in range(1, count + 1):
            shard.one(Put(b"k", b""), SessionStamp(session, sequence, 1))
    assert reply * 7 == shard.machine._sessions.reply_bytes
    assert "SESSION_EXPIRED" == shard.refused(Put(b"k", b""), SessionStamp(oldest, 5, 1)).reason
    assert WriteResult(8) == shard.one(Put(b"k", b""), SessionStamp(older, 4, 1))  # type: ignore[arg-type]


def test_replies_up_to_the_limit_push_nobody_out() -> None:
    """No session is closed while the reply bytes are exactly at the limit."""
    reply = REPLY_OVERHEAD_BYTES + 11
    shard = Shard(limits=LimitsSection(session_reply_bytes_max=reply * 10, session_reply_bytes_total_max=reply * 10))
    old, new = (shard.open() for _ in range(2))
    for session in (old, new):
        for sequence in range(1, 6):
            shard.one(Put(b"k", b""), SessionStamp(session, sequence, 1))
    assert reply * 10 == shard.machine._sessions.reply_bytes
    assert WriteResult(1) == shard.one(Put(b"k", b""), SessionStamp(old, 1, 1))  # type: ignore[arg-type]


def test_bytes_of_replies_are_the_same_after_a_reload(shard: Shard) -> None:
    """A reloaded replica counts the same reply bytes, so it closes the same sessions as its peers."""
    for _ in range(2):
        session = shard.open()
        shard.one(Increment(b"n"), SessionStamp(session, 1, 1))
    held = shard.machine._sessions.reply_bytes
    assert held > 0
    shard.reload()
    assert held == shard.machine._sessions.reply_bytes


def test_a_command_may_end_its_own_session() -> None:
    """A command that closes or evicts its own session leaves no reply bytes behind."""
    shard = Shard(limits=LimitsSection(sessions_max=1))
    session = shard.open()
    assert isinstance(shard.one(CloseSession(session), SessionStamp(session, 1, 1)), CloseSessionResult)
    session = shard.open()
    assert isinstance(shard.one(OpenSession(), SessionStamp(session, 1, 1)), SessionResult)
    assert (1, 0) == (shard.machine.session_count, shard.machine._sessions.reply_bytes)
    shard.reload()


def test_session_limits_are_part_of_the_state() -> None:
    """A node that restarts with other settings still refuses what its peers refuse."""
    shard = Shard(limits=LimitsSection(session_window=2))
    session = shard.open()
    shard.machine.flush()
    shard.machine = StateMachine(shard.records, LimitsSection(session_window=1000))
    assert "SESSION_WINDOW" == shard.refused(Put(b"k", b""), SessionStamp(session, 3, 1)).reason


def test_damaged_or_missing_sessions_stop_the_start(shard: Shard) -> None:
    """A missing, stale or damaged session record raises `Corruption` at the start, because a retry could be applied
    twice.
    """
    session = shard.open()
    shard.one(Put(b"k", b""), SessionStamp(session, 1, 1))
    shard.machine.flush()
    key = session_key(session)
    good = shard.records.get(key) or b""
    older = seal(key, good[:1] + good[1:9] + bytes(12) + bytes(8))
    for bad in (None, older, good[:-5], seal(key, good[:-4] + b"\0"), seal(key, good[:-5])):
        records = shard.records.copy()
        if bad is None:
            records.delete(key)
        else:
            records.put(key, bad)
        with pytest.raises(Corruption):
            StateMachine(records, LimitsSection())
        assert not verify(records).ok


def test_a_session_of_a_newer_release_stops_the_start(shard: Shard) -> None:
    """A session record of a newer version raises `UnsupportedVersion`, not `Corruption`."""
    key = session_key(shard.open())
    shard.machine.flush()
    record = shard.records.get(key) or b""
    shard.records.put(key, seal(key, bytes([SESSION_VERSION + 1]) + record[1:-8]))
    with pytest.raises(UnsupportedVersion, match=f"version {SESSION_VERSION + 1}"):
        StateMachine(shard.records, LimitsSection())


def test_a_session_is_written_again_after_each_flush(shard: Shard) -> None:
    """A session that is used between flushes is stored by each of them."""
    session = shard.open()
    for sequence in range(1, 5):
        shard.one(Increment(b"n"), SessionStamp(session, sequence, 1))
        shard.machine.flush()
    shard.reload()
    for sequence in range(1, 5):
        retried = shard.one(Increment(b"n"), SessionStamp(session, sequence, 1))
        assert IncrementResult(sequence, sequence) == retried  # type: ignore[arg-type]


def test_messages_of_refusals_are_not_part_of_the_state(shard: Shard) -> None:
    """A session stores the reason of a refusal but not its message, which may differ between releases."""
    session = shard.open()
    shard.refused(Increment(b"n", 2**63 - 1, 1), SessionStamp(session, 1, 1))
    shard.machine.flush()
    record = shard.records.get(session_key(session)) or b""
    assert b"INVALID_REQUEST" in record
    assert b"64-bit" not in record


def test_sessions_between_two_flushes_leave_nothing_to_do(shard: Shard) -> None:
    """A flush deletes no record for a session that was opened and closed without ever being stored."""
    for _ in range(10):
        shard.one(CloseSession(shard.open()))
    kept = shard.open()
    records = shard.records
    shard.one(CloseSession(kept))
    deleted: list[bytes] = []

    def delete(key: bytes) -> bool:
        deleted.append(key)
        return False

    records.delete = delete  # type: ignore[method-assign]
    for _ in range(10):
        shard.one(CloseSession(shard.open()))
    shard.machine.flush()
    assert [session_key(kept)] == [key for key in deleted if key != STATE_KEY]


def to_close(shard: Shard, *, opening: int, user: UserId = NO_USER) -> list[int]:
    return [close.session for close in shard.machine.sessions_to_close(opening=opening, user=user)]


def use(shard: Shard, session: int, sequence: int, operation: Operation | None = None) -> object:
    return shard.one(operation or Put(b"k", b""), SessionStamp(session, sequence, sequence))


def test_only_the_steps_of_a_flush_write_sessions_and_as_they_were_at_its_start() -> None:
    """A write outside a step could wait for a cold page."""
    busy, idle = Shard(), Shard()
    records = busy.records
    for shard in (busy, idle):
        used, closed = shard.open(), shard.open()
        shard.machine.flush()
        use(shard, used, 1)
        use(shard, closed, 1)
    before = list(records.scan(b"", None))
    busy.machine.begin_flush()
    for sequence in (2, 3):
        use(busy, used, sequence)
        use(busy, closed, sequence)
    busy.one(CloseSession(closed))
    assert before == list(records.scan(b"", None))
    busy.machine.write_back.finish()
    assert list(idle.records.scan(b"", None)) == list(records.scan(b"", None))
    busy.reload()


def test_session_to_close_for_a_new_one_is_an_idle_one_or_else_in_the_middle() -> None:
    """To make space, an idle session is closed, or if all are busy, one from the middle of the LRU order."""
    shard = Shard(limits=LimitsSection(sessions_max=9))
    sessions = [shard.open() for _ in range(8)]
    assert [] == to_close(shard, opening=1)
    sessions.append(shard.open())
    for session in sessions:
        use(shard, session, 1)
    assert [sessions[4]] == to_close(shard, opening=1)
    assert [sessions[3]] == to_close(shard, opening=2)
    for sequence in range(2, 9):
        for session in sessions[1:]:
            use(shard, session, sequence)
    assert [sessions[0]] == to_close(shard, opening=1)


def test_sessions_to_close_for_bytes_are_those_that_keep_them() -> None:
    """When reply bytes run short, the sessions with large replies are closed, not the older small ones."""
    shard = Shard(limits=LimitsSection(session_reply_bytes_max=20_000, session_reply_bytes_total_max=100_000))
    small, large = [[shard.open() for _ in range(count)] for count in (20, 6)]
    shard.one(Put(b"k", bytes(12_000)))
    for session in small:
        use(shard, session, 1, Put(b"other", b""))
    for number, session in enumerate(large):
        assert not to_close(shard, opening=0), number
        use(shard, session, 1, CompareAndSwap(b"k", b"no", b""))
    closed = to_close(shard, opening=0)
    assert 0 < len(closed) < len(large)
    assert set(closed) < set(large)
    # Looked for once in a batch, however many sessions it opens: among 10,000 that takes 2 ms.
    assert not to_close(shard, opening=1)


@pytest.mark.slow
@pytest.mark.interpreted
@given(st.data())
def test_puts_that_are_applied_together_leave_what_they_leave_one_by_one(data: st.DataObject) -> None:
    """Applying a run of session puts together gives the same replies and records as applying them one by one."""
    replies_max = data.draw(st.sampled_from([5, 12]))
    replies_total_max = replies_max + data.draw(st.sampled_from([0, 3, 12]))
    limits = LimitsSection(
        session_window=12,
        session_reply_bytes_max=replies_max * PLAIN_REPLY_BYTES,
        session_reply_bytes_total_max=replies_total_max * PLAIN_REPLY_BYTES,
    )
    ranges = ((Slot(0), Slot(12_000)),)
    together, one_by_one, by_column = [Shard(limits=limits, ranges=ranges) for _ in range(3)]
    one_by_one.machine._applier._accepts_all = lambda run, slots: False  # type: ignore[method-assign]
    shards = together, one_by_one, by_column
    sessions = [shard.open() for shard in shards for _ in range(2)][:2]
    for _ in range(data.draw(st.integers(1, 8))):
        session, first = data.draw(st.sampled_from(sessions)), data.draw(st.just(1) | st.integers(1, 20))
        start = first + data.draw(st.integers(0, 6))
        stamps = [SessionStamp(session, start + place, first) for place in range(data.draw(st.integers(1, 9)))]
        puts = [Put(data.draw(st.sampled_from([b"a", b"b", b"c", b"d"])), b"%d" % stamp.sequence) for stamp in stamps]
        # A session records the position of the command that opened it.
        opening = Command(OpenSession(), SHARD_WIDE)
        commands = [Command(put, slot_of(put.key), stamp) for put, stamp in zip(puts, stamps, strict=True)]
        entry = encode_batch([*with_runs(commands), opening], proposed_ms=0)
        found, expected = together.apply(entry), one_by_one.apply(entry)
        assert isinstance(expected[-1], SessionResult)
        assert len(puts) == one_by_one.machine._sessions._sessions[expected[-1].session].used_position
        assert expected == spread(found)
        run = put_run_of(PutMany([put.key for put in puts], [put.value for put in puts]), stamps[0])
        assert expected == spread(by_column.apply(encode_batch([run, opening], proposed_ms=0)))
    contents = [dict(shard.records.scan(b"", None)) for shard in shards]
    assert contents[0] == contents[1] == contents[2]


@pytest.mark.parametrize("odd", [b"", bytes(KEY_BYTES_CEILING + 1)], ids=["no key", "too long a key"])
def test_put_that_is_refused_is_refused_alone(odd: bytes) -> None:
    """An invalid put in a run is refused, and its neighbours are applied."""
    shard = Shard()
    session = shard.open()
    commands = [
        Command(Put(key, b""), slot_of(key), SessionStamp(session, sequence, 1))
        for sequence, key in enumerate((b"a", odd, b"b"), start=1)
    ]
    results = shard.apply(encode_batch(with_runs(commands), proposed_ms=0))
    assert [WriteResult, Failure, WriteResult] == [type(result) for result in results]


def spread(results: list[Result]) -> list[Result]:
    """One result for each command."""
    found: list[Result] = []
    for result in results:
        if isinstance(result, PutManyResult):
            found += [WriteResult(Revision(result.revision - left)) for left in reversed(range(result.count))]
        else:
            found.append(result)
    return found


def test_numbers_that_follow_each_other_are_applied_together() -> None:
    """Puts with consecutive sequence numbers are applied as one run with one result, and their retries get single
    replies.
    """
    shard = Shard()
    session = shard.open()
    puts = [Put(b"%d" % number, b"") for number in range(50)]
    stamps = [SessionStamp(session, 1 + number, 1) for number in range(50)]
    assert [PutManyResult(Revision(50), 50)] == shard.run(*puts, stamps=stamps)
    assert [WriteResult(Revision(number + 1)) for number in range(50)] == shard.run(*puts, stamps=stamps)
    shard.assert_verified()


def test_run_that_begins_with_the_last_number_of_another_repeats_nothing(shard: Shard) -> None:
    """A run of puts that overlaps the previous one does not apply the repeated put again."""
    session = shard.open()
    for numbers in (range(1, 51), range(50, 100)):
        puts = [Put(b"%d" % number, b"") for number in numbers]
        shard.run(*puts, stamps=[SessionStamp(session, number, 1) for number in numbers])
    assert 99 == shard.machine.revision


@pytest.mark.interpreted
def test_sessions_are_stored_as_they_were_when_the_flush_began(monkeypatch: pytest.MonkeyPatch) -> None:
    """A flush stores the sessions as they were when it began, even if they are used, closed or opened meanwhile."""
    monkeypatch.setattr(write_back, "STORE_SESSIONS", 1)
    records = MemoryRecords()
    shard = Shard(limits=LimitsSection(sessions_max=6), records=records)
    sessions = [shard.open() for _ in range(6)]
    for session in sessions:
        use(shard, session, 1)
    shard.machine.begin_flush()
    expected = Shard(limits=shard.limits, records=MemoryRecords())
    for _ in range(6):
        expected.open()
    for session in sessions:
        use(expected, session, 1)
    expected.machine.flush()
    changes = [
        lambda: use(shard, sessions[5], 2),
        lambda: shard.one(CloseSession(sessions[4])),
        lambda: [shard.open() for _ in range(2)],
        lambda: shard.one(CloseSession(sessions[0])),
    ]
    while shard.machine.write_back.storing:
        if changes:
            changes.pop(0)()
        shard.machine.write_back.store_some()
    assert not changes
    assert [] == verify(records).problems
    assert dict(expected.records.scan(b"S", b"T")) == dict(records.scan(b"S", b"T"))
    shard.assert_verified()


def test_acknowledging_several_runs_frees_each_reply_once(shard: Shard) -> None:
    """Acknowledging several runs at once leaves the same reply bytes as a reload counts."""
    session = shard.open()
    for lo, first_unacked in ((1, 1), (51, 1), (101, 75)):
        stamps = [SessionStamp(session, lo + number, first_unacked) for number in range(50)]
        shard.run(*[Put(b"k", b"")] * 50, stamps=stamps)
    counted = shard.machine._sessions.reply_bytes
    shard.reload()
    assert counted == shard.machine._sessions.reply_bytes


ADA, MAL = UserId(1), UserId(2)


def open_as(shard: Shard, user: UserId) -> int:
    result = shard.one(OpenSession(Requester(user)))
    assert isinstance(result, SessionResult)
    return result.session


@pytest.mark.parametrize("reloaded", [False, True])
def test_opening_many_sessions_pushes_out_only_ones_own(reloaded: bool) -> None:
    """A user who opens sessions without end leaves the older sessions of a user who has fewer, and their replies."""
    shard = Shard(limits=LimitsSection(sessions_max=4))
    stamps = [SessionStamp(open_as(shard, ADA), 1, 1, ADA) for _ in range(2)]
    first = [shard.one(Increment(b"n"), stamp) for stamp in stamps]
    for _ in range(10):
        assert not {stamp.session for stamp in stamps} & set(to_close(shard, opening=3, user=MAL))
        open_as(shard, MAL)
        if reloaded:
            shard.reload()
    assert first == [shard.one(Increment(b"n"), stamp) for stamp in stamps]
    (close,) = shard.machine.sessions_to_close(opening=1, user=MAL)
    assert CloseSessionResult(Revision(2), True) == shard.one(close)


@pytest.mark.parametrize(("sessions", "value_bytes"), [(40, 300), (1, 9_800)])
def test_large_replies_push_out_only_ones_own_sessions(sessions: int, value_bytes: int) -> None:
    """Neither many small replies nor one huge reply of one user close the session of a user with fewer bytes."""
    shard = Shard(limits=LimitsSection(session_reply_bytes_max=2_000, session_reply_bytes_total_max=10_000))
    shard.run(Put(b"a", bytes(1_000)), Put(b"m", bytes(value_bytes)))
    stamp = SessionStamp(open_as(shard, ADA), 1, 1, ADA)
    first = shard.one(Put(b"a", b"", return_previous=True), stamp)
    for _ in range(sessions):
        shard.one(CompareAndSwap(b"m", b"no", b""), SessionStamp(open_as(shard, MAL), 1, 1, MAL))
        assert stamp.session not in to_close(shard, opening=0)
    assert shard.machine.session_count <= sessions
    assert first == shard.one(Put(b"a", b"", return_previous=True), stamp)


def test_adjacent_puts_of_two_users_are_not_one_run() -> None:
    """A foreign put that continues the owner's sequence numbers in the same log entry is refused."""
    shard = Shard()
    session = open_as(shard, ADA)
    stamps = [SessionStamp(session, 1, 1, ADA), SessionStamp(session, 2, 1, MAL)]
    own, foreign = shard.run(Put(b"a", b""), Put(b"m", b""), stamps=stamps)
    assert (WriteResult, Failure) == (type(own), type(foreign))


def test_opening_sessions_among_many_users_pauses_the_entry() -> None:
    """Choosing whose session to close counts as work, so many new sessions in a full shard do not block the node."""
    shard = Shard(limits=LimitsSection(sessions_max=200))
    shard.run(*[OpenSession(Requester(UserId(user))) for user in range(200)])
    data = encode_batch([Command(OpenSession(), SHARD_WIDE)] * 10, proposed_ms=0)
    assert 1 == len(shard.machine.apply(Index(shard.machine.applied_index + 1), TERM, data, 100 << 10))


def test_sequence_numbers_above_32_bits_survive_a_reload(shard: Shard) -> None:
    """A busy session reaches them within a day. It keeps its replies, and refuses what was acknowledged."""
    session, number = shard.open(), 1 << 32
    acknowledged, latest = (SessionStamp(session, each, each) for each in (number, number + 1))
    shard.one(Increment(b"n"), acknowledged)
    first = shard.one(Increment(b"n"), latest)
    shard.reload()
    assert "SESSION_WINDOW" == shard.refused(Increment(b"n"), acknowledged).reason
    assert (first, b"2") == (shard.one(Increment(b"n"), latest), shard.value(b"n"))


def test_huge_replies_end_their_own_sessions_before_older_small_ones() -> None:
    """Two replies of the largest size exceed the limit of all sessions."""
    shard = Shard(limits=LimitsSection(session_reply_bytes_max=1000, session_reply_bytes_total_max=32_000))
    small, first, second = sessions = [shard.one(OpenSession()).session for _ in range(3)]
    swap = Put(b"k", bytes(16_000), return_previous=True)
    for session in sessions:
        shard.one(swap, SessionStamp(session, 1, 1))
    retries = [shard.one(swap, SessionStamp(session, 1, 1)) for session in (small, first, second)]
    assert [False, True, False] == [isinstance(each, Failure) for each in retries]


def test_a_write_waits_until_its_predecessor_has_a_result_or_is_given_up() -> None:
    """The refusal is not cached. A predecessor that was given up is never applied."""
    shard, add = Shard(), Increment(b"n")
    session = shard.open()
    assert "SESSION_WINDOW" == shard.refused(add, SessionStamp(session, 2, 1, after=1)).reason
    stamps = [SessionStamp(session, 1, 1), SessionStamp(session, 2, 1, after=1), SessionStamp(session, 4, 4, after=3)]
    assert [1, 2, 3] == [shard.one(add, stamp).value for stamp in stamps]
    assert "SESSION_WINDOW" == shard.refused(add, SessionStamp(session, 3, 3)).reason


def test_a_write_shares_the_refusal_of_a_predecessor_that_must_be_sent_anew() -> None:
    """The first attempt met a flushed namespace. The retry is a run of puts, which names no predecessors."""
    shard = Shard()
    shard.allocate(QuotaShare(Namespace(17, "app")))
    session = shard.open()
    stamps = [SessionStamp(session, sequence, 1) for sequence in (1, 2, 3)]
    assert "NAMESPACE_CHANGED" == shard.refused(Put(b"k", b"v", namespace=16), stamps[0]).reason
    results = shard.run(*[Put(key, b"v", namespace=17) for key in (b"k", b"other", b"k")], stamps=stamps)
    assert ["NAMESPACE_CHANGED", "", "NAMESPACE_CHANGED"] == [getattr(each, "reason", "") for each in results]


@pytest.mark.parametrize("after", [(1, 0), (0, 1)])
def test_a_put_keeps_its_predecessor_beside_other_puts(shard: Shard, after: tuple[int, int]) -> None:
    """The leader merges consecutive puts into a run, which has only one stamp."""
    session = shard.open()
    stamps = [SessionStamp(session, sequence, 1, after=each) for sequence, each in enumerate(after, 2)]
    results = shard.run(Put(b"a", b""), Put(b"b", b""), stamps=stamps)
    assert [bool(each) for each in after] == [isinstance(each, Failure) for each in results]


def test_the_write_of_a_user_shares_the_refusal_of_its_predecessor(shard: Shard) -> None:
    """With access control on, a cached reply begins with a digest of its operation."""
    shard.allocate(QuotaShare(Namespace(17, "app")))
    user = UserId(5)
    (opening := OpenSession()).set_requester(Requester(user))
    session = shard.one(opening).session
    first = shard.refused(Put(b"k", b"1", namespace=16), SessionStamp(session, 1, 1, user))
    second = shard.refused(Put(b"k", b"2", namespace=17), SessionStamp(session, 2, 1, user, after=1))
    assert ["NAMESPACE_CHANGED"] * 2 == [first.reason, second.reason]
