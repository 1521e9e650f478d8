"""Submits jobs until Ctrl-C, and checks their results. If a job were lost, the count would stop."""

import contextlib
import itertools

from celery import chord
from tasks import square, total

SQUARES = 9
"""The number of jobs that run side by side in one round. One more job adds up their results."""

with contextlib.suppress(KeyboardInterrupt):
    for rounds in itertools.count(1):
        numbers = range(rounds, rounds + SQUARES)
        result = chord(square.s(number) for number in numbers)(total.s()).get()
        assert sum(number * number for number in numbers) == result
        print(f"{rounds * (SQUARES + 1)} jobs finished", flush=True)
