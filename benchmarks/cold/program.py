"""What the programs of this package share: their options, their results and their exit status."""

import argparse
import contextlib
import json
import shutil
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from pathlib import Path

from benchmarks.cold.phases import Phase, observed
from benchmarks.cold.servers import LimitedCluster
from benchmarks.measure import machine
from benchmarks.report.tables import markdown_table
from benchmarks.run import EXIT_PROBLEMS, EXIT_SKIPPED, TOP, say, scratch_directory
from tests.framework.resources import NotTested


@dataclass
class Record:
    """The results of a run."""

    phases: list[Phase] = field(default_factory=list)
    workloads: list[dict[str, object]] = field(default_factory=list)
    figures: list[dict[str, object]] = field(default_factory=list)
    problems: list[str] = field(default_factory=list)
    """The reasons why the run has failed."""
    skipped: list[str] = field(default_factory=list)

    @contextlib.contextmanager
    def phase(self, cluster: LimitedCluster, name: str, *, has_outage: bool = False) -> Iterator[Phase]:
        """Records the block as a phase, even if it raises."""
        say(f"{name} ...")
        phase = Phase(name=name, has_outage=has_outage)
        self.phases.append(phase)
        try:
            with observed(cluster, phase):
                yield phase
        finally:
            self.problems += phase.problems()

    def figure(self, name: str, measured: object, wanted: str = "") -> None:
        self.figures.append({"figure": name, "measured": measured, "wanted": wanted})

    def text(self) -> str:
        tables = [_table(rows) for rows in ([each.row() for each in self.phases], self.workloads, self.figures) if rows]
        notes = [*(f"SKIPPED {each}" for each in self.skipped), *(f"FAILED {each}" for each in self.problems)]
        return "\n".join(["", *tables, *(notes or ["ok"])])


def _table(rows: list[dict[str, object]]) -> str:
    """Returns a Markdown table whose columns are the keys of the rows."""
    return markdown_table([*rows[0]], [[*map(str, row.values())] for row in rows])


def parser_of(description: str, *, memory_mib: int, megabytes: int = 0, seconds: int = 0) -> argparse.ArgumentParser:
    """Returns a parser of the common options, with these defaults. An option without a default is left out."""
    parser = argparse.ArgumentParser(description=description, formatter_class=argparse.ArgumentDefaultsHelpFormatter)
    if megabytes:
        parser.add_argument("--megabytes", type=int, default=megabytes, help="size of the keys and values")
    parser.add_argument("--memory-mib", type=int, default=memory_mib, help="memory limit of each server")
    if seconds:
        parser.add_argument("--seconds", type=float, default=seconds, help="duration of each load")
    parser.add_argument("--tree", type=absolute, default=TOP, help="the tree whose raftcache is measured")
    parser.add_argument("--directory", type=absolute, default=TOP / "build", help="where the servers keep their data")
    parser.add_argument("--output", type=absolute, required=True, help="directory for the results and the logs")
    return parser


def absolute(text: str) -> Path:
    return Path(text).resolve()


def version_of(tree: Path) -> str:
    """Returns the release and the kind of build of the raftcache in a tree."""
    return subprocess.check_output([sys.executable, "-m", "raftcache.cli", "--version"], cwd=tree, text=True).strip()


def run_program(options: argparse.Namespace, run: Callable[[argparse.Namespace, Path, Record], None]) -> int:
    """Calls `run` with a scratch directory, prints and saves what it has recorded, and returns the exit status."""
    # Treat SIGTERM like Ctrl-C, so that no server, mount or cgroup is left behind.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    record = Record()
    options.output.mkdir(parents=True, exist_ok=True)
    with scratch_directory(options.directory) as scratch:
        raftcache = version_of(options.tree)
        data = f"{options.megabytes:,} MB of data" if "megabytes" in options else f"{options.keys:,} keys"
        say(f"{raftcache}; {data}, {options.memory_mib} MiB of memory")
        about = {
            "machine": machine.describe(scratch),
            "raftcache": raftcache,
            "kvrocks": machine.first_line(["kvrocks", "--version"]),
            "options": {name: value for name, value in vars(options).items() if not isinstance(value, Path)},
        }
        try:
            run(options, scratch, record)
        except NotTested as reason:
            record.skipped.append(str(reason))
        except BaseException as error:
            record.problems.append(f"the run ended early: {error!r}")
            raise
        finally:
            for log in scratch.glob("*/*/log.jsonl"):
                shutil.copy(log, options.output / "-".join(log.parts[-3:]))
            (options.output / "results.json").write_text(json.dumps(about | vars(record), default=vars, indent=1))
            say(f"{record.text()}\nThe results and the nodes' logs are in {options.output}.")
    return EXIT_PROBLEMS if record.problems else EXIT_SKIPPED if record.skipped else 0
