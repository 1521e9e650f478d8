"""`make zoo`: is each bug of the zoo caught, by which invariant, and how soon? `python -m tests.simulation.zoo_run --help`.

A trial takes fresh seeds, one after the other, until one fails or the budget of CPU time is used up. It tries at
least `SEEDS_MIN` seeds before it gives up. Five trials per bug; a bug counts as caught if all five found it.

A seed that fails with an error such as `AttributeError` is no catch. It fails the run, because the bug's patch has
probably outlived a name that it uses.
"""

from __future__ import annotations

import argparse
import gc
import os
import re
import statistics
import sys
import time
from collections import Counter as Tally
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import count

from tests.framework.raft.vote_floor_model import Violation, explore
from tests.simulation.faults.plan import (
    CACHE_SCENARIOS,
    DAY_MS,
    LASTING_FAULTS,
    TARGETED_PLANS,
    caching,
    checkpointing,
    draw_plan,
    evicting_by_samples,
    filling_disks,
    impaired,
    reading_at_followers,
    reading_cold_pages,
    splitting,
    targeted,
    with_caches,
)
from tests.simulation.run import run
from tests.simulation.workloads.features import ALL_SHARDS_FEATURES, SMALL_DISK_FEATURES, plan_with, splitting_with
from tests.simulation.world.world import Problem
from tests.simulation.zoo import BUGS, broken

TRIALS = 5
BUDGET_S = 60.0
SEEDS_MIN = 100
"""The seeds that a trial may try even beyond its budget. Some bugs show in only one of ten seeds that take 2 s each."""
SEEDS_PER_TRIAL = 10_000
"""The distance between the first seeds of two trials, so that they share none."""
SPECIAL_PLANS = (
    {"followers": reading_at_followers, "checkpoints": checkpointing, "cold pages": reading_cold_pages}
    | {name: lambda seed, name=name: plan_with(seed, name) for name in ("field", "hash", "reads", "databases")}
    | {name: lambda seed, name=name: targeted(seed, name) for name in TARGETED_PLANS}
    | {fault: partial(impaired, fault=fault) for fault in LASTING_FAULTS}
    | {name: partial(filling_disks, workload=name) for name in SMALL_DISK_FEATURES}
    | {"sampled eviction": evicting_by_samples}
    | {"splits": splitting}
    | {"keyed splits": lambda seed: replace(splitting(seed), idempotency_ttl_ms=DAY_MS)}
    | {"keyed failovers": lambda seed: replace(targeted(seed, "failovers"), idempotency_ttl_ms=4_000)}
    | {f"caches {name}": lambda seed, name=name: caching(seed, name) for name in CACHE_SCENARIOS}
    | {"caches splits": lambda seed: with_caches(splitting(seed))}
    | {
        f"splits {name}": lambda seed, name=name: splitting_with(seed, name)
        for name in ("ttl", "quota", "watch", *ALL_SHARDS_FEATURES)
    }
)
"""The functions that draw the plans for the habitats that have plans of their own."""
_STALE_ERRORS = re.compile(r"\b(Attribute|Type|Name|UnboundLocal|Import|ModuleNotFound)Error\b")
"""The errors of code that uses a name or a signature that is gone. Only a problem's text has them, because the product
catches most exceptions, and reports them as a stopped replica or an event.
"""


class StalePatch(Exception):
    """The patch of a bug has crashed, so the seed says nothing about the checkers."""


def caught_by(problems: list[Problem]) -> str:
    """Returns the invariant that a seed with a bug has violated first. Raises: `StalePatch`."""
    for problem in problems:
        if _STALE_ERRORS.search(problem.text):
            raise StalePatch(str(problem))
    return problems[0].kind


