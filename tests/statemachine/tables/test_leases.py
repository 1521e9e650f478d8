"""Leases, locks and fences in the state machine: against a model, and at their bounds."""

from dataclasses import dataclass, replace
from typing import Any

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import Bundle, RuleBasedStateMachine, invariant, multiple, rule
from xxhash import xxh3_128_digest

from raftcache.statemachine.model.layout import decode_record
from raftcache.statemachine.model.lease_records import (
    FENCE_TTL_MS,
    FENCES,
    LEASE_KEYS_MAX,
    LEASES,
    LOCK_CLAIMS_MAX,
    LOCKS,
    token_of,
)
from raftcache.statemachine.model.restore_revisions import RESTORED_MIN
from raftcache.statemachine.model.slots import SLOT_COUNT, slot_of, tag_of
from raftcache.statemachine.operations import (
    CompareAndSwap,
    Delete,
    Evict,
    Get,
    GetLease,
    GrantLease,
    KeepAlive,
    Lock,
    ObserveLock,
    Operation,
    Put,
    RevokeLease,
    Scan,
    SetNamespaces,
    Touch,
    Transaction,
    TtlKind,
)
from raftcache.statemachine.operations.internal.restore import Restore, SavedKey
from raftcache.statemachine.tables.changes import Change, ChangeKind
from raftcache.statemachine.tables.namespaces import Eviction, Namespace, QuotaShare
from tests.framework.statemachine.leases import KEYS, LeasingShard, guard, reason_of
from tests.framework.statemachine.shard import TERM, Shard

NAMES = [b"{t}a", b"{t}lock"]
TTLS = st.sampled_from([1, 10, 100])


@dataclass
class Granted:
    ttl_ms: int
    left_ms: int
    lock: bytes = b""


