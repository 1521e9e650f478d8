"""Replicas hash and compare these records, so their bytes must not depend on the release of msgspec.

A change of raftcache that makes a test here fail needs a feature level.
"""

import pytest

from raftcache.errors import Corruption
from raftcache.statemachine.model.layout import seal
from raftcache.statemachine.tables.lease_terms import LEASE_TERMS, LeaseTerms
from raftcache.statemachine.tables.meta import OWNERSHIP_KEY, ShardPhase, ShardUsage, SlotOwnership
from raftcache.statemachine.tables.namespaces import ALLOCATION, Eviction, Namespace, QuotaAllocation, QuotaShare
from raftcache.statemachine.tables.usage import NamespaceUsage


def test_the_bytes_of_a_lease() -> None:
    """A lease's record is a part of the state hash."""
    terms = LeaseTerms(1 << 32, 70_000, 300, b"job", True, bytes(256), 9)
    expected = bytes.fromhex("01 97 cf0000000100000000 ce00011170 cd012c c4036a6f62 c3 c50100") + bytes(256) + b"\x09"
    assert expected == LEASE_TERMS.encode(terms)


def test_the_bytes_of_the_usage() -> None:
    """Neither the order in which a replica met the namespaces nor an emptied one leaves a trace."""
    usage = {17: NamespaceUsage(1, 200, 0), 16: NamespaceUsage(), 0: NamespaceUsage(3, 4, 2)}
    expected = b"\2\x82\xaetime_of_day_ms\5\xa6counts\x82" + bytes.fromhex("00 93030402 11 9301ccc800")
    assert expected == ShardUsage.of(5, usage).encode()


def test_the_bytes_of_the_ownership() -> None:
    """The owned slots are a part of the table hashes."""
    ownership = SlotOwnership(3, ((0, 16384),), ShardPhase.CLOSED, 1, 2, 3, 4, 5, 6, 7, bytes(2048), 1)
    assert (
        b"\2\x8c\xa5shard\3\xa6ranges\x91\x92\0\xcd\x40\0\xa5phase\2\xa6parent\1\xaefirst_revision\2\xabimport_term\3"
        b"\xadimport_number\4\xadaborted_split\5\xa5split\6\xa8split_at\7\xaccached_slots\xc5\x08\0%b\xaddelegation_ms\1"
    ) % bytes(2048) == ownership.encode()


def test_the_bytes_of_an_allocation() -> None:
    """The quota shares are a part of the table hashes."""
    share = QuotaShare(Namespace(16, "a", 1, 2, Eviction.TTL, 4, 5, 6, 3), 7)
    assert (
        b"\x85\xa5stamp\x92\1\2\xa5epoch\3\xabnext_number\x11\xa6shares\x91\x93"
        b"\x89\xa6number\x10\xa4name\xa1a\xa9bytes_max\1\xa8keys_max\2\xa8eviction\3\xaedefault_ttl_ms\4"
        b"\xadrenamed_epoch\5\xafsuspended_epoch\6\xabtoken_floor\3\7\xcf\x3f\xff\xff\xff\xff\xff\xff\xff\xabtoken_floor\4"
    ) == ALLOCATION.encode(QuotaAllocation((1, 2), 3, 17, (share,), 4))


@pytest.mark.parametrize(("field", "value"), [("shard", -1), ("phase", 3), ("split_at", 16385), ("cached_slots", b"x")])
def test_an_impossible_record_is_corruption(field: str, value: object) -> None:
    """A valid checksum does not make up for a field outside its range."""
    ownership = SlotOwnership(3, ())
    setattr(ownership, field, value)
    with pytest.raises(Corruption, match="no release wrote"):
        SlotOwnership.decode(seal(OWNERSHIP_KEY, ownership.encode()))
