"""The pages of collections in a shard's state: every way in which a key goes releases them, and damage to them is found."""

import random
from collections.abc import Callable
from dataclasses import replace

import pytest

from raftcache.errors import Corruption
from raftcache.statemachine.collections.collection import decode_collection, new_collection
from raftcache.statemachine.collections.field_map import FieldMap
from raftcache.statemachine.model.collection_records import GARBAGE, PAGES, id_of_root, page_prefix, page_record_key
from raftcache.statemachine.model.layout import data_prefix
from raftcache.statemachine.model.restore_revisions import RESTORED_MIN
from raftcache.statemachine.model.results import ValueType
from raftcache.statemachine.model.slots import slot_of
from raftcache.statemachine.operations import (
    CollectGarbage,
    Delete,
    DeleteMany,
    Evict,
    Get,
    GrantLease,
    OptimisticCommit,
    Purge,
    Put,
    PutMany,
    Restore,
    RevokeLease,
    SessionStamp,
    Touch,
    Transaction,
    TtlKind,
)
from raftcache.statemachine.operations.internal.restore import SavedKey
from raftcache.statemachine.operations.optimistic_commit import version_tag_of
from raftcache.statemachine.scrub import LiveStateCheck
from raftcache.statemachine.tables.namespaces import UNLIMITED, Eviction, Namespace, QuotaShare
from raftcache.statemachine.tables.pages import DELETED_AT_ONCE_MAX, GARBAGE_RANGES_MAX, PageDeleter
from raftcache.statemachine.verification import verify
from tests.framework.statemachine.collections import StoredCollection, check_pages, commit_of
from tests.framework.statemachine.leases import LeasingShard, reason_of
from tests.framework.statemachine.shard import TERM

pytestmark = pytest.mark.interpreted  # `StoredCollection` is a subclass of a compiled class.

OURS = 16
KEY = b"{t}h"
SLOT = slot_of(KEY)
PAGE_BYTES = 64


class HashShard(LeasingShard):
    """A shard in whose namespace `OURS` a test changes hashes, as a leader would."""

    def __init__(self) -> None:
        super().__init__()
        self.limit(UNLIMITED)

    def limit(self, bytes_max: int, eviction: Eviction = Eviction.NONE) -> None:
        self.allocate(
            QuotaShare(Namespace(OURS, "ours", bytes_max, UNLIMITED, eviction=eviction), bytes_max, UNLIMITED)
        )

    def prepare(
        self, key: bytes, added: range = range(0), removed: range = range(0), *, target: bytes = b""
    ) -> OptimisticCommit:
        """Returns the commit that adds and removes the fields with these numbers, and renames the key to `target`."""
        table, source = self.machine.table, StoredCollection(ValueType.HASH, PAGE_BYTES)
        entry = table.get(key, OURS)
        if entry is not None and entry.root:
            prefix = page_prefix(SLOT, id_of_root(entry.root))
            source.read_page = lambda number: table.stored(page_record_key(prefix, number), PAGES).value
            fields = FieldMap(decode_collection(entry.root, source, PAGE_BYTES))
        else:
            fields = FieldMap(new_collection(ValueType.HASH, b"%16d" % table.revision, source, PAGE_BYTES))
        for number in added:
            fields.put(b"%d" % number, b"value")
        for number in removed:
            fields.remove(b"%d" % number)
        commit = commit_of(target or key, fields.collection, OURS)
        commit.changes += [Delete(key, namespace=OURS)] if target else []
        commit.seen = [(key, version_tag_of(entry))]
        return commit

    def collect(self, pages_max: int = 4096) -> None:
        self.one(CollectGarbage(TERM, self.machine.first_keys(GARBAGE, 99), pages_max))

    def pages_left(self) -> int:
        """Deletes all garbage, checks the state, and returns the number of pages."""
        check_pages(self.machine)
        while self.machine.keys_in(GARBAGE):
            self.collect()
        self.assert_verified()
        return check_pages(self.machine)


def filled(key: bytes = KEY) -> HashShard:
    shard = HashShard()
    assert shard.one(shard.prepare(key, range(40))).succeeded
    assert shard.machine.keys_in(PAGES) > 10
    return shard


def expire(shard: HashShard, key: bytes) -> None:
    shard.one(Touch(key, 5, namespace=OURS))
    shard.pass_time(5)


def evict(shard: HashShard, key: bytes) -> None:
    shard.limit(1, Eviction.LRU)
    shard.one(Evict(TERM, shard.machine.first_keys(OURS, 1), OURS, shard.machine.revision))


def purge(shard: HashShard, key: bytes) -> None:
    shard.allocate()
    shard.one(Purge(TERM, shard.machine.first_keys(OURS, 1), OURS))


