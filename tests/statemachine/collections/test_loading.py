"""The records of a backup are loaded once, and forged ones can neither stop a replica nor reach other keys."""

from contextlib import suppress
from dataclasses import replace
from struct import pack

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftcache.errors import InvalidRequest, PreconditionFailed, WrongShard
from raftcache.model.ids import ShardId, Slot
from raftcache.statemachine.collections.nodes import encode_fields
from raftcache.statemachine.loading import LoadBatch, LoadPlanner, loadable
from raftcache.statemachine.model.collection_records import GARBAGE, PAGES, ROOT_HEAD, page_prefix, page_record_key
from raftcache.statemachine.model.layout import COLLECTION, DEFAULT_PREFIX, HAS_LIFETIME, LONG_KEY, RECORD_HEAD, SLIDING
from raftcache.statemachine.model.lease_records import FENCES, LEASES
from raftcache.statemachine.model.limits import CEILINGS
from raftcache.statemachine.model.restore_revisions import LOADING_REVISIONS, RESTORED_MIN
from raftcache.statemachine.model.results import ValueType
from raftcache.statemachine.model.slots import SHARD_WIDE, SLOT_COUNT, slot_of
from raftcache.statemachine.model.ttl import FieldTimes
from raftcache.statemachine.operations import (
    CollectGarbage,
    Delete,
    Failure,
    Get,
    InternalResult,
    LoadKeys,
    LoadPages,
    Put,
    Restore,
    Result,
    Scan,
)
from raftcache.statemachine.operations.internal.restore import SavedKey
from raftcache.statemachine.tables.namespaces import Eviction, Namespace, QuotaShare
from tests.framework.statemachine.shard import TERM, Shard
from tests.framework.statemachine.strategies import damaged

OURS, THEIRS = Namespace(16, "ours.restoring-0123abcd"), Namespace(17, "theirs.restoring-0123abcd")
KEY, SAVED_ID, BITS = b"k", b"i" * 16, b"\xff" * 3000
CHUNK_BYTES = 1152
EMPTY_TREE = encode_fields([(), 0, b"", [0, []]])


def record(value: bytes, *numbers: int, flags: int = 0, version: int = 1) -> bytes:
    """Returns a saved record. `numbers` are its lease, expiry and sliding TTL."""
    fields = b"".join(number.to_bytes(8, "big") for number in numbers)
    return RECORD_HEAD.pack(1, flags, 5, 6, version) + fields + value + bytes(8)


def keys(*records: bytes, key: bytes = KEY, day_offset_ms: int = 0) -> LoadBatch:
    return LoadBatch([key] * len(records), list(records), [], day_offset_ms)


def saved_bitmap() -> tuple[LoadBatch, LoadBatch]:
    """Returns the key and the pages of a bitmap that holds `BITS`."""
    numbers, prefix = [1, 2, 3], page_prefix(slot_of(KEY), SAVED_ID)
    bounds = [(number - 1).to_bytes(4, "big") for number in numbers]
    pages = [record(encode_fields([bound, BITS[:CHUNK_BYTES]])) for bound in bounds]
    top = [1, [[b"", *bounds[1:]], numbers, [1] * 3, [CHUNK_BYTES] * 3]]
    rest = encode_fields([(), 0, pack(">II", len(BITS), CHUNK_BYTES), top])
    root = record(ROOT_HEAD.pack(ValueType.BITMAP, len(BITS), SAVED_ID, 3) + rest, flags=COLLECTION)
    return keys(root), LoadBatch([page_record_key(prefix, number) for number in numbers], pages, [KEY] * 3, 0)


def planner(namespace: int = OURS.number, revision: int = 0) -> LoadPlanner:
    return LoadPlanner(1, namespace, revision, [ShardId(7)] * SLOT_COUNT)


def load(shard: Shard, batch: LoadBatch, namespace: int = OURS.number, revision: int = 0) -> Result:
    (command,) = planner(namespace, revision).commands(batch, CEILINGS).values()
    return shard.one(command)


def new_shard(**options: object) -> Shard:
    shard = Shard(**options)
    shard.allocate(QuotaShare(OURS), QuotaShare(THEIRS))
    return shard


