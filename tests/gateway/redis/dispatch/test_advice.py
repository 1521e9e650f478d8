"""Error replies give advice that works."""

from tests.framework.gateway.redis_servers import RedisServers


def test_errors_of_a_sharded_database_say_what_helps() -> None:
    """CROSSSLOT names the command for an existing database, and OOM says that a collection counts as a whole."""
    servers = RedisServers(1, shards=1, kind="sharded")
    wire = servers.connect(servers.nodes[1])
    reply = wire.call("RENAME a b")
    assert reply.startswith("CROSSSLOT Keys in request don't hash to the same slot")
    assert "raftcache namespace convert redis-N --pinned" in reply
    assert b"OK" == wire.call("CONFIG SET maxmemory 100k")
    assert "a collection counts with all its elements" in wire.call([b"RPUSH", b"q", bytes(200_000)])


def test_a_tiny_maxmemory_needs_its_unit() -> None:
    """A forgotten `gb` would evict every key. Programs that send a plausible number of bytes work as with Redis."""
    wire = RedisServers().connect()
    assert "needs an explicit unit" in wire.call("CONFIG SET maxmemory 4 maxmemory-policy allkeys-lru")
    assert [b"maxmemory", b"0", b"maxmemory-policy", b"noeviction"] == wire.call("CONFIG GET maxmemory*")
    assert [b"OK"] * 3 == wire.pipeline(*[f"CONFIG SET maxmemory {size}" for size in ("4b", 1 << 20, 0)])
