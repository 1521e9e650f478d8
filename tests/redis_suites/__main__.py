"""Runs the tests that Redis' clients ship against three real nodes (tests/redis_suites/README.md)."""

import argparse
import contextlib
import shutil
import signal
import subprocess
import threading
import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

import redis

from tests.framework.processes.cluster import Cluster, wait_until
from tests.framework.processes.redis_ports import kill_leader, port_of, serving_redis
from tests.redis_suites.packages import BUILD
from tests.redis_suites.suites import PROGRAMS, SUITES
from tests.redis_suites.verdicts import OUTCOMES, Result, excluded, judged

KILL_SECONDS = 10
REPEATS_MAX = 2
"""How often a failed test is repeated. Many tests expect a key with a TTL of one second to still exist, and an election
or a busy machine can take longer.
"""
PASSED_MIN = 500
GEMS = {"rails": ("redis", "connection_pool", "i18n", "tzinfo", "rack", "dalli"), "sidekiq": ("sidekiq",)}
"""The Ruby gems that each suite needs from the system."""


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.redis_suites", description=__doc__)
    parser.add_argument("suites", nargs="*", help=f"default: {' '.join(SUITES)}")
    parser.add_argument("--kill", action="store_true", help=f"kill a leader every {KILL_SECONDS} s")
    options = parser.parse_args()
    names = options.suites or list(SUITES)
    if unknown := set(names) - set(SUITES):
        parser.error(f"no suite {', '.join(unknown)}; there are {', '.join(SUITES)}")
    prepare(names)
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # leave no node behind

    total: Counter[str] = Counter()
    print_row("", OUTCOMES)
    with serving_redis(BUILD / "cluster") as cluster:
        with killing(cluster) if options.kill else contextlib.nullcontext():
            for name in names:
                flush(port_of(cluster))
                total += report(name, run(name, port_of(cluster, SUITES[name].listener)))
            print_row("all", [total[outcome] for outcome in OUTCOMES])
        for node in cluster.nodes:
            assert node.running, f"{node.name} ended by itself:\n{node.tail()}"
    print(f"Every test, with its outcome and the reason: {BUILD}/*.tsv")
    if total["failed"] or total["passed"] < (1 if options.suites else PASSED_MIN):
        raise SystemExit(f"FAILED: {total['failed']} tests failed, {total['passed']} passed")


def prepare(names: list[str]) -> None:
    gems = [gem for name in names for gem in GEMS.get(name, ())]
    if gems and (not shutil.which("ruby") or subprocess.call(["ruby", *(f"-r{gem}" for gem in gems), "-e", ""])):
        packages = " ".join(f"ruby-{gem}" for gem in gems).replace("_", "-")
        raise SystemExit(f"The tests in Ruby need: apt install ruby {packages}")
    if "bullmq" in names and not (PROGRAMS / "bullmq" / "node_modules" / ".installed").exists():
        raise SystemExit("BullMQ needs Node.js 20 or newer, and npm")
    for name in names:
        SUITES[name].directory()
    shutil.rmtree(BUILD / "cluster", ignore_errors=True)


def flush(port: int) -> None:
    """Empties every database, so that no suite sees the keys of another. RQ's tests need an empty one."""
    with redis.Redis(port=port, socket_timeout=60) as client:

        def flushed() -> bool:
            with contextlib.suppress(redis.ResponseError):  # A leader may have been killed just now.
                return client.flushall()
            return False

        wait_until(flushed, "FLUSHALL")


def run(name: str, port: int) -> list[Result]:
    """Runs a suite, repeats its failed tests, and returns all results. A repeated test keeps the reason of its first
    failure.
    """
    suite = SUITES[name]
    results = {each.test: judged(name, each) for each in suite.run(name, port, excluded(name, unreliable=True), [])}
    for _ in range(REPEATS_MAX):
        failed = [test for test, result in results.items() if result.outcome == "failed"]
        if not failed:
            break
        for again in (judged(name, each) for each in suite.run(name, port, {}, failed)):
            if again.outcome == "passed":
                results[again.test] = replace(results[again.test], outcome="repeated")
            elif again.outcome in ("left out", "offline"):
                results[again.test] = again
    return list(results.values())


@contextlib.contextmanager
def killing(cluster: Cluster) -> Iterator[None]:
    """Kills and restarts a shard's leader every `KILL_SECONDS` while the block runs."""
    stop, began = threading.Event(), time.monotonic()

    def kill_and_restart() -> int:
        kills, last = 0, began
        while not stop.wait(last + KILL_SECONDS - time.monotonic()):
            victim = kill_leader(cluster, 1 + kills % cluster.shards)
            kills, last = kills + 1, time.monotonic()
            cluster.restart(victim)
        return kills

    with ThreadPoolExecutor(1) as thread:
        killer = thread.submit(kill_and_restart)
        try:
            yield
        finally:
            stop.set()
    print(f"{killer.result()} leaders killed in {time.monotonic() - began:.0f} s")


def report(name: str, results: list[Result]) -> Counter[str]:
    lines = {result: f"{result.outcome}\t{result.test}\t{' '.join(result.reason.split())[:300]}" for result in results}
    (BUILD / f"{name}.tsv").write_text("\n".join(sorted(lines.values())) + "\n")
    counts = Counter(result.outcome for result in results)
    print_row(name, [counts[outcome] for outcome in OUTCOMES])
    for result, line in lines.items():
        if result.outcome in ("failed", "repeated"):
            print("   ", line, flush=True)
    return counts


def print_row(title: str, cells: tuple[str, ...] | list[int]) -> None:
    print(f"{title:22}", *(f"{cell:>9}" for cell in cells), flush=True)


if __name__ == "__main__":
    main()
