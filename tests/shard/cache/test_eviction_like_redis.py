"""The policy `ttl` beside Redis' `volatile-ttl`. Its LRU and LFU are approximations, so ours are held to the exact ones instead."""

import subprocess

import pytest

from raftcache.errors import QuotaExceeded
from raftcache.statemachine.operations import Put
from tests.framework.eviction.cache import CACHE, Cache
from tests.framework.nodes.cluster import InProcessCluster

VALUE_BYTES = 8_000_000
"""At Redis, which limits bytes only. Beside such values its own memory does not matter."""
TTLS = {"a": 0, "b": 7200, "c": 3600, "d": 0, "e": 9000}


@pytest.mark.slow
def test_the_same_keys_go_and_then_writes_are_refused(redis_cli: list[str]) -> None:
    """As the limit falls, the `ttl` policy evicts the same keys as Redis, and both refuse writes when no key has a
    TTL.
    """

    def redis(command: str) -> bytes:
        return subprocess.run([*redis_cli, *command.split()], check=False, capture_output=True).stdout

    cache = Cache(InProcessCluster(1), "ttl", keys_max=len(TTLS))
    redis("CONFIG SET maxmemory-policy volatile-ttl")
    for key, seconds in TTLS.items():
        cache.put([key.encode()], ttl_ms=1000 * seconds)
        redis(f"SETRANGE {key} {VALUE_BYTES} v")
        redis(f"EXPIRE {key} {seconds}" if seconds else "PING")
    for keys_max in (4, 3, 2, 1):
        cache.set("ttl", keys_max=keys_max)
        cache.nodes.tick(2)
        redis(f"CONFIG SET maxmemory {int((keys_max + 0.7) * VALUE_BYTES)}")
        assert sorted(redis("KEYS *").split()) == cache.held([key.encode() for key in TTLS])
    assert b"OOM" in redis("SET f v")
    assert isinstance(cache.nodes.ask(cache.nodes[1], Put(b"f", b"v", namespace=CACHE)).result, QuotaExceeded)
