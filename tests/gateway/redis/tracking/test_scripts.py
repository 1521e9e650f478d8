"""A tracking client keeps no stale copy of a key that its script uses without declaring it."""

import pytest

from raftcache.formats.feature_level import USED_KEYS
from raftcache.gateway.redis.tracking.feed import DatabaseFeed
from tests.framework.gateway.redis_servers import RedisServers, script
from tests.framework.gateway.tracking import CachingWire

pytestmark = pytest.mark.interpreted

LEVELS = pytest.mark.parametrize(("level", "expected"), [(USED_KEYS, [b"hidden"]), (USED_KEYS - 1, [None])])


@LEVELS
@pytest.mark.parametrize("options", ["", "BCAST PREFIX hid"])
def test_a_write_is_invalidated_with_the_reply(
    level: int, expected: list[bytes | None], options: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It does not depend on the watch, which may lag. Before the feature level is raised, all keys are invalidated."""
    servers = RedisServers(1, kind="pinned", feature_level=level)
    client = CachingWire(servers.connect(servers.nodes[1]), options)
    client.call("GET hidden", "GET other")
    client.take()
    monkeypatch.setattr(DatabaseFeed, "changed", lambda *_: None)
    client.call(script("redis.call('set', 'hidden', 1)"))
    assert expected == client.take(0)


@pytest.mark.slow
@LEVELS
@pytest.mark.parametrize("command", ["EVAL", "EVAL_RO"])
def test_a_read_is_invalidated_behind_the_reply(level: int, expected: list[bytes | None], command: str) -> None:
    """The key is not tracked, so no later change of it would be reported. The client's node is a follower."""
    servers = RedisServers(kind="pinned", feature_level=level)
    client = CachingWire(servers.connect())
    client.call("SET hidden 1", "GET tracked")
    client.take()
    assert [b"1", None] == client.call(script("return redis.call('mget', 'hidden', 'tracked')", command=command))
    assert ([], expected) == (client.invalidated_before_reply, client.take(0))


@pytest.mark.slow
def test_a_script_with_very_many_keys_invalidates_all() -> None:
    """The leader does not list them."""
    servers = RedisServers(1, kind="pinned")
    client = CachingWire(servers.connect(servers.nodes[1]))
    client.call("GET k")
    client.take()
    client.call(script("for i = 1, 200 do redis.call('get', string.rep('k', 1000) .. i) end"))
    assert [None] == client.take(0)
