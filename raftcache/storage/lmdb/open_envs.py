"""Limits how many LMDB environments a node keeps open.

Each takes up to four file descriptors, so idle ones are *suspended*: closed until their next use.

The open environments form a queue. The one at the head moves to the back if it was used in the meantime, and is
suspended otherwise (the CLOCK algorithm). Everything runs on the event loop.
"""

from collections.abc import Callable
from typing import Protocol

FILES_PER_STATE = 4
KEPT_OPEN = 80
"""How many environments stay open even if they are idle, so that a node with 64 shards never has to reopen one."""
SWEEP_STATES = 16
"""How many environments one `sweep` examines, which takes at most a few milliseconds."""


class Suspendable(Protocol):
    """A replica's database that can close its files while it is idle, to save file descriptors."""

    def suspend_if_idle(self) -> bool:
        """Closes the database's files, unless the database is being copied, was used since the last call, or needs a
        checkpoint first. Returns whether the files are closed.
        """
        ...


class OpenEnvironments:
    """Tracks a node's open LMDB environments, and suspends idle ones."""

    def __init__(self, open_max: int, on_many: Callable[[], None] | None = None) -> None:
        """`open_max` limits the number of open environments. Those that are being copied or wait for a checkpoint stay
        open even beyond the limit. `on_many` is called once, as soon as more than `KEPT_OPEN` are open.
        """
        self._on_many = on_many
        self._open_max = open_max
        self._queue: dict[Suspendable, None] = {}

    def add(self, state: Suspendable) -> None:
        """Registers an environment that has opened its files. At the limit, it first suspends an idle one."""
        if len(self._queue) >= self._open_max:
            self.suspend_one()
        self._queue[state] = None
        if self._on_many is not None and len(self._queue) > KEPT_OPEN:
            self._on_many()
            self._on_many = None

    def suspend_one(self) -> None:
        """Suspends an environment that was not used recently, to make room for one more."""
        count = len(self._queue)
        # In the second round none has been used since.
        self._suspend(down_to=min(count, self._open_max) - 1, looks=2 * count)

    def remove(self, state: Suspendable) -> None:
        """Stops tracking an environment that was closed for good."""
        self._queue.pop(state, None)

    def sweep(self) -> None:
        """Suspends a few idle environments if more than `KEPT_OPEN` are open. Call it a few times a second."""
        self._suspend(down_to=KEPT_OPEN, looks=SWEEP_STATES)

    def _suspend(self, *, down_to: int, looks: int) -> None:
        """Suspends idle environments until only `down_to` are open, or it has examined `looks` of them."""
        for _ in range(looks):
            if len(self._queue) <= down_to:
                return
            state = next(iter(self._queue))
            del self._queue[state]
            if not state.suspend_if_idle():
                self._queue[state] = None
