"""Keeps the Lua processes that run no script, and limits their number, their total memory and their idle time.

Starting a process takes tens of milliseconds, so a user's process is kept for the next script. But `malloc` rarely
returns the memory that a script has used, and the only reliable way to get it back is to end the process. The kernel
reports how much each process holds, because Lua's own count misses what `malloc` keeps.
"""

from dataclasses import dataclass
from typing import Final

from raftcache.clock import NS_PER_MS, NS_PER_SECOND
from raftcache.redis.lua.child_process import LuaProcess

IDLE_PROCESSES_MAX: Final = 32
"""The most idle processes of a node. Beyond that, the one that has been idle longest is ended."""
IDLE_NS_MAX: Final[int] = 60 * NS_PER_SECOND
"""A process is ended when it has run no script for this long."""
MEASURE_EVERY_NS: Final[int] = 2 * NS_PER_MS
"""A process is measured again when it has run scripts for this long, in which it can grow by a few MiB at most.
Measuring takes about 1 % of that time.
"""


@dataclass(slots=True)
class _IdleProcess:
    process: LuaProcess
    since_ns: int


class IdleProcesses:
    """The idle Lua processes of a node, which hold at most `bytes_max` of memory together."""

    def __init__(self, bytes_max: int) -> None:
        self._bytes_max = bytes_max
        self.by_user: dict[int, _IdleProcess] = {}
        """The least recently used process comes first."""
        self._bytes = 0

    def add(self, user: int, process: LuaProcess, *, ran_ns: int, now_ns: int) -> None:
        """Keeps a process whose script has just ended. If memory is short, the largest processes are ended."""
        process.unmeasured_ns += ran_ns
        if process.unmeasured_ns >= MEASURE_EVERY_NS or not process.memory_bytes:
            process.measure_memory()
        self.by_user[user] = _IdleProcess(process, now_ns)
        self._bytes += process.memory_bytes
        while self._bytes > self._bytes_max:
            self._end(max(self.by_user, key=self._memory_of))
        if len(self.by_user) > IDLE_PROCESSES_MAX:
            self._end(next(iter(self.by_user)))

    def take(self, user: int) -> LuaProcess | None:
        """Removes and returns the process of `user`, or returns None if there is none."""
        idle = self.by_user.pop(user, None)
        if idle is None:
            return None
        self._bytes -= idle.process.memory_bytes
        return idle.process

    def end_unused(self, now_ns: int) -> None:
        """Ends a process that has been idle for `IDLE_NS_MAX`. It ends only one, because it waits for the exit."""
        user = next(iter(self.by_user), None)
        if user is not None and now_ns - self.by_user[user].since_ns >= IDLE_NS_MAX:
            self._end(user)

    def _memory_of(self, user: int) -> int:
        return self.by_user[user].process.memory_bytes

    def _end(self, user: int) -> None:
        self._bytes -= self._memory_of(user)
        self.by_user.pop(user).process.end()
