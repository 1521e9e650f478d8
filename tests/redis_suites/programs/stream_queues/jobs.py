"""What the programs in this folder share. Each runs a job queue on consumer groups through Sentinel (`../../failover.py`).

A program prints `enqueued N` when the server has acknowledged job N, and `finished N` and `ok` when the job has run. The
libraries are configured as in docs/how-to/applications/redis-clients.md.
"""

import asyncio
import itertools
import os
from collections.abc import Awaitable, Callable

SENTINELS = [("localhost", int(port)) for port in os.environ["SENTINEL_PORTS"].split()]
USER, PASSWORD, AUTHORITY = (os.environ[name] for name in ("REDIS_USER", "REDIS_PASSWORD", "REDIS_CA"))
CONNECTION = {"username": USER, "password": PASSWORD, "ssl": True, "ssl_ca_certs": AUTHORITY}
OF_SENTINELS = {**CONNECTION, "socket_timeout": 2}
JOBS_PER_SECOND = 5
JOB_SECONDS = 0.15
"""A job takes most of the time between two jobs, so that a fault usually finds one unacknowledged."""
REDELIVERY_SECONDS = 5
"""After this time another worker may claim a pending job. The libraries' defaults are minutes, or never."""


async def run_job(number: int) -> None:
    await asyncio.sleep(JOB_SECONDS)
    _say(f"finished {number}\nok")


async def produce(enqueue: Callable[[int], Awaitable[object]]) -> None:
    for number in itertools.count():
        try:
            await enqueue(number)
            _say(f"enqueued {number}")
        except Exception as error:  # noqa: BLE001 - like a web server, it outlives a failed request
            _say(repr(error))
        await asyncio.sleep(1 / JOBS_PER_SECOND)


def _say(text: str) -> None:
    """Prints with one system call, because several processes may share the output."""
    os.write(1, f"{text}\n".encode())