class Leasing(RuleBasedStateMachine):
    """The model forgets a lease and its keys the moment that they end."""

    granted = Bundle("granted")

    def __init__(self) -> None:
        super().__init__()
        self.shard = LeasingShard()
        self.leases: dict[int, Granted] = {}
        self.keys: dict[bytes, tuple[int, int]] = {}
        """Lease and version."""
        self.fences: dict[tuple[bytes, bytes], int] = {}
        self.token = 0

    def _end(self, lease: int) -> None:
        self.leases.pop(lease, None)
        self.keys = {key: facts for key, facts in self.keys.items() if facts[0] != lease}

    def _write(self, key: bytes, lease: int) -> None:
        self.keys[key] = lease, self.keys.get(key, (0, 0))[1] + 1

    def _holder(self, name: bytes) -> int:
        return next((lease for lease, each in self.leases.items() if each.lock == name), 0)

    @rule(target=granted, ttl_ms=TTLS)
    def grant(self, ttl_ms: int) -> Any:
        lease = self.shard.ask(GrantLease(b"t", ttl_ms)).lease
        self.leases[lease] = Granted(ttl_ms, ttl_ms)
        return lease

    @rule(target=granted, name=st.sampled_from(NAMES), ttl_ms=TTLS, if_free=st.booleans())
    def lock(self, name: bytes, ttl_ms: int, if_free: bool) -> Any:
        lease = self.shard.ask(Lock(name, ttl_ms, b"me", if_free)).claim
        assert bool(if_free and self._holder(name)) == (not lease)
        if not lease:
            return multiple()
        assert self.token < token_of(lease)
        self.token, self.leases[lease] = token_of(lease), Granted(ttl_ms, ttl_ms, name)
        return lease

    @rule(lease=granted)
    def keep_alive(self, lease: int) -> None:
        assert ("" if lease in self.leases else "LEASE_EXPIRED") == reason_of(self.shard.ask(KeepAlive(lease)))
        if lease in self.leases:
            self.leases[lease].left_ms = self.leases[lease].ttl_ms

    @rule(lease=granted)
    def revoke(self, lease: int) -> None:
        assert (lease in self.leases) == self.shard.ask(RevokeLease(lease)).found
        self._end(lease)

    @rule(keys=st.permutations(KEYS), one=granted, other=granted)
    def put_with_leases(self, keys: list[bytes], one: int, other: int) -> None:
        both = Transaction(then=(Put(keys[0], b"", lease=one), Put(keys[1], b"", lease=other)))
        if {one, other} <= set(self.leases):
            assert self.shard.ask(both).succeeded
            self._write(keys[0], one)
            self._write(keys[1], other)
        else:
            assert "LEASE_EXPIRED" == self.shard.refused(both).reason

    @rule(key=st.sampled_from(KEYS), keep=st.booleans())
    def put(self, key: bytes, keep: bool) -> None:
        self.shard.ask(Put(key, b"", ttl_kind=TtlKind.KEEP if keep else TtlKind.FIXED))
        self._write(key, self.keys[key][0] if keep and key in self.keys else 0)

    @rule(key=st.sampled_from(KEYS))
    def persist(self, key: bytes) -> None:
        assert (key in self.keys) == self.shard.ask(Touch(key, 0, TtlKind.FOREVER)).succeeded

    @rule(key=st.sampled_from(KEYS))
    def delete(self, key: bytes) -> None:
        assert (self.keys.pop(key, None) is not None) == self.shard.ask(Delete(key)).deleted

    @rule(key=st.sampled_from([b"x", b"y"]), name=st.sampled_from(NAMES), token=st.integers(1, 3))
    def show_token(self, key: bytes, name: bytes, token: int) -> None:
        highest = self.fences[key, name] = max(token, self.fences.get((key, name), 0))
        assert ("FENCED" if token < highest else "") == reason_of(self.shard.ask(Delete(key, guard(key, name, token))))

    @rule(ms=st.sampled_from([1, 9, 90]), sweep=st.booleans())
    def pass_time(self, ms: int, sweep: bool) -> None:
        self.shard.pass_time(ms)
        if sweep:
            self.shard.sweep()
        for lease, each in list(self.leases.items()):
            each.left_ms -= ms
            if each.left_ms <= 0:
                self._end(lease)

    @rule()
    def restart(self) -> None:
        self.shard.reload()

    @invariant()
    def agrees(self) -> None:
        assert self.keys == {each.key: (each.lease, each.version) for each in self.shard.scan(Scan(b"", None)).entries}
        for name in NAMES:
            assert self._holder(name) == self.shard.ask(ObserveLock(name)).holder
        for lease, each in self.leases.items():
            found = self.shard.ask(GetLease(lease))
            keys = sorted(key for key, facts in self.keys.items() if facts[0] == lease)
            assert (each.left_ms, keys) == (found.left_ms, found.keys)

    def teardown(self) -> None:
        """In the end nothing is left but the keys without a lease."""
        self.shard.assert_verified()
        self.pass_time(FENCE_TTL_MS, sweep=True)
        assert len(self.keys) == self.shard.machine.record_count


