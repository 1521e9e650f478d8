"""Measures a move from Valkey and back: the speed of the initial copy, the write rate that a follower sustains, its lag,
and the switch.

    python -m benchmarks.features.migration [--only copy|limit|live] [--old OTHER_CHECKOUT] [--scale 0.1]

Each measurement gets three fresh nodes with default settings. The peer is a Valkey replica that syncs every write. Times
include the command's start and end. `--old` also runs the plain imports with the command line of another checkout.
"""

import argparse
import os
import re
import resource
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from functools import partial
from pathlib import Path

from benchmarks.measure.usage import cpu_seconds
from tests.framework.gateway.redis_data import connect
from tests.framework.migration.follower import RunningFollower, following, run_all
from tests.framework.migration.nodes import DestinationCluster, running_destination
from tests.framework.migration.random_writes import sending
from tests.framework.migration.sources import Source, running_source
from tests.framework.processes.cluster import wait_until

VALUE = "v" * 100
_THREE_ENTRIES = "for at = 1, 3 do redis.call('xadd', KEYS[1], '*', 'word', at, 'other', at) end"
DATA_SETS: dict[str, tuple[int, Callable[[int], tuple[object, ...]]]] = {
    "strings of 100 bytes with a TTL": (200_000, lambda number: ("SET", number, VALUE, "EX", 86_400)),
    "hashes of 10 fields": (60_000, lambda number: ("HSET", number, *(f"word:{at}" for at in range(20)))),
    "sorted sets of 10 members": (
        60_000,
        lambda number: ("ZADD", number, *(word for at in range(10) for word in (at * 1.5, f"member:{at}"))),
    ),
    "streams of 3 entries": (20_000, lambda number: ("EVAL", _THREE_ENTRIES, 1, number)),
}
"""The number of keys of each data set, and the command that writes one of them."""
BACKLOG_WRITES = 200_000
LIVE_KEYS, LIVE_DATABASES, LIVE_WRITES_PER_SECOND, LIVE_SECONDS = 1_000_000, 5, 2000, 60
PROBE_SECONDS = 0.1


def mixed_writes(number: int) -> list[tuple[object, ...]]:
    """Returns ten writes of a typical service: sessions, counters, a queue, profiles, a ranking and a log."""
    user = number * 7919 % 50_000
    return [
        ("SET", f"session:{user}", f"{VALUE}{number}", "EX", 1800),
        ("SET", f"page:{number}", VALUE, "EX", 20),
        ("INCR", f"rate:{user}"),
        ("EXPIRE", f"rate:{user}", 60),
        ("LPUSH", "jobs", VALUE),
        ("RPOP", "jobs"),
        ("HSET", f"user:{user}", "seen", number, "name", "Ada"),
        ("ZADD", "ranking", number, user),
        ("SADD", f"group:{user % 100}", number),
        ("XADD", "log", "MAXLEN", "~", 10_000, "*", "user", user),
    ]


@contextmanager
def fresh_cluster() -> Iterator[DestinationCluster]:
    with tempfile.TemporaryDirectory() as folder, running_destination(Path(folder), nodes=3) as destination:
        yield destination


def valkey_replica(source: Source) -> AbstractContextManager[Source]:
    options = ("--appendonly", "yes", "--appendfsync", "always", "--replicaof", "127.0.0.1", source.port)
    return running_source(*options, name="valkey-9")


def wait_until_synced(replica: Source) -> None:
    wait_until(lambda: replica.info("master_link_status") == "up", "the replica to load the snapshot")


@contextmanager
def measuring(label: str, count: int, destination: DestinationCluster, peer_rate: float) -> Iterator[None]:
    """Prints the rate of the block, and the CPU time of the nodes and of the commands that end in it."""

    def spent() -> tuple[float, float, float]:
        nodes = sum(cpu_seconds(node.process.pid) for node in destination.cluster.nodes)
        return time.monotonic(), sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2]), nodes

    before = spent()
    yield
    seconds, command, nodes = (new - old for new, old in zip(spent(), before, strict=True))
    cpu = f"command {1e6 * command / count:.0f} us, nodes {1e6 * nodes / count:.0f} us"
    print(
        f"  {label:<26} {count / seconds:8,.0f}/s  {count / seconds / peer_rate:.3f} of Valkey's  ({cpu})", flush=True
    )


