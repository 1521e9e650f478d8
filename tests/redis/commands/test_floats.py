"""INCRBYFLOAT and HINCRBYFLOAT compute with the `long double` of x86-64, as Redis does there."""

import platform
import random
import socket

import pytest

from tests.framework.gateway.redis_comparison import Comparison
from tests.framework.gateway.redis_servers import RedisServers


def test_sums_have_the_rounding_errors_of_redis() -> None:
    """Small sums look decimal, and larger ones show that they have 64 bits."""
    servers = RedisServers(1)
    wire = servers.connect(servers.nodes[1])
    sums = {
        ("10.5", "0.1"): b"10.6",
        ("1000.1", "0.1"): b"1000.19999999999999996",
        ("18446744073709551616", "1"): b"18446744073709551616",
        ("18446744073709551616", "3"): b"18446744073709551620",
        ("0x10", "-1e-4000"): b"16",
        ("1e4932", "1e4932"): "ERR increment would produce NaN or Infinity",
        ("0", "1e4933"): "ERR value is not a valid float",
    }
    assert sums == {(old, delta): wire.pipeline(f"SET k {old}", f"INCRBYFLOAT k {delta}")[1] for old, delta in sums}


@pytest.mark.slow
@pytest.mark.skipif(platform.machine() != "x86_64", reason="Redis has another `long double` on this machine")
def test_random_sums_are_those_of_redis(redis: socket.socket) -> None:
    """Every digit is the same."""
    both, draw = Comparison(redis), random.Random(0)
    for _ in range(20):
        deltas = [f"{draw.randint(-(10**7), 10 ** draw.randint(1, 22))}e{draw.randint(-20, 3)}" for _ in range(20)]
        both.check("DEL k h", *(f"{form} {each}" for each in deltas for form in ("INCRBYFLOAT k", "HINCRBYFLOAT h f")))
