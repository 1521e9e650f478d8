"""`ListKeys` lists keys in slot order within a budget that is much smaller than they are."""

import pytest

from raftcache.formats.feature_level import BASE
from raftcache.statemachine.indexes import cursor_windows
from raftcache.statemachine.indexes.cursor_windows import CONTENDED_IDLE_TICKS_MAX, CURSOR_END, cursor_of
from raftcache.statemachine.model.slots import SHARD_WIDE
from raftcache.statemachine.operations import Delete, ListKeys, ListKeysResult, Put, PutMany
from tests.framework.nodes.cluster import SHARD, InProcessCluster
from tests.framework.nodes.replica_state import machine_of
from tests.framework.statemachine.shard import Shard

pytestmark = pytest.mark.interpreted

KEYS = sorted([b"%0200d" % number for number in range(300)], key=cursor_of)


@pytest.fixture
def shard(monkeypatch: pytest.MonkeyPatch) -> Shard:
    """A shard whose budget has room for one window of about 40 keys."""
    monkeypatch.setattr(cursor_windows, "EXTEND_KEYS", 64)
    monkeypatch.setattr(cursor_windows, "WINDOW_BYTES_MAX", 8 << 10)
    monkeypatch.setattr(cursor_windows, "NODE_BYTES_MAX", 8 << 10)
    shard = Shard()
    shard.run(*[Put(key, b"v") for key in KEYS])
    return shard


def read(shard: Shard, cursor: int, limit: int = 10) -> ListKeysResult:
    page = shard.machine.read(ListKeys(cursor, CURSOR_END, limit, 0), SHARD_WIDE)
    assert isinstance(page, ListKeysResult), page
    assert sum(window.keys.count for window in shard.machine.table.indexes.cursor_windows) <= 40
    return page


def test_concurrent_scans_take_turns_at_the_budget(shard: Shard) -> None:
    """Each gets all keys from its cursor on, although a third client keeps reading the first page."""
    cursors, found = [cursor_of(KEYS[100]), cursor_of(KEYS[200])], [[], []]
    for _ in range(1000):
        read(shard, 1)
        for number in (0, 1):
            page = read(shard, cursors[number])
            cursors[number] = page.next_cursor
            found[number] += page.keys
        shard.machine.table.indexes.window_budget.tick()
        if cursors == [CURSOR_END] * 2:
            break
    assert [KEYS[100:], KEYS[200:]] == found


def test_a_window_follows_the_writes(shard: Shard) -> None:
    """A later scan that reuses it gets the new keys, also if those make it shrink."""
    while not read(shard, 1).keys:
        pass
    (window,) = shard.machine.table.indexes.cursor_windows
    before = window.hi
    created = [key for number in range(600) if cursor_of(key := b"n%0200d" % number) < before]
    shard.run(Delete(KEYS[0]), *[Put(key, b"v") for key in created])
    page = read(shard, 1, 999)
    assert page.next_cursor == window.hi < before
    assert [key for key in sorted(KEYS[1:] + created, key=cursor_of) if cursor_of(key) < window.hi] == page.keys


def test_slow_scan_holds_up_no_other(monkeypatch: pytest.MonkeyPatch) -> None:
    """The node finishes the slow scan's window, which would take 150 calls. It keeps it until that scan has got a page."""
    monkeypatch.setattr(cursor_windows, "EXTEND_KEYS", 2)
    monkeypatch.setattr(cursor_windows, "WINDOW_BYTES_MAX", 8 << 10)
    monkeypatch.setattr(cursor_windows, "NODE_BYTES_MAX", 8 << 10)
    nodes = InProcessCluster(1, init=False)
    nodes.init(1, feature_level=BASE)
    node = nodes.lead()
    nodes.ask(node, PutMany(KEYS, [b""] * len(KEYS)), shard=SHARD)

    def first_key(cursor: int) -> list[bytes]:
        page = machine_of(node).read(ListKeys(cursor, CURSOR_END, 1, 0), SHARD_WIDE)
        assert isinstance(page, ListKeysResult), page
        return page.keys

    slow_cursor = cursor_of(KEYS[200])
    assert [] == first_key(slow_cursor)
    for _ in range(3 * CONTENDED_IDLE_TICKS_MAX):
        assert [] == first_key(1)
        nodes.tick()
    assert [KEYS[200]] == first_key(slow_cursor)
    nodes.tick(CONTENDED_IDLE_TICKS_MAX)
    assert [KEYS[0]] == next(keys for _ in KEYS if (keys := first_key(1)))
