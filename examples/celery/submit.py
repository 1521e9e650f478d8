"""Submits rounds of jobs until Ctrl-C, and checks their results. A round that fails or is late is submitted again."""

import contextlib
import itertools
import os

from celery import chord
from celery.exceptions import CeleryError, OperationalError
from redis import RedisError
from tasks import square, total

SQUARES = 9
"""The number of jobs that run side by side in one round. One more job adds up their results."""
TIMEOUT_SECONDS = float(os.environ.get("TIMEOUT_SECONDS", "10"))
"""How long to wait for a round. It must be longer than the jobs and an election take together."""
ATTEMPTS = 5


def sum_of_squares(numbers: range) -> int:
    """Runs one round. Celery can lose a job when a connection breaks, and only the caller can notice that."""
    for _ in range(ATTEMPTS):
        try:
            return chord(square.s(number) for number in numbers)(total.s()).get(timeout=TIMEOUT_SECONDS)
        except (CeleryError, OperationalError, RedisError) as error:
            print(f"attempt failed: {error!r}", flush=True)
    raise SystemExit(f"giving up after {ATTEMPTS} attempts")


with contextlib.suppress(KeyboardInterrupt):
    for rounds in itertools.count(1):
        numbers = range(rounds, rounds + SQUARES)
        assert sum(number * number for number in numbers) == sum_of_squares(numbers)
        print(f"{rounds * (SQUARES + 1)} jobs finished", flush=True)
