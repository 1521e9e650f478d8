"""Measures raftcache as its users call it, beside etcd 3.5 and Valkey 9, and says which targets it meets.

The whole run takes about 25 minutes on two cores, 16 GB of memory and 20 GB of disk. The result file is saved
after each workload. With --only, the chosen workloads replace their earlier results in it, and the others stay.
With --collections it measures Redis' collections and job queues instead, in about 45 minutes.

Exit status: 0 = measured; 1 = a workload failed or is invalid; 3 = a part was skipped, because a program is missing;
130 = ended by Ctrl-C or SIGTERM. A missed target is reported, and does not fail the run.
"""

import argparse
import compileall
import signal
import sys
import time
import traceback
from collections.abc import Callable, Sequence
from pathlib import Path

import raftcache
from benchmarks.measure import machine
from benchmarks.measure.programs import (
    C_COMPILER,
    ETCD,
    HAPROXY,
    PERF,
    REDIS_LIBRARIES,
    VALKEY_BENCHMARK,
    VALKEY_SERVER,
    Program,
)
from benchmarks.overview import (
    consumer_groups,
    failover,
    grpc_port,
    job_queues,
    network,
    python_client,
    redis_collections,
    redis_port,
    results,
    shard_size,
)
from benchmarks.overview.sampler import Sampler
from benchmarks.overview.workloads import BY_NAME, COLLECTIONS, OVERVIEW, RUNS, WORKLOADS, Workload
from benchmarks.report import published
from benchmarks.run import EXIT_INTERRUPTED, EXIT_PROBLEMS, EXIT_SKIPPED, TOP, say, scratch_directory

PARTS: dict[str, tuple[Callable[[Sampler, Sequence[Workload]], None], tuple[Program, ...]]] = {
    "redis-get": (redis_port.measure, (VALKEY_SERVER, VALKEY_BENCHMARK)),
    "reads": (redis_port.measure, (VALKEY_SERVER, VALKEY_BENCHMARK)),
    "redis-set": (redis_port.measure, (VALKEY_SERVER, VALKEY_BENCHMARK)),
    "redis-lua": (redis_port.measure, (VALKEY_SERVER, VALKEY_BENCHMARK)),
    "grpc": (grpc_port.measure, (ETCD,)),
    "delayed": (network.measure_delayed, (ETCD, VALKEY_SERVER, VALKEY_BENCHMARK, C_COMPILER)),
    "round-trips": (network.measure_round_trips, (C_COMPILER,)),
    "python": (python_client.measure, (VALKEY_SERVER,)),
    "failover": (failover.measure, ()),
    "hot-key": (redis_collections.measure_hot_key, (VALKEY_BENCHMARK,)),
    "pinning": (redis_collections.measure_pinning, (VALKEY_BENCHMARK,)),
    "large": (redis_collections.measure_large, ()),
    "groups": (consumer_groups.measure, (VALKEY_SERVER,)),
    "jobs": (job_queues.measure_rates, (VALKEY_SERVER, REDIS_LIBRARIES)),
    "kills": (job_queues.measure_losses, (VALKEY_SERVER, REDIS_LIBRARIES, HAPROXY)),
    # It comes last, because the kernel has gigabytes to write and to free after it.
    "size": (shard_size.measure, ()),
}
"""The function that measures each part, and the programs that it needs, in the order in which the parts run."""


def parse_options(arguments: Sequence[str]) -> argparse.Namespace:
    """Returns the options of a command line, or exits with a message."""
    listed = "".join(f"\n  {part}: {' '.join(each.name for each in WORKLOADS if each.part == part)}" for part in PARTS)
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.overview",
        description=__doc__,
        epilog=f"parts and their workloads:{listed}",
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add = parser.add_argument
    add("--only", nargs="+", choices=[*PARTS, *BY_NAME], metavar="NAME", help="the parts or workloads to run")
    add("--collections", action="store_true", help="without --only, run the parts on collections and job queues")
    add("--runs", type=int, help=f"samples of each workload, of which the median counts (default {RUNS})")
    add("--smoke", action="store_true", help="one short run with little data: to see that it works, not to measure")
    add("--profile", action="store_true", help="print a profile of raftcache under each workload, and save no results")
    add("--database-kind", choices=["pinned", "sharded"], default="pinned", help="for the parts redis-*")
    add("--directory", type=Path, default=TOP / "build", help="where clusters keep their data; must be a real disk")
    add(
        "--output",
        type=Path,
        default=published.LATEST,
        help="the result file (default: benchmarks/results/latest.json)",
    )
    options = parser.parse_args(arguments)
    options.runs = options.runs or (1 if options.smoke or options.profile else RUNS)
    if options.smoke and options.output.name == published.LATEST.name:
        options.output = options.output.with_name("smoke.json")
    return options