def measure_copy(source: Source, keys: int, old: Path | None) -> None:
    """Copies the `keys` keys of `source` in each way."""
    began = time.monotonic()
    with valkey_replica(source) as replica:
        wait_until_synced(replica)
        peer_rate = keys / (time.monotonic() - began)
    print(f"  {'a Valkey replica':<26} {peer_rate:8,.0f}/s")
    source.call("SAVE")
    file = os.path.join(source.call("CONFIG", "GET", "dir")[1].decode(), "dump.rdb")
    with fresh_cluster() as destination:
        with (
            measuring("--follow", keys, destination, peer_rate),
            following(source.url, destination.endpoints) as follower,
        ):
            follower.wait_in_sync()
            follower.finish()
        with measuring("--verify", keys, destination, peer_rate):
            run_command(Path.cwd(), destination, "import", source.url, "--verify")
        with running_source(name="valkey-9") as back:
            with (
                measuring("export --follow", keys, destination, peer_rate),
                following(back.url, destination.endpoints, command="export") as follower,
            ):
                follower.wait_in_sync()
                follower.finish()
            back.call("FLUSHALL")
            with measuring("export", keys, destination, peer_rate):
                run_command(Path.cwd(), destination, "export", back.url)
    for tree in filter(None, (Path.cwd(), old)):
        for label, origin in (("from a file", file), ("from the server", source.url)):
            with (
                fresh_cluster() as destination,
                measuring(f"{label}{', old' * (tree == old)}", keys, destination, peer_rate),
            ):
                run_command(tree, destination, "import", origin)


def run_command(tree: Path, destination: DestinationCluster, *words: str) -> None:
    command = [sys.executable, "-m", "raftcache.cli", *words, "--endpoints", destination.endpoints]
    subprocess.run(command, cwd=tree, env=os.environ | {"PYTHONPATH": str(tree)}, check=True, capture_output=True)


