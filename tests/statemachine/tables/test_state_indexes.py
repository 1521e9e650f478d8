"""The indexes of a loaded state treat leases and eviction policies as those of a running one do."""

from raftcache.statemachine.operations import GrantLease, Put
from raftcache.statemachine.scrub import LiveStateCheck
from tests.framework.eviction.cache import CACHE, limits
from tests.framework.statemachine.shard import Shard


def reloaded(policy: str) -> Shard:
    """Returns a cache with two keys that have a TTL, of which one also has a lease."""
    shard = Shard()
    shard.one(limits(policy))
    lease = shard.one(GrantLease(b"lock", 60_000, namespace=CACHE)).lease
    shard.one(Put(b"lock", b"", ttl_ms=1_000, lease=lease, namespace=CACHE))
    shard.one(Put(b"plain", b"", ttl_ms=2_000, namespace=CACHE))
    shard.reload()
    assert 2 == shard.machine.namespaces.usage(CACHE).keys
    return shard


def test_eviction_by_ttl_gets_no_order_and_knows_the_leased_keys() -> None:
    """It uses the expiry index, which the scrub compares with the records."""
    table = reloaded("ttl").machine.table
    scrub = LiveStateCheck(table)
    scrub.step()
    assert (True, {}) == (scrub.is_complete, table.indexes.eviction_policies)
