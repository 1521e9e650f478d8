"""Switches Sidekiq, Celery and BullMQ from Valkey to three nodes and back in mid-run, with `--follow`.

A producer and a worker run with a backlog of over 10,000 jobs while the follower copies their server. Then they are stopped
gracefully, the follower gets Ctrl-C, and they start again with the other address. A library passes if every acknowledged
job runs exactly once, and each switch stops its programs for less than ten seconds.

Celery may put a job back that finishes during its shutdown. Such a job may run again, so the numbers of waiting jobs in both
servers are compared too, which would reveal an acknowledgement that the copy has missed.
"""

import argparse
import contextlib
import itertools
import shutil
import signal
import threading
import time
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from redis import Redis

from tests.framework.migration.follower import following
from tests.framework.migration.sources import PROGRAMS, running_source
from tests.framework.processes.cluster import wait_until
from tests.framework.processes.redis_ports import port_of, serving_redis
from tests.redis_suites.packages import PYTHON, TOP
from tests.redis_suites.processes import Program, running_program

OUTPUT = TOP / "build" / "redis-switch"
SOURCE = "valkey-9"
STOPPED_SECONDS_MAX = 10
WAITING_JOBS_MIN = 10_000
BACKLOG_JOBS = 14_000
"""The jobs that are enqueued first. The margin covers a producer that is slower than the worker."""
JOBS_PER_SECOND = 100
JOB_SECONDS = 0.05
"""How long a job takes, so that the worker's four slots cannot outrun the producer. After the last switch a job returns
immediately, which shortens the run.
"""
PHASES = ("valkey", "raftcache", "back")
STEP_JOBS = 1200
"""How many jobs run between "in sync" and the switch, and again before the producer ends. Before the switch that takes at
least 15 s, by when Sidekiq has begun to poll for scheduled jobs.
"""
STEP_SECONDS_MAX = 600
"""How long those jobs may take. On a busy machine, BullMQ runs only about six per second during an export."""
DELAYED_EVERY, DELAY_SECONDS_MAX = 10, 30
"""Every tenth job is delayed by 1 to 30 s, so that some become due before, during and after the switch."""
GIVE_UP_SECONDS = 90
"""How long a program may make no progress. It exceeds the longest delay, and BullMQ's 60 s for finding a stalled job."""
DRAIN_SECONDS_MAX = 1200
"""How long the worker may take for the backlog, which is enough at 12 jobs per second."""


@dataclass(frozen=True, kw_only=True)
class Library:
    """A job queue's two programs, and the keys in which it keeps unfinished jobs.

    The producer reads lines `JOB DELAY_SECONDS` until its input ends, and the worker runs until SIGTERM. They print
    `enqueued JOB` or `finished JOB` and then `ok`, so the record of the jobs does not depend on either server.
    """

    producer: tuple[str | Path, ...]
    worker: tuple[str | Path, ...]
    keys: tuple[str, ...]


LIBRARIES = {
    "sidekiq": Library(
        producer=("ruby", "sidekiq/switch.rb"),
        worker=("sidekiq", "--require", "./sidekiq/switch.rb", "--concurrency", "4"),
        keys=("queue:default", "schedule", "retry", "dead"),
    ),
    "celery": Library(
        producer=(PYTHON, "switch.py"),
        worker=(PYTHON, "-m", "celery", "--app", "switch", "worker", "--concurrency", "4"),
        keys=("celery", "unacked"),
    ),
    "bullmq": Library(
        producer=("node", "bullmq/switch.mjs", "producer"),
        worker=("node", "bullmq/switch.mjs", "worker"),
        keys=tuple(f"bull:switch:{state}" for state in ("wait", "active", "delayed", "failed")),
    ),
}


