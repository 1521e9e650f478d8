"""The results of a campaign: a file with one JSON line for each round, and the Markdown tables made from it.

In the tables, Injected = Repaired + Harmless + Remaining. A *harmless* fault disappeared without being reported,
because it was overwritten or discarded with a torn tail. A *remaining* one is still on disk, in bytes that no read
uses. Recovery is the median and the maximum time from the fault until the whole round was repaired, including restarts.
"""

import json
import statistics
from collections import Counter
from collections.abc import Callable
from dataclasses import asdict, dataclass, field
from pathlib import Path

READS, WRITES, FAILED = "reads", "writes", "failed requests"
EVENTS = {
    "checkpoint_taken": "checkpoints taken",
    "state_verified": "replica starts verified by a child process",
    "snapshot_installed": "snapshots installed",
    "failpoint": "checkpoints in progress during a power cut",
}
"""The events that a campaign counts to show what its nodes went through, each with its name in the summary."""
WRONG_VALUE, WRONG_ABSENCE, LOST = "wrong values", "wrong absences", "lost writes"
COLUMNS = ("Injected", "Detected", "Repaired", "Harmless", "Remaining", "Wrong reads", "Lost writes", "Recovery (s)")
ROW_TITLES = {
    "both copies of the hard state": "both copies of the hard state lost",
    "old copy": "page or file reverted to older content",
    "whole directory: empty": "data directory emptied",
    "whole directory: old copy": "data directory replaced by an old copy",
    "state: branch pages": "database: branch pages",
    "state: free list": "database: free list",
    "state: meta pages": "database: meta pages",
    "state: records": "database: records",
    "both copies of a manifest": "both copies of a manifest damaged",
    "one segment of the leader; no request may fail": "one log segment of the leader damaged; no request may fail",
    "only node with a dead leader's last writes": "leader killed, and the only other node with its last writes damaged",
    "records of all replicas, running": "records damaged on all replicas, nodes running",
    "records of all replicas, stopped or killed": "records damaged on all replicas, nodes stopped or killed",
    "running follower": "running follower damaged",
    "running leader": "running leader damaged",
    "running node, then a leader is killed": "running node damaged, then a leader killed",
    "states of that node, while the leader stays dead": (
        "leader stays down, and the databases of the only other node with its last writes damaged"
    ),
    "stopped or killed node": "stopped or killed node damaged",
}
"""The titles of table rows whose names in the results file are too terse for readers."""


@dataclass(slots=True)
class Trial:
    """One injected fault and its outcome. The fault is one damaged place in a file, or affects a whole node."""

    fault: str
    part: str
    """The part of the data directory that was damaged. Empty if the fault affects a whole node."""
    file: str
    detected: bool
    gone: bool


@dataclass(slots=True)
class Round:
    """The record of one round, which starts with a healthy cluster, injects faults, and ends when it is healthy
    again.
    """

    situation: str = ""
    trials: list[Trial] = field(default_factory=list)
    seconds: float | None = None
    """The time from the fault to the recovery. None if the cluster never recovered."""
    counts: dict[str, int] = field(default_factory=dict)
    problems: list[str] = field(default_factory=list)

    def __str__(self) -> str:
        what = self.situation or ", ".join(each.fault for each in self.trials)
        end = "never over" if self.seconds is None else f"over in {self.seconds:.1f} s"
        line = f"{what}: {len(self.trials)} tried, {sum(each.detected for each in self.trials)} detected, {end}"
        return "\n      FAILED: ".join([line, *self.problems])


@dataclass(slots=True)
class Results:
    """The rounds of one campaign, which can be saved, loaded and summarized."""

    origin: str
    """The command, the release and the date of the campaign."""
    rounds: list[Round] = field(default_factory=list)

    @staticmethod
    def load(path: Path) -> "Results":
        origin, *rounds = map(json.loads, path.read_text().splitlines())
        return Results(origin, [Round(**each | {"trials": [Trial(**it) for it in each["trials"]]}) for each in rounds])

    def save(self, path: Path) -> None:
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text("".join(json.dumps(line) + "\n" for line in (self.origin, *map(asdict, self.rounds))))

    @property
    def problems(self) -> list[str]:
        return [problem for each in self.rounds for problem in each.problems]

    def table(self) -> str:
        """Returns a summary and Markdown tables of the trials by fault, by file and by situation."""
        counts = _sum(self.rounds)
        summary = (
            f"Results of {self.origin}:\n\n"
            f"- {len(self.rounds)} rounds, of which {sum(bool(each.problems) for each in self.rounds)} failed\n"
            f"- {counts[WRITES]:,} writes acknowledged and {counts[READS]:,} reads checked\n"
            f"- {counts[FAILED]:,} requests failed despite the client's retries\n"
            + "".join(f"- {counts[event]:,} {name}\n" for event, name in EVENTS.items() if counts[event])
        )
        tables = (
            self._by("Fault", lambda _, trial: trial.fault),
            self._by("Damaged file", lambda _, trial: trial.part),
            self._by("Situation", lambda round_, _: round_.situation),
        )
        return "\n".join([summary, *filter(None, tables)])

    def _by(self, title: str, name_of: Callable[[Round, Trial], str]) -> str:
        rows = []
        for name in sorted({name_of(each, trial) for each in self.rounds for trial in each.trials} - {""}):
            rounds = [each for each in self.rounds if any(name_of(each, trial) == name for trial in each.trials)]
            trials = [trial for each in rounds for trial in each.trials if name_of(each, trial) == name]
            rows.append([ROW_TITLES.get(name, name), *_cells(trials, rounds)])
        head = [[title, *COLUMNS], ["---", *["--:"] * len(COLUMNS)]]
        return "".join(f"| {' | '.join(row)} |\n" for row in head + rows) if rows else ""


def _sum(rounds: list[Round]) -> Counter[str]:
    return sum((Counter(each.counts) for each in rounds), Counter())


def _cells(trials: list[Trial], rounds: list[Round]) -> list[str]:
    counts = _sum(rounds)
    numbers = (
        len(trials),
        sum(each.detected for each in trials),
        sum(each.gone and each.detected for each in trials),
        sum(each.gone and not each.detected for each in trials),
        sum(not each.gone for each in trials),
        counts[WRONG_VALUE] + counts[WRONG_ABSENCE],
        counts[LOST],
    )
    seconds = [float("inf") if each.seconds is None else each.seconds for each in rounds]
    return [*(f"{each:,}" for each in numbers), f"{statistics.median(seconds):.1f} / {max(seconds):.1f}"]
