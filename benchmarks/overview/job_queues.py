"""Measures Celery and RQ on raftcache and on replicated Valkey: jobs per second, and jobs lost when the leader dies.

In `kills`, each job records its execution in a local file, so the count does not depend on the server. The part
compares three setups:

1. The clients connect to a raftcache node that is never killed.
2. The clients connect through `deploy/haproxy.cfg`, so each kill disconnects a third of them.
3. The clients find Valkey's primary through Sentinel, so each kill disconnects all of them.
"""

import contextlib
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from pathlib import Path

from benchmarks.measure.measurement import CpuMeter, Measurement
from benchmarks.measure.programs import REDIS_LIBRARIES
from benchmarks.measure.systems import SHARD, raftcache_cluster
from benchmarks.measure.valkey import valkey_servers, valkey_with_sentinel
from benchmarks.overview.sampler import Contender, Sampler, show
from benchmarks.overview.workloads import ANY_NODE, BY_NAME, PINNED, RAFTCACHE, REPLICATED, SENTINEL, SURVIVOR, Workload
from tests.framework.processes.cluster import wait_until
from tests.framework.processes.haproxy import haproxy
from tests.framework.processes.redis_ports import kill_leader, port_of

PROGRAM_FOLDER = Path(__file__).parents[1] / "load"
BULLMQ_MODULES = Path(sys.prefix).parent / "tests/redis_suites/programs/bullmq/node_modules"
"""It lies beside this Python's environment, also when the compiled copy runs."""
WAIT_SECONDS = 120.0
POLL_SECONDS = 0.05
KILLS_PER_RUN = 2
JOBS_BETWEEN_KILLS = 10
"""The number of new jobs that each library must finish before the next kill."""
QUIET_SECONDS = 10.0
"""After the last job was enqueued, the queue counts as drained once no job has finished for this long."""


class JobQueue:
    """The workers of one library on one system, and the files in which its jobs are counted."""

    def __init__(self, library: str, directory: Path, address: dict[str, str]) -> None:
        """Starts workers for all cores. `address` has the environment variable that names the server."""
        directory.mkdir(parents=True)
        self._library, self._directory = library, directory
        self._environment = os.environ | address | {"PYTHONPATH": str(PROGRAM_FOLDER), "NODE_PATH": str(BULLMQ_MODULES)}
        self._processes: list[subprocess.Popen[bytes]] = []
        self._workers = [self._start("work") for _ in range(1 if library == "celery" else os.cpu_count() or 1)]
        self._restarts = 0
        self._next_number = 0

    def close(self) -> None:
        """Kills all processes and their children."""
        for process in self._processes:
            _kill_group(process)

    def _command(self, *arguments: object) -> list[str]:
        if self._library == "bullmq":
            return ["node", str(PROGRAM_FOLDER / "job_program.mjs"), *map(str, arguments)]
        return [REDIS_LIBRARIES.command, "-m", "job_program", self._library, *map(str, arguments)]

    def _start(self, *arguments: object) -> subprocess.Popen[bytes]:
        with (self._directory / "log").open("ab") as log:
            options = {"cwd": self._directory, "env": self._environment, "stdout": log, "stderr": log}
            self._processes.append(subprocess.Popen(self._command(*arguments), start_new_session=True, **options))
        return self._processes[-1]

    def produce(self, count: int) -> subprocess.Popen[bytes]:
        """Starts a producer of `count` jobs, and returns its process."""
        self._next_number += count
        return self._start("produce", self._next_number - count, self._next_number)

    def records(self, file_name: str) -> list[tuple[int, float]]:
        """Returns the number and the time of each job in the file `acknowledged` or `finished`."""
        path = self._directory / file_name
        lines = path.read_text().split("\n")[:-1] if path.exists() else []
        return [(int(number), float(at)) for number, at in map(str.split, lines)]

    def restart_ended_workers(self) -> None:
        """Starts each worker again that has ended, as a service manager would. RQ's end at many connection errors."""
        for at, worker in enumerate(self._workers):
            if worker.poll() is not None:
                _kill_group(worker)
                self._workers[at] = self._start("work")
                self._restarts += 1

    def wait_until(self, condition: Callable[[], bool], what: str) -> None:
        """Waits for a condition, and keeps the workers running. Raises: `TimeoutError` with the end of their log."""

        def holds() -> bool:
            self.restart_ended_workers()
            return condition()

        try:
            wait_until(holds, f"{self._library}: {what}", WAIT_SECONDS, poll_seconds=POLL_SECONDS)
        except TimeoutError as error:
            raise TimeoutError(f"{error}\n{(self._directory / 'log').read_text()[-2000:]}") from None

    def sample(self, count: int, servers: dict[str, int]) -> Measurement:
        """Runs `count` jobs, and measures from the first acknowledgement to the end of the last job."""
        measurement, first = Measurement("", self._library, "", 1, 0, count), self._next_number
        meter = CpuMeter(servers, "")
        meter.begin()
        self.produce(count).wait(WAIT_SECONDS)
        self.wait_until(lambda: len(self.records("finished")) >= first + count, "all jobs to finish")
        meter.end(measurement, processors=os.cpu_count() or 1)
        # The workers and the producer are part of the load, and would count as other processes.
        measurement.others_cpu_share = 0.0
        finished = self.records("finished")[first:]
        measurement.seconds = round(finished[-1][1] - self.records("acknowledged")[first][1], 6)
        if sorted(number for number, _ in finished) != list(range(first, first + count)):
            measurement.problems.append("a job ran twice or not at all")
        return measurement

    def wait_for_new_jobs(self) -> None:
        """Waits until jobs have finished that were acknowledged after this call."""
        first = max((number for number, _ in self.records("acknowledged")), default=0) + JOBS_BETWEEN_KILLS
        self.wait_until(lambda: any(number > first for number, _ in self.records("finished")), "new jobs to finish")

    def drain(self, producer: subprocess.Popen[bytes]) -> dict[str, float]:
        """Stops the producer, waits until no more jobs finish, and returns what has become of the acknowledged ones."""
        (self._directory / "stop").touch()
        producer.wait(WAIT_SECONDS)
        acknowledged = {number for number, _ in self.records("acknowledged")}

        def is_drained() -> bool:
            finished = self.records("finished")
            return acknowledged <= dict(finished).keys() or time.monotonic() > finished[-1][1] + QUIET_SECONDS

        self.wait_until(is_drained, "the queue to drain")
        stored = subprocess.check_output(self._command("stored"), cwd=self._directory, env=self._environment)
        finished = [number for number, _ in self.records("finished")]
        return job_outcomes(acknowledged, finished, set(map(int, stored.split()))) | {"restarts": self._restarts}


