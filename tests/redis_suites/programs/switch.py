"""A task for `celery worker`, and a producer that enqueues one for each line of its input (`../switch.py`)."""

import os
import sys
import time

from celery import Celery

app = Celery("switch", broker=os.environ["REDIS_URL"], backend=os.environ["REDIS_URL"])


@app.task(name="report")
def report(job: str) -> None:
    time.sleep(float(os.environ["JOB_SECONDS"]))
    os.write(1, f"finished {job}\nok\n".encode())  # The worker redirects `sys.stdout` to its logger.


if __name__ == "__main__":
    for line in sys.stdin:
        job, delay_seconds = line.split()
        report.apply_async([job], countdown=int(delay_seconds) or None)
        print(f"enqueued {job}\nok", flush=True)