REMOVALS: dict[str, Callable[[HashShard, bytes], object]] = {
    "delete": lambda shard, key: shard.one(Delete(key, namespace=OURS)),
    "put": lambda shard, key: shard.one(Put(key, b"v", namespace=OURS)),
    "run of puts": lambda shard, key: shard.run(*[Put(key, b"v", namespace=OURS)] * 3),
    "put many": lambda shard, key: shard.one(replace(PutMany([key, key], [b"1", b"2"]), namespace=OURS)),
    "range": lambda shard, key: shard.one(DeleteMany([key], shard.machine.revision, OURS)),
    "transaction": lambda shard, key: shard.one(Transaction((), (Delete(key, namespace=OURS),), (), OURS)),
    "expiry": lambda shard, key: (expire(shard, key), shard.sweep()),
    "put after expiry": lambda shard, key: (expire(shard, key), shard.one(Put(key, b"v", namespace=OURS))),
    "hash after expiry": lambda shard, key: (expire(shard, key), shard.one(shard.prepare(key, range(1)))),
    "eviction": evict,
    "purge": purge,
}


@pytest.mark.slow
@pytest.mark.parametrize("key", [KEY, KEY.ljust(900, b"x")], ids=["short", "long"])
@pytest.mark.parametrize("removal", REMOVALS)
def test_every_removal_releases_the_pages_and_defeats_an_earlier_read(removal: str, key: bytes) -> None:
    """A commit that was computed before its key went changes nothing, and in the end no page or quota is left in use."""
    shard = filled(key)
    late = shard.prepare(key, range(40, 50))
    REMOVALS[removal](shard, key)
    state_hash = shard.machine.state_hash
    assert not getattr(shard.one(late), "succeeded", False)
    assert (state_hash, 0) == (shard.machine.state_hash, shard.pages_left())
    assert shard.machine.namespaces.usage(OURS).record_bytes < 400 + 3 * len(key)


def test_a_collection_over_a_leased_key_goes_with_the_lease() -> None:
    """A collection that has kept the lease of its key releases its pages when the lease is revoked."""
    shard = HashShard()
    lease = shard.ask(GrantLease(KEY, 5000, OURS)).lease
    shard.one(Put(KEY, b"v", lease=lease, namespace=OURS))
    shard.one(shard.prepare(KEY, range(40)))
    assert shard.pages_left() > 10
    shard.one(RevokeLease(lease))
    assert 0 == shard.pages_left()


@pytest.mark.parametrize("key", [KEY, KEY.ljust(900, b"x")], ids=["short", "long"])
@pytest.mark.parametrize("kind", [TtlKind.FIXED, TtlKind.SLIDING])
def test_a_new_ttl_keeps_the_pages_and_a_write_keeps_the_ttl(kind: TtlKind, key: bytes) -> None:
    """Only the key's record changes with its TTL, and the collection still counts in full for the quota."""
    shard = filled(key)
    before = shard.machine.keys_in(PAGES), shard.machine.namespaces.usage(OURS).record_bytes
    shard.one(Touch(key, 1000, kind, namespace=OURS))
    assert before == (shard.pages_left(), shard.machine.namespaces.usage(OURS).record_bytes)
    shard.pass_time(600)
    assert shard.one(shard.prepare(key, range(40, 50))).succeeded
    assert (400 if kind is TtlKind.FIXED else 1000) == shard.machine.table.get(key, OURS).ttl_ms


def test_a_repeated_restore_takes_the_pages_of_its_collection_back_from_the_garbage() -> None:
    """Between the attempts the key has expired by the shard's time, but not by the wall clock."""
    shard = filled()
    pages, root = shard.machine.keys_in(PAGES), shard.machine.table.get(KEY, OURS).root
    restore = Restore(RESTORED_MIN, [SavedKey(KEY, root, 1, expire_at_ms=1000, is_root=True)], OURS)
    shard.one(restore)
    shard.pass_time(1000)
    shard.sweep()
    assert 1 == shard.machine.keys_in(GARBAGE)
    shard.one(restore)
    assert (root, pages) == (shard.machine.table.get(KEY, OURS).root, shard.pages_left())


def test_a_refused_or_repeated_commit_writes_no_page() -> None:
    """A full quota, a transaction that reads a collection and a retry leave the state as it is."""
    shard = filled()
    commit = shard.prepare(KEY, range(40, 60))
    shard.limit(shard.machine.namespaces.usage(OURS).record_bytes)
    assert "QUOTA_EXCEEDED" == shard.refused(commit).reason
    reads = Transaction((), (Put(b"{t}x", b"", namespace=OURS), Get(KEY, OURS)), (), OURS)
    assert "WRONG_TYPE" == shard.refused(reads).reason
    shard.limit(UNLIMITED)
    commit.replies = [(SessionStamp(shard.open(), 1, 1), b"reply")]
    shard.one(commit)
    state_hash = shard.machine.state_hash
    assert (b"reply", state_hash) == (shard.one(commit).cached_reply, shard.machine.state_hash)


