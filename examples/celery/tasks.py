"""A Celery application with stock settings, whose jobs are harmless to repeat. Broker and backend are one address."""

import os

from celery import Celery

URL = os.environ.get("REDIS_URL", "redis://127.0.0.1:7403/0")

app = Celery("tasks", broker=URL, backend=URL)


@app.task
def square(number: int) -> int:
    """Returns the square of a number."""
    return number * number


@app.task
def total(numbers: list[int]) -> int:
    """Returns the sum of the results of other jobs."""
    return sum(numbers)


@app.task
def report(size: int) -> str:
    """Returns a text of `size` bytes, which stands for a large result."""
    return "x" * size
