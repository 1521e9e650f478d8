"""Work beside the loop, without threads: done at once, in order."""

from collections.abc import Callable

from raftcache.storage.fs.background import BackgroundTask, Post, TaskFunction


class InlineBackground:
    """Does the work at once; its continuation comes through `post`."""

    def __init__(self, post: Post) -> None:
        self._post = post

    def start(self, name: str, work: TaskFunction) -> BackgroundTask:
        job = BackgroundTask()
        job.run(work, self._post)
        return job


def run_inline(work: Callable[[], None], done: Callable[[], None]) -> None:
    """Where the node runs blocking work in a thread."""
    work()
    done()
