"""Makes leader calls wait while other calls hold the memory that they need."""

from collections.abc import Callable

from raftcache.flow_control.shares import Resource
from raftcache.redis.execution.running_call import RunningCall
from raftcache.redis.runtime.env import ExecutionEnv


class MemoryQueue:
    """The calls that wait for their `Reservation`. Such a call holds no memory but that of its commands."""

    def __init__(self, env: ExecutionEnv) -> None:
        self._env = env
        self._waiting_bytes = Resource()
        """The bytes of the commands of the waiting calls."""
        self._granted: list[Callable[[], None]] = []
        """The functions that continue the calls whose wait is over."""

    def has_space_for(self, run: RunningCall) -> bool:
        """Returns whether the commands of a new call may wait here. Each user's first call always may."""
        waiting = self._waiting_bytes.share_of(run.call.user)
        return not waiting.held or waiting.allows(run.meter.request_bytes, self._env.limits.in_flight_bytes_max)

    def wait(self, run: RunningCall, size: int, resume: Callable[[], None]) -> None:
        """Frees the memory of a call that is not running, and has `resume_granted` call `resume` when it has `size` bytes."""
        waiting = self._waiting_bytes.share_of(run.call.user)
        held = run.meter.request_bytes if run.call.commands else 0

        def on_granted() -> None:
            waiting.add(-held)
            self._granted.append(resume)
            self._env.schedule()

        waiting.add(held)
        run.meter.close()
        if run.meter.reservation.grow(size, on_granted):
            on_granted()

    def resume_granted(self) -> None:
        while self._granted:
            self._granted.pop(0)()
