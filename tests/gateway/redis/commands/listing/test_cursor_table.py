"""Which cursors a full `CursorTable` keeps."""

import gc
import tracemalloc

import pytest

from raftcache.gateway.redis.rpcs import ScanPosition
from raftcache.gateway.redis.state import scan_cursors
from raftcache.gateway.redis.state.scan_cursors import ALL_SLOTS, ENTRY_BYTES, HELD_CURSORS_MAX, CursorTable

pytestmark = pytest.mark.interpreted

CAPACITY = 200
OPEN, CLOSED = 1, 2


@pytest.fixture
def table(monkeypatch: pytest.MonkeyPatch) -> CursorTable:
    monkeypatch.setattr(scan_cursors, "TABLE_BYTES_MAX", CAPACITY * (ENTRY_BYTES + 48))
    monkeypatch.setattr(scan_cursors, "OTHER_HOLDERS_MAX", 3)
    return CursorTable(128, (1 << 38) - 5, {OPEN})


def at(number: int) -> ScanPosition:
    return ScanPosition((ALL_SLOTS,), b"%040d" % number)


def test_abandoned_scans_displace_no_cursor_of_another_user(table: CursorTable) -> None:
    """The user with the most cursors loses its oldest. All connections have been closed."""
    modest = table.issue(1, CLOSED, at(0))
    abandoned = [table.issue(2, 10 + number, at(number)) for number in range(2 * CAPACITY)]
    assert (at(0), None) == (table.use(1, modest), table.use(2, abandoned[0]))
    assert [True, True, False] == [table.has_issued(each) for each in (modest, abandoned[-1], abandoned[-1] + 1)]


def test_an_open_connection_keeps_the_cursors_of_nested_scans(table: CursorTable) -> None:
    """Its innermost scan has many pages, and other connections of its user abandon scans."""
    outer = [table.issue(1, OPEN, at(-number)) for number in range(1, HELD_CURSORS_MAX)]
    for number in range(2 * CAPACITY):
        inner = table.issue(1, OPEN, at(number))
        table.issue(1, 10 + number, at(10_000 + number))
        assert at(number) == table.use(1, inner)
    assert [at(-number) for number in range(1, HELD_CURSORS_MAX)] == [table.use(1, each) for each in outer]


def test_repeating_an_abandoned_scan_takes_no_room(table: CursorTable) -> None:
    """So not even the connection's own scan is displaced."""
    cursor = table.issue(1, OPEN, at(-1))
    for number in range(2 * CAPACITY):
        table.issue(1, OPEN, at(number % 10))
    assert (at(-1), 11) == (table.use(1, cursor), len(table))


def test_a_long_scan_displaces_only_its_own_used_cursors(table: CursorTable) -> None:
    """It can still repeat its last call."""
    waiting = [table.issue(1, 10 + number, at(-number)) for number in range(1, 10)]
    cursors = [table.issue(1, OPEN, at(0))]
    for number in range(1, 2 * CAPACITY):
        table.use(1, cursors[-1])
        cursors.append(table.issue(1, OPEN, at(number)))
    assert (None, at(2 * CAPACITY - 2)) == (table.use(1, cursors[0]), table.use(1, cursors[-2]))
    assert None not in [table.use(1, each) for each in waiting]


@pytest.mark.slow
def test_the_table_takes_no_more_memory_than_it_counts(table: CursorTable) -> None:
    """Connections come and go, and the cursors of other nodes count too."""
    gc.collect()  # Tuples from the interpreter's free lists would not be traced.
    tracemalloc.start()
    try:
        for number in range(20 * CAPACITY):
            table.issue(1, 10 + number // 2, at(number))
            if number % 9 == 0:
                table.remember(1, number, at(number))
        gc.collect()
        assert tracemalloc.get_traced_memory()[0] < 1.1 * scan_cursors.TABLE_BYTES_MAX
    finally:
        tracemalloc.stop()