def write_backlog(source: Source, replica: subprocess.Popen[object], writes: int) -> None:
    """Writes to `source` while its `replica` is paused."""
    replica.send_signal(signal.SIGSTOP)
    for start in range(0, writes // 10, 100):
        run_all(source.client, [each for number in range(start, start + 100) for each in mixed_writes(number)])
    replica.send_signal(signal.SIGCONT)


def measure_limit(source: Source, writes: int) -> None:
    """Measures how fast a backlog of mixed writes is applied."""
    with valkey_replica(source) as replica:
        wait_until_synced(replica)
        write_backlog(source, replica.process, writes)
        began = time.monotonic()
        source.call("WAITAOF", 0, 1, 0)
        peer_rate = writes / (time.monotonic() - began)
    print(f"  {'a Valkey replica':<26} {peer_rate:8,.0f}/s")
    source.call("FLUSHALL")
    with fresh_cluster() as destination, following(source.url, destination.endpoints) as follower:
        follower.wait_in_sync()
        write_backlog(source, follower.process, writes)
        with measuring("--follow", writes, destination, peer_rate):
            source.call("WAIT", 1, 0)
            follower.process.kill()
            follower.wait()


def measure_lags(source_port: int, destination_port: int, seconds: float) -> list[float]:
    """Returns how long each of a series of writes has taken from its acknowledgement to being readable in the copy."""
    lags, end = list[float](), time.monotonic() + seconds
    with connect(source_port) as source, connect(destination_port) as destination:
        while time.monotonic() < end:
            value = b"%d" % source.execute_command("INCR", "probe")
            written = time.monotonic()
            while destination.execute_command("GET", "probe") != value:
                time.sleep(0.01)
            lags.append(time.monotonic() - written)
            time.sleep(PROBE_SECONDS)
    return lags


def peak_memory_mib(follower: RunningFollower) -> int:
    return int(re.search(r"VmHWM:\s+(\d+) kB", Path(f"/proc/{follower.process.pid}/status").read_text())[1]) >> 10


def measure_live(command: str, valkey: Source, cluster: DestinationCluster, seconds: float) -> None:
    """Follows a steady load from one client per database, which begins before the first copy. Then it times the switch,
    from the last write to exit code 0.
    """

    def batch(database: int, number: int) -> list[tuple[object, ...]]:
        first = 2 * (number * LIVE_DATABASES + database)
        return [("SELECT", database), *mixed_writes(first), *mixed_writes(first + 1)]

    ports = (valkey.port, cluster.port) if command == "import" else (cluster.port, valkey.port)
    began, interval = time.monotonic(), 20 * LIVE_DATABASES / LIVE_WRITES_PER_SECOND
    with following(valkey.url, cluster.endpoints, "--yes", command=command) as follower:
        with ExitStack() as writers:
            sent = [
                writers.enter_context(sending(ports[0], partial(batch, database), interval))
                for database in range(LIVE_DATABASES)
            ]
            follower.wait_in_sync()
            in_sync, batches, cpu = time.monotonic(), sum(map(len, sent)), cpu_seconds(follower.process.pid)
            lags = measure_lags(*ports, seconds)
            cpu = cpu_seconds(follower.process.pid) - cpu
            rate = 20 * (sum(map(len, sent)) - batches) / (time.monotonic() - in_sync)
        stopped, memory = time.monotonic(), peak_memory_mib(follower)
        follower.finish()
    print(
        f"  {command}: in sync after {in_sync - began:.0f} s; at {rate:,.0f} writes/s, lag {statistics.median(lags):.2f} s "
        f"(largest {max(lags):.2f} s) and {cpu / seconds:.0%} of a core; switch {time.monotonic() - stopped:.1f} s; "
        f"{memory} MiB",
        flush=True,
    )


def measure_there_and_back(keys: int, seconds: float) -> None:
    """Moves `keys` keys, of which every tenth is a hash and every second has a TTL, to the cluster and back."""

    def write(number: int) -> tuple[object, ...]:
        if not number % 10:
            return ("HSET", f"key:{number}", *(f"word:{at}" for at in range(20)))
        return ("SET", f"key:{number}", VALUE, *(("EX", 86_400) if number % 2 else ()))

    with running_source(name="valkey-9") as valkey, fresh_cluster() as cluster:
        for start in range(0, keys, 1000):
            numbers = range(start, min(keys, start + 1000))
            run_all(valkey.client, [("SELECT", start // 1000 % LIVE_DATABASES), *map(write, numbers)])
        for command in ("import", "export"):
            measure_live(command, valkey, cluster, seconds)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--old", type=Path, help="another checkout, whose imports are measured too")
    parser.add_argument("--scale", type=float, default=1.0, help="a factor for all sizes and durations")
    parser.add_argument("--only", choices=["copy", "limit", "live"], help="one part of the benchmark")
    options = parser.parse_args()
    for name, (count, write) in DATA_SETS.items() if options.only in (None, "copy") else ():
        keys = round(count * options.scale)
        print(f"{keys:,} {name}")
        with running_source(name="valkey-9") as source:
            for start in range(0, keys, 1000):
                run_all(source.client, map(write, range(start, min(keys, start + 1000))))
            measure_copy(source, keys, options.old and options.old.resolve())
    if options.only in (None, "limit"):
        print("a backlog of mixed writes")
        with running_source(name="valkey-9") as source:
            measure_limit(source, round(BACKLOG_WRITES * options.scale))
    if options.only in (None, "live"):
        keys = round(LIVE_KEYS * options.scale)
        print(f"{keys:,} keys and a steady load of mixed writes, in {LIVE_DATABASES} databases")
        measure_there_and_back(keys, LIVE_SECONDS * options.scale)


if __name__ == "__main__":
    main()