class Application:
    """A library's producer and worker on one server."""

    def __init__(self, *, producer: Program, worker: Program, first_job: int) -> None:
        self.producer, self.worker = producer, worker
        self.due: dict[str, float] = {}
        """When each delayed job may run at the earliest, on the monotonic clock."""
        self._numbers = itertools.count(first_job)
        self._is_stopping = threading.Event()
        self._load = threading.Thread(target=self._produce, daemon=True)

    def start_load(self, backlog_jobs: int) -> None:
        """Enqueues a backlog at full speed, and then `JOBS_PER_SECOND` in the background."""
        for _ in range(backlog_jobs):
            self._submit()
        wait_until(lambda: len(self.producer.enqueued) >= backlog_jobs, f"the backlog; see {self.producer.log}")
        self._load.start()

    def _produce(self) -> None:
        # Submitting only after an acknowledgement keeps the producer's input empty, so that it can stop immediately.
        acknowledged = -1
        while not self._is_stopping.wait(1 / JOBS_PER_SECOND):
            if len(self.producer.enqueued) > acknowledged:
                acknowledged = len(self.producer.enqueued)
                self._submit()

    def _submit(self) -> None:
        number = next(self._numbers)
        delay_seconds = 0 if number % DELAYED_EVERY else 1 + number // DELAYED_EVERY % DELAY_SECONDS_MAX
        if delay_seconds:
            self.due[str(number)] = time.monotonic() + delay_seconds
        print(number, delay_seconds, file=self.producer.process.stdin, flush=True)

    def wait_for_more_jobs(self, count: int) -> None:
        """Waits until the worker has finished `count` more jobs. Raises: `SystemExit` if a program has ended."""
        total = len(self.worker.finished) + count

        def is_reached() -> bool:
            return self.producer.has_started() and self.worker.has_started() and len(self.worker.finished) >= total

        wait_until(is_reached, f"{count} jobs to finish; see {self.worker.log}", STEP_SECONDS_MAX)

    def wait_for_jobs(self, jobs: set[str]) -> None:
        """Waits until the worker has finished these jobs, or has been idle for `GIVE_UP_SECONDS`."""

        def is_over() -> bool:
            is_idle = not self.worker.has_succeeded_since(time.monotonic() - GIVE_UP_SECONDS)
            return is_idle or jobs.issubset(self.worker.finished)

        wait_until(is_over, f"all jobs to finish; see {self.worker.log}", DRAIN_SECONDS_MAX, poll_seconds=0.5)

    def stop_load(self) -> None:
        """Ends the producer's input, after which it exits."""
        self._is_stopping.set()
        if self._load.is_alive():
            self._load.join()
        assert self.producer.process.stdin is not None
        self.producer.process.stdin.close()

    def stop(self) -> None:
        """Stops both programs gracefully. Raises: `SystemExit` unless they exit with 0."""
        self.worker.process.terminate()
        self.stop_load()
        for program in (self.producer, self.worker):
            if code := program.process.wait(GIVE_UP_SECONDS):
                raise SystemExit(f"{program.name} has exited with {code}; see {program.log}")


@contextlib.contextmanager
def running_application(name: str, port: int, phase: str) -> Iterator[Application]:
    """Starts a library's programs on the server at `port`. Their output is complete after the block."""
    library = LIBRARIES[name]
    variables = {
        "REDIS_URL": f"redis://127.0.0.1:{port}/0",
        "JOB_SECONDS": str(0 if phase == PHASES[-1] else JOB_SECONDS),
    }
    with (
        running_program(library.producer, variables, OUTPUT / name / f"producer-{phase}.log") as producer,
        running_program(library.worker, variables, OUTPUT / name / f"worker-{phase}.log") as worker,
    ):
        application = Application(producer=producer, worker=worker, first_job=1 + 1_000_000 * PHASES.index(phase))
        try:
            yield application
        finally:
            application.stop_load()


def count_stored_jobs(name: str, port: int) -> int:
    """Returns the number of unfinished jobs that the server at `port` has."""
    with Redis("127.0.0.1", port) as client:
        sizes = {b"list": client.llen, b"zset": client.zcard, b"hash": client.hlen, b"none": lambda _: 0}
        return sum(sizes[client.type(key)](key) for key in LIBRARIES[name].keys)


@dataclass(kw_only=True)
class Switch:
    """One change of the server. Times are on the monotonic clock."""

    command: str
    waiting: int
    """The jobs in the old server at the switch."""
    arrived: int
    """The jobs in the new server."""
    delayed: int
    """The waiting jobs that were not yet due."""
    finished_in_shutdown: list[str]
    signalled: float
    stopped: float
    """When the programs had exited, and the follower got Ctrl-C."""
    copied: float
    resumed: float = 0
    """When the restarted producer and worker had both had a success."""

    def __str__(self) -> str:
        return (
            f"{self.command}: {self.waiting:,} jobs were waiting, of which {self.delayed} were not yet due; the programs "
            f"were stopped for {self.resumed - self.signalled:.1f} s, of which their shutdown took "
            f"{self.stopped - self.signalled:.1f} s and the follower {self.copied - self.stopped:.1f} s"
        )


@dataclass(frozen=True, kw_only=True)
class Outcome:
    """What became of one library's jobs, and how long its switches took."""

    acknowledged: int
    never_ran: list[str]
    ran_twice: list[str]
    left_over: int
    """The jobs that are still stored in the end. They could run again later, as Celery's do after an hour."""
    switches: list[Switch]

    def __str__(self) -> str:
        jobs = (
            f"{self.acknowledged:,} jobs acknowledged, {len(self.never_ran)} never ran, {len(self.ran_twice)} ran twice"
        )
        return "\n    ".join([jobs, *map(str, self.switches)])

    def problems(self) -> Iterator[str]:
        if any(each.waiting < WAITING_JOBS_MIN or not each.delayed for each in self.switches):
            yield f"a switch proves nothing without {WAITING_JOBS_MIN:,} waiting jobs, some of them delayed"
        if any(each.waiting != each.arrived for each in self.switches):
            yield "the two servers had different numbers of jobs at a switch"
        if self.never_ran:
            yield f"jobs never ran, such as {' '.join(self.never_ran[:10])}"
        if self.ran_twice:
            yield f"jobs ran twice, such as {' '.join(self.ran_twice[:10])}"
        if self.left_over:
            yield f"{self.left_over} jobs are still stored"
        if any(each.resumed - each.signalled >= STOPPED_SECONDS_MAX for each in self.switches):
            yield f"the writers were stopped for {STOPPED_SECONDS_MAX} s or more"


