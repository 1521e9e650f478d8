"""Measures the lag of an idle event loop, which is what a shared machine adds to the lag of every node.

python -m benchmarks.measure.idle_loop SECONDS     prints {"probes": ..., "p99_9_seconds": ..., "max_seconds": ...}
"""

import asyncio
import json
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path
from time import monotonic_ns

import uvloop

from raftcache.telemetry.loop_lag import LoopLagMonitor


@dataclass
class Lags:
    """Collects the lags that `LoopLagMonitor` observes, in seconds. It stands in for a histogram."""

    noted: list[float]

    def observe(self, amount: float) -> None:
        self.noted.append(amount)


async def measure(seconds: float) -> dict[str, float]:
    """Probes the lag of the running event loop as a node does, and returns the count, p99.9 and maximum."""
    lags = Lags([])
    probe = LoopLagMonitor(lags, monotonic_ns)
    probe.start()
    await asyncio.sleep(seconds)
    probe.stop()
    noted = sorted(lags.noted)
    assert noted, f"no probe in {seconds} s"
    return {
        "probes": len(noted),
        "p99_9_seconds": noted[int(len(noted) * 0.999)],
        "max_seconds": noted[-1],
    }


def start(seconds: float) -> subprocess.Popen[str]:
    """Starts a process that measures the lag of an idle event loop. `finish` returns its result."""
    command = [sys.executable, "-m", "benchmarks.measure.idle_loop", str(seconds)]
    return subprocess.Popen(command, stdout=subprocess.PIPE, text=True, cwd=Path(__file__).resolve().parents[2])


def finish(process: subprocess.Popen[str], timeout_seconds: float) -> dict[str, float]:
    """Waits for a process from `start`, and returns its lag figures."""
    output, _ = process.communicate(timeout=timeout_seconds)
    found: dict[str, float] = json.loads(output)
    return found


if __name__ == "__main__":
    print(json.dumps(uvloop.run(measure(float(sys.argv[1])))))
