"""Takes samples of several systems in alternation, and saves or profiles them.

The systems of a part run at the same time, and one of them is under load. After each sample the sampler waits until
that system is idle again, so that its background work slows no other system, and counts as its own CPU time.
"""

import contextlib
import os
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path

from benchmarks.measure import perf, usage
from benchmarks.measure.measurement import Measurement
from benchmarks.overview import results
from benchmarks.overview.results import WorkloadResult
from benchmarks.overview.workloads import RUNS, Workload
from benchmarks.run import say

IDLE_WINDOW_SECONDS = 0.1
IDLE_CORES_MAX = 0.25
"""A system is idle once it uses less than this share of a core for `IDLE_WINDOW_SECONDS`."""
IDLE_WAIT_SECONDS_MAX = 3.0
SMOKE_KEYS_MAX = 200
PROFILE_SECONDS = 5
PROFILE_FUNCTIONS = 30
"""The number of functions that a printed profile lists."""


@dataclass(frozen=True)
class Contender:
    """One system that is ready to be sampled under one workload."""

    processes: dict[str, int]
    """The ids of the processes whose CPU time counts, by name. It is empty if that of this process counts."""
    sample: Callable[[], Measurement]
    """A function that runs the workload once, and returns the measurement."""
    prepare: Callable[[], None] | None = None
    """A function that makes the data ready before each sample. Its CPU time does not count."""


@dataclass
class Sampler:
    """The options of one invocation of `make bench`, and the means by which its parts take and record samples."""

    scratch: Path
    """The directory under which clusters keep their data."""
    output: Path
    """The result file."""
    machine: dict[str, object] = field(default_factory=dict)
    caveats: list[str] = field(default_factory=list)
    """The ways in which this run departs from the published method."""
    runs: int = RUNS
    smoke: bool = False
    """Whether the run only shows that the benchmark works, with little data and short samples."""
    profiles: Path | None = None
    """The directory for the files of `perf`. If it is set, the run prints profiles and records no results."""
    database_kind: str = "pinned"
    """The kind of the Redis database under load: `pinned` or `sharded`."""

    def adapted(self, workload: Workload) -> Workload:
        """Returns the workload with the duration, keys and systems that a smoke run or a profile uses."""
        if self.smoke:
            workload = replace(workload, seconds=1, keys=min(workload.keys, SMOKE_KEYS_MAX))
        if self.profiles:
            workload = replace(workload, seconds=PROFILE_SECONDS, systems=workload.systems[:1])
        return workload

    def compare(self, workload: Workload, contenders: Mapping[str, Contender]) -> None:
        """Samples each system once in every run, reversing their order from run to run, and records the samples."""
        os.sync()
        for contender in contenders.values():
            _wait_until_idle(contender.processes)
        measurements = []
        for run in range(1, self.runs + 1):
            for system in workload.systems if run % 2 else reversed(workload.systems):
                contender = contenders[system]
                if contender.prepare:
                    contender.prepare()
                    _wait_until_idle(contender.processes)
                with self.profiled(workload.name, contender.processes.values()):
                    measurement = contender.sample()
                for name, spent in _wait_until_idle(contender.processes).items():
                    measurement.cpu_seconds[name] = round(measurement.cpu_seconds.get(name, 0.0) + spent, 3)
                measurement.load, measurement.system, measurement.run = workload.name, system, run
                measurements.append(measurement)
                show(measurement)
        self.record(workload, measurements)

    def record(self, workload: Workload, measurements: list[Measurement]) -> None:
        """Puts the samples of a workload into the result file, in place of earlier ones."""
        if not self.profiles:
            result = WorkloadResult(self.machine, measurements, self.caveats)
            results.save(results.load(self.output) | {workload.name: result}, self.output)

    @contextlib.contextmanager
    def profiled(self, name: str, pids: Iterable[int]) -> Iterator[None]:
        """Prints a profile of the processes and their descendants during the block, if this run takes profiles. Without
        `pids`, it is a profile of this process alone.
        """
        if not self.profiles:
            yield
            return
        self.profiles.mkdir(parents=True, exist_ok=True)
        path = self.profiles / f"{name}.perf"
        with perf.recording([each for pid in pids for each in usage.process_tree(pid)] or [os.getpid()], path):
            yield
        found = perf.read(path)
        say(f"  profile of {name}, in per cent of the CPU time; for more, run `perf report -i {path}`")
        say("    " + ", ".join(f"{words} {found.kinds[kind]:.0f}" for kind, words in perf.KINDS.items()))
        for function, share in found.hottest(PROFILE_FUNCTIONS):
            say(f"    {share:5.1f}  {function}")


def show(measurement: Measurement) -> None:
    """Prints one sample and its problems."""
    details = "".join(f"  {name} {value:,.10g}" for name, value in measurement.details.items())
    latency = f"  p99 {measurement.p99_us / 1000:7.2f} ms" if measurement.p99_us else ""
    say(
        f"  {measurement.load:14} {measurement.system:28} {measurement.operations_per_second:9,.0f}/s"
        f"  CPU {measurement.cpu_us:7,.1f} us{latency}"
        f"  others {measurement.others_cpu_share:.0%}{details}"
    )
    for problem in measurement.problems:
        say(f"    PROBLEM: {problem}")


def _wait_until_idle(processes: Mapping[str, int]) -> dict[str, float]:
    """Waits until the processes are idle, for at most `IDLE_WAIT_SECONDS_MAX`. Returns the CPU seconds that each used
    before it was idle.
    """
    first = last = {name: usage.cpu_seconds(pid) for name, pid in processes.items()}
    for _ in range(round(IDLE_WAIT_SECONDS_MAX / IDLE_WINDOW_SECONDS)):
        time.sleep(IDLE_WINDOW_SECONDS)
        now = {name: usage.cpu_seconds(pid) for name, pid in processes.items()}
        if sum(now.values()) - sum(last.values()) < IDLE_CORES_MAX * IDLE_WINDOW_SECONDS:
            break
        last = now
    return {name: last[name] - first[name] for name in processes}