def test_a_key_keeps_its_version_and_its_expiry_by_the_wall_clock() -> None:
    """The saved shard's clock was 1,000 ms ahead of the time of day. A key that has expired since is left out."""
    shard = new_shard()
    load(shard, keys(record(b"v", 0, 1500, 700, flags=HAS_LIFETIME | SLIDING, version=9), day_offset_ms=-1000))
    load(shard, keys(record(b"v", 0, 1000, flags=HAS_LIFETIME), key=b"gone", day_offset_ms=-1000))
    entry = shard.get(KEY, OURS.number)
    assert (b"v", 9, 500, 700) == (entry.value, entry.version, entry.ttl_ms, entry.sliding_ms)
    assert 1 == shard.machine.keys_in(OURS.number)
    shard.assert_verified()


def test_a_repeated_load_changes_no_record() -> None:
    """That holds for keys and for pages."""
    shard, batches = new_shard(), saved_bitmap()
    for batch in batches:
        load(shard, batch)
    before = shard.machine.state_hash
    assert all(load(shard, batch).succeeded for batch in batches)
    assert (before, BITS) == (shard.machine.state_hash, shard.get(KEY, OURS.number).value)


@pytest.mark.parametrize(
    "namespace",
    [
        replace(OURS, name="ours"),
        replace(OURS, name="ours.replaced-0123abcd"),
        replace(OURS, renamed_epoch=1),
        replace(OURS, eviction=Eviction.LRU),
    ],
    ids=["in use", "replaced", "renamed to a temporary name", "evicting"],
)
def test_only_a_temporary_namespace_takes_records(namespace: Namespace) -> None:
    """So a late duplicate cannot bring back a key or a page that clients have deleted."""
    shard = Shard()
    shard.allocate(QuotaShare(namespace))
    for batch in saved_bitmap():
        (command,) = planner().commands(batch, CEILINGS).values()
        assert PreconditionFailed.reason == shard.refused(command).reason


def test_a_restored_cluster_takes_no_more_records() -> None:
    """The restore ends by raising the revision."""
    shard = Shard()
    assert load(shard, keys(record(b"saved")), 0, RESTORED_MIN).succeeded
    shard.run(Restore(RESTORED_MIN + LOADING_REVISIONS, [], FENCES), Delete(KEY))
    assert isinstance(load(shard, keys(record(b"saved")), 0, RESTORED_MIN), Failure)
    assert shard.get(KEY) is None


def test_a_restored_cluster_takes_no_records_before_its_first_write_either() -> None:
    """The shard's revision is then exactly the one with which the restore has ended."""
    shard = Shard()
    shard.one(Restore(RESTORED_MIN + LOADING_REVISIONS, [], FENCES))
    assert PreconditionFailed.reason == shard.refused(LoadKeys(0, RESTORED_MIN, [KEY], [record(b"")], 0)).reason


def test_a_cluster_restore_compacts_the_revisions_that_it_skips() -> None:
    """So a watch from a revision of the old cluster fails, instead of missing changes."""
    shard = Shard()
    load(shard, keys(record(b"saved")), 0, RESTORED_MIN)
    assert shard.machine.revision - 1 == shard.machine.table.compacted_revision


def test_a_cluster_restore_does_not_resume_from_the_keys_of_the_old_command() -> None:
    """Release 0.5 loads records in another order, so its keys do not prove that the earlier ones are there."""
    shard, batch = Shard(), keys(record(b"new"))
    shard.one(Restore(RESTORED_MIN, [SavedKey(KEY, b"old")]))
    probe = planner(0, RESTORED_MIN).probe(batch)[1]
    assert not shard.machine.read(probe, SHARD_WIDE).succeeded
    load(shard, batch, 0, RESTORED_MIN)
    assert (True, b"new") == (shard.machine.read(probe, SHARD_WIDE).succeeded, shard.value(KEY))


def test_a_shard_refuses_keys_of_other_slots() -> None:
    """The sender may not have heard of a split."""
    shard = new_shard(ranges=((Slot(0), Slot(1)),))
    assert WrongShard.reason == shard.refused(LoadKeys(OURS.number, 0, [KEY], [record(b"")], 0)).reason


