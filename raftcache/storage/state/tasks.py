"""The background work on the files of one replica's state."""

import threading
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import TypeVar

from raftcache.errors import RaftCacheError, Unavailable
from raftcache.storage.fs.background import (
    BackgroundRunner,
    BackgroundTask,
    BackgroundTasks,
    Continuation,
    Post,
    do_nothing,
)
from raftcache.storage.fs.disk import Disk, remove_tree
from raftcache.storage.state.engine import RetainedCommit
from raftcache.storage.state.snapshot_file import storage_error

OnDone = Callable[[RaftCacheError | None], None]
"""The callback that receives the error of a piece of background work, or None if it succeeded. It is called exactly
once, on the event loop. After a `SyncFailed` the process must exit.
"""

_Result = TypeVar("_Result")


class StateTasks(BackgroundTasks):
    """Background tasks that pass their result or error to a callback. An `OSError` becomes a `RaftCacheError`."""

    def __init__(self, directory: str, disk: Disk, background: BackgroundRunner, post: Post) -> None:
        super().__init__(background, post)
        self.readers: list[BackgroundTask] = []
        """The running `run_reader` tasks. Each keeps the pages of one database commit from being reused."""
        self._directory = directory
        self._disk = disk
        self._removal_lock = threading.Lock()
        """Keeps two threads from racing to delete a directory and its parent."""

    def run(
        self, name: str, work: Callable[[BackgroundTask], _Result], on_done: Callable[[_Result | RaftCacheError], None]
    ) -> BackgroundTask:
        """Runs `work` as the background task `name`, and passes its result or its error to `on_done` on the event loop.

        If the task is cancelled first, `on_done` receives `Unavailable`.
        """

        def guarded(task: BackgroundTask) -> Continuation:
            try:
                return partial(on_done, work(task))
            except (RaftCacheError, OSError) as error:
                return partial(on_done, storage_error(error, action=f"the {name} of {self._directory}"))

        cancelled = Unavailable(
            f"the {name} was cancelled, because the replica's state was closed, replaced or short of space"
        )
        return self.start(name, guarded, partial(on_done, cancelled))

    def run_reader(
        self,
        name: str,
        retained: RetainedCommit,
        read: Callable[[BackgroundTask], _Result],
        on_done: Callable[[_Result | RaftCacheError], None],
    ) -> Callable[[], None]:
        """Like `run`, for a task that reads the commit `retained`. The commit is released however the task ends.

        Returns a function that releases it sooner, and lets the task go on.
        """

        def release() -> None:
            if task in self.readers:
                retained.release()
                self.readers.remove(task)

        def done(result: _Result | RaftCacheError) -> None:
            release()
            on_done(result)

        task = self.run(name, read, done)
        self.readers.append(task)
        return release

    def remove(self, path: str) -> None:
        """Deletes the directory `path` in the background. It ignores errors: the next start deletes what is left."""

        def work(task: BackgroundTask) -> Continuation:
            with self._removal_lock, suppress(OSError):
                remove_tree(self._disk, path)
            return do_nothing

        self.start("removal", work, do_nothing)
