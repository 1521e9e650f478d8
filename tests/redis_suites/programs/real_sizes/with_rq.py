"""Uses RQ with default settings on long queues, and with a large result."""

from datetime import UTC, datetime, timedelta

from redis import Redis
from rq import Queue, SimpleWorker
from rq.scheduler import RQScheduler
from scenario import PORT, SIZE, noise, run, timed

JOBS_RUN = 100
DOCUMENT_BYTES = 5_000

connection = Redis("127.0.0.1", PORT)
queue = Queue(connection=connection)


def work() -> dict[str, object]:
    """Runs the first jobs, and returns the state of the queue before and afterwards."""
    ids = queue.job_ids
    SimpleWorker([queue], connection=connection).work(burst=True, max_jobs=JOBS_RUN, logging_level="WARNING")
    return {
        "queued": len(ids),
        "in order": ids == [f"job-{number}" for number in range(SIZE)],
        "results": sum(queue.fetch_job(id).return_value() or 0 for id in ids[:JOBS_RUN]),
        "failed": queue.failed_job_registry.count,
        "left": queue.count,
    }


def enqueue_at_once() -> dict[str, object]:
    jobs = [Queue.prepare_data(abs, [-number], job_id=f"job-{number}", result_ttl=-1) for number in range(SIZE)]
    with timed():
        queue.enqueue_many(jobs)
    return work()


def enqueue_due_jobs() -> dict[str, object]:
    """The scheduler has been down, and finds that all jobs are due. Each carries a document."""
    yesterday = datetime.now(UTC) - timedelta(days=1)
    for number in range(SIZE):
        due, document = yesterday + timedelta(seconds=number), noise(DOCUMENT_BYTES, number)
        queue.enqueue_at(due, len, document, job_id=f"job-{number}", result_ttl=-1)
    scheduler = RQScheduler([queue], connection=connection, logging_level="WARNING")
    scheduler.acquire_locks()
    with timed():
        while queue.scheduled_job_registry.count:
            scheduler.enqueue_scheduled_jobs()
    scheduler.release_locks()
    return work()


def return_large_result() -> dict[str, object]:
    job = queue.enqueue(noise, SIZE, job_id="report", result_ttl=-1)
    with timed():
        SimpleWorker([queue], connection=connection).work(burst=True, logging_level="WARNING")
        result = job.return_value(refresh=True) or b""
    return {"status": job.get_status(), "bytes": len(result), "intact": result == noise(SIZE)}


run({"rq-enqueue": enqueue_at_once, "rq-due": enqueue_due_jobs, "rq-result": return_large_result})
