"""The scenarios with their sizes, and how one is run.

A program takes the name of its scenario, a port and a size as arguments. Its last line of output is JSON with the
`seconds` of its large step, and an `outcome` that must not depend on the server.
"""

import contextlib
import json
import os
import signal
import subprocess
import time
from collections import Counter
from dataclasses import dataclass
from pathlib import Path

import redis

from tests.redis_suites.packages import PYTHON
from tests.redis_suites.real_sizes.comparison import Run, read_data, unexpected
from tests.redis_suites.real_sizes.relay import Relay
from tests.redis_suites.suites import PROGRAMS

SECONDS_MAX = 1800
SECONDS_AFTER_ERROR = 10
"""How long a program may go on after an unexpected error. Many libraries would retry for ever."""

BULLMQ = ("node", "bullmq/real_sizes.mjs")
SOCKETIO = ("node", "socketio/real_sizes.mjs")
LARAVEL = ("php", "laravel/real_sizes.php")
RQ, DJANGO, CACHEOPS, CHANNELS = (
    (str(PYTHON), f"real_sizes/with_{name}.py") for name in ("rq", "django", "cacheops", "channels")
)


@dataclass(frozen=True)
class Scenario:
    """A program, and the size at which it must work."""

    command: tuple[str, ...]
    size: int
    unit: str
    ignored: tuple[str, ...] = ()
    """Patterns of the keys that differ between two runs against the same server."""

    def run(self, name: str, *, port: int, size: int, log: Path, expected_errors: Counter[str] | None = None) -> Run:
        """Runs the program against an empty server. It is stopped soon after an error outside `expected_errors`."""
        with Relay(port) as relay, log.open("w") as output:
            command = [*self.command, name, str(relay.port), str(size)]
            process = subprocess.Popen(command, cwd=PROGRAMS, stdout=output, stderr=output, start_new_session=True)
            try:
                failure = _wait(process, relay, expected_errors)
            finally:
                with contextlib.suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGKILL)
                process.wait()
        if failure:
            return Run(None, failure=f"{failure}: see {log}", errors=relay.errors())
        report = json.loads(log.read_text().splitlines()[-1])
        try:
            return Run(**report, errors=relay.errors(), data=read_data(port, self.ignored))
        except redis.RedisError as error:
            return Run(**report, errors=relay.errors(), failure=f"the data cannot be read: {error}")


def _wait(process: subprocess.Popen[bytes], relay: Relay, expected_errors: Counter[str] | None) -> str:
    """Waits for the program, and returns why it did not finish, or ""."""
    deadline = time.monotonic() + SECONDS_MAX
    while time.monotonic() < deadline:
        with contextlib.suppress(subprocess.TimeoutExpired):
            return f"the program ended with status {process.returncode}" if process.wait(1) else ""
        if expected_errors is not None and unexpected(relay.errors(), expected_errors):
            deadline = min(deadline, time.monotonic() + SECONDS_AFTER_ERROR)
    return "the program did not finish"


# BullMQ trims its events to an approximate length. The other keys depend on when a worker last looked for jobs.
_BULLMQ_KEYS = ("bull:*:events", "bull:*:marker", "bull:*:stalled*")
# These have the process id of a worker, and the time that it took.
_RQ_KEYS = ("rq:worker:*",)
# The copy of a message that is being received has a random prefix.
_CHANNELS_KEYS = ("*$inflight",)

SCENARIOS = {
    "bullmq-drain": Scenario(BULLMQ, 20_000, "jobs", _BULLMQ_KEYS),
    "bullmq-clean": Scenario(BULLMQ, 20_000, "jobs", _BULLMQ_KEYS),
    "bullmq-remove-on-complete": Scenario(BULLMQ, 20_000, "jobs", _BULLMQ_KEYS),
    "bullmq-flow": Scenario(BULLMQ, 1_000, "children", _BULLMQ_KEYS),
    "rq-enqueue": Scenario(RQ, 20_000, "jobs", _RQ_KEYS),
    "rq-due": Scenario(RQ, 5_000, "jobs", _RQ_KEYS),
    "rq-result": Scenario(RQ, 10_000_000, "bytes", _RQ_KEYS),
    "laravel-due": Scenario(LARAVEL, 5_000, "jobs"),
    "django-set-many": Scenario(DJANGO, 50_000, "keys"),
    "django-value": Scenario(DJANGO, 10_000_000, "bytes"),
    "cacheops-invalidation": Scenario(CACHEOPS, 20_000, "queries"),
    "cacheops-queryset": Scenario(CACHEOPS, 50_000, "rows"),
    "channels-group": Scenario(CHANNELS, 20_000, "members", _CHANNELS_KEYS),
    "channels-message": Scenario(CHANNELS, 10_000_000, "bytes", _CHANNELS_KEYS),
    "socketio-room": Scenario(SOCKETIO, 3_000, "sockets"),
    "socketio-message": Scenario(SOCKETIO, 10_000_000, "bytes"),
}
