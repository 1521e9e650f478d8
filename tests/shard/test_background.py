"""The runner of background work: its one budget, its turns, and how it ends the tasks of a replica."""

from collections import Counter, deque
from collections.abc import Callable
from functools import partial
from itertools import count

import pytest

from raftcache.clock import NS_PER_MS
from raftcache.errors import NotCached, RecordLost
from raftcache.shard.background import (
    ENDLESS_PERCENT_MAX,
    LOOP_PERCENT_MAX,
    STEP_NS_MIN,
    STEPS_IN_A_ROW_MAX,
    BackgroundLane,
    StepRunner,
    Steps,
    Until,
    outcome_of,
    when_cached,
)
from tests.framework.nodes.cluster import InProcessCluster
from tests.framework.statemachine.shard import Shard


class Rig:
    """A runner of its own on a node that leads a shard, with tasks that record their steps."""

    def __init__(self) -> None:
        self.nodes = InProcessCluster(1, scrub_bytes_per_second=0)
        self.node = self.nodes.lead()
        self.nodes.tick(3)
        core = self.node.engine.core
        self.env, self.replica = core.env, self.node.replica()
        self.runner = StepRunner(core.env, core.registry, core.lifecycle)
        self.tick_ms = core.env.settings.raft.tick_ns // NS_PER_MS
        self.steps: list[str] = []

    def endless(self, name: str, step_ms: int = 1) -> Steps[None]:
        while True:
            self.steps.append(name)
            self.node.clock.advance_ns(step_ms * NS_PER_MS)
            yield Until.TURN

    def start(self, steps: Steps[None], lane: BackgroundLane | None = None) -> BackgroundLane:
        lane = lane or self.runner.add_lane()
        lane.start(steps, steps, self.replica)
        return lane

    def tick(self, ticks: int = 1) -> None:
        for _ in range(ticks):
            self.runner.tick()
            self.nodes.run()


@pytest.fixture
def rig() -> Rig:
    return Rig()


def test_lanes_share_one_budget_equally(rig: Rig) -> None:
    """Three kinds of work take no more of the loop than one, however many tasks each has."""
    for name, tasks in (("a", 1), ("b", 1), ("c", 50)):
        lane = rig.runner.add_lane()
        for _ in range(tasks):
            rig.start(rig.endless(name), lane)
    rig.tick(10)
    each = 10 * rig.tick_ms * LOOP_PERCENT_MAX // 100 // 3
    assert {"a": each, "b": each, "c": each} == Counter(rig.steps)


def test_endless_lane_keeps_to_its_small_share(rig: Rig) -> None:
    """The scrub must not take a third of an otherwise idle node for ever."""
    rig.start(rig.endless("scrub"), rig.runner.add_lane(is_endless=True))
    rig.tick(10)
    assert 10 * rig.tick_ms * ENDLESS_PERCENT_MAX // 100 == len(rig.steps)


def test_idle_lane_earns_no_burst(rig: Rig) -> None:
    """The scrub rests between its passes, and must then keep to its share although the common budget has more."""
    lane = rig.runner.add_lane(is_endless=True)
    rig.tick(10)
    rig.start(rig.endless("scrub"), lane)
    rig.nodes.run()
    assert rig.tick_ms * ENDLESS_PERCENT_MAX // 100 == len(rig.steps)


def test_tasks_of_a_lane_take_turns(rig: Rig) -> None:
    """A large replica must not hold up the work on the others."""
    rig.start(rig.endless("b"), rig.start(rig.endless("a")))
    rig.tick()
    assert "".join(rig.steps).startswith("ababab")


def test_an_iteration_of_the_loop_runs_one_step(rig: Rig) -> None:
    """Other work, which schedules itself once in each iteration, never waits for two steps."""
    for name in "abcd":
        rig.start(rig.endless(name))
    iterations = count()

    def serve() -> None:
        rig.steps.append("|")
        if next(iterations) < 8:
            rig.env.scheduler.call_soon(serve)

    rig.env.scheduler.call_soon(serve)
    rig.tick()
    assert "".join(rig.steps).startswith("|a|b|c|d|a|b|c|d|")


def test_pages_that_are_cached_cost_no_iteration(rig: Rig) -> None:
    """The iterations of a busy node are long, so a wasted one after each step would halve the work on its indexes."""
    rig.start(rig.steps.append("a") or Until.PAGES for _ in count())
    iterations = count()

    def serve() -> None:
        rig.steps.append("|")
        if next(iterations) < 4:
            rig.env.scheduler.call_soon(serve)

    rig.env.scheduler.call_soon(serve)
    rig.tick()
    assert "".join(rig.steps).startswith("|a|a|a|a|")


def test_task_uses_its_pages_before_others_displace_them(rig: Rig) -> None:
    """If the page cache is too small for the pages of all tasks, none would otherwise ever find its own."""
    cached: deque[str] = deque(maxlen=2)

    def read(name: str) -> None:
        if name not in cached:
            cached.append(name)
            raise NotCached("cold")
        rig.steps.append(name)

    lane = rig.runner.add_lane()
    for name in "abc":
        rig.start(when_cached(partial(read, name)), lane)
    rig.tick()
    assert ["a", "b", "c"] == rig.steps


