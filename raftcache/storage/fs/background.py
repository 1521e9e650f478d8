"""Runs slow work in a thread, and delivers its outcome on the event loop.

A *task function* runs in the background and returns a *continuation*, a callback that then runs on the event loop.
After `BackgroundTask.cancel` returns, the function has ended and its continuation will not run.

`ThreadRunner` starts one thread per task, because tasks are rare: at most some tens of syncs and checkpoints a second.
The simulator runs the function at once, and posts the continuation for later.

Rules of this file:
- A task function must not touch anything that belongs to the event loop. Its continuation may, and so may a step that
  it passes to `BackgroundTask.call_on_loop`.
- An exception that leaves a task function is a bug. It is raised again on the event loop, where it stops the replica.
"""

import threading
from collections.abc import Callable
from typing import Protocol

Post = Callable[[Callable[[], None]], object]
"""A thread-safe function that schedules a callback on the node's event loop, such as `call_soon_threadsafe`."""

Continuation = Callable[[], None]
"""A callback that runs on the event loop after a background task has ended."""

POLL_MS = 50
"""How often a thread that waits for a child process checks whether its work was cancelled."""
POSTED_STEPS_MAX = 2
"""The most steps of one task that wait for the event loop. With two, the task prepares one while the other runs."""


class TaskCancelled(Exception):
    """Raised inside a background task, by its next `check` or `pause`, after the task was cancelled."""


class BackgroundTask:
    """A handle for cancelling background work: the event loop calls `cancel`, and the work polls `check`."""

    def __init__(self) -> None:
        self._cancelled = threading.Event()
        self._ended = threading.Event()
        self._loop_thread = threading.get_ident()
        self._post: Post | None = None
        self._free_steps = threading.Semaphore(POSTED_STEPS_MAX)

    # --- Called by the background work --------------------------------------------------------------------------------

    def check(self) -> None:
        """Raises `TaskCancelled` if the task was cancelled. The background work calls this between its steps."""
        if self._cancelled.is_set():
            raise TaskCancelled

    def pause(self, seconds: float) -> None:
        """Sleeps for `seconds` in the background work. Raises: `TaskCancelled` as soon as the task is cancelled."""
        if self._cancelled.wait(seconds):
            raise TaskCancelled

    def call_on_loop(self, step: Callable[[], None]) -> None:
        """Has the event loop run `step`, before later steps and the continuation. It blocks while the loop is behind.

        Use it for CPU-bound steps. In a thread they would make the loop wait for the GIL after each system call.

        Raises: `TaskCancelled`.
        """

        def run() -> None:
            self._free_steps.release()
            if not self._cancelled.is_set():
                step()

        self._free_steps.acquire()
        self.check()
        if self._post is None or threading.get_ident() == self._loop_thread:
            run()
        else:
            self._post(run)

    def wait(self) -> None:
        """Blocks until the task's work has ended. Only another background task may call it."""
        self._ended.wait()

    # --- Called by the event loop and the runner ----------------------------------------------------------------------

    def cancel(self) -> None:
        """Cancels the task, and blocks until its work has stopped, which may take as long as one disk operation.
        Its continuation does not run afterwards.
        """
        self._cancelled.set()
        self._free_steps.release()
        self._ended.wait()

    def run(self, work: "TaskFunction", post: Post) -> None:
        """Runs `work` in the calling thread, and posts its continuation or its exception to the event loop."""
        self._post = post
        failure: BaseException | None = None
        continuation: Continuation | None = None
        try:
            continuation = work(self)
        except TaskCancelled:
            pass
        except BaseException as error:  # noqa: BLE001 - carried to the loop and raised there
            failure = error

        def deliver() -> None:
            if self._cancelled.is_set():
                return
            if failure is not None:
                raise failure
            assert continuation is not None, "work that was not cancelled returns its continuation"
            continuation()

        # Posted before `cancel` returns, so that a loop whose jobs were all cancelled may close at once.
        try:
            post(deliver)
        finally:
            self._ended.set()


TaskFunction = Callable[[BackgroundTask], Continuation]
"""A function that runs in the background, and returns the callback to run on the event loop afterwards."""


class BackgroundRunner(Protocol):
    """Starts background tasks: in threads in production, and inline in the simulator."""

    def start(self, name: str, work: TaskFunction) -> BackgroundTask:
        """Starts `work` in the background under `name`, and returns the handle that cancels it."""


class ThreadRunner:
    """Runs each background task in its own daemon thread.

    An exiting node does not wait for them, and the next start cleans up their unfinished files.
    """

    def __init__(self, post: Post) -> None:
        self._post = post

    def start(self, name: str, work: TaskFunction) -> BackgroundTask:
        task = BackgroundTask()
        threading.Thread(target=task.run, args=(work, self._post), name=name, daemon=True).start()
        return task


class BackgroundTasks:
    """The running tasks of one owner, which can cancel all of them at once. Use it only on the event loop."""

    def __init__(self, background: BackgroundRunner, post: Post) -> None:
        self.post = post
        self._background = background
        self._running: dict[BackgroundTask, Continuation] = {}
        """Each running task, with the callback that `cancel_all` posts in place of its continuation."""

    def start(self, name: str, work: TaskFunction, cancelled: Continuation) -> BackgroundTask:
        """Starts `work`. If `cancel_all` stops it, `cancelled` runs instead of the callback that `work` returns."""

        def tracked(task: BackgroundTask) -> Continuation:
            continuation = work(task)

            def finish() -> None:
                del self._running[task]
                continuation()

            return finish

        task = self._background.start(name, tracked)
        self._running[task] = cancelled
        return task

    def cancel(self, task: BackgroundTask) -> None:
        """Cancels one task, and blocks until its work has stopped. None of its callbacks runs."""
        task.cancel()
        self._running.pop(task, None)

    def abort(self, task: BackgroundTask) -> None:
        """Like `cancel`, but posts the task's `cancelled` callback, unless the task has already ended."""
        if (cancelled := self._running.get(task)) is not None:
            self.cancel(task)
            self.post(cancelled)

    def cancel_all(self) -> None:
        """Cancels every task, blocks until their work has stopped, and posts each task's `cancelled` callback."""
        running, self._running = self._running, {}
        for task, cancelled in running.items():
            task.cancel()
            self.post(cancelled)


def do_nothing() -> None:
    """Does nothing. It is the continuation of a background task whose outcome nobody needs."""
