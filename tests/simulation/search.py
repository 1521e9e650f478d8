"""Searches consecutive seeds for the situation that a test needs.

Any change of the product changes what a seed does. So a test names a situation, and its first seed only shortens the
search.
"""

from collections import Counter
from collections.abc import Callable, Iterable

from tests.simulation.faults.plan import Plan
from tests.simulation.run import run
from tests.simulation.zoo import broken

SEEDS_MAX = 100
"""A search misses a situation that every tenth seed has in one case of 37,000."""


def assert_passes_with(
    events: Iterable[str], draw: Callable[[int], Plan], *, first_seed: int = 1, seeds_min: int = 1
) -> Counter[str]:
    """Runs the plans of `draw` until all `events` have occurred, asserts that each plan passes, and returns their tally.

    The events are keys of `Verdict.tally`. A dict also says how often each must occur.
    """
    wanted, tally = Counter(events), Counter[str]()
    for count, seed in enumerate(range(first_seed, first_seed + SEEDS_MAX), 1):
        verdict = run(seed, draw(seed))
        assert not verdict.problems, f"seed {seed}: {verdict.problems[0]}"
        tally.update(verdict.tally)
        if wanted <= tally and count >= seeds_min:
            return tally
    raise AssertionError(f"{SEEDS_MAX} seeds still lack {dict(wanted - tally)}")


def assert_caught(bug: str, draw: Callable[[int], Plan], *, by: str, first_seed: int = 1) -> Plan:
    """Returns the first plan of `draw` in which this bug of the zoo violates the invariant `by`."""
    violated: set[str] = set()
    with broken(bug):
        for seed in range(first_seed, first_seed + SEEDS_MAX):
            plan = draw(seed)
            violated.update(problem.kind for problem in run(seed, plan).problems)
            if by in violated:
                return plan
    raise AssertionError(f"in {SEEDS_MAX} seeds, {bug} has violated {sorted(violated)}, but not {by!r}")
