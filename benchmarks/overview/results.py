"""The result file of `make bench`: JSON with every sample, by the name of its workload."""

import json
from dataclasses import asdict, dataclass, field
from pathlib import Path

from benchmarks.measure.measurement import Measurement


@dataclass
class WorkloadResult:
    """The samples of one workload, and the circumstances in which they were taken."""

    machine: dict[str, object]
    """The date, the commit, the hardware and the versions of all programs."""
    measurements: list[Measurement]
    caveats: list[str] = field(default_factory=list)
    """The ways in which the run departed from the published method, such as the interpreted build."""

    @property
    def problems(self) -> list[str]:
        """The reasons why samples are invalid, each with its system and run. It is empty if all are valid."""
        return [f"{each.system}, run {each.run}: {text}" for each in self.measurements for text in each.problems]

    def of(self, system: str) -> list[Measurement]:
        """Returns the samples of one system, in the order in which they were taken."""
        return [each for each in self.measurements if each.system == system]


Results = dict[str, WorkloadResult]
"""The results by the name of their workload. A workload that was not measured is absent."""


def load(path: Path) -> Results:
    """Returns the results in a file, which are none if it does not exist."""
    stored = json.loads(path.read_text()) if path.exists() else {}
    return {
        name: WorkloadResult(
            each["machine"], [Measurement(**fields) for fields in each["measurements"]], each["caveats"]
        )
        for name, each in stored.items()
    }


def save(results: Results, path: Path) -> None:
    """Replaces a result file in one step, so that an interrupted run leaves a whole file."""
    path.parent.mkdir(parents=True, exist_ok=True)
    draft = path.with_suffix(".tmp")
    draft.write_text(json.dumps({name: asdict(each) for name, each in results.items()}, indent=1) + "\n")
    draft.replace(path)
