"""Runs the work that no client waits for, such as scrubbing and building indexes, within one budget.

A *task* is a generator. It does one step of a millisecond or two, and then yields what it waits for:

    def _repack(self, replica: Replica) -> Steps[None]:
        while not finished:
            yield from when_cached(partial(rewrite_some, replica))
            yield Until.TURN

Each kind of work has a *lane*. The lanes take turns, and so do the tasks of a lane. A task that waits holds up its
lane, so that a thousand replicas do not request their pages, or ask another node, all at once.

Rules of this file:
- An iteration of the event loop runs at most one step. A request therefore waits for one step in each of its
  iterations, however many kinds of work are under way.
- All steps together take at most `LOOP_PERCENT_MAX` of the event loop's time. Each tick grants its part. Unused credit
  lapses, and debt stays.
- The task of a replica ends when that replica stops or gets another state machine, so no step needs to check that. An
  exception ends the task, and goes to `ReplicaLifecycle.on_error`.

Expiry, eviction, garbage collection and splits do not run here, because the log paces them.
"""

from collections import deque
from collections.abc import Callable, Generator, Hashable
from dataclasses import dataclass
from enum import Enum, auto
from functools import partial
from typing import Final, TypeVar

from raftcache.errors import NotCached, RecordLost
from raftcache.shard.env import Env
from raftcache.shard.raft_groups.lifecycle import ReplicaLifecycle
from raftcache.shard.raft_groups.registry import ReplicaRegistry
from raftcache.shard.replica.replica import Replica
from raftcache.statemachine.machine import StateMachine

LOOP_PERCENT_MAX: Final = 33
"""The share of the event loop's time for all background work together."""
ENDLESS_PERCENT_MAX: Final = 5
"""The part of that share for a lane whose work never ends. The scrub checks about 10,000 records a second with it."""
STEP_NS_MIN: Final = 250_000
"""A step counts as at least this long, unless it only hands work to a thread or another node. That bounds the steps of
a tick also in the simulator, whose clock stands still during a step.
"""
STEPS_IN_A_ROW_MAX: Final = 16
"""A task keeps its turn while it waits for pages, or the pages of a thousand others could displace them before it has
used them. After this many steps, which is enough to descend two cold trees, it gives way all the same.
"""

_T = TypeVar("_T")


class Until(Enum):
    """The things for which a task commonly waits."""

    TURN = auto()
    """Only its next turn."""
    PAGES = auto()
    """The pages that the step has requested, or the repair of a record."""
    TICK = auto()
    """The next tick."""


Wait = Until | Callable[[Callable[[], None]], None]
"""An `Until`, or a function that starts something and later calls its argument on the event loop."""
Steps = Generator[Wait, None, _T]
"""A task, or a part of one that returns a value."""


def when_cached(step: Callable[[], _T]) -> Steps[_T]:
    """Returns the result of `step`, which is repeated while it lacks pages or a record is being repaired.

    Raises: `RecordLost`, which ends the task without harming its replica.
    """
    while True:
        try:
            return step()
        except RecordLost:
            raise
        except NotCached:
            pass
        yield Until.PAGES


def outcome_of(begin: Callable[[Callable[[_T], None]], None]) -> Steps[_T]:
    """Calls `begin` with a callback, waits for that to be called, and returns its argument."""
    outcomes: list[_T] = []

    def on_outcome(resume: Callable[[], None], outcome: _T) -> None:
        outcomes.append(outcome)
        resume()

    yield lambda resume: begin(partial(on_outcome, resume))
    return outcomes[0]


@dataclass(slots=True)
class _SteppedTask:
    """A task, with what it works on."""

    steps: Steps[None]
    replica: Replica | None
    machine: StateMachine | None
    is_wanted: Callable[[], bool]
    steps_in_a_row: int = 0

    def advance(self) -> Wait | None:
        """Takes a step, and returns what the task then waits for, or None if it has ended."""
        return next(self.steps, None) if self.is_wanted() else None


class BackgroundLane:
    """The tasks of one kind of work. `StepRunner.add_lane` creates it."""

    def __init__(self, percent_max: int, wake: Callable[["BackgroundLane"], None]) -> None:
        self.tasks: dict[Hashable, _SteppedTask] = {}
        """The unfinished tasks by their keys, in the order of their next steps."""
        self.percent_max = percent_max
        self.credit_ns = 0
        self.is_active = False
        """Whether the lane is queued for a step, takes one, or waits."""
        self._wake = wake

    def start(
        self, key: Hashable, steps: Steps[None], replica: Replica | None, is_wanted: Callable[[], bool] = lambda: True
    ) -> None:
        """Adds the task `steps`, unless the lane has one with this `key`. It ends early once `is_wanted` returns False.
        An exception of a task without a `replica` ends the process.
        """
        if key not in self.tasks:
            self.tasks[key] = _SteppedTask(steps, replica, replica.machine if replica else None, is_wanted)
        if not self.is_active:
            self.is_active = True
            self._wake(self)


