"""Keys that are too long for the storage engine behave like all others in the state machine."""

from random import Random

import pytest

from raftcache.auth.roles import PREFIX_BYTES_MAX
from raftcache.config.settings import KEY_BYTES_CEILING
from raftcache.model.ids import Revision, Slot
from raftcache.statemachine.model.layout import RECORD_HEAD, data_prefix, decode_record, seal
from raftcache.statemachine.model.long_keys import FOLDED_KEY_BYTES, PLAIN_KEY_BYTES_MAX, stored_key
from raftcache.statemachine.model.results import LeaseResult
from raftcache.statemachine.model.slots import SLOT_COUNT, slot_of
from raftcache.statemachine.operations import (
    Delete,
    DeleteMany,
    Expire,
    GetLease,
    GrantLease,
    Purge,
    Put,
    PutMany,
    Renew,
    Restore,
    RevokeLease,
    Touch,
    TtlKind,
    WriteResult,
)
from raftcache.statemachine.operations.internal.restore import SavedKey
from raftcache.statemachine.tables.changes import Change, ChangeKind
from raftcache.statemachine.tables.namespaces import Namespace, QuotaShare
from tests.framework.eviction.cache import CACHE, Cache
from tests.framework.nodes.cluster import InProcessCluster
from tests.framework.statemachine.shard import TERM, Shard, summary

HEAD = b"{t}".ljust(PLAIN_KEY_BYTES_MAX, b"x")
ONE, TWO = HEAD.ljust(KEY_BYTES_CEILING, b"1"), HEAD.ljust(KEY_BYTES_CEILING - 1, b"1") + b"2"


def changes_of(shard: Shard) -> list[Change]:
    """Returns a list to which the shard's changes are added from now on."""
    found: list[Change] = []
    shard.machine.subscribe(lambda _, changes: found.extend(changes))
    return found


@pytest.mark.slow
def test_a_stored_key_lies_in_the_slot_of_its_key() -> None:
    """Wherever the braces are, before, across or behind the end of the part that is kept, the slot stays."""
    random = Random(1)
    for _ in range(4000):
        key = bytearray(random.randbytes(PLAIN_KEY_BYTES_MAX + 6).translate(bytes.maketrans(b"{}", b"ab")))
        for _ in range(random.randrange(4)):
            key[random.choice([0, 1, 5, *range(PLAIN_KEY_BYTES_MAX - 3, len(key))])] = random.choice(b"{}")
        stored = stored_key(bytes(key))
        assert (slot_of(bytes(key)), FOLDED_KEY_BYTES) == (slot_of(stored), len(stored)), key


def test_no_grant_divides_keys_that_are_scanned_out_of_order() -> None:
    """The position of a scan would otherwise reveal the hash of a key that its user may not read."""
    assert PREFIX_BYTES_MAX == PLAIN_KEY_BYTES_MAX


def test_no_key_is_mistaken_for_another() -> None:
    """Keys that differ in their last byte, their common beginning, and a key's stored form all have their own values."""
    shard, keys = Shard(), [ONE, TWO, HEAD, HEAD + b"1", stored_key(ONE), stored_key(stored_key(ONE))]
    changes = changes_of(shard)
    shard.one(PutMany(keys, [b"%d" % at for at in range(len(keys))]))
    assert [(key, 0, at + 1, b"%d" % at) for at, key in enumerate(keys)] == [summary(each) for each in changes]
    shard.reload()
    shard.run(Delete(stored_key(ONE)), DeleteMany([TWO], Revision(99)))
    assert [b"0", None, b"2", b"3", None, b"5"] == [shard.value(key) for key in keys]
    shard.assert_verified()


