"""The scrub of a live state finds each kind of damage, and raises no false alarm while entries are applied."""

import random
from collections.abc import Callable

import pytest

from raftcache.errors import Corruption
from raftcache.statemachine.machine import StateMachine
from raftcache.statemachine.model.layout import DEFAULT_PREFIX
from raftcache.statemachine.operations import Delete, Put
from raftcache.statemachine.scrub import STEP_BYTES, STEP_RECORDS, LiveStateCheck
from raftcache.statemachine.tables.sessions import SessionStamp, session_key
from tests.framework.statemachine.shard import Shard

KEYS = [b"k%04d" % number for number in range(3 * STEP_RECORDS)]
KEY = KEYS[STEP_RECORDS]
STORED = DEFAULT_PREFIX + KEY


def filled() -> Shard:
    shard = Shard()
    shard.run(*[Put(key, b"v", ttl_ms=1000) for key in KEYS])
    return shard


def audit_all(machine: StateMachine, between: Callable[[], object] = lambda: None) -> None:
    scrub = LiveStateCheck(machine.table)
    for _ in range(100):
        scrub.step()
        if scrub.done:
            return
        between()
    pytest.fail("the pass does not end")


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(5))
def test_writes_beside_the_pass_are_no_damage(seed: int) -> None:
    """The scrub reports no damage for concurrent writes, before or behind its cursor, in memory or half stored."""
    shard, rng = filled(), random.Random(seed)

    def write() -> None:
        for key in rng.sample(KEYS, 100):
            shard.one(rng.choice([Delete(key), Put(key, b"w"), Put(key + b"x", b"w", ttl_ms=5)]))
        if not shard.machine.write_back.storing:
            rng.choice([shard.machine.write_back.begin_storing, shard.machine.begin_flush])()
        shard.machine.write_back.store_some(300)

    audit_all(shard.machine, write)
    audit_all(shard.machine, write)


@pytest.mark.slow
def test_state_that_was_just_loaded_is_sound_and_compares_equal() -> None:
    """A freshly loaded state passes the scrub and has the same table hashes as a running one (compare etcd#15919)."""
    running, restarted = filled(), filled()
    for shard in (running, restarted):
        session = shard.open()
        stamps = [SessionStamp(session, sequence, 1) for sequence in range(1, 21)]
        shard.run(*[Put(key, b"w") for key in KEYS[:20]], stamps=stamps)
    restarted.reload()
    audit_all(restarted.machine)
    assert running.machine.table_hashes() == restarted.machine.table_hashes()


@pytest.mark.slow
def test_pass_ends_though_keys_arrive_faster_than_it_reads() -> None:
    """A scrub pass ends even if keys are added faster than it reads them."""
    shard = filled()
    audit_all(shard.machine, lambda: shard.run(*[Put(b"z%09d" % shard.machine.revision + key, b"") for key in KEYS]))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("damage", "finding"),
    [
        ("value", "checksum"),
        ("session", "checksum"),
        ("vanished", "hides keys"),
        ("older version", "outdated version"),
        ("separator", "by a scan only"),
        ("count", "key counts of the namespaces"),
    ],
)
def test_damage_is_found(damage: str, finding: str) -> None:
    """The scrub finds each kind of damage without any client reading the key."""
    shard = filled()
    session, older = shard.open(), shard.records.get(STORED) or b""
    shard.one(Put(KEY, b"w", ttl_ms=1000))
    records = shard.records
    audit_all(shard.machine)
    harms: dict[str, Callable[[], object]] = {
        "value": lambda: records.put(STORED, older[::-1]),
        "session": lambda: records.put(session_key(session), older),
        "vanished": lambda: records.delete(STORED),
        "older version": lambda: records.put(STORED, older),
        "separator": lambda: setattr(records, "get", lambda _: None),
        "count": lambda: setattr(shard.machine.table.usage[0], "keys", 1),
    }
    harms[damage]()
    with pytest.raises(Corruption, match=finding):
        audit_all(shard.machine)


def test_a_step_ends_behind_a_large_record_without_reading_the_next() -> None:
    """The next step finds the damage there."""
    shard = Shard()
    shard.run(Put(b"a", bytes(5 * STEP_BYTES)), Put(b"b", b"v"))
    shard.machine.table.records.active[DEFAULT_PREFIX + b"b"] += b"damage"
    scrub = LiveStateCheck(shard.machine.table)
    assert 1 == scrub.step()[0]
    with pytest.raises(Corruption):
        scrub.step()
