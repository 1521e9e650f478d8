"""Time budgets, which keep each iteration (turn) of the event loop short.

A node has one event loop. While it works for one client, it sends no heartbeat and serves nobody else. So a loop over work whose
amount a client chooses does one step, asks its budget whether it is spent, and if so leaves the rest for a later turn.

- `TimeBudget` is for a component that does all its work of a turn in one function.
- `WorkBudget` also ends when an amount of work is counted. That bounds memory, which time does not.
- `SharedBudget` is for a component that the event loop calls many times in a turn, such as a port with many connections. A budget
  for each connection would not bound the turn.

A budget cannot interrupt a step. Each step must be bounded by a limit of its own, and a request beyond that limit is refused.

Time comes from a `Clock`. The simulator's clock stands still during a turn, so a simulation stays deterministic. A test spends a
budget with a clock that advances whenever it is read.
"""

from collections.abc import Callable
from functools import partial

from raftcache.clock import NS_PER_MS, Clock
from raftcache.flow_control.fair_queue import FairQueue

TURN_BUDGET_NS = 10 * NS_PER_MS
"""The time that one component may use in one event-loop iteration. A node has about five such components, and each may
overrun by one step. Together they stay below 100 ms, which is one Raft tick.
"""
ANONYMOUS_BUDGET_NS = 2 * NS_PER_MS
"""The time that a server spends in one event-loop iteration on all connections that have not signed in. Signed-in
connections have a separate budget, so they never wait behind anonymous ones.
"""


class TimeBudget:
    """A limit of `budget_ns` for a piece of work. It starts at construction, and again at each `restart`."""

    __slots__ = ("_budget_ns", "_clock", "_ends_ns")

    def __init__(self, clock: Clock, budget_ns: int = TURN_BUDGET_NS) -> None:
        self._clock = clock
        self._budget_ns = budget_ns
        self._ends_ns = clock.monotonic_ns() + budget_ns

    def restart(self) -> None:
        """Makes the whole budget available again, counted from now."""
        self._ends_ns = self._clock.monotonic_ns() + self._budget_ns

    def spent(self) -> bool:
        """Returns whether the time is used up. It reads the clock, which takes about 0.1 microseconds."""
        return self._clock.monotonic_ns() >= self._ends_ns


class WorkBudget:
    """Limits both the time and the amount of work in one event loop iteration. The time limit applies only after some
    work was charged, so every iteration makes progress.
    """

    __slots__ = ("_started", "_time", "_work", "_work_max")

    def __init__(self, clock: Clock, work_max: int, budget_ns: int = TURN_BUDGET_NS) -> None:
        """`work_max` is in whichever unit the caller passes to `charge`."""
        self._time = TimeBudget(clock, budget_ns)
        self._work_max = work_max
        self._work = 0
        self._started = False

    def restart(self) -> None:
        """Makes the whole budget available again. Its time runs from the next call of `spent`."""
        self._work, self._started = 0, False

    def charge(self, work: int) -> None:
        """Counts finished `work`, such as a number of bytes, against the limit `work_max` of this iteration."""
        self._work += work

    def exhaust(self) -> None:
        """Makes `spent` return True until the next `restart`."""
        self._work = self._work_max

    def spent(self) -> bool:
        """Returns whether the time or the amount of work is used up. The first call after `restart` starts the time."""
        if not self._started:
            self._started = True
            self._time.restart()
        return self._work >= self._work_max or (self._work > 0 and self._time.spent())


class SharedBudget:
    """A time budget for each iteration (turn) of the event loop that many callers share, with a queue of those that
    wait for a later iteration.

    A caller asks before each step:

        while self._has_work():
            if budget.spent():
                budget.defer(self._work)    # and stop reading from the socket until then
                return
            self._do_one_step()

    Deferred callers of one group continue in the order in which they were deferred, and groups take turns. At least one
    step is done in every turn.
    """

    __slots__ = ("_budget", "_call_soon", "_just_resumed", "_running", "_waiting")

    def __init__(
        self, clock: Clock, call_soon: Callable[[Callable[[], None]], object], budget_ns: int = TURN_BUDGET_NS
    ) -> None:
        """`call_soon` must run a function in the next iteration of the event loop."""
        self._budget = TimeBudget(clock, budget_ns)
        self._call_soon = call_soon
        self._running = False
        """Whether the budget of the current event-loop iteration has started. If so, `_next_turn` is scheduled."""
        self._just_resumed = False
        """Whether a deferred caller was just resumed. Its first call of `spent` returns False, so it makes progress."""
        self._waiting: FairQueue[Callable[[], None]] = FairQueue()

    def spent(self) -> bool:
        """Returns whether the time of this event loop iteration is used up.

        It returns False for the first call in an iteration, which starts the budget, and for the first call by a caller
        that was just resumed.
        """
        if not self._running:
            self._start_turn()
            return False
        if self._just_resumed:
            self._just_resumed = False
            return False
        return self._budget.spent()

    def defer(self, resume: Callable[[], None], group: str = "") -> None:
        """Schedules one call of `resume` for a later event loop iteration that has time left.

        The first call of `spent` inside `resume` returns False, so that the caller can do at least one step.

        The queue has no limit, so each caller must have at most one entry in it. An entry cannot be cancelled: `resume`
        must cope with a connection that has closed meanwhile.
        """
        # The wrapper keeps equal functions apart.
        self._waiting.add(partial(resume), group)
        if not self._running:
            self._start_turn()

    def _start_turn(self) -> None:
        """Starts the time limit of the current event-loop iteration."""
        self._running = True
        self._budget.restart()
        self._call_soon(self._next_turn)

    def _next_turn(self) -> None:
        """Resumes the deferred callers in a new event-loop iteration, until its time is used up."""
        self._running = self._just_resumed = False
        if not self._waiting.groups:
            return
        self._start_turn()
        for _ in range(len(self._waiting)):
            self._just_resumed = True
            self._waiting.pop()()
            self._just_resumed = False
            if self._budget.spent():
                return
