"""Measures what it costs a node that every call has a deadline of its own, as calls from grpc-go have:
`python -m benchmarks.cpu.deadlines [PAIRS]`.

It compares the leader's CPU time for gets without and with deadlines, by the method of `benchmarks.cpu.pairs`. A get of
one key is the cheapest call, so a deadline adds the largest share to it.
"""

import sys
from functools import partial

from benchmarks.cpu.pairs import SAMPLE_SECONDS, InvalidSample, compare
from benchmarks.load.loader import Requests, run_unary
from benchmarks.measure import usage
from benchmarks.measure.systems import GET, Raftcache, raftcache_cluster
from benchmarks.run import TOP, say, scratch_directory
from benchmarks.suite.throughput import fill, keys_of, random_requests
from raftcache.version import BUILD

OUTSTANDING = (64, 256)


def leader_cpu_us(system: Raftcache, gets: Requests, outstanding: int, *, deadlines: bool) -> float:
    """Runs a load of gets, and returns the leader's CPU time per get, in microseconds. Raises: `InvalidSample`."""
    address, process = system.leader(), system.processes()[system.leader_name()]
    before = usage.cpu_seconds(process)
    result = run_unary([address], GET, gets, outstanding=outstanding, seconds=SAMPLE_SECONDS, deadlines=deadlines)
    if result.failed:
        raise InvalidSample(result.statuses)
    return (usage.cpu_seconds(process) - before) * 1e6 / result.succeeded


def main(pairs: int) -> None:
    """Prints, for each number of outstanding calls, the CPU time without and with deadlines, and their ratio."""
    say(f"the {BUILD} build")
    keys = keys_of(1)
    with scratch_directory(TOP / "build") as scratch, raftcache_cluster(scratch / "cluster") as system:
        fill(system, keys)
        for outstanding in OUTSTANDING:
            sample = partial(leader_cpu_us, system, random_requests(system, "get", keys)[1], outstanding)
            what = f"get at {outstanding}, without and with deadlines, CPU us"
            compare(what, pairs, partial(sample, deadlines=False), partial(sample, deadlines=True))


if __name__ == "__main__":
    main(int(sys.argv[1]) if sys.argv[1:] else 20)
