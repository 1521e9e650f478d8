"""The time budgets of a turn of the event loop, on a clock that the tests move."""

from collections.abc import Callable

from raftcache.flow_control.time_budget import TURN_BUDGET_NS, SharedBudget, TimeBudget, WorkBudget
from tests.framework.fakes.clock import ManualClock


class Port:
    """A shared budget, an event loop that is turned by hand, and the steps that were done in the current turn."""

    def __init__(self) -> None:
        self.clock = ManualClock()
        self.soon: list[Callable[[], None]] = []
        self.budget = SharedBudget(self.clock, self.soon.append)
        self.steps = ""

    def work(self, steps: str, step_ns: int) -> None:
        for done, step in enumerate(steps):
            if self.budget.spent():
                self.budget.defer(lambda rest=steps[done:]: self.work(rest, step_ns))  # type: ignore[misc]
                return
            self.clock.advance_ns(step_ns)
            self.steps += step

    def turns(self) -> list[str]:
        """Runs the loop until it is idle, and returns the steps of each turn that did any."""
        turns = [self.steps]
        while self.soon:
            self.steps = ""
            self.soon.pop(0)()
            turns.append(self.steps)
        return [steps for steps in turns if steps]


def test_budget_is_spent_when_its_time_has_passed() -> None:
    """A budget lasts exactly its time, and a restart makes it whole again."""
    clock = ManualClock()
    budget = TimeBudget(clock)
    clock.advance_ns(TURN_BUDGET_NS - 1)
    assert not budget.spent()
    clock.advance_ns(1)
    assert budget.spent()
    budget.restart()
    assert not budget.spent()


def test_work_budget_ends_with_its_time_but_not_before_the_first_step() -> None:
    """Slow steps end a turn even if they count little work, and the time runs from the turn's first check."""
    clock = ManualClock()
    budget = WorkBudget(clock, 100)
    for _ in range(2):
        clock.advance_ns(TURN_BUDGET_NS)
        assert not budget.spent()
        budget.charge(1)
        assert not budget.spent()
        clock.advance_ns(TURN_BUDGET_NS)
        assert budget.spent()
        budget.restart()
    assert not budget.spent()
    clock.advance_ns(TURN_BUDGET_NS)
    assert not budget.spent()


def test_callers_share_one_budget_and_take_turns() -> None:
    """Three callers together do no more in a turn than one would, and continue in the order in which they were deferred."""
    port = Port()
    for steps in ("aaaaa", "bbb", "c"):
        port.work(steps, TURN_BUDGET_NS // 2)
    assert ["aa", "aa", "bb", "ca", "b"] == port.turns()


def test_every_turn_does_one_step_however_small_the_budget() -> None:
    """Work ends even if the budget is spent as soon as it begins."""
    port = Port()
    port.budget = SharedBudget(port.clock, port.soon.append, budget_ns=0)
    port.work("abc", 1)
    assert ["a", "b", "c"] == port.turns()
