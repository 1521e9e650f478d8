"""The work of one step of apply is bounded, and where an entry pauses changes no result."""

from collections.abc import Callable

import pytest

from raftcache.errors import BatchTooLarge
from raftcache.model.ids import Index, Revision, Slot
from raftcache.shard.watch.history import WatchHistory
from raftcache.statemachine import scan
from raftcache.statemachine.applier import PUTS_AT_ONCE
from raftcache.statemachine.codec import PutRun, encode_batch
from raftcache.statemachine.model.layout import DEFAULT_PREFIX
from raftcache.statemachine.model.lease_records import LEASES, key_of
from raftcache.statemachine.model.results import GetResult, LeaseResult
from raftcache.statemachine.model.slots import SHARD_WIDE, slot_of
from raftcache.statemachine.model.ttl import TtlKind
from raftcache.statemachine.operations import (
    Append,
    Command,
    Delete,
    Expire,
    Get,
    GetLease,
    GrantLease,
    Operation,
    Put,
    PutMany,
    PutManyResult,
    Renew,
    Result,
    RevokeLease,
    Scan,
    SessionStamp,
    Transaction,
)
from raftcache.statemachine.operations.internal import expiry
from raftcache.statemachine.tables import changes, write_set
from raftcache.statemachine.tables.changes import ChangeKind, ChangeList
from tests.framework.statemachine.shard import TERM, Shard

KEYS = [b"{tag}%03d" % number for number in range(3 * PUTS_AT_ONCE)]
VALUE = bytes(20_000)


def filled(put: Callable[[bytes], Put] = lambda key: Put(key, VALUE)) -> Shard:
    shard = Shard()
    shard.run(*map(put, KEYS))
    return shard


def test_entry_that_pauses_everywhere_equals_one_that_does_not() -> None:
    """Results, changes and state are the same, also with reads between the steps and for long runs of puts, new or repeated."""
    outcomes = []
    for work_bytes_max in (1, 1 << 40):
        shard = filled()
        machine, told = shard.machine, ChangeList()
        machine.subscribe(lambda _, step, told=told: told.extend(step))  # type: ignore[misc]
        run = PutRun(KEYS, [b"run"] * len(KEYS), SessionStamp(shard.open(), 1, 1))
        commands: list[Command | PutRun] = [
            Command(Put(KEYS[0], b"short-lived", ttl_ms=5), slot_of(KEYS[0])),
            Command(Append(KEYS[0], b"x"), slot_of(KEYS[0])),
            Command(PutMany(KEYS, [b"many"] * len(KEYS)), SHARD_WIDE),
            run,
            run,
        ]
        index = Index(machine.applied_index + 1)
        steps: list[list[Result]] = [machine.apply(index, TERM, encode_batch(commands, proposed_ms=0), work_bytes_max)]
        while machine.mid_entry:
            assert index - 1 == machine.applied_index
            machine.read(Get(KEYS[0]), slot_of(KEYS[0]), now_ms=1_000)
            steps.append(machine.resume(work_bytes_max))
        assert (work_bytes_max == 1) == (len(steps) > 8)
        shard.assert_verified()
        results = [result for step in steps for result in step]
        outcomes.append((results, list(told), machine.applied_index, machine.state_hash, machine.table_hashes()))
    assert outcomes[0] == outcomes[1]


def in_steps(shard: Shard, command: Command | PutRun, *, at_ms: int = 0) -> tuple[list[Result], int]:
    """Applies an entry with a pause wherever one is possible. Returns its results, and the work of its longest step in bytes."""
    machine, table = shard.machine, shard.machine.table
    data, before_bytes = encode_batch([command], proposed_ms=at_ms), table.work_bytes
    results = machine.apply(Index(machine.applied_index + 1), TERM, data, 1)
    longest_bytes = table.work_bytes - before_bytes
    while machine.mid_entry:
        before_bytes = table.work_bytes
        results += machine.resume(1)
        longest_bytes = max(longest_bytes, table.work_bytes - before_bytes)
    return results, longest_bytes