@pytest.mark.parametrize("key", [b"", ONE + b"1"], ids=["empty", "too long"])
def test_a_key_that_cannot_exist_is_absent(key: bytes) -> None:
    """It cannot be written, but reading it, deleting it and giving it a TTL find nothing."""
    shard = Shard()
    shard.one(Put(ONE, b"v"))
    shard.refused(Put(key, b"v"))
    assert shard.get(key) is None
    assert [WriteResult(Revision(1)), WriteResult(Revision(1), False)] == shard.run(Delete(key), Touch(key, 5))


def test_a_long_key_is_renewed_and_expires_by_its_stored_key() -> None:
    """The expiry index holds the stored key, also after a load, and subscribers get the whole one."""
    shard = Shard()
    shard.run(Put(ONE, b"v"), Touch(ONE, 10, TtlKind.SLIDING))
    assert [stored_key(ONE)] == shard.expiring(10, 9)
    shard.run(Renew(TERM, [stored_key(ONE)]), at_ms=8)
    shard.reload()
    assert (b"v", []) == (shard.value(ONE), shard.expiring(17, 9))
    changes = changes_of(shard)
    shard.run(Expire(TERM, shard.expiring(18, 9)), at_ms=18)
    assert [(ChangeKind.EXPIRED, ONE)] == [(each.kind, each.key) for each in changes]
    shard.assert_verified()


@pytest.mark.slow
def test_long_keys_are_evicted_in_order_and_purged() -> None:
    """Reads at any replica count for the right key, also in a rebuilt order, and a dropped namespace loses its keys."""
    nodes = InProcessCluster(3)
    cache, keys = Cache(nodes, "lru", keys_max=3), [HEAD + b"%d" % number for number in range(4)]
    cache.put(keys[:3], bytes(10))
    cache.set("s3fifo", keys_max=3)
    nodes.tick(2)
    cache.set("lru", keys_max=3)
    nodes.tick(4)
    assert sorted(map(stored_key, keys[:3])) == sorted(cache.table.indexes.eviction_policies[CACHE].victims(9))
    cache.readers = [node for node in nodes if not node.leads()]
    for key in (keys[1], keys[2], keys[0]):
        cache.read([key])
        nodes.tick(2)
    cache.put(keys[3:])
    nodes.tick(2)
    assert [keys[0], keys[2], keys[3]] == cache.held(keys)

    shard = Shard()
    shard.allocate(QuotaShare(Namespace(CACHE, "cache")))
    shard.one(Put(ONE, b"v", namespace=CACHE))
    shard.allocate()
    shard.one(Purge(TERM, shard.machine.first_keys(CACHE, 9), CACHE))
    assert 0 == shard.machine.record_count


def test_the_keys_of_a_lease_are_limited_in_bytes() -> None:
    """A lease lists long keys whole, refuses more than its list may hold, and takes them with it."""
    shard = Shard()
    granted = shard.one(GrantLease(ONE, 1000))
    assert isinstance(granted, LeaseResult)
    keys = [ONE[:-1] + end for end in (b"a", b"b", b"c")]
    shard.run(*[Put(key, b"v", lease=granted.lease) for key in keys], Touch(keys[0], 5))
    assert "is full" in shard.refused(Put(ONE, b"v", lease=granted.lease)).message
    shard.run(Expire(TERM, []), at_ms=5)
    found = shard.machine.read(GetLease(granted.lease), Slot(granted.lease % SLOT_COUNT))
    assert isinstance(found, LeaseResult)
    assert keys[1:] == found.keys
    shard.one(RevokeLease(granted.lease))
    assert 0 == shard.machine.record_count


def test_a_long_key_of_an_older_backup_is_restored() -> None:
    """Releases up to 0.3 stored keys of up to 506 bytes as they are. Such a record is decoded, and folded anew."""
    key = b"k" * 506
    record_key = data_prefix(0) + key
    entry = decode_record(record_key, seal(record_key, RECORD_HEAD.pack(1, 0, 1, 1, 1) + b"v"))
    shard = Shard()
    shard.one(Restore(1, [SavedKey(entry.key, entry.value)]))
    assert b"v" == shard.value(key)
    shard.assert_verified()
