"""The arguments and the report of a program in Python, as `tests/redis_suites/real_sizes/scenarios.py` defines them."""

import contextlib
import json
import sys
import time
from collections.abc import Callable, Iterator
from random import Random

NAME, PORT, SIZE = sys.argv[1], int(sys.argv[2]), int(sys.argv[3])
URL = f"redis://127.0.0.1:{PORT}"
_seconds: list[float] = []


def noise(size: int, seed: int = 0) -> bytes:
    """Returns bytes that do not compress, and are the same in every run."""
    return Random(seed).randbytes(size)


@contextlib.contextmanager
def timed() -> Iterator[None]:
    """Counts the block as a part of the large step."""
    began = time.perf_counter()
    yield
    _seconds.append(time.perf_counter() - began)


def run(scenarios: dict[str, Callable[[], dict[str, object]]]) -> None:
    outcome = scenarios[NAME]()
    print(json.dumps({"seconds": sum(_seconds), "outcome": outcome}))
