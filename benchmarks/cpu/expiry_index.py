"""Measures the CPU time of writes with a TTL and of expiry: `python -m benchmarks.cpu.expiry_index`.

A state machine over records in memory gets keys of 40 bytes, overwrites them in random order, and expires them as a leader
would. Each figure includes the background work on the index, but neither the log nor LMDB.
"""

import argparse
import time
from collections.abc import Callable
from functools import partial
from random import Random

from raftcache.statemachine.model.slots import slots_in
from raftcache.statemachine.model.ttl import Lifetime
from raftcache.statemachine.operations import Expire
from tests.framework.statemachine.shard import TERM, Shard

HOUR_MS = 3_600_000
BATCH_KEYS = 64


def write(shard: Shard, keys: list[bytes], ttl_ms: Callable[[], int]) -> None:
    table, values = shard.machine.table, [bytes(100)] * BATCH_KEYS
    for at in range(0, len(keys), BATCH_KEYS):
        batch = keys[at : at + BATCH_KEYS]
        table.clock.time_ms += 1
        lifetimes = [Lifetime(ttl and table.clock.time_ms + ttl) for ttl in [ttl_ms() for _ in batch]]
        table.write(batch, values, lifetimes=lifetimes, slots=slots_in(0, batch))
    shard.maintain()


def expire(shard: Shard) -> None:
    table = shard.machine.table
    table.clock.time_ms += 9 * HOUR_MS
    while table.indexes.expiring:
        Expire(TERM, table.indexes.expiries.expired(0, table.clock.time_ms, BATCH_KEYS)).execute(table)
    shard.maintain()


def measure(count: int, ttl_ms: Callable[[], int], *, is_stored: bool) -> list[float]:
    """Returns the microseconds for each new key, each overwrite and each expired key."""
    shard, keys, times = Shard(), [b"session:%032d" % number for number in range(count)], []
    if is_stored:
        shard.machine.expiry_maintenance.begin_storing()
    for work in (partial(write, shard, keys, ttl_ms), partial(write, shard, keys, ttl_ms), partial(expire, shard)):
        Random(len(times)).shuffle(keys)
        shard.reload()
        began = time.process_time()
        work()
        times.append((time.process_time() - began) * 1e6 / count)
    return times


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--keys", type=int, default=50_000, help="number of keys (default 50,000)")
    count = parser.parse_args().keys
    ttls = {"no TTL": lambda: 0, "one TTL": lambda: HOUR_MS, "random TTLs": partial(Random(1).randint, 60_000, HOUR_MS)}
    print("| us for each | new key | overwrite | expired key |\n|---|--:|--:|--:|")
    for name, ttl_ms in ttls.items():
        for is_stored in (False, True):
            times = " | ".join(f"{each:.2f}" for each in measure(count, ttl_ms, is_stored=is_stored))
            print(f"| {name}, {'stored' if is_stored else 'in memory'} | {times} |")


if __name__ == "__main__":
    main()