def test_task_that_always_waits_for_pages_lets_others_go_on(rig: Rig) -> None:
    """One replica's index, or the repair of its record, must not hold up the other replicas for long."""
    lane = rig.start(rig.steps.append("a") or Until.PAGES for _ in count())
    rig.start(rig.endless("b"), lane)
    rig.tick()
    assert "".join(rig.steps).startswith(2 * ("a" * STEPS_IN_A_ROW_MAX + "b"))


def test_unused_time_lapses_and_debt_stays(rig: Rig) -> None:
    """An idle time earns no burst, and steps that overrun the budget are made up for."""
    lane = rig.runner.add_lane()
    rig.tick(10)
    rig.start(rig.endless("a", step_ms=rig.tick_ms * LOOP_PERCENT_MAX * 2 // 100), lane)
    rig.nodes.run()
    assert 1 == len(rig.steps)
    rig.tick(10)
    assert 6 == len(rig.steps)


def test_paused_process_leaves_no_long_debt(rig: Rig) -> None:
    """A step during which the process was stopped for a minute counts as one tick."""
    rig.start(rig.endless("a", step_ms=60_000))
    rig.tick(1 + 100 // LOOP_PERCENT_MAX)
    assert 2 == len(rig.steps)


def test_steps_are_bounded_while_the_clock_stands_still(rig: Rig) -> None:
    """A simulation would otherwise never reach its next tick."""
    rig.start(rig.endless("a", step_ms=0))
    rig.tick()
    assert rig.tick_ms * NS_PER_MS * LOOP_PERCENT_MAX // 100 // STEP_NS_MIN == len(rig.steps)


def test_waiting_task_holds_up_only_its_lane(rig: Rig) -> None:
    """The tasks of a lane take turns and ask other nodes one at a time, and each gets its own response."""
    responders: list[Callable[[str], None]] = []

    def ask() -> Steps[None]:
        rig.steps.append((yield from outcome_of(responders.append)))

    rig.start(ask(), rig.start(ask()))
    rig.start(rig.endless("other"))
    rig.tick(2)
    assert (1, {"other"}) == (len(responders), set(rig.steps))
    responders[0]("first")
    rig.tick()
    responders[1]("second")
    rig.tick()
    assert ["first", "second"] == [each for each in rig.steps if each != "other"]


def test_task_can_wait_for_the_next_tick(rig: Rig) -> None:
    """It then takes one step in each."""
    rig.start(rig.steps.append("a") or Until.TICK for _ in count())
    rig.tick(3)
    assert ["a"] * 3 == rig.steps


def test_second_task_with_the_same_key_is_ignored(rig: Rig) -> None:
    """A component may start its task at each tick."""
    lane = rig.runner.add_lane()
    for name in "ab":
        lane.start("key", rig.endless(name), rig.replica)
    rig.tick()
    assert {"a"} == set(rig.steps)


def test_step_is_repeated_after_its_pages_have_arrived(rig: Rig) -> None:
    """It waits in the prefetcher's queue for background work, which a repair may hold until the next tick."""
    misses = [NotCached("cold")]

    def read() -> str:
        if misses:
            rig.env.prefetcher.delay_next_wait()
            raise misses.pop()
        return "read"

    def task() -> Steps[None]:
        rig.steps.append((yield from when_cached(read)))

    lane = rig.start(task())
    rig.tick(2)
    assert ([], []) == (misses, rig.steps)
    rig.env.prefetcher.wake_delayed()
    rig.nodes.run()
    assert (["read"], {}) == (rig.steps, lane.tasks)


@pytest.mark.parametrize(("error", "stops"), [(RecordLost("gone"), False), (ZeroDivisionError(), True)])
def test_error_ends_only_its_task(rig: Rig, error: Exception, stops: bool) -> None:
    """A bug also stops the replica, and a lost record does not. The lane goes on."""

    def fail() -> None:
        raise error

    lane = rig.start(when_cached(fail))
    lane.start("next", rig.endless("next"), None)
    rig.tick()
    assert (["next"], {"next"}, stops) == (list(lane.tasks), set(rig.steps), bool(rig.replica.stopped))


def test_lost_record_delays_no_client(rig: Rig) -> None:
    """The lane takes the delay that the read of a damaged record leaves for whoever waits next."""

    def fail() -> None:
        rig.env.prefetcher.delay_next_wait()
        raise RecordLost("gone")

    rig.start(when_cached(fail))
    rig.tick()
    rig.env.prefetcher.wait(lambda: rig.steps.append("client"))
    rig.nodes.run()
    assert ["client"] == rig.steps


def test_error_without_a_replica_is_not_swallowed(rig: Rig) -> None:
    """The scrub would otherwise end unnoticed."""
    rig.runner.add_lane().start("key", when_cached(lambda: 1 // 0), None)
    with pytest.raises(ZeroDivisionError):
        rig.tick()


@pytest.mark.parametrize("end", ["stopped", "new machine", "unwanted", "closed"])
def test_task_takes_no_step_after_its_end(rig: Rig, end: str) -> None:
    """It would touch a database that is closed or replaced."""
    wanted = [True]
    rig.runner.add_lane().start("key", rig.endless("a"), rig.replica, lambda: bool(wanted))
    rig.tick()
    assert rig.steps
    rig.steps.clear()
    rig.runner.tick()
    if end == "stopped":
        rig.node.engine.lifecycle.stop(rig.replica, RuntimeError("a bug"))
    elif end == "new machine":
        rig.replica.machine = Shard().machine
    elif end == "unwanted":
        wanted.clear()
    else:
        rig.runner.close()
    rig.nodes.run()
    assert [] == rig.steps