@pytest.mark.parametrize("key", [KEY, KEY.ljust(900, b"x")], ids=["short", "long"])
def test_fields_can_be_removed_far_beyond_the_quota(key: bytes) -> None:
    """No removal is refused, however the pages merge, although the collection alone exceeds the quota."""
    shard = filled(key)
    shard.limit(1)
    for number in range(40):
        assert "" == reason_of(shard.one(shard.prepare(key, removed=range(number, number + 1))))
    assert 0 == shard.pages_left()


def test_clients_cannot_name_the_namespaces_of_pages() -> None:
    """A write into the pages or the garbage is refused."""
    shard = filled()
    for namespace in (PAGES, GARBAGE):
        with pytest.raises(Exception, match="namespace"):
            Put(KEY, b"", namespace=namespace).check(shard.limits)


def test_scattered_pages_beyond_one_command_become_garbage() -> None:
    """Freed pages that need several garbage records are all deleted in the end, and the pages between them stay."""
    shard, prefix = HashShard(), page_prefix(SLOT, bytes(16))
    numbers = range(1, 2 * (DELETED_AT_ONCE_MAX + GARBAGE_RANGES_MAX + 9) + 1)
    for number in numbers:
        shard.machine.table.put_record(page_record_key(prefix, number), PAGES, b"page")
    PageDeleter(shard.machine.table, DELETED_AT_ONCE_MAX).free(prefix, list(numbers[::2]))
    assert 2 == shard.machine.keys_in(GARBAGE)
    while shard.machine.keys_in(GARBAGE):
        shard.collect(100)
    assert [page_record_key(prefix, number) for number in numbers[1::2]] == shard.machine.first_keys(PAGES, 9999)


def test_scattered_pages_are_deleted_without_a_scan_for_each(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each scan would pass over the tombstones of the pages before, which takes quadratic time."""
    shard, prefix = HashShard(), page_prefix(SLOT, bytes(16))
    for number in range(1, 200, 2):
        shard.machine.table.put_record(page_record_key(prefix, number), PAGES, b"page")
    PageDeleter(shard.machine.table, 0).free(prefix, list(range(1, 200, 2)))
    garbage_keys = shard.machine.first_keys(GARBAGE, 9)
    monkeypatch.setattr(shard.records, "keys", None)
    shard.one(CollectGarbage(TERM, garbage_keys, 4096))
    assert (0, 0) == (shard.machine.keys_in(PAGES), shard.machine.keys_in(GARBAGE))


@pytest.mark.slow
@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(1, 30))])
def test_replicas_agree_whenever_they_flush_or_restart(seed: int) -> None:
    """Random changes, renames, expiries and partial deletions of garbage give one state hash, and lose or leak no page."""
    draw, one, other = random.Random(seed), HashShard(), HashShard()
    for _ in range(150):
        key, target = draw.sample([b"{t}a", b"{t}b", b"{t}c"], 2)
        fields = range(draw.randrange(60), 60, draw.randrange(1, 4))
        operation = draw.choice(
            [
                lambda: one.prepare(key, fields),  # noqa: B023 - it is called at once
                lambda: one.prepare(key, fields, fields[::2], target=target),  # noqa: B023 - it is called at once
                lambda: one.prepare(key, removed=fields),  # noqa: B023 - it is called at once
                lambda: Touch(key, draw.randrange(1, 9), namespace=OURS),  # noqa: B023 - it is called at once
                lambda: CollectGarbage(TERM, one.machine.first_keys(GARBAGE, 3), draw.randrange(1, 9)),
            ]
        )()
        for shard in (one, other):
            shard.run(operation, at_ms=shard.machine.clock_ms + 1)
        draw.choice([other.reload, other.machine.flush, lambda: None])()
        assert one.machine.state_hash == other.machine.state_hash
    assert one.pages_left() == other.pages_left()


@pytest.mark.parametrize("damage", ["flipped", "vanished", "outdated"])
def test_damage_to_a_page_is_found(damage: str) -> None:
    """The scrub and the verification of a stored state both find a page that is damaged, missing or of an older version."""
    shard = filled()
    older = dict(shard.records.scan(data_prefix(PAGES), data_prefix(PAGES + 1)))
    shard.one(shard.prepare(KEY, range(40, 50)))
    records = shard.records
    key = next(key for key, record in older.items() if records.get(key) != record)
    if damage == "vanished":
        records.delete(key)
    else:
        records.put(key, older[key] if damage == "outdated" else older[key][:-1] + b"?")
    scrub = LiveStateCheck(shard.machine.table)
    with pytest.raises(Corruption):
        [scrub.step() for _ in range(9) if not scrub.done]
    assert not verify(records).ok


def test_change_that_was_computed_from_another_page_is_refused() -> None:
    """A replica keeps its page if the leader's differed from it, although the key's revision is the same on both."""
    leader, follower = filled(), filled()
    table = leader.machine.table
    for key in leader.machine.first_keys(PAGES, 99):
        table.put_record(key, PAGES, table.stored(key, PAGES).value.replace(b"value", b"older"))
    assert "does not fit its stored page" in follower.refused(leader.prepare(KEY, range(1))).message
