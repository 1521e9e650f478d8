"""Many runs within a time budget: every nemesis once before any comes twice, the workloads in turn.

All nemeses together take more than half an hour, so the runs of `OPENING` come early whatever the seed is.
With one workload and one nemesis this is that run, again and again, with a new seed each time.

A nemesis is *covered* once a run of its own was judged ok, which requires proof that it injected its fault
(`runner.check_coverage`). With `Request.every`, the runs continue beyond the budget until each nemesis has had one.
"""

import itertools
import json
import shutil
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from random import Random

from faults import doctor
from faults.nemeses import NEMESES
from faults.report.facts import RunFacts
from faults.report.overview import Line, line_of, write_overview
from faults.runner import CHAOS, NONE, Plan, outcome, run
from faults.system.failpoints import ALL_POINTS, POINTS
from faults.workloads import WORKLOADS
from raftcache.version import BUILD

OVERHEAD_SECONDS = 11.0
"""The time that a run takes apart from its faults: 4 s to start, 5 s to heal and read, 2 s to check and report."""
FAULT_SECONDS = (10.0, 60.0)
"""How long the faults of one run last, at least and at most."""
DISPLAY_SECONDS = 10.0
"""The time between two lines of progress if the output is not a terminal."""
OK, VIOLATION, UNKNOWN = 0, 1, 2
UNREACHED = "not reached in this time; EVERY=1 runs all"
OPENING = (
    ("", "kill-pause-partition", False),
    ("", "cold-pages", False),
    ("database", "convert", False),
    ("database", "flush", False),
    ("database", "lost-write", True),
    ("", "stuck-follower", False),
    ("database", "backup", False),
    ("database", CHAOS, False),
    ("database", "drop", True),
    ("database", "revoke", False),
    ("", "small-disks", False),
)
"""The first, third, fifth run and so on, unless nemeses are chosen: the preferred workload, the nemesis, and whether
shards are split.
"""


@dataclass(frozen=True, slots=True)
class Request:
    """The options of `python -m faults run`."""

    minutes: float
    workloads: list[str]
    """The names of the workloads to run. Empty means all."""
    nemeses: list[str]
    """The names of the nemeses to run. Empty means all that this machine supports, and chaos."""
    seed: int
    nodes: int
    folder: Path
    bug: str = ""
    grpc_server: str = ""
    splits: bool = False
    """Whether shards are split in every run, beside its nemesis."""
    every: bool = False
    """Whether each nemesis runs at least once, with more nodes if it needs them, and must be covered for a success."""
    keys: int = 0
    """The number of keys that each run preloads."""

    def nodes_for(self, nemesis: str) -> int:
        """Returns the size of the cluster for a run of this nemesis."""
        return max(self.nodes, NEMESES[nemesis].nodes_min) if self.every and nemesis in NEMESES else self.nodes