class StepRunner:
    """Takes the steps of all background tasks of a node."""

    def __init__(self, env: Env, registry: ReplicaRegistry, lifecycle: ReplicaLifecycle) -> None:
        self._env = env
        self._registry = registry
        self._lifecycle = lifecycle
        self._lanes: list[BackgroundLane] = []
        self._ready: deque[BackgroundLane] = deque()
        self._until_tick: list[BackgroundLane] = []
        """The lanes that continue at the next tick, because a task asked for that or the lane has used up its time."""
        self._credit_ns = 0
        self._is_scheduled = self._is_closed = False

    def add_lane(self, *, is_endless: bool = False) -> BackgroundLane:
        """Returns a new lane. One that `is_endless` always has work, and gets only `ENDLESS_PERCENT_MAX`."""
        self._lanes.append(BackgroundLane(ENDLESS_PERCENT_MAX if is_endless else LOOP_PERCENT_MAX, self._wake))
        return self._lanes[-1]

    def tick(self) -> None:
        """Grants the time of one tick, and continues the tasks that have waited for it."""
        percent_ns = self._env.settings.raft.tick_ns // 100
        self._credit_ns = min(0, self._credit_ns) + LOOP_PERCENT_MAX * percent_ns
        for lane in self._lanes:
            lane.credit_ns = min(0, lane.credit_ns) + lane.percent_max * percent_ns
        self._ready += self._until_tick
        self._until_tick.clear()
        self._schedule()

    def close(self) -> None:
        """Takes no further step."""
        self._is_closed = True

    def _wake(self, lane: BackgroundLane) -> None:
        lane.is_active = bool(lane.tasks)
        if lane.is_active:
            self._ready.append(lane)
            self._schedule()

    def _schedule(self, *, expects_wake: bool = False) -> None:
        if (self._ready or expects_wake) and self._credit_ns > 0 and not self._is_scheduled:
            self._is_scheduled = True
            self._env.scheduler.call_soon(self._take_turn)

    def _take_turn(self) -> None:
        """Lets the first lane take one step if it has credit, and schedules the next."""
        if self._is_closed or not self._ready:
            self._is_scheduled = False
            return
        lane, clock = self._ready.popleft(), self._env.clock
        wait: Wait = Until.TICK
        if lane.credit_ns > 0:
            began_ns = clock.monotonic_ns()
            wait = self._step(lane)
            # A longer step was held up, as by a pause of the process, and its debt would stop the work for long.
            spent_ns = min(clock.monotonic_ns() - began_ns, self._env.settings.raft.tick_ns)
            spent_ns = max(spent_ns, STEP_NS_MIN) if isinstance(wait, Until) else spent_ns
            self._credit_ns -= spent_ns
            lane.credit_ns -= spent_ns
        if wait is Until.TURN:
            self._wake(lane)
        elif wait is Until.TICK:
            self._until_tick.append(lane)
        elif wait is Until.PAGES:
            self._env.prefetcher.wait_in_background(partial(self._wake, lane))
        else:
            wait(partial(self._wake, lane))
        self._is_scheduled = False
        # If no page is missing, the lane wakes early in the next iteration, and can take its step in the same one.
        self._schedule(expects_wake=wait is Until.PAGES)

    def _step(self, lane: BackgroundLane) -> Wait:
        """Advances the first task of `lane`, and returns what the lane waits for. An unfinished task then moves behind
        the others, unless it waits for pages (see `STEPS_IN_A_ROW_MAX`).
        """
        key, task = next(iter(lane.tasks.items()))
        wait: Wait | None = None
        if (replica := task.replica) is None:
            wait = task.advance()
        elif self._registry.is_running(replica) and replica.machine is task.machine:
            try:
                wait = task.advance()
            except RecordLost:
                del lane.tasks[key]
                return Until.PAGES  # The error makes the prefetcher delay the next wait, which must not be a client's.
            except Exception as error:  # noqa: BLE001 - the supervisor of replicas
                self._lifecycle.on_error(replica, error)
        task.steps_in_a_row += 1
        if wait is Until.PAGES and task.steps_in_a_row < STEPS_IN_A_ROW_MAX:
            return wait
        task.steps_in_a_row = 0
        del lane.tasks[key]
        if wait is None:
            return Until.TURN
        lane.tasks[key] = task
        return wait