def job_outcomes(acknowledged: set[int], finished: Sequence[int], stored: set[int]) -> dict[str, float]:
    """Counts jobs by their numbers. An acknowledged job that has not run is stuck if the server holds it, else lost."""
    missing = acknowledged - set(finished)
    return {
        "acknowledged": len(acknowledged),
        "lost": len(missing - stored),
        "stuck": len(missing & stored),
        "repeated": len(finished) - len(set(finished)),
    }


def _kill_group(process: subprocess.Popen[bytes]) -> None:
    with contextlib.suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGKILL)
    process.wait()


def measure_rates(sampler: Sampler, workloads: Sequence[Workload]) -> None:
    """Samples each library's jobs per second on both systems in alternation."""
    with (
        raftcache_cluster(sampler.scratch / "jobs", redis=PINNED) as ours,
        valkey_servers(sampler.scratch / "jobs-valkey", replicas=2) as theirs,
    ):
        systems = {
            RAFTCACHE: (ours.redis_endpoint().port, ours.processes()),
            REPLICATED: (theirs.port, theirs.processes),
        }
        for workload in workloads:
            with contextlib.ExitStack() as stack:
                contenders = {}
                for system in workload.systems:
                    port, servers = systems[system]
                    directory = sampler.scratch / workload.name / system
                    queue = JobQueue(workload.operation, directory, {"REDIS_PORT": str(port)})
                    stack.callback(queue.close)
                    queue.sample(JOBS_BETWEEN_KILLS, servers)  # The workers have started once this returns.
                    contenders[system] = Contender(servers, partial(queue.sample, workload.keys, servers))
                sampler.compare(workload, contenders)


@contextlib.contextmanager
def _failing_system(system: str, directory: Path) -> Iterator[tuple[dict[str, str], Callable[[], None]]]:
    """Runs a system. Yields the environment variable with its address, and a function that kills its leader or primary,
    starts that again, and returns once all servers are healthy.
    """
    if system == SENTINEL:
        with valkey_with_sentinel(directory) as valkey:
            yield {"SENTINEL_PORT": str(valkey.sentinel_port)}, valkey.fail_over
            valkey.check_promotions()
        return
    with raftcache_cluster(directory, redis=PINNED) as ours, contextlib.ExitStack() as stack:
        cluster = ours.cluster
        proxy = stack.enter_context(haproxy(cluster)) if system == ANY_NODE else None

        def fail_over() -> None:
            victim = kill_leader(cluster, SHARD) if system == SURVIVOR else ours.leader_node()
            victim.kill()
            cluster.restart(victim)
            wait_until(lambda: all(node.http("/readyz")[0] == 200 for node in cluster.nodes), "all nodes to be ready")
            if proxy:
                proxy.wait_until_all_are_up()

        yield {"REDIS_PORT": str(proxy.port if proxy else port_of(cluster))}, fail_over


def measure_losses(sampler: Sampler, workloads: Sequence[Workload]) -> None:
    """Kills the leader or primary of each system again and again, while all libraries run jobs on it as fast as they can."""
    kills, found = KILLS_PER_RUN * sampler.runs, {workload.name: [] for workload in workloads}
    for system in workloads[0].systems:
        with contextlib.ExitStack() as stack:
            address, fail_over = stack.enter_context(_failing_system(system, sampler.scratch / "kills"))
            queues = {}
            for workload in workloads:
                queues[workload.name] = JobQueue(workload.operation, sampler.scratch / workload.name / system, address)
                stack.callback(queues[workload.name].close)
            producers, began = {name: queue.produce(10**9) for name, queue in queues.items()}, time.monotonic()
            for kill in range(kills + 1):
                if kill:
                    fail_over()
                for queue in queues.values():
                    queue.wait_for_new_jobs()
            for name, queue in queues.items():
                details = {"kills": kills} | queue.drain(producers[name])
                jobs, seconds = int(details["acknowledged"]), round(time.monotonic() - began, 3)
                found[name].append(
                    Measurement(name, BY_NAME[name].operation, system, 1, 1, jobs, seconds, details=details)
                )
                show(found[name][-1])
    for workload in workloads:
        sampler.record(workload, found[workload.name])
