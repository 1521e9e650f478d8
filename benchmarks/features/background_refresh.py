"""Waits and runs of a `@cached` function with and without background refresh:
`python -m benchmarks.features.background_refresh [FILE...]`.

It replays a trace through the real decorator and a real node. A wait is a call that runs the function itself, and a run
is any execution of the function. Without files, the trace is generated with a Zipf distribution. Files are read as by
`hit_ratios`.

Time is the position in the trace: before each call, the program sets the stored result's TTL to what would be left of
it. Each refresh ends before the next call, which is the best case. So the counts are the same on every machine. Nothing
is evicted, so keys are independent, and only a sample of them is replayed to save time.
"""

import argparse
import hashlib
import tempfile
from pathlib import Path
from typing import Literal

from benchmarks.features.hit_ratios import read_trace
from benchmarks.run import say
from raftcache import Client, cached
from tests.framework.eviction.traces import trace
from tests.framework.processes.cluster import running

STEP_SECONDS = 120
"""The TTL that stands for one request of the trace. It is far longer than a call really takes."""
TIMEOUT_SECONDS = 60


def replay(
    client: Client, calls: list[tuple[int, str]], *, ttl: int, stale_ttl: int, refresh: Literal["caller", "background"]
) -> tuple[int, int]:
    """Makes `calls`, each a position in the trace and a key, and returns the numbers of waits and of runs. The TTLs are
    in requests.
    """
    client.delete_range(prefix="{cached:")
    expiries: dict[str, int] = {}

    @cached(
        client,
        ttl=ttl * STEP_SECONDS,
        stale_ttl=stale_ttl * STEP_SECONDS,
        refresh=refresh,
        key="{key}",
        jitter=0,
        fail_open=False,
    )
    def load(key: str, now: int) -> int:
        expiries[key] = now + ttl + stale_ttl
        return now

    for now, key in calls:
        if key in expiries:
            stored, left = f"{{cached:{key}}}", expiries[key] - now
            found = client.touch(stored, left * STEP_SECONDS) if left > 0 else client.delete(stored)
            assert found, f"no result is stored under {stored}"
        load(key, now)
        assert client._current_driver().refreshes.drain(TIMEOUT_SECONDS)
    info = load.cache_info()
    assert info.refreshes_failed == 0, info
    return info.misses, info.misses + info.refreshes


def compare(client: Client, name: str, requests: list[bytes], sample: int) -> None:
    """Prints the waits and runs for one in `sample` keys of a trace, with TTLs of 1 and 10 % of its length."""
    keys = (hashlib.sha256(key).hexdigest()[:16] for key in requests)
    calls = [(now, key) for now, key in enumerate(keys) if int(key, 16) % sample == 0]
    for percent in (1, 10):
        ttl = len(requests) * percent // 100
        # Without background refresh, a single caller waits for every run, with or without a stale period.
        usual, _ = replay(client, calls, ttl=ttl, stale_ttl=0, refresh="caller")
        changes = [
            f"{100 * (count / usual - 1):+.0f} %"
            for stale_ttl in (ttl, 0)
            for count in replay(client, calls, ttl=ttl, stale_ttl=stale_ttl, refresh="background")
        ]
        say(f"| {name} | {len(calls):,} | {percent} % | {usual:,} | {' | '.join(changes)} |")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("files", nargs="*", type=Path, metavar="FILE", help="a recorded trace")
    parser.add_argument("--key-bytes", type=int, default=0, help="length of the keys in binary files")
    parser.add_argument("--requests", type=int, default=100_000, help="most requests of each trace (default 100,000)")
    parser.add_argument("--sample", type=int, default=40, help="replay one in this many keys (default 40)")
    options = parser.parse_args()
    traces = {
        path.name.partition(".")[0]: read_trace(path, key_bytes=options.key_bytes, most=options.requests)
        for path in options.files
    } or {"generated Zipf": trace("zipf", keys=options.requests // 10, requests=options.requests)}
    say(
        "| trace | calls | `ttl` | waits and runs by default | with `stale_ttl`: waits | runs | without: waits | runs |"
    )
    say("|---|" + "--:|" * 7)
    with (
        tempfile.TemporaryDirectory() as root,
        running(Path(root), nodes=1, shards=1) as cluster,
        Client(cluster.endpoints, timeout=TIMEOUT_SECONDS) as client,
    ):
        for name, requests in traces.items():
            compare(client, name, requests, options.sample)


if __name__ == "__main__":
    main()
