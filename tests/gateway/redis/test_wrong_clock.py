"""Times of day on the Redis port are judged by the clocks of a majority, and never by the leader's own."""

import pytest

from tests.framework.gateway.redis_servers import RedisServers, Wire

HOUR_MS = 3_600_000


def led_by_a_wrong_clock(wrong_ms: int) -> tuple[Wire, int]:
    """A client of a cluster whose leader's wall clock is off by `wrong_ms`, and the true time in seconds."""
    servers = RedisServers()
    wire = servers.connect()
    now = servers.nodes.lead().clock.wall_ms() // 1000
    servers.nodes.lead().clock.jump_wall_ms(wrong_ms)
    # The leader asks the voters for their clocks again after 10 s.
    servers.until(lambda: servers.nodes.lead().clock.wall_ms() - wrong_ms > (now + 12) * 1000)
    return wire, now + 12


def test_a_clock_that_is_ahead_ends_no_key_early() -> None:
    """Every command that takes or returns a time of day works as if the leader's clock were right."""
    wire, now = led_by_a_wrong_clock(2 * HOUR_MS)
    at = now + 3600
    for command in (
        *(f"EXPIREAT k {at}", f"PEXPIREAT k {at}000", f"EXPIREAT k {at} GT"),
        *(f"SET k v EXAT {at}", f"SET k v PXAT {at}000", f"GETEX k EXAT {at}", f"GETEX k PXAT {at}000"),
    ):
        wire.pipeline("SET k v EX 60", command)
        assert [pytest.approx(3600, abs=2), pytest.approx(at, abs=1)] == wire.pipeline("TTL k", "EXPIRETIME k"), command


@pytest.mark.slow
def test_a_clock_that_is_behind_keeps_no_key_whose_time_has_passed() -> None:
    """A time in the past removes the key within the same transaction, and LT compares with the true time."""
    wire, now = led_by_a_wrong_clock(-2 * HOUR_MS)
    assert [b"OK", 1] == wire.pipeline("SET k v EX 600", f"EXPIREAT k {now + 60} LT")
    assert [1, 0] == wire.pipeline("MULTI", f"EXPIREAT k {now - 60}", "EXISTS k", "EXEC")[-1]