def run_matrix(request: Request) -> int:
    """Runs until the minutes are over, one run at least. Returns the exit status."""
    started, deadline = time.monotonic(), time.monotonic() + request.minutes * 60
    lacking = doctor.missing()
    wanted = [*dict.fromkeys(request.nemeses)] or [NONE, *NEMESES, CHAOS]
    skipped = _skipped(request, max(map(request.nodes_for, wanted)), lacking)
    nemeses = [name for name in wanted if name not in skipped]
    for name in request.nemeses:
        if name in skipped:
            print(f"skipped  {name}: {skipped[name]}")
    if not nemeses:
        print("nothing was run, so nothing has passed")
        return UNKNOWN
    seconds = min(max(request.minutes * 60 / len(nemeses) - OVERHEAD_SECONDS, FAULT_SECONDS[0]), FAULT_SECONDS[1])
    runs = schedule(request, nemeses)
    request.folder.mkdir(parents=True, exist_ok=True)
    show = _display()
    tally = Tally()
    number, runs_min = 0, len(nemeses) if request.every else 1
    while number < runs_min or time.monotonic() + seconds / 2 < deadline:
        workload, nemesis, splits = next(runs)
        folder = request.folder / f"{number + 1:03}-{workload}-{nemesis}"
        plan = Plan(
            workload=workload,
            nemesis=nemesis,
            seed=request.seed + number,
            # Among all nemeses, the share of chaos would be too short for many faults to overlap.
            seconds=FAULT_SECONDS[1] if nemesis == CHAOS and not request.nemeses else seconds,
            folder=folder,
            nodes=request.nodes_for(nemesis),
            bug=request.bug,
            grpc_server=request.grpc_server,
            splits=splits or request.splits,
            skipped=_skipped(request, request.nodes_for(nemesis), lacking),
            keys=request.keys,
        )
        tally.add(plan, run(plan, show), show)
        number += 1
        uncovered = tally.uncovered(wanted, skipped)
        write_overview(
            request.folder,
            tally.lines,
            tally.counts,
            uncovered,
            title=f"seed {request.seed}, {request.nodes} nodes"
            + (f", with the bug {request.bug}" if request.bug else ""),
        )
    print(tally.summary(time.monotonic() - started, uncovered))
    (request.folder / "summary.json").write_text(json.dumps(tally.document(request, uncovered), indent=1) + "\n")
    print(f"everything is in {request.folder}; begin with index.html")
    return tally.status() or (UNKNOWN if request.every and uncovered else OK)


def _skipped(request: Request, nodes: int, lacking: dict[str, str]) -> dict[str, str]:
    """Returns the nemeses that cannot run with this many nodes, each with the reason."""
    skipped = doctor.skipped(nodes, lacking)
    if request.splits:
        unfit = [name for name, each in NEMESES.items() if not each.splits]
        skipped |= dict.fromkeys(unfit, "moves replicas by the ids of their shards: leave SPLITS=1 out")
    if request.keys:
        unfit = [name for name, each in NEMESES.items() if each.volume and not name.startswith("power-cut")]
        skipped |= dict.fromkeys(unfit, "needs a small disk: leave KEYS out")
    for name, each in NEMESES.items():
        if each.workload and each.workload not in (request.workloads or WORKLOADS):
            skipped[name] = f"needs WORKLOAD={each.workload}"
    return skipped


def schedule(request: Request, nemeses: list[str]) -> Iterator[tuple[str, str, bool]]:
    """Yields the runs without end, each in the form of `OPENING`."""
    random = Random(f"{request.seed}/matrix")
    workloads = request.workloads or [*WORKLOADS]

    def shuffled(names: list[str]) -> Iterator[str]:
        while True:
            yield from random.sample(names, len(names))

    opening = [] if request.nemeses else [each for each in OPENING if each[1] in nemeses]
    rest = [name for name in nemeses if all(name != each[1] for each in opening)]
    first = [("", name, False) for name in random.sample(rest, len(rest))]
    for place, each in enumerate(opening):
        first.insert(2 * place, each)
    in_turn = shuffled(workloads)
    for preferred, nemesis, splits in itertools.chain(first, (("", name, False) for name in shuffled(nemeses))):
        workload = (nemesis in NEMESES and NEMESES[nemesis].workload) or preferred
        yield workload if workload in workloads else next(in_turn), nemesis, splits


