"""Measures the cost of the scrub and the consistency check: `python -m benchmarks.operations.scrub [KEYS]`, a minute
and a half.

One per cent would drown in the noise of a load. Both run at a fixed rate whatever the load, so they are measured
without one:

    scrub               CPU time of idle nodes during a pass, minus that of the same nodes before it
    consistency check   CPU time for one replica's hashes, in this process; its two small messages are left out
"""

import random
import statistics
import sys
import time
from collections.abc import Callable
from pathlib import Path

from benchmarks.cpu.pairs import cpu_us
from benchmarks.measure.systems import PUT, Raftcache
from benchmarks.run import TOP, say, scratch_directory
from benchmarks.suite.throughput import SEED, VALUE, fill, keys_of, random_requests
from raftcache.config.settings import Config
from raftcache.shard.repair.consistency_check import COMPARE_EVERY_TICKS
from raftcache.shard.repair.scrub import PASS_BYTES_MIN
from raftcache.statemachine.operations import Put, SessionStamp
from tests.framework.processes.cluster import running, wait_until
from tests.framework.statemachine.shard import Shard

SETTINGS = {"log.level": "debug", "storage.log_bytes_per_checkpoint": "1MiB"}
"""Frequent checkpoints, so that this small state has one, as a large state does."""
SESSIONS, CHECKS = 1000, 100


def cores(system: Raftcache, during: Callable[[], object]) -> float:
    """Returns the share of a core that the average node uses while `during` runs, from the scheduler's nanosecond
    counters.
    """

    def used_ns() -> float:
        threads = [Path(f"/proc/{pid}/task").glob("*/schedstat") for pid in system.processes().values()]
        return statistics.fmean(sum(int(each.read_text().split()[0]) for each in node) for node in threads)

    before, began = used_ns(), time.monotonic_ns()
    during()
    return (used_ns() - before) / (time.monotonic_ns() - began)


def consistency_check_cores(keys: list[bytes]) -> float:
    """Returns the share of a core that the consistency check of one shard with these keys uses."""
    shard = Shard()
    for first in range(SESSIONS):
        shard.run(*[Put(key, VALUE) for key in keys[first::SESSIONS]])
        shard.one(Put(b"k", VALUE), SessionStamp(shard.open(), 1, 1))
    machine, began = shard.machine, time.process_time()
    for _ in range(CHECKS):
        _hashes = machine.record_count, machine.state_hash, machine.table_hashes(), machine.table.hashes.short_hashes()
    return (time.process_time() - began) / CHECKS / (COMPARE_EVERY_TICKS * Config().raft.tick_ms / 1000)


def main(count: int) -> None:
    keys = random.Random(SEED).sample(keys_of(count), count)
    with (
        scratch_directory(TOP / "build") as scratch,
        running(scratch / "nodes", settings=SETTINGS, shards=1) as cluster,
    ):
        system, node = Raftcache(cluster), cluster.nodes[0]
        system.settle()
        fill(system, keys)
        # A start empties the memtables, and the first pass follows it after a known pause.
        for each in cluster.nodes:
            each.stop()
            each.settings = {**each.settings, "storage.log_bytes_per_checkpoint": "64MiB"}
        earlier = len(node.events("scrub_finished"))
        cluster.restart(*cluster.nodes)
        begins = time.monotonic() + PASS_BYTES_MIN / Config().storage.scrub_bytes_per_second
        system.settle()
        time.sleep(max(0.0, begins - 22 - time.monotonic()))
        idle = cores(system, lambda: time.sleep(15))
        time.sleep(max(0.0, begins - time.monotonic()))
        scrub = cores(system, lambda: wait_until(lambda: len(node.events("scrub_finished")) > earlier, "a pass", count))
        seconds = float(str(node.events("scrub_finished")[-1]["seconds"]))
        state_bytes = node.metric("raftcache_state_bytes", shard="1")
        puts = random_requests(system, "put", keys)[1]
        loaded = cores(system, lambda: cpu_us(system, PUT, puts, 64, 3.0))
    check = consistency_check_cores(keys)
    say(f"a pass over {count:,} keys ({state_bytes / 1e6:.1f} MB of state), checkpoint and log: {seconds} s")
    say(f"extrapolated to a gigabyte of such state: {seconds * 1e9 / state_bytes / 60:.0f} minutes")
    say(f"of a core: scrub {scrub - idle:.2%}, consistency check {check:.3%}, a node under puts at 64 {loaded:.0%}")
    say(f"scrub and consistency check, of the loaded node's CPU time: {(scrub - idle + check) / loaded:.2%}")


if __name__ == "__main__":
    main(int(sys.argv[1]) if sys.argv[1:] else 50_000)
