"""A worker or a producer of Celery or RQ, with the library's default settings. It runs in `.venv-redis`.

    python -m job_program celery|rq work
    python -m job_program celery|rq produce FIRST END        enqueues the jobs with the numbers [FIRST, END)
    python -m job_program celery|rq stored                   prints the numbers of the jobs that the server still holds

The variable `REDIS_PORT` names the server on 127.0.0.1, or `SENTINEL_PORT` a Sentinel that knows it. The evidence is kept
apart from the server, in the working directory: a job only appends its number and the time to the file `finished`, and
the producer appends the same to `acknowledged` once the library has accepted the job.
"""

import contextlib
import json
import os
import sys
import time
from pathlib import Path

import redis

BACKLOG_MAX = 30
"""The producer pauses while it is this many jobs ahead of the last one that has finished."""
PAUSE_SECONDS = 0.01
PAUSES_MAX = 100
"""The most pauses before one job. The producer must go on even if all jobs of the backlog were lost."""
RETRY_SECONDS = 0.1
RECORD_BYTES = 32
PRIMARY_NAME = "primary"
DATABASES = {"celery": 0, "rq": 1}


def record(file_name: str, number: int) -> None:
    """Appends a job's number and the time to a file, with one write, so that processes may share the file."""
    with open(file_name, "a") as file:
        file.write(f"{number} {time.monotonic():.6f}".ljust(RECORD_BYTES - 1) + "\n")


def job(number: int) -> None:
    """Notes that the job with this number has run."""
    record("finished", number)


def connect(library: str) -> redis.Redis:
    """Returns a client of the library's database."""
    if port := os.environ.get("SENTINEL_PORT"):
        return redis.Sentinel([("127.0.0.1", int(port))], db=DATABASES[library]).master_for(PRIMARY_NAME)
    return redis.from_url(f"redis://127.0.0.1:{os.environ['REDIS_PORT']}/{DATABASES[library]}")


class CeleryQueue:
    """Celery, with the server as its broker and its result backend."""

    def __init__(self) -> None:
        import celery

        port = os.environ.get("SENTINEL_PORT")
        url = f"sentinel://127.0.0.1:{port}/0" if port else f"redis://127.0.0.1:{os.environ['REDIS_PORT']}/0"
        self._app = celery.Celery(broker=url, backend=url)
        if port:
            options = {"master_name": PRIMARY_NAME}
            self._app.conf.update(broker_transport_options=options, result_backend_transport_options=options)
        self._task = self._app.task(job, name="job")

    def work(self) -> None:
        """Runs a worker, which has one process for each core."""
        self._app.worker_main(["worker"])

    def enqueue(self, number: int) -> None:
        """Enqueues a job."""
        self._task.apply_async([number], task_id=f"job-{number}")

    def stored(self) -> list[str]:
        """Returns the ids of the jobs that are queued, or were delivered and will be queued again after an hour."""
        client = connect("celery")
        messages = [*map(json.loads, client.lrange("celery", 0, -1))]
        messages += [json.loads(each)[0] for each in client.hvals("unacked")]
        return [each["headers"]["id"] for each in messages]


class RqQueue:
    """RQ, with its default queue."""

    def __init__(self) -> None:
        import rq

        self._queue, self._worker = rq.Queue(connection=connect("rq")), rq.Worker
        # RQ forks for each job, and the child would otherwise import the job's module anew.
        sys.modules["job_program"] = sys.modules[__name__]

    def work(self) -> None:
        """Runs a worker, which runs one job at a time."""
        self._worker([self._queue], connection=self._queue.connection).work()

    def enqueue(self, number: int) -> None:
        """Enqueues a job."""
        self._queue.enqueue("job_program.job", number, job_id=f"job-{number}")

    def stored(self) -> list[str]:
        """Returns the ids of the jobs that are queued, started or failed, or that RQ's maintenance will mark as failed."""
        queue = self._queue
        registries = (queue, queue.intermediate_queue, queue.started_job_registry, queue.failed_job_registry)
        return [each for registry in registries for each in registry.get_job_ids()]


def last_finished() -> int:
    """Returns the number of the job that has finished last, or 0."""
    with contextlib.suppress(OSError), Path("finished").open("rb") as file:
        file.seek(-RECORD_BYTES, os.SEEK_END)
        return int(file.read().split()[0])
    return 0


def produce(queue: CeleryQueue | RqQueue, numbers: range) -> None:
    """Enqueues jobs one after the other, until the numbers end or the file `stop` appears."""
    for number in numbers:
        if Path("stop").exists():
            return
        for _ in range(PAUSES_MAX):
            if number <= last_finished() + BACKLOG_MAX:
                break
            time.sleep(PAUSE_SECONDS)
        try:
            queue.enqueue(number)
        except Exception as error:  # noqa: BLE001 # whatever the library raises, the job is not acknowledged
            print(f"job {number}: {error!r}", file=sys.stderr)
            time.sleep(RETRY_SECONDS)
        else:
            record("acknowledged", number)


def main(library: str, action: str, *numbers: str) -> None:
    """Runs the command line."""
    queue = CeleryQueue() if library == "celery" else RqQueue()
    if action == "work":
        queue.work()
    elif action == "produce":
        produce(queue, range(*map(int, numbers)))
    else:
        print(*(each.removeprefix("job-") for each in queue.stored()))


if __name__ == "__main__":
    main(*sys.argv[1:])
