"""An expiry comes back as it was set, however far away it is."""

import pytest

from raftcache.formats.feature_level import EXACT_EXPIRIES
from raftcache.statemachine.model.limits import INTEGER_MAX
from tests.framework.gateway.redis_servers import RedisServers, script

END_OF_9999_MS = 253_402_300_799_000
TIMES_MS = [1_800_000_000_499, END_OF_9999_MS, 1 << 53, INTEGER_MAX]


@pytest.fixture(scope="module")
def servers() -> RedisServers:
    return RedisServers()


@pytest.mark.parametrize("at_ms", TIMES_MS)
def test_each_command_keeps_a_time(servers: RedisServers, at_ms: int) -> None:
    """PEXPIRETIME returns the time that any command has set, also after writes that keep the TTL."""
    wire = servers.connect()
    wire.pipeline("SET a 1", "SET b 1", "DEL c e", "RPUSH c x")
    dump = wire.call("DUMP c")
    assert isinstance(dump, bytes)
    wire.pipeline(f"SET d 1 PXAT {at_ms}", f"GETEX a PXAT {at_ms}", f"PEXPIREAT c {at_ms}")
    wire.call([b"RESTORE", b"e", b"%d" % at_ms, dump, b"ABSTTL"])
    wire.call(script(f"redis.call('PEXPIREAT', KEYS[1], '{at_ms}')", "b"))
    servers.tick()
    wire.pipeline("INCR a", "SET b 2 KEEPTTL", "RPUSH c y", "COPY d f REPLACE", "RENAME e g")
    assert [at_ms] * 6 == wire.pipeline(*[f"PEXPIRETIME {key}" for key in "abcdfg"])
    assert [0, 0, 1] == wire.pipeline(
        f"PEXPIREAT a {at_ms} GT", f"PEXPIREAT a {at_ms} LT", f"PEXPIREAT a {at_ms - 1} LT"
    )


def test_a_long_duration_is_kept(servers: RedisServers) -> None:
    """TTL returns the 317 years that programs use for "never", and a later duration replaces the stored time."""
    wire, seconds = servers.connect(), 9_999_999_999
    wire.pipeline(f"SET a 1 EX {seconds}", f"SETEX b {seconds} 1", f"SET c 1 NX EX {seconds}", f"EXPIRE c {seconds}")
    assert [pytest.approx(seconds, abs=5)] * 3 == wire.pipeline("TTL a", "TTL b", "TTL c")
    assert [1, pytest.approx(1_700_000_060, abs=10**4)] == wire.pipeline("EXPIRE a 60", "EXPIRETIME a")
    assert "invalid expire time" in str(wire.call([b"RESTORE", b"z", b"%d" % INTEGER_MAX, wire.call("DUMP a")]))


@pytest.mark.parametrize("at_ms", TIMES_MS)
def test_a_field_keeps_its_time(servers: RedisServers, at_ms: int) -> None:
    """The expiry of a field survives DUMP and RESTORE, and HPTTL agrees with it."""
    wire = servers.connect()
    wire.call(f"HSETEX h PXAT {at_ms} FIELDS 1 f v")
    assert b"OK" == wire.call([b"RESTORE", b"i", b"0", wire.call("DUMP h"), b"REPLACE"])
    assert [at_ms] == wire.call("HPEXPIRETIME i FIELDS 1 f")
    assert [pytest.approx(at_ms - 1_700_000_000_000, abs=10**7)] == wire.call("HPTTL i FIELDS 1 f")


def test_a_time_survives_a_change_of_the_clock() -> None:
    """A leader that corrects its time of day still returns the time that was set."""
    servers = RedisServers()
    wire = servers.connect()
    wire.pipeline("SET k v PXAT 1800000000499", f"HSETEX h PXAT {END_OF_9999_MS} FIELDS 1 f v", "SET relative v EX 900")
    before = wire.call("PEXPIRETIME relative")
    for node in servers.nodes:
        node.clock.jump_wall_ms(60_000)
    servers.until(lambda: wire.call("PEXPIRETIME relative") != before)
    assert [1_800_000_000, [END_OF_9999_MS]] == wire.pipeline("EXPIRETIME k", "HPEXPIRETIME h FIELDS 1 f")


def test_an_unfinished_upgrade_rejects_what_it_cannot_store() -> None:
    """Below its feature level, a far expiry is an error without effect, and one until 2286 is kept."""
    wire = RedisServers(feature_level=EXACT_EXPIRIES - 1).connect()
    for command in (f"SET k v PXAT {END_OF_9999_MS}", "SETEX k 9999999999 v"):
        assert "raftcache cluster upgrade" in str(wire.call(command))
    assert [0, b"OK", 5_000_000_000] == wire.pipeline("EXISTS k", "SETEX k 5000000000 v", "TTL k")