@pytest.mark.parametrize("numbered", [False, True], ids=["plain", "under a session"])
def test_small_puts_over_large_values_pause_after_each(numbered: bool) -> None:
    """A step is bounded by the values that its puts replace, however small the puts are."""
    shard, values = filled(), [b"v"] * len(KEYS)
    run = PutRun(KEYS, values, SessionStamp(shard.open(), 1, 1))
    shard.machine.flush()
    results, longest_bytes = in_steps(shard, run if numbered else Command(PutMany(KEYS, values), SHARD_WIDE))
    assert [PutManyResult(Revision(2 * len(KEYS)), len(KEYS))] == results
    assert longest_bytes < 2 * len(VALUE)
    shard.assert_verified()


@pytest.mark.slow
@pytest.mark.parametrize(
    "write",
    [
        Command(Put(KEYS[3], b"new"), slot_of(KEYS[3])),
        Command(PutMany([KEYS[3], KEYS[4]], [b"new"] * 2), SHARD_WIDE),
        Command(Transaction(then=(Put(KEYS[3], b"new"), Put(KEYS[4], b"new"))), slot_of(KEYS[3])),
    ],
    ids=["put", "many puts", "transaction"],
)
def test_write_to_a_key_of_an_expired_lease_ends_the_lease_in_steps(write: Command) -> None:
    """All keys of the lease expire at the revision of the first write, and no step reads all their values."""
    value, keys, shard, told = bytes(1 << 20), KEYS[:16], Shard(), ChangeList()
    granted = shard.one(GrantLease(keys[0], 1_000))
    assert isinstance(granted, LeaseResult)
    shard.run(*[Put(key, value, lease=granted.lease) for key in keys])
    shard.machine.flush()
    shard.machine.subscribe(lambda _, step: told.extend(step))
    revision = shard.machine.revision + 1
    _, longest_bytes = in_steps(shard, write, at_ms=2_000)
    assert longest_bytes < 12 * len(value)
    expired = [(each.key, each.revision) for each in told if each.kind is ChangeKind.EXPIRED and each.key in keys]
    assert [(key, revision) for key in keys] == sorted(expired)
    assert [b"new"] * len(write.operation.accesses()) == [
        entry.value for entry in shard.scan(Scan(b"", None, 99)).entries
    ]
    assert len(write.operation.accesses()) == shard.machine.record_count
    shard.assert_verified()


def with_leases(count: int) -> Shard:
    """Returns a shard with `count` leases of one second. Each has the next two of `KEYS`."""
    shard = Shard()
    for number in range(count):
        granted = shard.one(GrantLease(KEYS[0], 1_000))
        assert isinstance(granted, LeaseResult)
        shard.run(*[Put(key, b"old", lease=granted.lease) for key in KEYS[2 * number : 2 * number + 2]])
    return shard


def test_transaction_ends_every_expired_lease_that_it_meets() -> None:
    """Two leases end with one command, and a later command ends only the third."""
    shard = with_leases(3)
    shard.run(Transaction(then=(Put(KEYS[0], b"new"), Put(KEYS[2], b"new"))), at_ms=2_000)
    assert [KEYS[0], KEYS[2], KEYS[4], KEYS[5]] == shard.machine.first_keys(0, 99)
    shard.run(Put(KEYS[4], b"new"))
    assert [KEYS[0], KEYS[2], KEYS[4]] == shard.machine.first_keys(0, 99)


def test_expired_lease_ends_before_the_next_of_many_puts() -> None:
    """The keys of an expired lease are removed at the revision of the put that finds it, not of a later put."""
    shard, told = with_leases(1), ChangeList()
    shard.machine.subscribe(lambda _, step: told.extend(step))
    revision = shard.machine.revision + 1
    shard.run(PutMany([KEYS[0], KEYS[9]], [b"new"] * 2), at_ms=2_000)
    assert {revision} == {each.revision for each in told if each.kind is ChangeKind.EXPIRED}


def test_key_of_a_lease_keeps_its_own_expiry_over_a_restart() -> None:
    """The lease lists the key up to the same millisecond, by the rebuilt expiry index."""
    shard = Shard()
    granted = shard.one(GrantLease(KEYS[0], 1_000))
    assert isinstance(granted, LeaseResult)
    shard.one(Put(KEYS[0], b"", lease=granted.lease, ttl_ms=100))
    shard.reload()
    machine = shard.machine
    listed = [machine.read(GetLease(granted.lease), slot_of(KEYS[0]), now_ms=now_ms) for now_ms in (99, 100)]
    assert [1, 0] == [len(each.keys) for each in listed if isinstance(each, LeaseResult)]


