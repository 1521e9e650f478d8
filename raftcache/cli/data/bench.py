"""`raftcache debug bench`: a closed-loop load generator, in which each client has one request in flight.

Rules of this file:
- It touches only its own keys, under a random prefix, and removes them at the end.
- Everything is bounded: clients, keys, bytes, time, and the memory for latencies.
- Every error is counted by its reason, also a write whose outcome is unknown.

Caveat: the load comes from one Python process, which saturates before the cluster does. Use it for a first look, or to
compare a cluster with itself.
"""

import asyncio
import random
import secrets
import signal
import sys
from collections import Counter
from dataclasses import dataclass, field
from typing import Any

import click

from raftcache.cli.cluster.namespace import fetch_namespace
from raftcache.cli.data.latencies import LatencyHistogram
from raftcache.cli.terminal import table
from raftcache.client import AsyncClient
from raftcache.client.model import ops
from raftcache.client.model.options import Routing
from raftcache.clock import NS_PER_SECOND, SystemClock
from raftcache.errors import RaftCacheError
from raftcache.toolkit import losses
from raftcache.toolkit.connect import require_cluster
from raftcache.toolkit.exits import ExitCode
from raftcache.toolkit.failures import translate_errors
from raftcache.toolkit.options import Target, confirm, duration_option, keys_options, size, yes_option
from raftcache.toolkit.output import Document, note, output_option, plural, show

CLIENTS_MAX = 4_096
KEYS_MAX = 1_000_000
SIZE_MAX = 1 << 20
SECONDS_MAX = 3_600.0
BATCH_BYTES = 1 << 20
BATCH_OPERATIONS = 500
"""The most operations in a batch that creates or removes the benchmark's keys. This limit and `BATCH_BYTES` are a
quarter to a half of what a node accepts by default.
"""


@dataclass(frozen=True, slots=True)
class BenchWorkload:
    """The parameters of one benchmark run. `size` is the size of a value in bytes."""

    clients: int
    seconds: float
    size: int
    keys: int
    read_ratio: float
    prefix: bytes

    def key(self, number: int) -> bytes:
        return self.prefix + b"%d" % number


@dataclass(slots=True)
class BenchResult:
    """The results of one benchmark run: latencies of reads and writes, errors by reason, and the elapsed seconds."""

    reads: LatencyHistogram = field(default_factory=LatencyHistogram)
    writes: LatencyHistogram = field(default_factory=LatencyHistogram)
    errors: Counter[str] = field(default_factory=Counter)
    seconds: float = 0.0


@click.command()
@click.option(
    "--clients", type=click.IntRange(1, CLIENTS_MAX), default=16, show_default=True, help="Concurrent requests."
)
@duration_option("--duration", "seconds", default="10s", help="How long to run.")
@click.option(
    "--size", type=size, metavar="SIZE", default="100B", show_default=True, help="Size of values: 100B, 4KiB, 1MiB."
)
@click.option("--keys", type=click.IntRange(1, KEYS_MAX), default=1_000, show_default=True, help="Number of keys.")
@click.option("--read-ratio", type=click.FloatRange(0, 1), default=0.5, show_default=True, help="Fraction of reads.")
@click.option(
    "--routing",
    type=click.Choice(["direct", "gateway"]),
    default="direct",
    show_default=True,
    help="direct: send requests to the leaders; gateway: send them to the endpoints, which forward them.",
)
@click.option("--keep", is_flag=True, help="Do not remove the keys.")
@yes_option
@keys_options
@output_option
def bench(
    clients: int,
    seconds: float,
    size: int,
    keys: int,
    read_ratio: float,
    routing: Routing,
    keep: bool,
    yes: bool,
    target: Target,
    output: str,
) -> None:
    """Measure the throughput and latency of a cluster.

    The benchmark creates its own keys, reads and writes them at random, and deletes them at the end. Reads are
    linearizable. If the new keys would evict existing keys, the command asks for confirmation first. Press Ctrl-C to
    stop early and see the report. The exit code is 1 if any request failed.

    \b
    raftcache debug bench
    raftcache debug bench --clients 64 --duration 30s --read-ratio 0.9
    raftcache debug bench --size 1KiB --keys 100000 -o json | jq .operations_per_second
    """
    if seconds > SECONDS_MAX:
        raise click.UsageError("--duration must be at most 1h")
    if size > SIZE_MAX:
        raise click.UsageError("--size must be at most 1MiB, because every client keeps a value in memory")
    prefix = f"raftcache-bench/{secrets.token_hex(4)}/".encode()
    load = BenchWorkload(clients, seconds, size, keys, read_ratio, prefix)
    require_cluster(target)
    with translate_errors(writes=False):
        # A quota also counts each record's header, and the unused part of its page: as much again, up to 4 KiB.
        # `footprint` is exact, but needs packages that only the extra `server` installs.
        record_bytes = len(load.key(keys)) + size + 64
        size_bytes = keys * (record_bytes + min(record_bytes, 4096))
        confirm(losses.of_writes(fetch_namespace(target.namespace, target), keys=keys, size_bytes=size_bytes), yes=yes)
        measured = asyncio.run(_run(load, target, routing, keep=keep))
    show(output, "bench", report_document(load, measured), report_text(load, measured))
    if measured.errors:
        sys.exit(ExitCode.FAILURE)


# --- The run ------------------------------------------------------------------------------------------------------