def test_a_shard_refuses_a_batch_of_which_it_owns_only_a_part() -> None:
    """It does not write its own key either."""
    shard = new_shard(ranges=((slot_of(KEY), Slot(slot_of(KEY) + 1)),))
    assert WrongShard.reason == shard.refused(LoadKeys(OURS.number, 0, [KEY, b"other"], [record(b"")] * 2, 0)).reason
    assert load(shard, keys(record(b""))).succeeded


def test_saved_keys_of_other_slots_and_keys_with_a_lease_are_left_out() -> None:
    """After a split, a shard still stores keys that their new owner may have changed or deleted."""
    names, plain = [KEY, b"moved", b"leased"], record(b"v")
    owned = bytes(slot != slot_of(b"moved") for slot in range(SLOT_COUNT))
    records = [plain, plain, record(b"v", 1, 0, flags=HAS_LIFETIME)]
    assert ([KEY], [plain]) == loadable(0, [DEFAULT_PREFIX + name for name in names], records, owned)


@pytest.mark.parametrize("number", [0, 4])
def test_a_page_with_a_number_that_its_collection_has_not_used_is_left_out(number: int) -> None:
    """Deleting the collection would not free it."""
    shard, (root, pages) = new_shard(), saved_bitmap()
    pages.keys[0] = page_record_key(page_prefix(slot_of(KEY), SAVED_ID), number)
    load(shard, root)
    load(shard, pages)
    assert 2 == shard.machine.keys_in(PAGES)


def test_two_collections_with_the_same_saved_id_share_no_pages() -> None:
    """Their keys are in the same slot, so deleting one would otherwise free the pages of the other."""
    shard, (root, pages), twin = new_shard(), saved_bitmap(), b"{%b}" % KEY
    for batch in (root, pages, replace(root, keys=[twin]), replace(pages, owners=[twin] * 3)):
        load(shard, batch)
    assert 6 == shard.machine.keys_in(PAGES)


def test_a_page_needs_its_collection() -> None:
    """Neither a page before its key nor one after the key's removal is stored, and a removed key does not come back."""
    shard, (root, pages) = new_shard(), saved_bitmap()
    load(shard, pages)
    load(shard, root)
    shard.one(Delete(KEY, namespace=OURS.number))
    load(shard, root)
    load(shard, pages)
    assert (0, 0) == (shard.machine.keys_in(OURS.number), shard.machine.keys_in(PAGES))


def test_a_load_cannot_name_the_pages_of_another_namespace() -> None:
    """The forged root has the other collection's id, and the forged pages have the keys of its pages."""
    shard, (root, pages) = new_shard(), saved_bitmap()
    load(shard, root, THEIRS.number)
    (their_pages,) = planner(THEIRS.number).commands(pages, CEILINGS).values()
    their_root = shard.machine.table.get(KEY, THEIRS.number).root
    load(shard, keys(record(their_root, flags=COLLECTION)))
    shard.one(LoadPages(OURS.number, 0, their_pages.keys, their_pages.pages, their_pages.owners))
    assert 0 == shard.machine.keys_in(PAGES)
    shard.one(their_pages)
    assert isinstance(shard.machine.read(Get(KEY, OURS.number), slot_of(KEY)), Failure)
    load(shard, replace(pages, keys=their_pages.keys, records=[record(encode_fields([]))] * len(pages.keys)))
    shard.one(Delete(KEY, namespace=OURS.number))
    shard.one(CollectGarbage(TERM, shard.machine.first_keys(GARBAGE, 9), 99))
    assert (BITS, 3) == (shard.get(KEY, THEIRS.number).value, shard.machine.keys_in(PAGES))


def forged_root(kind: ValueType, rest: bytes = EMPTY_TREE, *, size: int = 0, last_page: int = 0) -> bytes:
    return record(ROOT_HEAD.pack(kind, size, SAVED_ID, last_page) + rest, flags=COLLECTION)


