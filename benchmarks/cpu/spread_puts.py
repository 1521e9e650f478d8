"""Compares this tree with another on the CPU time of puts over many shards: `python -m benchmarks.cpu.spread_puts --old
TREE`.

The leaders are spread over three nodes, and each put goes to the leader of its key. The method is that of
`benchmarks.cpu.pairs`.
"""

import argparse
from functools import partial
from pathlib import Path

from benchmarks.cpu.pairs import InvalidSample, compare
from benchmarks.load.loader import Requests
from benchmarks.measure.systems import PUT, Raftcache, raftcache_cluster
from benchmarks.run import TOP, scratch_directory
from benchmarks.suite.routing import SHARDS_OUTSTANDING
from benchmarks.suite.throughput import KEYS, Plan, fill, keys_of, random_requests, unary

SAMPLE_SECONDS = 1.0


def cpu_us(system: Raftcache, addresses: list[str], puts: Requests, outstanding: int) -> float:
    """CPU time of all nodes per put. Raises: `InvalidSample`."""
    plan = Plan(1, SAMPLE_SECONDS, 0.0, system.cluster.root, lambda _: None)
    measured = unary(system, plan, "", PUT, puts, outstanding, writes=True, addresses=addresses)
    if measured.problems:
        raise InvalidSample(measured.problems)
    return measured.cpu_us


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument(
        "--old", type=Path, required=True, metavar="TREE", help="a directory with another `raftcache` package"
    )
    parser.add_argument("--shards", type=int, default=64, help="number of shards (default 64)")
    parser.add_argument(
        "--pairs", type=int, default=12, help="pairs of samples for each measurement, at least 3 (default 12)"
    )
    options = parser.parse_args()
    keys = keys_of(KEYS)
    with (
        scratch_directory(TOP / "build") as scratch,
        raftcache_cluster(scratch / "old", shards=options.shards, release=options.old.resolve()) as old,
        raftcache_cluster(scratch / "new", shards=options.shards) as new,
    ):
        samples = []
        for system in (old, new):
            fill(system, keys)
            system.settle()
            samples.append(partial(cpu_us, system, *random_requests(system, "put", keys)))
        for outstanding in SHARDS_OUTSTANDING:
            what = f"put at {outstanding} over {options.shards} shards, CPU us"
            compare(what, options.pairs, *[partial(sample, outstanding) for sample in samples])


if __name__ == "__main__":
    main()