async def _run(load: BenchWorkload, target: Target, routing: Routing, *, keep: bool) -> BenchResult:
    """Writes the benchmark's keys, measures the workload, and removes the keys unless `keep` is set."""
    async with AsyncClient(**target.client_arguments(), routing=routing) as client:
        # Fail here if the cluster is down; otherwise the cleanup would time out, too.
        await client.ping()
        note(f"writing {plural(load.keys, 'key')} of {plural(load.size, 'byte')} under {load.prefix.decode()}")
        value = bytes(load.size)
        try:
            await _run_in_batches(client, load, [ops.put(load.key(number), value) for number in range(load.keys)])
            note(f"{plural(load.clients, 'client')} for {load.seconds:g} s")
            return await _measure(client, load)
        finally:
            if not keep:
                await _remove_keys(client, load)


async def _remove_keys(client: AsyncClient, load: BenchWorkload) -> None:
    """Deletes the keys that the benchmark has written. If that fails, it prints a note instead of raising."""
    note("removing the keys")
    try:
        await _run_in_batches(client, load, [ops.delete(load.key(number)) for number in range(load.keys)])
    except RaftCacheError as error:
        # Do not let this error hide the results, or an earlier error.
        note(f"some keys under {load.prefix.decode()} could not be removed: {error.message}")


async def _run_in_batches(client: AsyncClient, load: BenchWorkload, operations: list[Any]) -> None:
    """Executes `operations` in batches that a node accepts. Raises: the first error of an operation."""
    step = max(1, min(BATCH_OPERATIONS, BATCH_BYTES // max(1, load.size)))
    for start in range(0, len(operations), step):
        for outcome in await client.batch(operations[start : start + step], return_exceptions=True):
            if isinstance(outcome, Exception):
                raise outcome


async def _measure(client: AsyncClient, load: BenchWorkload) -> BenchResult:
    """Runs the workload's clients until its time is up or Ctrl-C is pressed, and returns the results."""
    clock, measured, loop = SystemClock(), BenchResult(), asyncio.get_running_loop()
    stopped = asyncio.Event()
    loop.add_signal_handler(signal.SIGINT, stopped.set)
    started_ns = clock.monotonic_ns()
    end_ns = started_ns + int(load.seconds * NS_PER_SECOND)

    async def one_client(random_source: random.Random) -> None:
        while clock.monotonic_ns() < end_ns and not stopped.is_set():
            await _run_one_operation(client, load, measured, random_source, clock)

    try:
        async with asyncio.TaskGroup() as group:
            for number in range(load.clients):
                group.create_task(one_client(random.Random(number)), name=f"bench client {number}")
    finally:
        loop.remove_signal_handler(signal.SIGINT)
    measured.seconds = (clock.monotonic_ns() - started_ns) / NS_PER_SECOND
    return measured


async def _run_one_operation(
    client: AsyncClient, load: BenchWorkload, measured: BenchResult, random_source: random.Random, clock: Any
) -> None:
    key = load.key(random_source.randrange(load.keys))
    reads = random_source.random() < load.read_ratio
    started_ns = clock.monotonic_ns()
    try:
        if reads:
            await client.get(key)
        else:
            await client.put(key, random_source.randbytes(load.size))
    except RaftCacheError as error:
        measured.errors[error.reason] += 1
        return
    (measured.reads if reads else measured.writes).add(clock.monotonic_ns() - started_ns)


# --- The report ---------------------------------------------------------------------------------------------------


def report_document(load: BenchWorkload, measured: BenchResult) -> Document:
    total = measured.reads.merged(measured.writes)
    return {
        "clients": load.clients,
        "keys": load.keys,
        "value_bytes": load.size,
        "read_ratio": load.read_ratio,
        "seconds": round(measured.seconds, 3),
        "operations": str(total.count),
        "operations_per_second": _operations_per_second(total, measured),
        "all": _latency_document(total, measured),
        "reads": _latency_document(measured.reads, measured),
        "writes": _latency_document(measured.writes, measured),
        "errors": {reason: str(count) for reason, count in sorted(measured.errors.items())},
    }


def _operations_per_second(latencies: LatencyHistogram, measured: BenchResult) -> float:
    return round(latencies.count / measured.seconds, 1) if measured.seconds else 0.0


def _latency_document(latencies: LatencyHistogram, measured: BenchResult) -> Document:
    """Returns the count, throughput and latencies of a set of operations as a JSON document."""
    return {
        "operations": str(latencies.count),
        "operations_per_second": _operations_per_second(latencies, measured),
        "p50_ms": _to_milliseconds(latencies.percentile_ns(50)),
        "p99_ms": _to_milliseconds(latencies.percentile_ns(99)),
        "p999_ms": _to_milliseconds(latencies.percentile_ns(99.9)),
        "max_ms": _to_milliseconds(latencies.max_ns),
    }


def _to_milliseconds(latency_ns: int) -> float:
    return round(latency_ns / 1e6, 3)


def report_text(load: BenchWorkload, measured: BenchResult) -> str:
    """Returns the results of a benchmark run as a table, followed by the error counts."""
    rows = []
    for name, latencies in (
        ("reads", measured.reads),
        ("writes", measured.writes),
        ("all", measured.reads.merged(measured.writes)),
    ):
        document = _latency_document(latencies, measured)
        rows.append((name, document["operations"], *(f"{document[key]:.1f}" for key in _COLUMNS)))
    headings = ("", "OPERATIONS", "PER SECOND", "P50 MS", "P99 MS", "P99.9 MS", "MAX MS")
    lines = [table(headings, rows, right=headings[1:])]
    errors = sum(measured.errors.values())
    lines.append(f"errors: {errors}" + "".join(f"\n  {reason}: {n}" for reason, n in sorted(measured.errors.items())))
    return "\n".join(lines)


_COLUMNS = ("operations_per_second", "p50_ms", "p99_ms", "p999_ms", "max_ms")
