"""When deadlines are held and released, with a clock that the test sets."""

from collections.abc import Iterator
from contextlib import closing

import pytest

from raftcache.migration.follow.inbound.deadlines import (
    FIELD_GRACE_MS,
    HOLD_MS,
    HOLDS_PER_MS,
    KEY_GRACE_MS,
    ROWS_AT_ONCE,
    SAFETY_MS,
)
from raftcache.toolkit.exits import CliError
from tests.framework.migration.fake_destination import HELD, FakeDestination

FAR_MS = 1_000_000


@pytest.fixture
def fake() -> Iterator[FakeDestination]:
    destination = FakeDestination()
    with closing(destination.index):
        yield destination


def test_a_deadline_is_held_once_it_is_near_and_released_at_the_end(fake: FakeDestination) -> None:
    """A far one is written as it is, so that the end has little to do."""
    index = fake.index
    assert HELD == index.record(0, b"near", HOLD_MS - 1)
    assert b"1000000" == index.record(0, b"key", FAR_MS) == index.record(0, b"key", FAR_MS, [b""])
    index.record(0, b"later", 2 * FAR_MS)
    assert [] == fake.hold_at(FAR_MS - HOLD_MS - 1)
    assert ["0 PEXPIREAT key held XX", "0 HPEXPIREAT key held XX FIELDS 1 "] == fake.hold_at(FAR_MS - HOLD_MS + 1)
    assert [] == fake.hold_at(FAR_MS + 1)
    index.release_all()
    assert [
        "0 PEXPIREAT near 29999 XX",
        "0 PEXPIREAT key 1000000 XX",
        "0 HPEXPIREAT key 1000000 XX FIELDS 1 ",
    ] == fake.take()


def test_deadlines_move_with_their_keys(fake: FakeDestination) -> None:
    """A copy replaces all deadlines of its destination, and a flush only those of its database."""
    index = fake.index
    for database, key, at_ms in ((0, b"a", 1), (1, b"b", 2), (2, b"flushed", 3), (0, b"deleted", 4)):
        index.record(database, key, at_ms)
    index.record(1, b"b", 5, [b"replaced"])
    index.record(0, b"a", 6, [b"kept", b"deleted"])
    index.forget(0, b"a", [b"deleted"])
    index.forget(0, b"deleted")
    index.forget_database(2)
    index.copy((0, b"a"), (1, b"b"))
    index.swap_databases(1, 3)
    assert 6 == index.find(3, b"b", b"kept")
    index.release_all()
    expected = ["0 PEXPIREAT a 1 XX", "3 PEXPIREAT b 1 XX"]
    assert [*expected, "0 HPEXPIREAT a 6 XX FIELDS 1 kept", "3 HPEXPIREAT b 6 XX FIELDS 1 kept"] == fake.take()


def test_what_redis_does_not_delete_is_released_after_a_grace(fake: FakeDestination) -> None:
    """Redis' time counts, because the follower may lag by any amount."""
    fake.index.record(0, b"k", 5)
    fake.index.record(0, b"k", 5, [b"f"])
    for source_time_ms, expected in (
        (KEY_GRACE_MS, []),
        (FIELD_GRACE_MS, ["0 PEXPIREAT k 5 XX"]),
        (FIELD_GRACE_MS + 6, ["0 HPEXPIREAT k 5 XX FIELDS 1 f"]),
    ):
        fake.index.release_expired(source_time_ms)
        assert expected == fake.hold_at(10 * FAR_MS)


@pytest.mark.parametrize("is_renewed", [False, True])
def test_a_missed_deadline_ends_the_run(fake: FakeDestination, is_renewed: bool) -> None:
    """A renewal that was queued during the stall does not help, because it finds no key."""
    fake.index.record(0, b"k", FAR_MS)
    if is_renewed:
        fake.hold_at(0)
        fake.index.record(0, b"k", 9 * FAR_MS)
    with pytest.raises(CliError, match="keys may have expired"):
        fake.hold_at(FAR_MS - SAFETY_MS)


def test_a_stall_is_harmless_if_no_deadline_falls_into_it(fake: FakeDestination) -> None:
    """That includes deadlines that are held, and the old one of a key that was renewed in time."""
    fake.index.record(0, b"held", 5)
    fake.index.record(0, b"renewed", FAR_MS)
    fake.index.record(0, b"renewed", 9 * FAR_MS)
    assert [] == fake.hold_at(0) == fake.hold_at(8 * FAR_MS)


def test_many_keys_with_one_deadline_are_held_earlier(fake: FakeDestination) -> None:
    """Holding them takes time, but others that expire much later do not count."""
    count = 3 * ROWS_AT_ONCE + 1
    fake.index.record(0, b"k", FAR_MS, [b"%d" % number for number in range(count)])
    fake.index.record(0, b"later", 9 * FAR_MS, [b"%d" % number for number in range(count)])
    start_ms = FAR_MS - HOLD_MS - count // HOLDS_PER_MS
    assert [] == fake.hold_at(start_ms - 20_000)
    assert count == len(fake.hold_at(start_ms + 1))
    fake.index.release_all()
    assert count == len(fake.take())
