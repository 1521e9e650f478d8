"""Measures the CPU time of a backup, of a cluster restore and of a namespace restore, on one node.

It does so for small keys and for collections. Each figure is the median of several rounds, and covers the node with its
child processes and the `raftcache` command, including the command's start. `--tree` measures another compiled tree.
"""

import argparse
import contextlib
import resource
import shutil
import sys
from collections import defaultdict
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path
from statistics import median

import redis

from benchmarks.cold import small_keys
from benchmarks.cold.program import Record, parser_of, run_program
from benchmarks.cold.servers import LimitedCluster, Setup
from benchmarks.measure import usage
from benchmarks.run import say

HASHES, FIELDS, MEMBERS = 10_000, 10, 50_000
"""The collections: small hashes, and one sorted set."""
WORDS_PER_PIPELINE = 500
IDLE_SECONDS = 1.0
BACKUP, CLUSTER_RESTORE, NAMESPACE_RESTORE = "backup", "cluster restore", "namespace restore"

Command = tuple[object, ...]


@dataclass(frozen=True)
class CpuTime:
    """The CPU seconds of one step."""

    node: float
    command: float


def setting_small_keys(keys: int) -> Iterator[Command]:
    for pairs in small_keys.pairs_of(keys):
        yield ("MSET", *(word for pair in pairs for word in pair))


def building_collections() -> Iterator[Command]:
    for number in range(HASHES):
        yield ("HSET", f"hash:{number}", *(word for at in range(FIELDS) for word in (f"field:{at}", number)))
    for number in range(MEMBERS):
        yield ("ZADD", "ranking", number, f"member:{number}")


def fill(cluster: LimitedCluster, commands: Iterable[Command]) -> None:
    with redis.Redis("127.0.0.1", cluster.port_of(cluster.nodes[0])) as client:
        pipeline, words = client.pipeline(transaction=False), 0
        for command in commands:
            pipeline.execute_command(*command)
            if (words := words + len(command)) >= WORDS_PER_PIPELINE:
                pipeline.execute()
                words = 0
        pipeline.execute()


def key_count(cluster: LimitedCluster) -> int:
    with redis.Redis("127.0.0.1", cluster.port_of(cluster.nodes[0])) as client:
        return int(client.dbsize())


def cpu_time_of(cluster: LimitedCluster, *words: str | Path) -> CpuTime:
    """Runs a `raftcache` command. The node's time includes the work that the command leaves for the background."""
    process = cluster.nodes[0].process
    assert process is not None, "the node runs"

    def totals() -> CpuTime:
        small_keys.wait_idle(process.pid, seconds=IDLE_SECONDS)
        ended = resource.getrusage(resource.RUSAGE_CHILDREN)
        return CpuTime(usage.cpu_seconds(process.pid), ended.ru_utime + ended.ru_stime)

    before = totals()
    cluster.command(*words)
    after = totals()
    return CpuTime(after.node - before.node, after.command - before.command)


def measure(
    options: argparse.Namespace, scratch: Path, record: Record, data: str, commands: Iterable[Command]
) -> dict[str, CpuTime]:
    """Returns the median CPU time of each step for the `data` that `commands` write. Each restore gets a new node."""
    setup, location = Setup(options.memory_mib << 20, tree=options.tree), scratch / "backups"
    times: dict[str, list[CpuTime]] = defaultdict(list)
    say(f"{data} ...")
    with contextlib.ExitStack() as stack:
        cluster = LimitedCluster(stack, scratch / "saved", setup, nodes=1)
        fill(cluster, commands)
        saved_keys = key_count(cluster)
        cluster.command("backup", "save", location, "--rate", "0")  # This one also stores the recent writes.
        for _ in range(options.rounds):
            shutil.rmtree(location)
            times[BACKUP].append(cpu_time_of(cluster, "backup", "save", location, "--rate", "0"))
    for _ in range(options.rounds):
        for step, scope in ((CLUSTER_RESTORE, ()), (NAMESPACE_RESTORE, ("--namespace", "redis-0"))):
            with contextlib.ExitStack() as stack:
                cluster = LimitedCluster(stack, scratch / "restored", setup, nodes=1)
                times[step].append(cpu_time_of(cluster, "backup", "restore", location, *scope))
                if (restored_keys := key_count(cluster)) != saved_keys:
                    record.problems.append(f"{data}: a {step} has brought back {restored_keys} of {saved_keys} keys")
    shutil.rmtree(location)
    medians = {
        step: CpuTime(median(each.node for each in rounds), median(each.command for each in rounds))
        for step, rounds in times.items()
    }
    for step, time in medians.items():
        record.workloads.append(
            {"data": data, "step": step, "node, CPU s": round(time.node, 2), "command, CPU s": round(time.command, 2)}
        )
    return medians


def run(options: argparse.Namespace, scratch: Path, record: Record) -> None:
    workloads = {"small keys": setting_small_keys(options.keys), "collections": building_collections()}
    for data, commands in workloads.items():
        times = measure(options, scratch, record, data, commands)
        totals = {step: time.node + time.command for step, time in times.items()}
        if data == "small keys":
            for step, seconds in totals.items():
                record.figure(f"{step}, CPU us for each small key", round(seconds / options.keys * 1e6, 1))
        name = f"namespace restore over cluster restore, {data}"
        record.figure(name, round(totals[NAMESPACE_RESTORE] / totals[CLUSTER_RESTORE], 2), "at most 2")
        of_node = times[NAMESPACE_RESTORE].node / times[CLUSTER_RESTORE].node
        record.figure(f"{name}, node only", round(of_node, 2), "at most 2")


def main() -> int:
    parser = parser_of(__doc__, memory_mib=2048)
    parser.add_argument("--keys", type=int, default=1_000_000, help="number of small keys")
    parser.add_argument("--rounds", type=int, default=3, help="how often each step is measured")
    return run_program(parser.parse_args(), run)


if __name__ == "__main__":
    sys.exit(main())