def caveats_of(options: argparse.Namespace, here: dict[str, object]) -> list[str]:
    """Returns the ways in which a run with these options on this machine departs from the published method."""
    departures = {
        "a smoke run": options.smoke,
        f"fewer than {RUNS} runs": options.runs < RUNS,
        "the interpreted build": not here["compiled"],
        "a file system in memory": here["file_system"] in machine.MEMORY_FILE_SYSTEMS,
    }
    return [words for words, applies in departures.items() if applies]


def run_parts(sampler: Sampler, chosen: Sequence[Workload]) -> int:
    """Runs the chosen workloads, and returns the exit status. A part that fails or is skipped does not stop the others."""
    parts = [part for part in PARTS if any(each.part == part for each in chosen)]
    # Checked before the first part, so that nobody waits for a quarter of an hour to learn of it.
    missing = {part: advice for part in parts for program in PARTS[part][1] if (advice := program.problem())}
    for part, advice in missing.items():
        say(f"SKIPPED {part}: {advice}")
    status = EXIT_SKIPPED if missing else 0
    for part in (part for part in parts if part not in missing):
        say(f"\n== {part}")
        began = time.monotonic()
        sampler.machine = machine.describe(sampler.scratch)
        try:
            PARTS[part][0](sampler, [sampler.adapted(each) for each in chosen if each.part == part])
        except Exception:  # noqa: BLE001 # its workloads stay without results, and the exit status tells
            say(f"FAILED {part}: {traceback.format_exc(limit=-4)}")
            status = EXIT_PROBLEMS
        say(f"  {part} took {time.monotonic() - began:.0f} s")
    return status


def main(arguments: Sequence[str]) -> int:
    """Runs the benchmark with a command line, prints its tables, and returns the exit status."""
    options = parse_options(arguments)
    if options.profile and (advice := PERF.problem()):
        say(advice)
        return EXIT_SKIPPED
    chosen = [each for each in WORKLOADS if {each.name, each.part} & set(options.only or ())]
    chosen = chosen or list(COLLECTIONS if options.collections else OVERVIEW)
    if not options.profile:
        # A workload that is skipped or fails must not show the result of an earlier run.
        earlier = results.load(options.output)
        results.save({name: each for name, each in earlier.items() if BY_NAME.get(name) not in chosen}, options.output)
    with scratch_directory(options.directory) as scratch:
        here = machine.describe(scratch)
        say("\n".join(f"{name:13} {value}" for name, value in here.items()))
        sampler = Sampler(scratch, options.output, here, caveats_of(options, here), options.runs, options.smoke)
        sampler.database_kind = options.database_kind
        sampler.profiles = options.output.parent / "profiles" if options.profile else None
        try:
            status = run_parts(sampler, chosen)
        except KeyboardInterrupt:
            status = EXIT_INTERRUPTED
    if options.profile:
        return status
    found = results.load(options.output)
    say(f"\n{published.report(found)}\nresults: {options.output}")
    try:
        if chart := published.draw(found, options.output.with_suffix(".svg")):
            say(f"chart: {chart}")
    except ImportError:
        say("No chart was drawn, because matplotlib is missing. `make bench` installs it.")
    return EXIT_PROBLEMS if any(found[each.name].problems for each in chosen if each.name in found) else status


if __name__ == "__main__":
    # Treat SIGTERM like Ctrl-C, so that every `finally` runs and no cluster is left behind.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    # An installed package has its bytecode. Without it, each start of a node or its children would compile the sources.
    compileall.compile_dir(Path(raftcache.__file__).parent, quiet=1)
    sys.exit(main(sys.argv[1:]))
