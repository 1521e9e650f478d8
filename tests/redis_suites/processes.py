"""Runs a program in `programs/` as a process, and collects the successes and jobs that it prints."""

import contextlib
import itertools
import os
import signal
import subprocess
import threading
import time
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

from tests.redis_suites.packages import TOP


class Program:
    """A running program that prints `ok` after each success. Its output goes to a log, with the time of each line."""

    def __init__(self, process: subprocess.Popen[str], log: Path) -> None:
        self.name = log.stem
        self.process = process
        self.log = log
        self.successes: list[float] = []
        self.enqueued: list[str] = []
        """The jobs that it has printed as `enqueued JOB`."""
        self.finished: list[str] = []

    def read_output(self) -> None:
        assert self.process.stdout is not None
        with self.log.open("w", buffering=1) as log:
            for line in self.process.stdout:
                log.write(f"{time.monotonic():.2f} {line}")
                match line.split():
                    case ["ok"]:
                        self.successes.append(time.monotonic())
                    case ["enqueued", job]:
                        self.enqueued.append(job)
                    case ["finished", job]:
                        self.finished.append(job)

    def has_started(self) -> bool:
        """Returns whether the program has succeeded once. Raises: `SystemExit` if it has ended."""
        if self.process.poll() is not None:
            raise SystemExit(
                f"{self.name} has ended; see {self.log}. Is all of requirements/debian-redis.txt installed?"
            )
        return bool(self.successes)

    def has_succeeded_since(self, moment: float) -> bool:
        return bool(self.successes) and self.successes[-1] > moment

    def longest_pause(self, since: float) -> float:
        moments = [since, *(each for each in self.successes if each > since), time.monotonic()]
        return max(later - earlier for earlier, later in itertools.pairwise(moments))


@contextlib.contextmanager
def running_program(command: Sequence[str | Path], variables: Mapping[str, str], log: Path) -> Iterator[Program]:
    """Runs a program with these additional environment variables, and kills it and its children at the end."""
    with subprocess.Popen(
        command,
        cwd=TOP / "tests" / "redis_suites" / "programs",
        env=os.environ | variables,
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        start_new_session=True,
    ) as process:
        program = Program(process, log)
        reader = threading.Thread(target=program.read_output)
        reader.start()
        try:
            yield program
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            reader.join()
