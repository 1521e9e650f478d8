"""Runs real programs at real sizes against Valkey and three nodes, and compares (tests/redis_suites/README.md)."""

import argparse
import shutil
import signal
import subprocess

from benchmarks.measure.programs import VALKEY_SERVER
from benchmarks.measure.valkey import valkey_servers
from tests.framework.costs.measuring import bugs_of
from tests.framework.processes.redis_ports import port_of, serving_redis
from tests.redis_suites.packages import TOP
from tests.redis_suites.real_sizes.comparison import Run, differences
from tests.redis_suites.real_sizes.scenarios import LARAVEL, SCENARIOS
from tests.redis_suites.suites import PROGRAMS

BUILD = TOP / "build" / "redis-sizes"


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.redis_suites.real_sizes", description=__doc__)
    parser.add_argument("scenarios", nargs="*", help=f"names, or their beginnings; default: {' '.join(SCENARIOS)}")
    parser.add_argument("--scale", type=float, default=1.0, help="a factor for all sizes")
    parser.add_argument("--valkey-twice", action="store_true", help="compare Valkey with itself, to test a scenario")
    options = parser.parse_args()
    if unknown := [each for each in options.scenarios if not any(name.startswith(each) for name in SCENARIOS)]:
        parser.error(f"no scenario {', '.join(unknown)}; there are {', '.join(SCENARIOS)}")
    names = [name for name in SCENARIOS if name.startswith(tuple(options.scenarios) or "")]
    prepare(names)
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # leave no server behind

    failed = []
    print_row("", "size", "Valkey, s", "again, s" if options.valkey_twice else "raftcache, s", "")
    for name in names:
        size = max(1, round(SCENARIOS[name].size * options.scale))
        expected = run_on_valkey(name, size)
        actual, faults = (run_on_valkey(name, size), []) if options.valkey_twice else run_on_nodes(name, size, expected)
        problems = [*differences(expected=expected, actual=actual), *faults]
        times = f"{expected.seconds:.2f}", "-" if problems else f"{actual.seconds:.2f}"
        print_row(name, f"{size:,} {SCENARIOS[name].unit}", *times, "FAILED" if problems else "ok")
        for problem in problems:
            print("   ", problem, flush=True)
        failed += [name] if problems else []
    if failed:
        raise SystemExit(f"FAILED: {' '.join(failed)}. The logs of the programs and nodes are in {BUILD}")


def prepare(names: list[str]) -> None:
    if problem := VALKEY_SERVER.problem():
        raise SystemExit(problem)
    for command in {SCENARIOS[name].command for name in names}:
        if command[0] == "node" and not (PROGRAMS / command[1]).with_name("node_modules").exists():
            raise SystemExit("BullMQ and socket.io need Node.js 20 or newer, and npm")
        if command == LARAVEL and (not shutil.which("php") or subprocess.call(command, cwd=PROGRAMS)):
            raise SystemExit("Laravel needs the PHP packages in requirements/debian-redis.txt")
    for name in names:
        shutil.rmtree(BUILD / name, ignore_errors=True)
        (BUILD / name).mkdir(parents=True)


def run_on_valkey(name: str, size: int) -> Run:
    """Returns the run that is right by definition. It must have handled `size` things, or it would prove nothing."""
    with valkey_servers(BUILD / name / "valkey", replicas=0) as valkey, valkey.client() as client:
        client.flushall()
        run = SCENARIOS[name].run(name, port=valkey.port, size=size, log=BUILD / name / "valkey.log")
    if run.failure or size not in run.outcome.values():
        raise SystemExit(f"{name} does not work with Valkey: {run.failure or run.outcome}")
    return run


def run_on_nodes(name: str, size: int, expected: Run) -> tuple[Run, list[str]]:
    """Returns the run against a fresh cluster, and a line for each node that has ended or has logged a bug."""
    with serving_redis(BUILD / name) as cluster:
        log = BUILD / name / "raftcache.log"
        run = SCENARIOS[name].run(name, port=port_of(cluster), size=size, log=log, expected_errors=expected.errors)
        faults = [f"{node.name} ended by itself:\n{node.tail()}" for node in cluster.nodes if not node.running]
        faults += [f"{node.name} has logged {bug}" for node in cluster.nodes for bug in bugs_of(node)]
    for node in cluster.nodes:
        shutil.rmtree(node.data)
    return run, faults


def print_row(name: str, size: str, valkey: str, raftcache: str, verdict: str) -> None:
    print(f"{name:26} {size:>17} {valkey:>10} {raftcache:>13}  {verdict}".rstrip(), flush=True)


if __name__ == "__main__":
    main()
