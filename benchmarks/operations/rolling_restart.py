"""What clients notice of a rolling restart: `python -m benchmarks.operations.rolling_restart [KEYS]`, under a minute.

Python clients write all the time, while `raftcache cluster restart` leads through three nodes.
"""

import sys
import time

from benchmarks.measure.systems import raftcache_cluster
from benchmarks.run import TOP, say, scratch_directory
from benchmarks.suite.failures import writing
from benchmarks.suite.throughput import fill, keys_of
from tests.framework.processes.operator import operate

KEYS = 100_000


def main() -> None:
    with scratch_directory(TOP / "build") as scratch, raftcache_cluster(scratch / "rolling", shards=8) as system:
        fill(system, keys_of(int(sys.argv[1]) if sys.argv[1:] else KEYS))
        with writing(system) as seen:
            began = time.monotonic()
            operate(system.cluster, "cluster", "restart")
            seconds = time.monotonic() - began
    say(
        f"three nodes restarted in {seconds:.1f} s; {seen.failures.total()} of {seen.requests} requests failed, "
        f"longest pause {seen.longest_gap():.2f} s"
    )


if __name__ == "__main__":
    main()
