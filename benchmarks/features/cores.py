"""What more processes on each of three hosts give, by CPU time: `python -m benchmarks.features.cores --help`.

Shards and outstanding requests grow with the processes, so each node has the same work. With a core for each node, the busiest one
sets the limit: "bound" is the operations that the cluster does per second of that node's CPU time.

On a machine with fewer cores than nodes that is an estimate: waiting for a core makes batches larger, and CPU caches colder.
"""

import argparse
import shutil
import statistics
import time
from collections.abc import Callable
from contextlib import closing
from functools import partial
from typing import TypeVar

from benchmarks.load.loader import run_unary
from benchmarks.measure import usage
from benchmarks.measure.systems import GET, PUT, Raftcache
from benchmarks.run import TOP, say, scratch_directory
from benchmarks.suite.throughput import keys_of, random_requests
from tests.framework.processes.hosts import Hosts, pids_of

SHARDS_PER_NODE = 2
OUTSTANDING_PER_NODE = 32
KEYS = 10_000

Outcome = TypeVar("Outcome")


def with_cpu_seconds(pids: list[int], run: Callable[[], Outcome]) -> tuple[Outcome, list[float]]:
    """What `run` returns, and the CPU time that each process took meanwhile."""
    before = list(map(usage.cpu_seconds, pids))
    return run(), [usage.cpu_seconds(pid) - earlier for pid, earlier in zip(pids, before, strict=True)]


def measure(hosts: Hosts, pids: list[int], seconds: float) -> None:
    """Prints the idle cost of the nodes, and their CPU time and throughput for puts and gets."""
    system = Raftcache(hosts)
    system.settle()
    _, idle = with_cpu_seconds(pids, partial(time.sleep, seconds))
    memory = statistics.fmean(usage.memory(pid).anonymous for pid in pids)
    say(f"  idle  {statistics.fmean(idle) / seconds:.1%} of a core and {memory / 2**20:.0f} MiB a node")
    for operation, path in (("put", PUT), ("get", GET)):
        addresses, requests = random_requests(system, operation, keys_of(KEYS))
        load = partial(run_unary, addresses, path, requests, outstanding=OUTSTANDING_PER_NODE * len(pids))
        load(seconds=seconds / 4)
        result, spent = with_cpu_seconds(pids, partial(load, seconds=seconds))
        say(
            f"  {operation}   {1e6 * sum(spent) / result.succeeded:.0f} us on all nodes, bound {result.succeeded / max(spent):,.0f}/s, "
            f"on this machine {result.succeeded / result.seconds:,.0f}/s, {result.failed} failed"
        )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument(
        "--processes", type=int, nargs="+", default=[1, 2, 8], help="node processes on each host (default 1 2 8)"
    )
    parser.add_argument("--seconds", type=float, default=4.0, help="duration of each load (default 4)")
    options = parser.parse_args()
    with scratch_directory(TOP / "build") as scratch:
        for count in options.processes:
            with closing(Hosts(scratch / str(count), processes=count, shards=3 * count * SHARDS_PER_NODE)) as hosts:
                hosts.start()
                say(f"3 hosts of {count} processes, {hosts.shards} shards")
                measure(hosts, [pid for host in hosts.nodes for pid in pids_of(host)], options.seconds)
            shutil.rmtree(hosts.root)


if __name__ == "__main__":
    main()