class Tally:
    """The counts, verdicts and failures of the runs so far."""

    def __init__(self) -> None:
        self.nemeses: Counter[str] = Counter()
        self.workloads: Counter[str] = Counter()
        self.counts: Counter[str] = Counter()
        self.kinds: Counter[str] = Counter()
        self.covered: dict[str, Counter[str]] = {}
        """What each covered nemesis has injected, over its runs that were ok."""
        self.not_ok: dict[str, str] = {}
        """The verdict of each nemesis' latest run that was not ok."""
        self.failures: list[str] = []
        self.lines: list[Line] = []

    def add(self, plan: Plan, facts: RunFacts, show: Callable[[str], None]) -> None:
        verdict = outcome(facts)
        self.nemeses[plan.nemesis] += 1
        self.workloads[plan.workload] += 1
        self.counts.update(facts.counts)
        self.kinds[verdict.kind] += 1
        self.lines.append(line_of(facts, f"{plan.folder.name}/report.html"))
        line = (
            f"{verdict.kind:9}  {plan.workload} x {plan.nemesis}  seed {plan.seed}  "
            f"{facts.counts['operations']:,} operations, {facts.counts.get('faults', 0)} faults"
        )
        show("")
        print(line, flush=True)
        if verdict.ok:
            proofs = NEMESES[plan.nemesis].reaches if plan.nemesis in NEMESES else ("faults",)
            if plan.nemesis != NONE:
                self.covered.setdefault(plan.nemesis, Counter()).update({name: facts.counts[name] for name in proofs})
        else:
            self.not_ok[plan.nemesis] = f"{verdict.kind}: {verdict.reason}".partition("\n")[0]
            for each in facts.verdicts:
                if not each.ok:
                    print(f"           {each.kind}: {each.checker}: {each.reason}", flush=True)
            print(f"           see {plan.folder}/report.html; again: {plan.command()}", flush=True)
            self.failures.append(f"{line}: {verdict.reason}")

    def uncovered(self, wanted: list[str], skipped: dict[str, str]) -> dict[str, str]:
        """Returns the `wanted` nemeses that are not covered, each with the reason. `none` has nothing to cover."""
        reasons = {name: f"skipped: {why}" for name, why in skipped.items()} | self.not_ok
        return {name: reasons.get(name, UNREACHED) for name in wanted if name not in (*self.covered, NONE)}

    def status(self) -> int:
        if self.kinds["violation"]:
            return VIOLATION
        return OK if self.kinds["ok"] and not self.kinds["unknown"] else UNKNOWN

    def summary(self, seconds: float, uncovered: dict[str, str]) -> str:
        counts = ", ".join(f"{name} {count:,}" for name, count in self.counts.items())
        lines = [
            "",
            f"{sum(self.kinds.values())} runs in {seconds / 60:.1f} min: "
            + ", ".join(f"{self.kinds[kind]} {kind}" for kind in ("ok", "violation", "unknown")),
            counts,
        ]
        lines.append(f"the nodes ran the {BUILD} build")
        if left_out := [name for name in ALL_POINTS if name not in POINTS]:
            lines.append(f"failpoints in compiled code, not tried: {', '.join(left_out)}")
        lines.append(f"covered {len(self.covered)} of {len(self.covered) + len(uncovered)} nemeses")
        for nemesis, proofs in sorted(self.covered.items()):
            lines.append(f"  {nemesis}: " + ", ".join(f"{name} {count:,}" for name, count in proofs.items()))
        for why in dict.fromkeys(uncovered.values()):
            names = ", ".join(name for name in uncovered if uncovered[name] == why)
            lines.append(f"NOT COVERED: {names}: {why}")
        return "\n".join(lines + self.failures)

    def document(self, request: Request, uncovered: dict[str, str]) -> dict[str, object]:
        return {
            "seed": request.seed,
            "nodes": request.nodes,
            "grpc_server": request.grpc_server or "drawn",
            "bug": request.bug,
            "build": BUILD,
            "runs": dict(self.kinds),
            "counts": dict(self.counts),
            "workloads": dict(self.workloads),
            "nemeses": dict(self.nemeses),
            "covered": self.covered,
            "not_covered": uncovered,
            "failures": self.failures,
        }


def _display() -> Callable[[str], None]:
    """Returns a function that shows progress. It overwrites one line on a terminal, and elsewhere prints a line now and
    then.
    """
    if sys.stdout.isatty():
        width = shutil.get_terminal_size().columns - 1

        def overwrite(text: str) -> None:
            print(f"\r\x1b[K{text[:width]}", end="", flush=True)

        return overwrite
    last = [0.0]

    def now_and_then(text: str) -> None:
        if text and time.monotonic() - last[0] >= DISPLAY_SECONDS:
            last[0] = time.monotonic()
            print(text, flush=True)

    return now_and_then
