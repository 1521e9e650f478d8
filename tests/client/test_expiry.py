"""TTLs and the commands of a cache through the Python clients, and beside a Redis that is given the same commands."""

import math
import random
import subprocess
import uuid
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest

from raftcache import ops
from raftcache.client import Client, ConditionFailed, Entry, PutResult
from raftcache.client.model.ops import Operation
from raftcache.errors import InvalidRequest
from tests.framework.client.shared_cluster import TIMEOUT_SECONDS
from tests.framework.processes.cluster import Cluster

HOUR = 3600


def hours(seconds: float | None) -> int:
    """As Redis tells a TTL: -2 for no key, -1 for no end."""
    return -2 if seconds is None else -1 if seconds == math.inf else round(seconds / HOUR)


async def test_a_ttl_can_be_given_in_every_kind_of_write(rc: Any) -> None:
    """A TTL works in a single put, in a batch of plain puts, and in a transaction, which returns only its own results."""
    a, b, c = (f"{{{tag}}}{name}" for tag in [uuid.uuid4()] for name in "abc")
    await rc.put(a, b"1", ttl=datetime.now(UTC) + timedelta(hours=2))
    await rc.cas(b, None, b"1", ttl=timedelta(hours=3), sliding=True)
    assert [2, 3, -2] == [hours(entry and entry.ttl) for entry in await rc.get_many([a, b, c])]
    await rc.batch([ops.put(key, b"2", ttl=4 * HOUR) for key in (a, b)])
    done = await rc.txn(then=[ops.get_and_delete(a), ops.ttl(b), ops.persist(b), ops.ttl(b), ops.append(c, b"xy")])
    assert (4, 4, True, math.inf, 2) == (hours(done.results[0].ttl), hours(done.results[1]), *done.results[2:])
    await rc.put(a, b"1", ttl=datetime.now(UTC) - timedelta(hours=1))
    assert await rc.get(a) is None


async def test_rate_limit_tells_when_to_come_again(rc: Any) -> None:
    """The first increment begins the window; a refused one counts for nothing."""
    key = str(uuid.uuid4())
    assert [1, 2] == [await rc.incr(key, maximum=2, ttl=ttl) for ttl in (HOUR, 9 * HOUR)]
    with pytest.raises(ConditionFailed) as refusal:
        await rc.incr(key, maximum=2, ttl=HOUR)
    assert refusal.value.current is not None
    assert (b"2", 1) == (refusal.value.current.value, hours(refusal.value.current.ttl))


@pytest.mark.parametrize(
    "options",
    [
        *(
            {"ttl": ttl}
            for ttl in (
                0,
                -1,
                1e12,
                math.nan,
                -math.inf,
                "60",
                True,
                timedelta(0),
                datetime.fromisoformat("2100-01-01"),
            )
        ),
        {"sliding": True},
        {"ttl": math.inf, "sliding": True},
        {"ttl": 1, "keep_ttl": True},
    ],
    ids=str,
)
def test_bad_ttl_is_refused_before_it_is_sent(options: dict[str, Any]) -> None:
    """A bad TTL raises an error that names the argument, and nothing is sent."""
    with pytest.raises(InvalidRequest, match="ttl"):
        ops.put("k", b"v", **options)


def same_commands(key: str, seconds: int) -> list[tuple[str, Operation[Any]]]:
    """In Redis' words and in ours."""
    return [
        (f"SET {key} 1", ops.put(key, b"1")),
        (f"SET {key} 2 EX {seconds}", ops.put(key, b"2", ttl=seconds)),
        (f"SET {key} 3 KEEPTTL", ops.put(key, b"3", keep_ttl=True)),
        (f"SET {key} 4 EXAT 1500000000", ops.put(key, b"4", ttl=datetime.fromtimestamp(1_500_000_000, UTC))),
        (f"GET {key}", ops.get(key)),
        (f"GETSET {key} 5", ops.get_and_set(key, b"5")),
        (f"GETDEL {key}", ops.get_and_delete(key)),
        (f"GETEX {key} EX {seconds}", ops.get_and_touch(key, seconds)),
        (f"GETEX {key} PERSIST", ops.get_and_touch(key, math.inf)),
        (f"EXPIRE {key} {seconds}", ops.touch(key, seconds)),
        (f"INCR {key}", ops.incr(key)),
        (f"APPEND {key} 6", ops.append(key, b"6")),
    ]


@pytest.mark.slow
def test_redis_gives_the_same_results(cluster: Cluster, redis_cli: list[str]) -> None:
    """300 random commands on one key give the same results and TTLs as in Redis."""
    rng, key = random.Random(15), str(uuid.uuid4())
    script = [rng.choice(same_commands(key, rng.randint(1, 9) * HOUR)) for _ in range(300)]
    typed = "".join(f"{command}\nTTL {key}\n" for command, _ in script)
    theirs = subprocess.run(redis_cli, input=typed, capture_output=True, text=True, check=True).stdout.splitlines()
    with Client(cluster.endpoints, timeout=TIMEOUT_SECONDS) as client:
        ours: list[Any] = client.batch([each for _, operation in script for each in (operation, ops.ttl(key))])

    def said(result: Any) -> str:
        if isinstance(result, Entry):
            return result.value.decode()
        return "" if result is None else "OK" if isinstance(result, PutResult) else str(int(result))

    assert theirs[::2] == [said(result) for result in ours[::2]]
    assert [ttl if ttl < 0 else hours(ttl) for ttl in map(int, theirs[1::2])] == [hours(ttl) for ttl in ours[1::2]]