FORGED = {
    "too short": b"\1",
    "unknown flag": record(b"", flags=0x80),
    "no version": record(b"", version=0),
    "last version": record(b"", version=2**64 - 1),
    "lease": record(b"", 1, 1, flags=HAS_LIFETIME),
    "endless TTL": record(b"", 0, 2**64 - 1, flags=HAS_LIFETIME),
    "sliding without expiry": record(b"", 1, flags=SLIDING),
    "another long key": record((500).to_bytes(4, "big") + bytes(500), flags=LONG_KEY),
    "huge size": forged_root(ValueType.SET, size=2**64 - 1),
    "last page number": forged_root(ValueType.SET, last_page=2**64 - 1),
    "endless field TTL": forged_root(ValueType.HASH, FieldTimes(2**63 - 1, 0, 1, 1, 1).encode() + EMPTY_TREE),
    "no tree": forged_root(ValueType.LIST, encode_fields([(), 0, b""])),
    "endless tree": forged_root(ValueType.LIST, encode_fields([(), 0, b"", [2**60, [[b""], [1], [1], [1]]]])),
    "negative count": forged_root(ValueType.LIST, encode_fields([(), 0, b"", [1, [[b""], [1], [-1], [1]]]])),
    "bitmap without chunk size": forged_root(ValueType.BITMAP, encode_fields([(), 0, bytes(8), [0, []]])),
}


@pytest.mark.parametrize("name", FORGED)
def test_a_forged_record_is_refused_before_it_is_proposed(name: str) -> None:
    """An empty set in the same form is accepted."""
    assert planner().commands(keys(forged_root(ValueType.SET)), CEILINGS)
    with pytest.raises(InvalidRequest):
        planner().commands(keys(FORGED[name]), CEILINGS)


@pytest.mark.parametrize("namespace", [1, LEASES, FENCES, PAGES])
def test_internal_namespaces_cannot_be_loaded(namespace: int) -> None:
    """Only the restore of a cluster writes fences."""
    with pytest.raises(InvalidRequest):
        planner(namespace).commands(keys(record(b"")), CEILINGS)


def test_a_malformed_page_is_refused_before_it_is_proposed() -> None:
    """The error names its collection."""
    pages = saved_bitmap()[1]
    pages.records[1] = pages.records[1][:100]
    with pytest.raises(InvalidRequest, match="a page of the collection b'k'"):
        planner().commands(pages, CEILINGS)


MISPLACED_PAGES = {
    "branch instead of a leaf": [[b""], [1], [1], [1]],
    "chunk beyond the end": [(9).to_bytes(4, "big"), BITS[:CHUNK_BYTES]],
    "chunk number beyond 64 bits": [(1).to_bytes(4, "big") + bytes(9), BITS[:CHUNK_BYTES]],
}


@pytest.mark.parametrize("name", MISPLACED_PAGES)
def test_pages_that_do_not_fit_together_fail_only_the_read(name: str) -> None:
    """Each page is well-formed, but the second does not belong there. A replica reads a bitmap's pages by itself."""
    shard, (root, pages) = new_shard(), saved_bitmap()
    load(shard, root)
    pages.records[1] = record(encode_fields(MISPLACED_PAGES[name]))
    load(shard, pages)
    assert isinstance(shard.machine.read(Get(KEY, OURS.number), slot_of(KEY)), Failure)
    assert [KEY] == [entry.key for entry in shard.scan(Scan(b"", None, namespace=OURS.number)).entries]


@pytest.mark.slow
@given(st.data())
def test_no_changed_byte_stops_a_replica(data: st.DataObject) -> None:
    """Whatever is accepted can be applied, read, overwritten and stored."""
    shard, (root, pages) = new_shard(), saved_bitmap()
    batch = data.draw(st.sampled_from([root, pages]))
    at = data.draw(st.integers(0, len(batch.records) - 1))
    batch.records[at] = damaged(batch.records[at][:120], data) + batch.records[at][120:]
    with suppress(InvalidRequest):
        assert all(isinstance(load(shard, each), InternalResult) for each in (root, pages))
    shard.machine.read(Get(KEY, OURS.number), slot_of(KEY))
    shard.scan(Scan(b"", None, namespace=OURS.number))
    shard.assert_verified()
    shard.one(Put(KEY, b"v", namespace=OURS.number))
    shard.assert_verified()