TestLeasing = Leasing.TestCase
TestLeasing.settings = settings(max_examples=settings().max_examples // 3)


def test_every_slot_has_a_tag() -> None:
    """`tag_of` gives every slot a hash tag that maps a key to it, whatever follows the tag."""
    assert list(range(SLOT_COUNT)) == [slot_of(tag_of(slot) + b"}{x}") for slot in range(SLOT_COUNT)]


@pytest.mark.parametrize("how", ["revoked", "swept", "overwritten"])
def test_the_keys_of_a_lease_vanish_at_one_revision(how: str) -> None:
    """All keys of a lease are removed at one revision, whether it is revoked, swept, or found expired by a put."""
    shard = LeasingShard()
    lease = shard.ask(GrantLease(b"t", 10)).lease
    shard.run(*[Put(key, b"", lease=lease) for key in KEYS])
    seen: list[Change] = []
    shard.machine.subscribe(lambda _, changes: seen.extend(changes))
    revision = shard.machine.revision + 1
    if how == "revoked":
        shard.ask(RevokeLease(lease))
    shard.pass_time(10)
    if how == "overwritten":
        shard.ask(Put(KEYS[1], b""))
    shard.sweep()
    kind = ChangeKind.DELETED if how == "revoked" else ChangeKind.EXPIRED
    gone = [(each.key, each.kind, each.revision) for each in seen if not each.namespace and each.new is None]
    assert [(key, kind, revision) for key in KEYS] == sorted(gone)


def test_a_read_knows_that_it_hid_a_lease_by_its_estimate() -> None:
    """A read sets `read_hid_expired_key` when it hides a lease that has expired only by the estimated time."""
    shard = LeasingShard()
    lease = shard.ask(Lock(b"t", 10)).claim
    shard.ask(Put(b"t", b"", lease=lease))
    for read in (Get(b"t"), GetLease(lease), ObserveLock(b"t"), Scan(b"", None)):
        for now_ms in (9, 10):
            shard.machine.read(read, slot_of(b"t"), now_ms)
            assert (now_ms == 10) == shard.machine.read_hid_expired_key


@pytest.mark.parametrize(("now_ms", "alive"), [(4, [b"{t}leased", b"{t}timed"]), (5, [b"{t}leased"]), (10, [])])
def test_a_listing_leaves_out_keys_that_expired_by_ttl_or_lease(now_ms: int, alive: list[bytes]) -> None:
    """Their records are still stored."""
    shard = LeasingShard()
    shard.ask(Put(b"{t}leased", b"", lease=shard.ask(Lock(b"t", 10)).claim))
    shard.ask(Put(b"{t}timed", b"", ttl_ms=5))
    page = shard.machine.read(Scan(b"", limit=10), slot_of(b"t"), now_ms)
    assert alive == [entry.key for entry in page.entries]
    assert (now_ms >= 5) == shard.machine.read_hid_expired_key


def test_keys_of_a_lease_and_work_of_an_entry_are_bounded() -> None:
    """A lease holds at most `LEASE_KEYS_MAX` keys at a time, and one entry removes no more than one full lease."""
    shard = LeasingShard()
    lease = shard.ask(GrantLease(b"t", 10)).lease
    shard.ask(GrantLease(b"t", 11))
    shard.ask(Transaction(then=tuple(Put(b"{t}%d" % number, b"", lease=lease) for number in range(LEASE_KEYS_MAX))))
    assert "is full" in shard.refused(Put(b"t", b"", lease=lease)).message
    shard.ask(Delete(b"{t}0"))
    assert shard.ask(Put(b"t", b"", lease=lease)).succeeded
    shard.pass_time(11)
    shard.sweep()
    assert 1 == shard.machine.record_count


def test_a_leased_key_outlasts_eviction_and_the_default_ttl() -> None:
    """A leased key is exempt from eviction and the default TTL, and leaves its lease when its namespace is dropped."""
    shard, cache = LeasingShard(), Namespace(16, "cache", keys_max=9, eviction=Eviction.LRU, default_ttl_ms=5)
    shard.allocate(QuotaShare(cache, keys_max=9))
    lease = shard.ask(Lock(b"t", 100)).claim
    shard.run(Put(b"t", b"", lease=lease), Put(b"t", b"", lease=lease, namespace=16), Put(b"u", b"", namespace=16))
    shard.allocate(QuotaShare(cache, keys_max=0))
    shard.ask(Evict(TERM, [b"t", b"u"], 16, shard.machine.revision))
    shard.pass_time(50)
    assert (1, [b"t", b"t"]) == (shard.machine.keys_in(16), shard.ask(GetLease(lease)).keys)
    shard.allocate()
    assert [b"t"] == shard.ask(GetLease(lease)).keys
    shard.ask(RevokeLease(lease))
    assert 0 == shard.machine.record_count
    shard.assert_verified()


@pytest.mark.slow
def test_the_queue_of_a_lock_is_bounded() -> None:
    """A lock with `LOCK_CLAIMS_MAX` claims accepts no further one."""
    shard = LeasingShard()
    shard.run(*[Lock(b"t", 10)] * LOCK_CLAIMS_MAX)
    refused = shard.ask(Lock(b"t", 10))
    assert (0, LOCK_CLAIMS_MAX - 1) == (refused.claim, refused.waiting)


@pytest.mark.parametrize(
    "operation",
    [
        GrantLease(b"t", 0),
        GrantLease(b"t", 2**64 - 1),
        KeepAlive(0),
        Lock(b"", 1),
        Lock(b"t", 1, bytes(1025)),
        Put(b"t", b"", guard(b"t", b"lock", 0)),
        Delete(b"t", guard(b"t", b"", 1)),
        Transaction(guard(b"t", b"lock", 2**63)),
        CompareAndSwap(b"t", None, b"", lease=1),
        Put(b"t", b"", lease=slot_of(b"t"), namespace=LEASES),
    ],
)
def test_bad_input_is_refused(operation: Operation) -> None:
    """The state machine refuses each of these with a reason that blames the request."""
    assert Shard().refused(operation).reason in ("INVALID_REQUEST", "VALUE_TOO_LARGE", "CROSS_SLOT")


@pytest.mark.interpreted
def test_a_full_lease_is_counted_and_listed_without_its_values(monkeypatch: pytest.MonkeyPatch) -> None:
    """A full lease is counted and listed without reading its values, which may total 256 MiB."""
    shard = LeasingShard()
    lease = shard.ask(GrantLease(b"t", 10)).lease
    shard.run(*[Put(b"{t}%d" % number, b"", lease=lease) for number in range(LEASE_KEYS_MAX)])
    read = []
    monkeypatch.setattr(
        "raftcache.statemachine.tables.keys.decode_record", lambda *both: read.append(both) or decode_record(*both)
    )
    assert "is full" in shard.ask(Put(b"t", b"", lease=lease)).message
    assert LEASE_KEYS_MAX == len(shard.ask(GetLease(lease)).keys)
    assert len(read) < 10


def test_members_may_have_any_bytes_and_ttls_of_their_own() -> None:
    """The keys of a lease may have their own TTLs and contain any bytes, including the separators of the member
    list.
    """
    shard = LeasingShard()
    lease = shard.ask(GrantLease(b"t", 10)).lease
    keys = [b"{t}", b"{t}\xff", b"{t}\xff\0\0\0\0\0{t}", b"{t}\xff\1"]
    shard.run(*[Put(key, b"", ttl_ms=number + 1, lease=lease) for number, key in enumerate(keys)])
    for gone in range(1, 4):
        shard.pass_time(1)
        assert keys[gone:] == shard.ask(GetLease(lease)).keys
        shard.sweep()
    shard.pass_time(1)
    shard.ask(Put(keys[3], b"", lease=lease))
    assert keys[3:] == shard.ask(GetLease(lease)).keys
    shard.ask(RevokeLease(lease))
    assert 0 == shard.machine.record_count
    shard.assert_verified()


def test_an_expired_waiter_has_no_claim() -> None:
    """A waiter's claim on a lock ends when it expires, even before it is removed (etcd #19597)."""
    shard = LeasingShard()
    _, waiter = (shard.ask(Lock(b"t", ttl_ms)).claim for ttl_ms in (100, 10))
    shard.pass_time(10)
    assert 0 == shard.ask(ObserveLock(b"t", waiter)).claim


def test_a_fence_stands_for_30_days() -> None:
    """A fence rejects lower tokens for 30 days, and accepts its own token again."""
    shard = LeasingShard()
    shard.ask(Delete(b"t", guard(b"t", b"lock", 2)))
    shard.pass_time(30 * 86_400_000 - 1)
    assert ["FENCED", ""] == [reason_of(shard.ask(Delete(b"t", guard(b"t", b"lock", token)))) for token in (1, 2)]


def test_dropping_a_namespace_ends_its_locks_and_fences() -> None:
    """A lock of a dropped namespace cannot be renewed, and a new namespace of that name starts without locks or fences."""
    shard = LeasingShard()
    shard.allocate(QuotaShare(Namespace(16, "app")))
    claim = shard.ask(Lock(b"t", 10, namespace=16)).claim
    shard.ask(Delete(b"t", guard(b"t", b"t", 2**62), namespace=16))
    shard.allocate(QuotaShare(Namespace(17, "app")))
    assert "LEASE_EXPIRED" == reason_of(shard.ask(KeepAlive(claim)))
    assert "NAMESPACE_CHANGED" == reason_of(shard.ask(Lock(b"t", 10, namespace=16)))
    assert 0 == shard.ask(Lock(b"t", 10, namespace=17)).waiting
    assert "" == reason_of(shard.ask(Delete(b"t", guard(b"t", b"t", 1), namespace=17)))
    shard.pass_time(10)
    shard.sweep()
    assert (0, 0) == (shard.machine.keys_in(LEASES), shard.machine.keys_in(LOCKS))


def test_a_restored_fence_follows_the_name_of_its_namespace() -> None:
    """A fence holds after a restore that gives its namespace another number, and not in the one with the old number."""
    old, new = LeasingShard(), LeasingShard()
    old.allocate(QuotaShare(Namespace(17, "app")))
    old.ask(Delete(b"t", guard(b"t", b"lock", 2), namespace=17))
    (key,) = old.machine.first_keys(FENCES, 2)
    new.allocate(QuotaShare(Namespace(16, "app")), QuotaShare(Namespace(17, "other")))
    new.ask(Restore(RESTORED_MIN, [SavedKey(key, old.machine.table.get(key, FENCES).value)], FENCES))
    late = [Delete(b"t", guard(b"t", b"lock", 1), namespace=number) for number in (16, 17)]
    assert ["FENCED", ""] == [reason_of(new.ask(delete)) for delete in late]


def test_a_fence_of_release_0_3_holds_in_every_namespace() -> None:
    """A fence from a backup of release 0.3, whose locks had no namespace, refuses older tokens everywhere."""
    shard = LeasingShard()
    shard.allocate(QuotaShare(Namespace(16, "app")))
    saved = SavedKey(tag_of(slot_of(b"t")) + xxh3_128_digest(b"lock"), (2).to_bytes(8, "big"))
    shard.ask(Restore(RESTORED_MIN, [saved], FENCES))
    for namespace in (0, 16):
        deletes = [Delete(b"t", guard(b"t", b"lock", token), namespace=namespace) for token in (1, 2)]
        assert ["FENCED", ""] == [reason_of(shard.ask(delete)) for delete in deletes]


def test_a_new_leased_key_has_no_ttl_to_keep() -> None:
    """A put that keeps the TTL does not give it the namespace's default."""
    shard = LeasingShard()
    shard.allocate(QuotaShare(Namespace(16, "cache", default_ttl_ms=5)))
    lease = shard.ask(Lock(b"t", 100)).claim
    shard.run(Put(b"t", b"", ttl_kind=TtlKind.KEEP, lease=lease, namespace=16))
    shard.pass_time(50)
    assert shard.ask(Get(b"t", 16)).entry is not None


def test_tokens_in_the_default_namespace_lie_above_the_floor() -> None:
    """Its first number can lose the name and get it back, when a restore in place is undone."""
    shard = Shard()
    shard.one(SetNamespaces(replace(shard.machine.namespaces.allocation, stamp=(1, 1), token_floor=1000)))
    assert shard.one(Lock(b"job", 60_000)).claim // SLOT_COUNT > 1000