def test_keys_of_a_lease_are_listed_without_reading_their_values() -> None:
    """`GetLease` reads no values, and leaves out keys whose own TTL has passed."""
    shard = Shard()
    granted = shard.one(GrantLease(KEYS[0], 1_000))
    assert isinstance(granted, LeaseResult)
    shard.run(*[Put(key, VALUE, lease=granted.lease, ttl_ms=100 + place) for place, key in enumerate(KEYS)])
    before_bytes = shard.machine.table.work_bytes
    listed = shard.machine.read(GetLease(granted.lease), slot_of(KEYS[0]), now_ms=109)
    assert isinstance(listed, LeaseResult)
    assert (KEYS[10:], True) == (list(listed.keys), shard.machine.read_hid_expired_key)
    assert shard.machine.table.work_bytes - before_bytes < len(VALUE)


def test_long_put_many_names_the_refused_puts_by_their_place_in_the_whole() -> None:
    """A long `PutMany` reports refused puts by their position in the whole batch, so the gateway retries exactly
    those.
    """
    slot = slot_of(KEYS[0])
    shard, foreign = Shard(ranges=((slot, Slot(slot + 1)),)), (1, PUTS_AT_ONCE, 2 * PUTS_AT_ONCE + 5)
    keys = [b"elsewhere" if place in foreign else key for place, key in enumerate(KEYS)]
    assert PutManyResult(Revision(len(keys) - len(foreign)), len(keys), foreign) == shard.one(PutMany(keys, keys))


@pytest.mark.interpreted
def test_transaction_on_too_many_large_values_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    """A transaction that touches too many bytes of stored values is refused, even if it neither carries nor returns
    them.
    """
    monkeypatch.setattr(write_set.WriteSet.__init__, "__defaults__", (10 * len(VALUE),))
    shard = filled()
    assert BatchTooLarge.reason == shard.refused(Transaction(then=tuple(Delete(key) for key in KEYS[:11]))).reason
    shard.one(Transaction(then=tuple(Delete(key) for key in KEYS[:10])))
    assert len(KEYS) - 10 == shard.machine.record_count


@pytest.mark.interpreted
def test_expired_values_count_against_the_limit_of_a_transaction(monkeypatch: pytest.MonkeyPatch) -> None:
    """Expired values that are not removed yet count against a transaction's limit of value bytes."""
    monkeypatch.setattr(write_set.WriteSet.__init__, "__defaults__", (10 * len(VALUE),))
    shard = filled(lambda key: Put(key, VALUE, ttl_ms=5))
    (refusal,) = shard.run(Transaction(then=tuple(Put(key, b"") for key in KEYS[:11])), at_ms=10)
    assert BatchTooLarge.reason == getattr(refusal, "reason", None)


