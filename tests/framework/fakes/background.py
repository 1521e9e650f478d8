"""Stand-ins for background threads that do the work at once, so that runs are deterministic."""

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


def run_inline(work: Callable[[], None], done: Callable[[], None]) -> None:
    """Runs `work` and then `done` at once, where production would run `work` in a thread."""
    work()
    done()
