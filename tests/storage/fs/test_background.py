"""Background tasks: the outcome is delivered once on the event loop, or never after a cancel."""

import asyncio
import threading

import pytest

from raftcache.storage.fs.background import (
    POSTED_STEPS_MAX,
    BackgroundRunner,
    BackgroundTask,
    BackgroundTasks,
    Continuation,
    ThreadRunner,
    do_nothing,
)
from tests.framework.fakes.background import InlineBackground
from tests.framework.storage.state_driver import Loop


@pytest.fixture
def loop() -> Loop:
    return Loop()


@pytest.fixture(params=[ThreadRunner, InlineBackground])
def background(request: pytest.FixtureRequest, loop: Loop) -> BackgroundRunner:
    made: BackgroundRunner = request.param(loop.post)
    return made


def test_continuation_runs_on_the_loop_with_what_the_work_found(loop: Loop, background: BackgroundRunner) -> None:
    """The continuation of a background task runs on the event loop's thread."""
    seen: list[threading.Thread] = []

    def work(task: BackgroundTask) -> Continuation:
        task.check()
        return lambda: seen.append(threading.current_thread())

    BackgroundTasks(background, loop.post).start("test", work, do_nothing)
    loop.run_until(lambda: bool(seen))
    assert seen == [threading.current_thread()]


def test_bug_in_the_work_is_raised_on_the_loop(loop: Loop, background: BackgroundRunner) -> None:
    """An assertion that fails in a task stops its replica like any other, and does not vanish with a thread."""

    def work(task: BackgroundTask) -> Continuation:
        raise AssertionError("a bug")

    BackgroundTasks(background, loop.post).start("test", work, do_nothing)
    with pytest.raises(AssertionError, match="a bug"):
        loop.run_until(lambda: False)


def test_cancelled_task_has_ended_and_tells_its_owner(loop: Loop) -> None:
    """After `cancel_all` the work has ended, its continuation never runs, and its cancel callback does."""
    started = threading.Event()
    heard: list[str] = []

    def work(task: BackgroundTask) -> Continuation:
        started.set()
        try:
            task.pause(3600)
        finally:
            heard.append("ended")
        raise AssertionError("a pause ends at a cancel")

    tasks = BackgroundTasks(ThreadRunner(loop.post), loop.post)
    tasks.start("test", work, lambda: heard.append("cancelled"))
    started.wait()
    tasks.cancel_all()

    assert heard == ["ended"]
    loop.drain()
    assert heard == ["ended", "cancelled"]


def test_continuation_that_was_posted_before_a_cancel_does_not_run(loop: Loop) -> None:
    """A task that is cancelled after its work has finished runs its cancel callback and not its continuation."""
    heard: list[str] = []
    tasks = BackgroundTasks(InlineBackground(loop.post), loop.post)
    tasks.start("test", lambda task: lambda: heard.append("done"), lambda: heard.append("cancelled"))
    tasks.cancel_all()
    loop.drain()

    assert heard == ["cancelled"]


def test_task_that_was_cancelled_by_itself_is_not_told_of_again(loop: Loop) -> None:
    """A task that was cancelled with `cancel` runs no callback, not even after a later `cancel_all`."""
    heard: list[str] = []
    tasks = BackgroundTasks(InlineBackground(loop.post), loop.post)
    task = tasks.start("test", lambda task: lambda: heard.append("done"), lambda: heard.append("cancelled"))
    tasks.cancel(task)
    tasks.cancel_all()
    loop.drain()

    assert heard == []


def test_cancel_returns_if_the_outcome_could_not_be_posted() -> None:
    """A closed event loop refuses callbacks. The task has ended all the same, so nobody may wait for it."""
    closed = asyncio.new_event_loop()
    closed.close()
    task = BackgroundTask()
    with pytest.raises(RuntimeError, match="closed"):
        task.run(lambda task: do_nothing, closed.call_soon_threadsafe)

    cancelling = threading.Thread(target=task.cancel, daemon=True)
    cancelling.start()
    cancelling.join(10)
    assert not cancelling.is_alive()


def test_steps_run_on_the_loop_before_the_continuation(loop: Loop, background: BackgroundRunner) -> None:
    """They keep their order."""
    seen: list[tuple[int, threading.Thread]] = []

    def step(number: int) -> Continuation:
        return lambda: seen.append((number, threading.current_thread()))

    def work(task: BackgroundTask) -> Continuation:
        for number in range(9):
            task.call_on_loop(step(number))
        return step(9)

    background.start("test", work)
    loop.run_until(lambda: len(seen) == 10)
    assert [(number, threading.current_thread()) for number in range(10)] == seen


def test_task_waits_for_a_busy_loop_until_it_is_cancelled() -> None:
    """Its steps do not pile up, the cancel does not deadlock, and no step runs after it."""
    posted, seen, is_ahead = list[Continuation](), list[int](), threading.Event()

    def work(task: BackgroundTask) -> Continuation:
        for _ in range(100):
            task.call_on_loop(lambda: seen.append(1))
            if len(posted) == POSTED_STEPS_MAX:
                is_ahead.set()
        return do_nothing

    task = ThreadRunner(posted.append).start("test", work)
    assert is_ahead.wait(60)
    task.cancel()
    for callback in posted:
        callback()
    assert (POSTED_STEPS_MAX + 1, []) == (len(posted), seen)