@pytest.mark.interpreted
@pytest.mark.parametrize(
    ("maintenance", "at_ms"), [(Expire(TERM, KEYS), 100), (Renew(TERM, KEYS), 50)], ids=["expire", "renew"]
)
def test_maintenance_stops_after_its_bytes(maintenance: Operation, at_ms: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """`Expire` and `Renew` stop after a fixed number of record bytes, so every replica stops at the same key."""
    monkeypatch.setattr(expiry, "MAINTENANCE_RECORD_BYTES_MAX", 10 * len(VALUE))
    shard, told = filled(lambda key: Put(key, VALUE, ttl_ms=100, ttl_kind=TtlKind.SLIDING)), ChangeList()
    shard.machine.subscribe(lambda _, step: told.extend(step))
    shard.run(maintenance, at_ms=at_ms)
    assert KEYS[:10] == told.keys


@pytest.mark.interpreted
@pytest.mark.parametrize("spare_bytes", [-1, 0, 1])
def test_expire_stops_where_an_old_release_did(spare_bytes: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """Release 0.5.0 applied `limit_by_record_bytes` to the same entry, and its log must give the same state
    now. Whole records count, even live ones, whereas absent and repeated keys do not.
    """
    shard, live, expired = Shard(), KEYS[0], KEYS[1:5]
    shard.run(Put(live, VALUE), *[Put(key, VALUE, ttl_ms=100) for key in expired])
    table, keys = shard.machine.table, [expired[0], b"absent", live, expired[0], *expired[1:]]
    size = sum(len(table.records.get(DEFAULT_PREFIX + key) or b"") for key in (live, *expired[:2]))
    monkeypatch.setattr(expiry, "MAINTENANCE_RECORD_BYTES_MAX", size + spare_bytes)
    within_limit = [key for key in expiry.limit_by_record_bytes(table, keys, 0) if key in expired]
    shard.run(Expire(TERM, keys), at_ms=100)
    removed = [key for key in expired if table.stored(key, 0) is None]
    assert expired[: 3 if spare_bytes > 0 else 2] == within_limit == removed


@pytest.mark.interpreted
@pytest.mark.parametrize("asked", [Scan(b"", None, 1000, keys_only=True), Scan(b"", None, 1000, count_only=True)])
def test_scan_without_values_ends_after_the_bytes_that_it_verifies(
    asked: Scan, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A keys-only or count-only scan ends its page once the skipped values reach their byte limit."""
    monkeypatch.setattr(scan, "SKIPPED_BYTES_MAX", 10 * len(VALUE))
    page = filled().scan(asked)
    assert (9, True, KEYS[9]) == (page.count, page.more, page.next_key)


@pytest.mark.interpreted
def test_end_of_a_large_lease_does_not_keep_all_its_values(monkeypatch: pytest.MonkeyPatch) -> None:
    """The list of changes stays bounded, and the history begins after it instead of telling of keys without their previous values."""
    monkeypatch.setattr(changes, "DATA_BYTES_MAX", 10 * len(VALUE))
    shard = Shard()
    granted = shard.one(GrantLease(KEYS[0], 1_000))
    assert isinstance(granted, LeaseResult)
    shard.run(*[Put(key, VALUE, lease=granted.lease) for key in KEYS])
    history, sizes = WatchHistory(shard.machine), []
    shard.machine.subscribe(lambda _, step: sizes.append((step.data_bytes, history.add(step))))
    shard.one(RevokeLease(granted.lease))
    assert 0 == shard.machine.record_count
    assert [(True, 0)] == [(data_bytes < 12 * len(VALUE), kept) for data_bytes, kept in sizes]
    assert shard.machine.revision == history.floor


@pytest.mark.slow
@pytest.mark.parametrize("revoked", [True, False], ids=["revoked", "expired"])
def test_end_of_a_large_lease_pauses_and_stays_atomic(revoked: bool) -> None:
    """No step reads all values of the lease. Its keys vanish together, are reported together, and the state is as without pauses."""
    value, keys = bytes(1 << 20), KEYS[:16]
    whole, paused = Shard(), Shard()
    for shard in (whole, paused):
        granted = shard.one(GrantLease(keys[0], 1_000))
        assert isinstance(granted, LeaseResult)
        shard.run(*[Put(key, value, lease=granted.lease) for key in keys])
        shard.machine.flush()
    end = RevokeLease(granted.lease) if revoked else Expire(TERM, [key_of(granted.lease)], LEASES)
    commands = [Command(end, slot_of(keys[0]) if revoked else SHARD_WIDE)]
    data = encode_batch(commands, proposed_ms=whole.machine.clock_ms + (0 if revoked else 2_000))
    machine, index = paused.machine, Index(whole.machine.applied_index + 1)
    reported: list[ChangeList] = []
    machine.subscribe(lambda _, step: reported.append(step))
    work_bytes = [machine.table.work_bytes]
    results = machine.apply(index, TERM, data, 1)
    while machine.mid_entry:
        work_bytes.append(machine.table.work_bytes)
        assert [GetResult(machine.revision, None)] * len(keys) == [machine.read(Get(key), slot_of(key)) for key in keys]
        work_bytes.append(machine.table.work_bytes)
        results += machine.resume(1)
    work_bytes.append(machine.table.work_bytes)
    assert max(after - before for before, after in zip(work_bytes[::2], work_bytes[1::2], strict=True)) < 6 * len(value)
    assert whole.machine.apply(index, TERM, data) == results
    assert (whole.machine.state_hash, 0) == (machine.state_hash, machine.record_count)
    assert [keys] == [[key for key in step.keys if key in keys] for step in reported]
