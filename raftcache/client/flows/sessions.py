"""The client's side of exactly-once writes: one session for each shard, shared by all threads or tasks of a process.

A write reserves its session's next sequence number. The write is sent with that number as often
as necessary, and the shard applies it once. The number is released when the outcome is known, or the caller has given
up. The shard may forget all sequence numbers below the first one that is still in flight.

Rules of this file:
- the first write that needs a session opens it, and the others wait;
- at most `WINDOW` sequence numbers are in use, counted from the first one in flight. The shard refuses more, so callers
  wait while the window is full;
- a sequence number may be released while a copy of its write is still on the network. Each write tells the shard the
  first number in flight, and the shard never applies a lower one;
- a signal handler may raise between any two lines, so that a sequence number is never released. After such an
  interrupt, a session whose window is full is replaced instead of waited for. Writes that have its sequence numbers go
  on using it;
- the session of a shard that was split is forgotten. Writes that have its sequence numbers go on using it, because only
  that shard knows whether they took effect;
- sessions belong to one process. Two processes that numbered their writes in one session would get each other's
  responses.
"""

from collections import deque
from collections.abc import Callable, Container
from threading import RLock
from typing import NamedTuple

from raftcache.client.flows.steps import Waiter

WINDOW = 1024
"""The maximum number of sequence numbers that one write session has in use, equal to the default of
`limits.session_window`. If the server's limit is lower, it responds SESSION_WINDOW and the client retries.
"""


class WriteSession:
    """A client's session with one shard."""

    __slots__ = ("first_unacked", "id", "in_flight", "interrupted", "next_sequence", "shard")

    def __init__(self, shard: int, session_id: int) -> None:
        self.shard = shard
        self.id = session_id
        self.next_sequence = 1
        """The sequence number that the next write gets."""
        self.first_unacked = 1
        """The lowest sequence number whose write is not finished. Invariant: all lower numbers were
        released.
        """
        self.in_flight: set[int] = set()
        """The sequence numbers of the writes that are not finished."""
        self.interrupted = False
        """Whether a caller was interrupted and may have leaked a sequence number, so that `first_unacked` may never
        advance again.
        """

    def free_sequences(self) -> int:
        """Returns how many more sequence numbers may be reserved before the session reaches its limit, `WINDOW`."""
        return self.first_unacked + WINDOW - self.next_sequence


class ReservedSequence(NamedTuple):
    """A session and a sequence number, reserved for one write and sent with all its retries."""

    session: WriteSession
    sequence: int


class _CurrentSession:
    """The session with one shard, if any, and the callers that wait for it to open or to have a free sequence number."""

    __slots__ = ("opening", "session", "waiters")

    def __init__(self) -> None:
        self.session: WriteSession | None = None
        self.opening = False
        """Whether a caller is opening a session with the shard."""
        self.waiters: deque[Waiter] = deque()

    def wake(self, count: int) -> None:
        """Wakes the first `count` waiting callers, so that they try again to get a sequence number."""
        for _ in range(min(count, len(self.waiters))):
            self.waiters.popleft().set()


class WriteSessions:
    """The sessions of one client, one for each shard. It is thread-safe."""

    def __init__(self, new_waiter: Callable[[], Waiter]) -> None:
        self._new_waiter = new_waiter
        # Re-entrant: while the lock is held, the garbage collector may end an abandoned flow, which releases its
        # sequence number.
        self._lock = RLock()
        self._by_shard: dict[int, _CurrentSession] = {}

    def take(self, shard: int) -> ReservedSequence | Waiter | None:
        """Reserves a sequence number for a write to `shard`, and returns it as a `ReservedSequence`.

        Returns a `Waiter` instead if the caller must wait for it and try again. Returns None if the caller must open a
        session; it must then call `on_opened` or `on_open_failed`, whatever happens.
        """
        with self._lock:
            state = self._by_shard.get(shard)
            if state is None:
                state = self._by_shard[shard] = _CurrentSession()
            session = state.session
            if session is not None and session.next_sequence - session.first_unacked < WINDOW:
                sequence = session.next_sequence
                session.next_sequence = sequence + 1
                session.in_flight.add(sequence)
                return ReservedSequence(session, sequence)
            if session is not None and session.interrupted:
                self.on_expired(session)
            if state.session is None and not state.opening:
                state.opening = True
                return None
            waiter = self._new_waiter()
            state.waiters.append(waiter)
            return waiter

    def can_take(self, shard: int) -> bool:
        """Returns whether `take` would let a write to `shard` go on without waiting or opening a session."""
        with self._lock:
            state = self._by_shard.get(shard)
            return state is not None and state.session is not None and state.session.free_sequences() > 0

    def try_take(self, shard: int) -> ReservedSequence | None:
        """Reserves a sequence number if `can_take`, before another thread can fill the window."""
        with self._lock:
            found = self.take(shard) if self.can_take(shard) else None
            return found if isinstance(found, ReservedSequence) else None

    def release(self, reserved: ReservedSequence) -> None:
        """Releases a write's sequence number. It must be called once for each reserved number."""
        session, sequence = reserved
        with self._lock:
            session.in_flight.remove(sequence)
            if sequence != session.first_unacked:
                return
            while sequence < session.next_sequence and sequence not in session.in_flight:
                sequence += 1
            session.first_unacked = sequence
            state = self._by_shard.get(session.shard)
            if state is not None and state.waiters and state.session is session:
                state.wake(session.free_sequences())

    def stop_waiting(self, shard: int, waiter: Waiter) -> None:
        """Removes a waiting caller. If it was woken meanwhile, the next caller is woken in its place."""
        with self._lock:
            state = self._by_shard.get(shard)
            if state is None:
                return
            if waiter in state.waiters:
                state.waiters.remove(waiter)
            else:
                state.wake(1)

    def on_opened(self, shard: int, session_id: int) -> None:
        """Stores the session that a caller has opened with `shard`, and wakes the writes that wait for it."""
        with self._lock:
            if (state := self._by_shard.get(shard)) is not None:
                state.session = WriteSession(shard, session_id)
                state.opening = False
                state.wake(WINDOW)

    def on_open_failed(self, shard: int) -> None:
        """Records that opening a session with `shard` has failed, and wakes one waiting caller to try again."""
        with self._lock:
            if (state := self._by_shard.get(shard)) is not None:
                state.opening = False
                state.wake(1)

    def on_expired(self, session: WriteSession) -> None:
        """Drops a session that its shard no longer knows, so that the next write opens a new one."""
        with self._lock:
            state = self._by_shard.get(session.shard)
            if state is not None and state.session is session:
                state.session = None
                state.wake(len(state.waiters))

    def keep_only(self, shards: Container[int]) -> None:
        """Forgets the sessions of all shards but `shards`, and wakes the writes that wait for the forgotten ones."""
        with self._lock:
            for shard in [shard for shard in self._by_shard if shard not in shards]:
                state = self._by_shard.pop(shard)
                state.wake(len(state.waiters))

    def on_interrupt(self) -> None:
        """Unblocks the sessions after an exception such as `KeyboardInterrupt`. The interrupted write may never release
        its sequence number or finish opening a session, which would block later writes for ever.
        """
        with self._lock:
            for state in list(self._by_shard.values()):
                if state.session is not None:
                    state.session.interrupted = True
                # If another caller is opening a session, there will be two. The later one replaces the earlier one.
                state.opening = False
                state.wake(len(state.waiters))

    def idle(self) -> list[WriteSession]:
        """Returns the sessions that have no write in flight."""
        with self._lock:
            return [state.session for state in self._by_shard.values() if state.session and not state.session.in_flight]
