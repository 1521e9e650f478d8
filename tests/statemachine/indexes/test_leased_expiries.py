"""A `GetLease` that takes several steps keeps its progress, and still sees the writes between them."""

import pytest

from raftcache.errors import NotCached
from raftcache.statemachine.indexes import leased_expiries
from raftcache.statemachine.indexes.leased_expiries import CACHED_RECORD_BYTES
from raftcache.statemachine.model.results import LeaseResult
from raftcache.statemachine.operations import GetLease, GrantLease, Put
from tests.framework.statemachine.leases import LeasingShard
from tests.framework.statemachine.shard import slot_for

pytestmark = pytest.mark.interpreted

DAY_MS = 86_400_000
VALUE = bytes(CACHED_RECORD_BYTES)
KEYS = [b"{t}%d" % number for number in range(6)]


@pytest.fixture(autouse=True)
def small_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    """A step reads one record, and the cache holds one."""
    monkeypatch.setattr(leased_expiries, "STEP_BYTES", 1)
    monkeypatch.setattr(leased_expiries, "CACHED_KEYS_MAX", 1)
    monkeypatch.setattr(leased_expiries, "REPLACED_KEYS_MAX", 2)


def lease_with(shard: LeasingShard, keys: list[bytes], ttl_ms: int = DAY_MS) -> GetLease:
    lease = shard.ask(GrantLease(b"{t}", DAY_MS)).lease
    shard.run(*[Put(key, VALUE, ttl_ms=ttl_ms, lease=lease) for key in keys])
    return GetLease(lease)


def step(shard: LeasingShard, read: GetLease) -> list[bytes] | None:
    try:
        found = shard.machine.read(read, slot_for(read), nonblocking=True)
    except NotCached:
        return None
    assert isinstance(found, LeaseResult), found
    return found.keys


def test_concurrent_reads_end_although_their_keys_exceed_the_cache() -> None:
    """Each takes one step for each of its keys."""
    shard = LeasingShard()
    reads = [lease_with(shard, KEYS[:3]), lease_with(shard, KEYS[3:])]
    lease_with(shard, [b"{t}cached"])
    rounds = [[step(shard, read) for read in reads] for _ in range(3)]
    assert [[None, None], [None, None], [KEYS[:3], KEYS[3:]]] == rounds


@pytest.mark.parametrize("later_writes", [1, 2, None])
def test_read_drops_the_expiries_that_have_changed_since_its_last_step(later_writes: int | None) -> None:
    """A key's TTL is extended, and the cache forgets that. With None, the read continues in another state instead."""
    shard = LeasingShard()
    read = lease_with(shard, KEYS, ttl_ms=5)
    assert step(shard, read) is None
    if later_writes is None:
        shard = LeasingShard()
        assert read == lease_with(shard, KEYS)
    else:
        shard.run(*[Put(key, VALUE, ttl_ms=DAY_MS, lease=read.lease) for key in KEYS[: 1 + later_writes]])
    shard.pass_time(5)
    assert KEYS[0] in next(keys for _ in KEYS if (keys := step(shard, read)) is not None)
