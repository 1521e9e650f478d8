"""The commit of a batch of optimistic transactions, and the sessions of its transactions."""

import pytest

from raftcache.config.settings import LimitsSection
from raftcache.statemachine.model.layout import SYSTEM_NAMESPACE
from raftcache.statemachine.model.slots import slot_of
from raftcache.statemachine.operations import (
    CheckUnchanged,
    CheckUnchangedResult,
    CommitResult,
    OptimisticCommit,
    Put,
    Result,
    SessionStamp,
    Touch,
)
from raftcache.statemachine.operations.optimistic_commit import version_tag_of
from tests.framework.statemachine.shard import Shard

KEY = b"k"


def commit(value: bytes, *stamps: SessionStamp, seen: bytes | None = None, namespace: int = 0) -> OptimisticCommit:
    """Returns a commit that puts `value`. The reply of each stamp is the value followed by the stamp's position."""
    replies = [(stamp, value + b"%d" % place) for place, stamp in enumerate(stamps)]
    conditions = [] if seen is None else [(KEY, seen)]
    return OptimisticCommit(slot_of(KEY), conditions, [Put(KEY, value, namespace=namespace)], replies, namespace)


def cached_reply(result: Result) -> bytes | None:
    """Returns the reply of an earlier attempt that a successful commit has got, or None if it was applied itself."""
    assert isinstance(result, CommitResult), result
    assert result.succeeded
    return result.cached_reply


def test_each_transaction_of_a_batch_gets_its_own_reply_when_it_is_retried() -> None:
    """The retries change nothing, also after the state was loaded again."""
    shard = Shard()
    first, second = shard.open(), shard.open()
    stamps = [SessionStamp(first, 1, 1), SessionStamp(second, 1, 1), SessionStamp(first, 2, 1)]
    assert cached_reply(shard.one(commit(b"a", *stamps))) is None
    shard.reload()
    assert [b"a0", b"a1", b"a2"] == [cached_reply(shard.one(commit(b"b", stamp))) for stamp in stamps]
    assert b"a" == shard.value(KEY)


@pytest.mark.parametrize(
    "why", ["executed", "unknown session", "beyond the window", "twice", "acknowledged by the next"]
)
def test_one_stamp_that_is_not_new_stops_the_whole_batch(why: str) -> None:
    """Nothing is applied, and the other transaction can still commit under its number."""
    shard = Shard()
    session, other = shard.open(), shard.open()
    shard.one(commit(b"a", SessionStamp(session, 1, 1)))
    bad = {
        "executed": [SessionStamp(session, 1, 1)],
        "unknown session": [SessionStamp(other + (1 << 30), 1, 1)],
        "beyond the window": [SessionStamp(session, 5000, 1)],
        "twice": [SessionStamp(session, 2, 1), SessionStamp(session, 2, 2)],
        "acknowledged by the next": [SessionStamp(session, 2, 1), SessionStamp(session, 3, 3)],
    }[why]
    shard.refused(commit(b"b", SessionStamp(other, 1, 1), *bad))
    assert cached_reply(shard.one(commit(b"c", SessionStamp(other, 1, 1)))) is None
    assert b"c" == shard.value(KEY)


def test_a_conflict_leaves_all_numbers_free() -> None:
    """The batch commits under the same stamps when it has run again."""
    shard = Shard()
    session = shard.open()
    stamps = [SessionStamp(session, 1, 1), SessionStamp(session, 2, 1)]
    shard.one(Put(KEY, b"a"))
    assert CommitResult(shard.machine.revision, False) == shard.one(commit(b"b", *stamps, seen=version_tag_of(None)))
    assert cached_reply(shard.one(commit(b"c", *stamps, seen=version_tag_of(shard.get(KEY))))) is None


def test_a_failure_is_final_only_for_a_transaction_that_is_alone() -> None:
    """A reserved namespace refuses a batch of two and a single commit, and only the latter stays refused."""
    shard = Shard()
    session = shard.open()
    first, second = SessionStamp(session, 1, 1), SessionStamp(session, 2, 1)
    shard.refused(commit(b"a", first, second, namespace=SYSTEM_NAMESPACE))
    shard.refused(commit(b"a", second, namespace=SYSTEM_NAMESPACE))
    shard.refused(commit(b"b", second))
    assert cached_reply(shard.one(commit(b"c", first))) is None


def test_the_sessions_of_a_batch_keep_their_order_across_a_restart() -> None:
    """A replica that has restarted closes the same least recently used session as one that has not."""
    hashes = []
    for restarts in (False, True):
        shard = Shard(limits=LimitsSection(sessions_max=3))
        sessions = [shard.open() for _ in range(3)]
        stamps = [SessionStamp(session, 1, 1) for session in reversed(sessions)]
        shard.run(commit(b"a", *stamps[:2]), commit(b"b", stamps[2]))
        if restarts:
            shard.reload()
        hashes.append([shard.machine.table_hashes() for _ in sessions if shard.open()])
    assert hashes[0] == hashes[1]


def test_a_comparison_notices_a_write_and_a_new_ttl() -> None:
    """`CheckUnchanged` succeeds only while the key has the version tag that it names."""
    shard = Shard()
    for change in (Put(KEY, b"a"), Put(KEY, b"a"), Touch(KEY, 1000)):
        check = CheckUnchanged([(KEY, version_tag_of(shard.get(KEY)))])
        assert CheckUnchangedResult(shard.machine.revision, True) == shard.machine.read(check, slot_of(KEY))
        shard.one(change)
        assert CheckUnchangedResult(shard.machine.revision, False) == shard.machine.read(check, slot_of(KEY))
