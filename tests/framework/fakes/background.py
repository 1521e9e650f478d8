"""Stand-ins for background threads that do the work at once or at a chosen moment, so that runs are deterministic."""

from collections.abc import Callable

from raftcache.storage.fs.background import BackgroundTask, Post, TaskFunction


class InlineBackground:
    """Runs each piece of background work at once, and delivers its continuation through `post`."""

    def __init__(self, post: Post) -> None:
        self._post = post

    def start(self, name: str, work: TaskFunction) -> BackgroundTask:
        job = BackgroundTask()
        job.run(work, self._post)
        return job


class DeferredBackground:
    """Runs each piece of background work when its owner decides, as if its thread had been slow to start.

    `defer` receives the name of the work, and the function that runs it.
    """

    def __init__(self, post: Post, defer: Callable[[str, Callable[[], None]], None]) -> None:
        self._post = post
        self._defer = defer

    def start(self, name: str, work: TaskFunction) -> BackgroundTask:
        task = _DeferredTask(work, self._post)
        self._defer(name, task.wait)
        return task


class _DeferredTask(BackgroundTask):
    """A background task whose work runs when somebody first waits for it or cancels it."""

    def __init__(self, work: TaskFunction, post: Post) -> None:
        super().__init__()
        self._work: TaskFunction | None = work
        self._post = post

    def wait(self) -> None:
        work, self._work = self._work, None
        if work is not None:
            self.run(work, self._post)

    def cancel(self) -> None:
        # As in a thread, the work goes on until it looks whether it was cancelled.
        self._cancelled.set()
        self.wait()
        super().cancel()


def run_inline(work: Callable[[], None], done: Callable[[], None]) -> None:
    """Runs `work` and then `done` at once, where production would run `work` in a thread."""
    work()
    done()
