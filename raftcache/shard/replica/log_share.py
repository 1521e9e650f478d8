"""One namespace's share of a shard's log, while other namespaces write to the shard too.

Entries are replicated and applied in order, so a small write waits for all large ones before it. The share limits that
wait in two ways:

- In bytes: the namespace may have only `SHARE_BYTES` in the log that are not applied yet.
- In time: after its large writes have occupied the log for some time, its next large write waits twice as long. Without
  this pause, a loop of large writes would put one of them in front of every write of the other namespaces.

A write counts with what it expands to. A Redis call is logged as its effect, so RESTORE and COPY count with the values
that they store. But APPEND or EXPIRE on a large value is a small entry that takes long to apply. The leader cannot know
that in advance without reading the value, so it expects the namespace's next writes to expand like its last ones.
"""

from collections import deque
from typing import Final

from raftcache.clock import NS_PER_SECOND
from raftcache.shard.request import SHARE_BYTES, Request
from raftcache.statemachine.operations import OptimisticCommit

LARGE_WRITE_BYTES: Final = 768 << 10
"""The size from which a write's time counts. It includes the parts of a large commit, which have just under 1 MiB. The
time of a smaller write is mostly the round trip and the sync, which delay nobody else.
"""
EXPANSION_RATIO_MIN: Final = 256
"""A write has expanded if applying it took this many times its size in `KeyTable.work_bytes`. Ordinary writes of small
keys stay below a quarter of that.
"""
PAUSE_FACTOR: Final = 2
"""A pause lasts this many times as long as its write. In its first half the shard is still busy with that write, because
the followers apply it after the leader, and all replicas flush it.
"""
PAUSE_NS_MAX: Final[int] = 2 * NS_PER_SECOND
"""The longest pause, which is well below the timeouts of clients."""


class LogShare:
    """The proposed writes of one namespace that have no reply yet, and the time that its large writes have taken."""

    def __init__(self) -> None:
        self.paused_until_tick = 0
        """Before this tick, no large write of the namespace is proposed."""
        self._writes: deque[tuple[Request, int]] = deque()
        """Each write with the bytes for which it counts."""
        self._bytes = 0
        self._expanded_bytes = 0
        """The work that the next write is expected to cause, however small it is. It halves with each ordinary step."""
        self._busy_since_ns = 0
        """When the oldest of `_writes` was proposed, or the one before it was applied, whichever is later."""
        self._owed_ns = 0
        """The time that is carried over to the next pause, because pauses are rounded down to whole ticks."""

    def is_full(self) -> bool:
        while self._writes and (self._writes[0][0].replied or not self._writes[0][0].started):
            self._bytes -= self._writes.popleft()[1]
        return self._bytes >= SHARE_BYTES

    def is_empty(self) -> bool:
        return not (self.is_full() or self._writes)

    def is_large(self, write: Request) -> bool:
        return max(write.cost_bytes, self._expanded_bytes) >= LARGE_WRITE_BYTES or _has_parts(write)

    def add(self, write: Request, now_ns: int) -> None:
        if self.is_empty():
            self._busy_since_ns = now_ns
        size = max(write.cost_bytes, self._expanded_bytes)
        self._writes.append((write, size))
        self._bytes += size

    def on_applied(self, write: Request, *, work_bytes: int, now_ns: int) -> int:
        """Notes that applying `write` took `work_bytes`. Returns how long it has occupied the log if it was large, or 0."""
        has_expanded = work_bytes >= EXPANSION_RATIO_MIN * write.cost_bytes and not _has_parts(write)
        self._expanded_bytes = max(self._expanded_bytes // 2, work_bytes if has_expanded else 0)
        busy_ns, self._busy_since_ns = now_ns - self._busy_since_ns, now_ns
        return busy_ns if self.is_large(write) else 0

    def pause(self, busy_ns: int, *, now_tick: int, tick_ns: int) -> None:
        """Delays the namespace's large writes in return for one that took `busy_ns`."""
        self._owed_ns += PAUSE_FACTOR * busy_ns
        if self._owed_ns >= tick_ns:
            # The current tick does not count, because it may be nearly over.
            until_tick = max(self.paused_until_tick, now_tick + 1) + self._owed_ns // tick_ns
            self.paused_until_tick = min(until_tick, now_tick + PAUSE_NS_MAX // tick_ns)
            self._owed_ns %= tick_ns


def _has_parts(write: Request) -> bool:
    operation = write.operation
    return isinstance(operation, OptimisticCommit) and operation.part_count > 0