def leave(
    name: str, application: Application, ports: tuple[int, int], command: str, url: str, endpoints: str
) -> Switch:
    """Copies the first of the `ports` to the second while `application` runs, and then stops that and the follower."""
    with following(url, endpoints, "--yes", command=command) as follower:
        try:
            follower.wait_in_sync()
            application.wait_for_more_jobs(STEP_JOBS)
            follower.wait_in_sync()
            signalled, finished = time.monotonic(), len(application.worker.finished)
            application.stop()
            stopped = time.monotonic()
            follower.finish()
            copied = time.monotonic()
        finally:
            (OUTPUT / name / f"{command}.log").write_text(follower.output)
    return Switch(
        command=command,
        waiting=count_stored_jobs(name, ports[0]),
        arrived=count_stored_jobs(name, ports[1]),
        delayed=sum(due > copied for due in application.due.values()),
        finished_in_shutdown=application.worker.finished[finished:],
        signalled=signalled,
        stopped=stopped,
        copied=copied,
    )


def switch(name: str, *, stays_on_valkey: bool) -> Outcome:
    """Takes one library from a fresh Valkey to a fresh cluster and back, and lets it finish all jobs there."""
    with serving_redis(OUTPUT / name) as cluster, running_source(name=SOURCE) as valkey:
        port = valkey.port if stays_on_valkey else port_of(cluster)
        with running_application(name, valkey.port, "valkey") as first:
            first.start_load(BACKLOG_JOBS)
            there = leave(name, first, (valkey.port, port_of(cluster)), "import", valkey.url, cluster.endpoints)
        with running_application(name, port, "raftcache") as second:
            second.start_load(0)
            command = "import" if stays_on_valkey else "export"
            back = leave(name, second, (port, valkey.port), command, valkey.url, cluster.endpoints)
        with running_application(name, valkey.port, "back") as last:
            last.start_load(0)
            last.wait_for_more_jobs(STEP_JOBS)
            last.stop_load()
            last.producer.process.wait(GIVE_UP_SECONDS)
            jobs = [job for each in (first, second, last) for job in each.producer.enqueued]
            last.wait_for_jobs({*jobs} - {*first.worker.finished, *second.worker.finished})
            last.stop()
        left_over = count_stored_jobs(name, valkey.port)
    for each, restarted in ((there, second), (back, last)):
        each.resumed = max(restarted.producer.successes[0], restarted.worker.successes[0])
    runs = Counter(job for each in (first, second, last) for job in each.worker.finished)
    return Outcome(
        acknowledged=len(jobs),
        never_ran=[job for job in jobs if not runs[job]],
        ran_twice=[
            job for job in jobs if runs[job] > 1 + (job in there.finished_in_shutdown + back.finished_in_shutdown)
        ],
        left_over=left_over,
        switches=[there, back],
    )


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.redis_suites.switch", description=__doc__)
    parser.add_argument("libraries", nargs="*", help=f"default: {' '.join(LIBRARIES)}")
    parser.add_argument(
        "--stay", action="store_true", help="restart on Valkey, to see whether a failure occurs there too"
    )
    options = parser.parse_args()
    if unknown := set(options.libraries) - set(LIBRARIES):
        parser.error(f"no library {', '.join(unknown)}; there are {', '.join(LIBRARIES)}")
    if not shutil.which(PROGRAMS[SOURCE]):
        raise SystemExit("Valkey is missing; `make redis-sources` installs it")
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # leave no server behind

    failed = []
    for name in options.libraries or LIBRARIES:
        shutil.rmtree(OUTPUT / name, ignore_errors=True)
        (OUTPUT / name).mkdir(parents=True)
        try:
            outcome = switch(name, stays_on_valkey=options.stay)
        except TimeoutError as error:
            print(f"{name}: FAILED: {error}", flush=True)
            failed.append(name)
            continue
        problems = [f"    FAILED: {problem}" for problem in outcome.problems()]
        print(f"{name}: {outcome}", *problems, sep="\n", flush=True)
        failed += [name] if problems else []
    if failed:
        raise SystemExit(f"FAILED: {' '.join(failed)}. The logs of the programs and nodes are in {OUTPUT}")


if __name__ == "__main__":
    main()
