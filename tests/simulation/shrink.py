"""Finds the smallest plan that still fails: delta debugging over its faults, and then a calmer network.

It runs Zeller's ddmin within a budget of CPU time, and returns the best plan found when that is used up. *Still fails*
means with a violation of the same kind; any other is a different bug.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import replace

from tests.simulation.faults.plan import Plan
from tests.simulation.run import run
from tests.simulation.world.world import Problem

BUDGET_S = 120.0


def shrink(plan: Plan, problem: Problem, *, budget_s: float = BUDGET_S) -> tuple[Plan, list[int]]:
    """Returns a smaller plan that fails in the same way, and the positions of the original faults that it keeps."""
    until = time.process_time() + budget_s

    def fails(candidate: Plan) -> bool:
        if time.process_time() > until:
            return False
        return any(found.kind == problem.kind for found in run(candidate.seed, candidate).problems)

    if fails(plan.only([])):
        return _calm(plan, [], fails).only([]), []
    # What comes after the violation cannot have caused it.
    kept = [place for place, fault in enumerate(plan.faults) if fault.at_ms * 1_000_000 <= problem.at_ns]
    if not fails(plan.only(kept)):
        kept = list(range(len(plan.faults)))
    parts = 2
    while kept and parts <= len(kept) and time.process_time() < until:
        size = -(-len(kept) // parts)
        chunks = [kept[start : start + size] for start in range(0, len(kept), size)]
        for chunk in chunks:
            rest = [place for place in kept if place not in chunk]
            if fails(plan.only(rest)):
                kept, parts = rest, max(2, parts - 1)
                break
        else:
            if parts == len(kept):
                break
            parts = min(len(kept), parts * 2)
    return _calm(plan, kept, fails).only(kept), kept


def _calm(plan: Plan, kept: list[int], fails: Callable[[Plan], bool]) -> Plan:
    """Returns the plan without as much message loss, duplication, delay and slowness as can be removed while it still
    fails.
    """
    for calmer in (
        {"loss": 0.0},
        {"duplicate": 0.0},
        {"reorder": False},
        {"delay_ms_max": 1},
        {"sync_ms_max": 2},
        {"slow_node_ticks": 0},
        {"turn_us_max": 0},
        {"left_out": "none"},
        {"counters": 0},
        {"pipelines": 0},
        {"degraded": ""},
        {"restless": False},
    ):
        name, value = next(iter(calmer.items()))
        if getattr(plan, name) != value:
            candidate = replace(plan, **calmer)
            if fails(candidate.only(kept)):
                plan = candidate
    return plan
