"""Runs the valkey-benchmark tool, and parses its output.

The tool exits at the first error reply, so a load that fails fast cannot look fast. It does not look at other replies.
"""

import csv
import subprocess
from collections.abc import Sequence
from dataclasses import dataclass

OVERRUN_SECONDS_MAX = 120.0
"""How long the tool may run beyond its duration before it counts as stuck."""
WAIT_FOR_A_REPLICA = ("WAIT", "1", "0")


class LoadFailed(Exception):
    """valkey-benchmark got an error reply, lost a connection, or printed no result. The message has its output."""


@dataclass(frozen=True)
class ValkeyBenchmarkReport:
    """What valkey-benchmark says of one run."""

    per_second: float
    """The commands per second, without the WAITs that accompany them."""
    p50_us: float
    p99_us: float


def parse_report(text: str, *, waits: bool) -> ValkeyBenchmarkReport:
    """Parses the output of `--csv`. `waits` says that a WAIT accompanied each command. Raises: `LoadFailed`."""
    rows = list(csv.DictReader(text.splitlines()))
    if len(rows) != 1:
        raise LoadFailed(f"valkey-benchmark printed no result: {text}")
    (row,) = rows
    # The tool counts a WAIT as a request of its own.
    per_second = float(row["rps"]) / (2 if waits else 1)
    return ValkeyBenchmarkReport(per_second, 1000 * float(row["p50_latency_ms"]), 1000 * float(row["p99_latency_ms"]))


class ValkeyBenchmark:
    """One process of valkey-benchmark against a port of 127.0.0.1. It starts at once, and ends by itself."""

    def __init__(
        self,
        port: int,
        options: Sequence[object],
        command: Sequence[str],
        *,
        waits: bool = False,
        times_wait: bool = False,
    ) -> None:
        """Starts the tool with its own `options`. With `waits`, a `WAIT 1 0` follows each `command`.

        The tool times only the first reply to what it sends together. With `times_wait` it sends each WAIT with the
        next command, so that the server replies to both at once, and a latency covers one of each.
        """
        self._waits = waits
        if waits:
            command = [*WAIT_FOR_A_REPLICA, ";", *command] if times_wait else [*command, ";", *WAIT_FOR_A_REPLICA]
        arguments = ["--csv", "-p", port, *options, "--", *command]
        self._process = subprocess.Popen(
            ["valkey-benchmark", *map(str, arguments)], stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
        )

    def __enter__(self) -> "ValkeyBenchmark":
        return self

    def __exit__(self, kind: object, error: object, trace: object) -> None:
        if self._process.returncode is None:
            self._process.kill()
            self._process.communicate()

    def report(self, seconds: float = 0.0) -> ValkeyBenchmarkReport:
        """Waits for the end of a run that should take `seconds`. Raises: `LoadFailed`, `subprocess.TimeoutExpired`."""
        output, errors = self._process.communicate(timeout=seconds + OVERRUN_SECONDS_MAX)
        if self._process.returncode:
            raise LoadFailed(f"valkey-benchmark failed: {errors.strip()[-300:]}")
        return parse_report(output, waits=self._waits)
