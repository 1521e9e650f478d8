"""The expiry index is filled in the background, stays bounded once it is stored, and repairs itself."""

from raftcache.errors import NotCached
from raftcache.statemachine.expiry_maintenance import STEP_RECORDS
from raftcache.statemachine.indexes.expiry_queues import VOLATILE
from raftcache.statemachine.indexes.leased_expiries import STEP_BYTES
from raftcache.statemachine.machine import StateMachine
from raftcache.statemachine.operations import Delete, Expire, GetLease, GrantLease, Put, PutMany, Touch
from raftcache.statemachine.scrub import LiveStateCheck
from tests.framework.statemachine.expiry_index import entries
from tests.framework.statemachine.leases import LeasingShard
from tests.framework.statemachine.shard import TERM, Shard, slot_for

DAY_MS = 86_400_000


def keys_of(count: int, prefix: bytes = b"key") -> list[bytes]:
    return [prefix + b"%06d" % number for number in range(count)]


def put(shard: Shard, keys: list[bytes], ttl_ms: int, namespace: int = 0) -> None:
    shard.run(
        *[
            PutMany(keys[at : at + 500], [b"v"] * len(keys[at : at + 500]), ttl_ms, namespace)
            for at in range(0, len(keys), 500)
        ]
    )


def restart(shard: Shard) -> None:
    """Loads the state again, and does no background work."""
    shard.machine = StateMachine(shard.records, shard.limits)


def scrub(shard: Shard) -> None:
    check = LiveStateCheck(shard.machine.table)
    while not check.done:
        check.step()


def expire_all(shard: Shard, now_ms: int, *, has_room: bool = True) -> None:
    """Does for many ticks what a leader and its background work do at the shard time `now_ms`."""
    shard.run(at_ms=now_ms)
    for _ in range(100):
        shard.maintain(has_room=has_room)
        for namespace in shard.machine.expiries.namespaces_due(now_ms):
            shard.one(Expire(TERM, shard.machine.expiries.expired(namespace, now_ms, 1000), namespace))


# --- In memory --------------------------------------------------------------------------------------------------------


def test_loaded_state_serves_before_its_index_is_filled() -> None:
    """Writes before and behind the rebuild's position end up in one order with the loaded keys."""
    shard, keys = Shard(), keys_of(STEP_RECORDS + 9)
    put(shard, keys, 100)
    restart(shard)
    work = shard.machine.expiry_maintenance
    assert (True, 0, [], b"v") == (shard.machine.has_ttls, work.percent, shard.expiring(), shard.value(keys[0]))
    work.step(0, has_room=True)
    assert (96, False) == (work.percent, shard.machine.expiries.is_complete(0))
    shard.run(Delete(keys[0]), Delete(keys[-1]), Touch(keys[1], 5), Touch(keys[-2], 6), Touch(keys[-3], 200))
    shard.maintain()
    assert [keys[1], keys[-2], *keys[2:-3], keys[-3]] == shard.expiring()
    assert (100, len(keys) - 2) == (work.percent, len(entries(shard.machine.table)))


def test_lease_hides_its_expired_keys_without_the_index() -> None:
    """After a start their records are read, and large ones only once and in steps."""
    shard = LeasingShard()
    lease = shard.ask(GrantLease(b"{t}", DAY_MS)).lease
    for key, ttl_ms, size in ((b"{t}a", 5, STEP_BYTES), (b"{t}b", 9, STEP_BYTES), (b"{t}c", 5, 1)):
        shard.one(Put(key, bytes(size), ttl_ms=ttl_ms, lease=lease))
    shard.pass_time(5)
    restart(shard)
    read, attempts = GetLease(lease), 0
    for attempts in range(1, 9):  # noqa: B007 - it is asserted below
        try:
            found = shard.machine.read(read, slot_for(read), nonblocking=True)
            break
        except NotCached:
            continue
    assert ([b"{t}b"], True) == (found.keys, attempts > 1)
    shard.one(Put(b"{t}b", bytes(STEP_BYTES), ttl_ms=1, lease=lease))
    shard.pass_time(1)
    assert [] == shard.ask(read).keys


def test_leased_key_is_expired_but_never_offered_for_eviction() -> None:
    """A key changes its queue when it gets or loses a lease, even if its expiry stays."""
    shard = LeasingShard()
    lease = shard.ask(GrantLease(b"k", DAY_MS)).lease
    shard.run(Put(b"k", b"", ttl_ms=5), Put(b"k", b"", ttl_ms=5, lease=lease))
    assert ([], [b"k"]) == (shard.expiring(), shard.machine.expiries.expired(0, 5, 9))
    shard.one(Put(b"k", b"", ttl_ms=5))
    assert [b"k"] == shard.expiring() == shard.machine.expiries.expired(0, 5, 9)


def test_scrub_has_an_index_in_memory_rebuilt_that_lacks_a_key() -> None:
    """It reports nothing while the index is merely incomplete."""
    shard = Shard()
    shard.run(Put(b"a", b"", ttl_ms=5), Put(b"b", b"", ttl_ms=9))
    restart(shard)
    scrub(shard)
    assert {} == shard.maintain()
    shard.machine.expiries.move(0, VOLATILE, b"a", old_ms=5, new_ms=0)
    scrub(shard)
    assert ({0: "a key with a TTL has no entry"}, [b"a", b"b"]) == (shard.maintain(), shard.expiring())