@dataclass(slots=True)
class Catch:
    """The results of the trials for one bug of the zoo."""

    name: str
    by: Tally[str] = field(default_factory=Tally)
    seconds: list[float] = field(default_factory=list)
    seeds: list[int] = field(default_factory=list)
    """How many seeds each trial needed."""
    missed: int = 0
    stale: str = ""
    """The error with which the bug's patch has crashed, if it has."""

    def row(self) -> str:
        """Returns the results as a row of a Markdown table."""
        caught = len(self.seconds)
        by = ", ".join(f"{kind} {times}" if caught > 1 else kind for kind, times in self.by.most_common())
        by = "THE PATCH IS STALE" if self.stale else by
        seconds = f"{statistics.median(self.seconds):.1f}" if self.seconds else "-"
        slowest = f"{max(self.seconds):.1f}" if self.seconds else "-"
        seeds = f"{statistics.median(self.seeds):.0f}" if self.seeds else "-"
        return f"| `{self.name}` | {BUGS[self.name].what} | {caught} of {caught + self.missed} | {seconds} | {slowest} | {seeds} | {by} |"


def hunt(name: str, *, first_seed: int, budget_s: float = BUDGET_S) -> tuple[str, float, int] | None:
    """Runs seeds with the named bug until one fails. Returns the violated invariant, the CPU seconds and the number of
    seeds, or None if the budget ran out. Raises: `StalePatch`.
    """
    started = time.process_time()
    habitat = BUGS[name].habitat
    with broken(name):
        if habitat == "model":
            try:
                explore(replicas=3, entries_by_term=(1, 1, 1))
            except Violation as violation:
                return f"model: {str(violation).partition(':')[0]}", time.process_time() - started, 0
            return None
        for seeds in range(1, SEEDS_PER_TRIAL):
            seed = first_seed + seeds
            special = SPECIAL_PLANS.get(habitat or "")
            plan = special(seed) if special else draw_plan(seed)
            verdict = run(seed, plan)
            took = time.process_time() - started
            if verdict.problems:
                return caught_by(verdict.problems), took, seeds
            if took > budget_s and seeds >= SEEDS_MIN:
                return None
    return None


def run_trials(name: str, first_seed: int, *, trials: int, budget_s: float) -> Catch:
    """Runs the trials for the named bug, each with seeds of its own, and returns their results."""
    catch = Catch(name)
    for trial in range(trials):
        try:
            found = hunt(name, first_seed=first_seed + trial * SEEDS_PER_TRIAL, budget_s=budget_s)
        except StalePatch as error:
            catch.missed += trials - trial
            catch.stale = str(error)
            break
        if found is None:
            catch.missed += 1
        else:
            kind, seconds, seeds = found
            catch.by[kind] += 1
            catch.seconds.append(seconds)
            catch.seeds.append(seeds)
    return catch


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("bugs", nargs="*", help="names; without any, all of them")
    parser.add_argument("--trials", type=int, default=TRIALS)
    parser.add_argument(
        "--budget",
        type=float,
        default=BUDGET_S,
        help=f"seconds of CPU time after which a trial gives up, but not before it has tried {SEEDS_MIN} seeds",
    )
    parser.add_argument("--first", type=int, default=int(time.time()), help="seeds count from here")
    parser.add_argument(
        "--jobs", type=int, default=len(os.sched_getaffinity(0)), help="processes; the default is one per core"
    )
    arguments = parser.parse_args()
    unknown = sorted(set(arguments.bugs) - BUGS.keys())
    if unknown:
        parser.error(f"no such bug: {', '.join(unknown)}; there are: {', '.join(BUGS)}")
    print(
        f"seeds from {arguments.first}, {arguments.budget:.0f} s of CPU time but at least {SEEDS_MIN} seeds per trial\n"
    )
    print("| bug | what is broken | caught | median s | slowest s | median seeds | by |")
    print("|---|---|---|---|---|---|---|", flush=True)
    names = arguments.bugs or [name for name in BUGS if BUGS[name].habitat != "tests"]
    first_seeds = count(arguments.first, arguments.trials * SEEDS_PER_TRIAL)
    try_bug = partial(run_trials, trials=arguments.trials, budget_s=arguments.budget)
    missed = 0
    # Freezing keeps the garbage collector from scanning the imported modules between two seeds.
    with ProcessPoolExecutor(arguments.jobs, initializer=gc.freeze) as pool:
        for catch in pool.map(try_bug, names, first_seeds):
            missed += catch.missed
            print(catch.row(), flush=True)
            if catch.stale:
                print(f"the patch of {catch.name} no longer fits the code: {catch.stale}", file=sys.stderr)
    return 1 if missed else 0


if __name__ == "__main__":
    sys.exit(main())
