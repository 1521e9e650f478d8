"""Makes large calls take turns while memory is short, so that they wait instead of being refused.

A call reserves memory before it takes it, within its user's share. Calls grow, so they could fill the memory and then
all wait for more. Therefore one reservation at a time may *overcommit*: it may exceed the share, and is not counted in it.
The sum is at most the limit plus one call, and that call can always end. The users who wait take turns at overcommitting.

A node has one pool of reservations for client connections, and one for the Redis calls that run at its leaders. The two
cannot deadlock, because a connection may wait for a leader call, but a leader call never waits for a connection.
"""

from collections.abc import Callable
from typing import Final

from raftcache.clock import NS_PER_SECOND
from raftcache.flow_control.fair_queue import FairQueue
from raftcache.flow_control.shares import Share

SMALL_CALL_BYTES: Final = 16 << 10
"""A call of at most this size never waits behind larger ones, which get only half of their user's allowance."""
PROGRESS_BYTES: Final = 1 << 20
"""A client that transfers less than this in a second loses its reservation, if others wait for one."""


class MemoryPool:
    """The reservations that compete for the same memory: the one that overcommits, and those that wait."""

    def __init__(self) -> None:
        self.overcommitted: Reservation | None = None
        self.waiting: FairQueue[Reservation] = FairQueue()
        """The reservations that wait to grow, by user. Invariant: it is empty while none overcommits."""

    def grant(self) -> None:
        """Lets the next reservation overcommit if none does, and grants each user's oldest reservations as far as they fit."""
        while self.overcommitted is None and self.waiting:
            self.waiting.pop().grant()
        for of_user in list(self.waiting.groups.values()):
            while of_user and (oldest := next(iter(of_user))).fits(oldest.wanted):
                oldest.grant()


class Reservation:
    """The memory that one call or connection may use."""

    def __init__(self, pool: MemoryPool, share: Share, bytes_max: int) -> None:
        """`bytes_max` is the limit of the resource to which `share` belongs."""
        self.size = 0
        self.wanted = 0
        """The size for which it waits, or 0."""
        self._pool = pool
        self._share = share
        self._bytes_max = bytes_max
        self._on_granted: Callable[[], None] | None = None
        self._progress_ns = 0
        self._progress_bytes = 0

    def is_overcommitted(self) -> bool:
        return self._pool.overcommitted is self

    def fits(self, size: int) -> bool:
        """Returns whether the user's share allows this reservation to have `size` bytes."""
        allowance = self._share.allowance(self._bytes_max)
        return self._share.held - self.size + size <= (allowance if size <= SMALL_CALL_BYTES else allowance // 2)

    def try_grow(self, size: int) -> bool:
        """Raises the reservation to at least `size` bytes if that needs no wait, and returns whether it has them."""
        overcommitted = self._pool.overcommitted
        if size > self.size and (overcommitted is None or overcommitted is self or self._fits_in_turn(size)):
            self._grow(size)
        return size <= self.size

    def _fits_in_turn(self, size: int) -> bool:
        """Like `fits`, but a call that becomes large does not overtake those of its user that wait."""
        becomes_large = self.size <= SMALL_CALL_BYTES < size
        return self.fits(size) and not (becomes_large and str(self._share.owner) in self._pool.waiting.groups)

    def grow(self, size: int, on_granted: Callable[[], None]) -> bool:
        """Like `try_grow`, but after False it waits. `on_granted` must only schedule work, because it is called while
        another reservation is released.
        """
        if self.try_grow(size):
            return True
        if not self.wanted:
            self._pool.waiting.add(self, str(self._share.owner))
        self.wanted, self._on_granted = max(self.wanted, size), on_granted
        return False

    def grant(self) -> None:
        """Ends the wait. Only the pool calls it."""
        wanted, on_granted = self.wanted, self._on_granted
        assert on_granted is not None, "a reservation was granted that does not wait"
        self._stop_waiting()
        self._grow(max(wanted, self.size))
        on_granted()

    def release(self) -> None:
        """Gives all memory back, and stops waiting for more."""
        if self.wanted:
            self._stop_waiting()
        if self.is_overcommitted():
            self._pool.overcommitted = None
        else:
            self._share.add(-self.size)
        self.size = self._progress_ns = 0
        if self._pool.waiting:
            self._pool.grant()

    def maybe_revoke(self, now_ns: int, transferred_bytes: int, *, awaits_client: bool) -> bool:
        """Releases the reservation if its client holds others up, and returns whether it did. Call it periodically,
        with a count of the bytes that the client has sent or read.
        """
        has_progressed = transferred_bytes >= self._progress_bytes + PROGRESS_BYTES
        if has_progressed or self.wanted or not (awaits_client and self._progress_ns):
            self._progress_ns, self._progress_bytes = now_ns, transferred_bytes
        elif self._pool.waiting and now_ns - self._progress_ns > NS_PER_SECOND:
            self.release()
            return True
        return False

    def _grow(self, size: int) -> None:
        if self._pool.overcommitted is None and not self.fits(size):
            self._pool.overcommitted = self
            self._share.add(-self.size)
        elif not self.is_overcommitted():
            self._share.add(size - self.size)
        self.size = size

    def _stop_waiting(self) -> None:
        self._pool.waiting.discard(self)
        self.wanted, self._on_granted = 0, None
