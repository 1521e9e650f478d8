"""Which live states of a node have their files open. An LMDB environment takes three descriptors, so idle ones are *suspended*:
closed until their next use.

The open states stand in a queue. One that reaches the front goes to the back if it was used meanwhile, and is suspended
otherwise (the CLOCK algorithm). Everything runs on the loop.
"""

from collections.abc import Callable
from typing import Protocol

FILES_PER_STATE = 3
KEPT_OPEN = 80
"""So many stay open however idle they are: a node with 64 shards never pays for reopening."""
SWEEP_STATES = 16
"""Looked at in one `sweep`, which so takes a few milliseconds at most."""


class Suspendable(Protocol):
    """A live state."""

    def suspend_if_idle(self) -> bool:
        """Closes its files unless it is being copied, or was used since the last call; whether it did."""
        ...


class OpenEnvironments:
    """See the module."""

    def __init__(self, open_max: int, on_many: Callable[[], None] | None = None) -> None:
        """`open_max` is exceeded only by states that are being copied. `on_many` is called once, when `KEPT_OPEN` is."""
        self._on_many = on_many
        self._open_max = open_max
        self._queue: dict[Suspendable, None] = {}

    def add(self, state: Suspendable) -> None:
        """The state has opened its files. At the limit another one is suspended."""
        if len(self._queue) >= self._open_max:
            self.suspend_one()
        self._queue[state] = None

    def suspend_one(self) -> None:
        """Frees the descriptors for one more state."""
        count = len(self._queue)
        # In the second round none has been used since.
        self._suspend(down_to=min(count, self._open_max) - 1, looks=2 * count)
        if self._on_many is not None and len(self._queue) > KEPT_OPEN:
            self._on_many()
            self._on_many = None

    def remove(self, state: Suspendable) -> None:
        """The state is closed for good."""
        self._queue.pop(state, None)

    def sweep(self) -> None:
        """Suspends some idle states. Call it a few times a second."""
        self._suspend(down_to=KEPT_OPEN, looks=SWEEP_STATES)

    def _suspend(self, *, down_to: int, looks: int) -> None:
        for _ in range(looks):
            if len(self._queue) <= down_to:
                return
            state = next(iter(self._queue))
            del self._queue[state]
            if not state.suspend_if_idle():
                self._queue[state] = None
