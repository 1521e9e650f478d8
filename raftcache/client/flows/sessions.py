"""The client's side of exactly-once: one session for each shard, shared by all threads or tasks of a process.

A write takes a *ticket*: the session, and the next sequence number in it. It is sent under that stamp, as often as necessary, and the
shard applies it once. The ticket is given back when the outcome is known, or the caller has given up. The shard may forget all numbers
below the first one that is still out.

Rules of this file:
- a session is opened by the first write that needs it; others wait for that one;
- at most `WINDOW` numbers are in use, from the first one out: the shard refuses more. Callers that find the window full wait;
- a ticket may be given back while a copy of the write is still under way. Each write tells the shard the first number still out, and the
  shard never applies a lower one;
- a signal handler may raise between any two lines, so that a ticket is never given back. After that a session whose window is full is
  replaced instead of waited for. Writes that have its tickets go on using it;
- sessions are a process's own: two processes that number their writes in one session would get each other's answers.
"""

from collections import deque
from collections.abc import Callable
from threading import RLock
from typing import NamedTuple

from raftcache.client.flows.steps import Waiter

WINDOW = 1024
"""The default of `limits.session_window`. Where it is set lower, the shard says SESSION_WINDOW and the write is sent again."""


class WriteSession:
    """One session. Invariant: all numbers below `first_unacked` were given back, and it was not."""

    __slots__ = ("first_unacked", "id", "in_flight", "interrupted", "next_sequence", "shard")

    def __init__(self, shard: int, session_id: int) -> None:
        self.shard = shard
        self.id = session_id
        self.next_sequence = 1
        """The sequence number of the next ticket."""
        self.first_unacked = 1
        self.in_flight: set[int] = set()
        """Numbers not given back."""
        self.interrupted = False
        """A caller was interrupted, so `first_unacked` may never advance again."""

    def free_tickets(self) -> int:
        """How many more tickets there are right now."""
        return self.first_unacked + WINDOW - self.next_sequence


class Ticket(NamedTuple):
    """The right to one write."""

    session: WriteSession
    sequence: int


class _ShardSession:
    """A shard's session, or the lack of one."""

    __slots__ = ("opening", "session", "waiters")

    def __init__(self) -> None:
        self.session: WriteSession | None = None
        self.opening = False
        """Somebody is opening one."""
        self.waiters: deque[Waiter] = deque()

    def wake(self, count: int) -> None:
        """Lets the first `count` waiters try again."""
        for _ in range(min(count, len(self.waiters))):
            self.waiters.popleft().set()


class WriteSessions:
    """All sessions of one client in one process. Safe with threads."""

    def __init__(self, new_waiter: Callable[[], Waiter]) -> None:
        self._new_waiter = new_waiter
        # Re-entrant: while this is held, the garbage collector may end an abandoned flow, which gives its ticket back.
        self._lock = RLock()
        self._by_shard: dict[int, _ShardSession] = {}

    def take(self, shard: int) -> Ticket | Waiter | None:
        """A ticket; or what to wait for before trying again; or None: the caller is to open a session, and to call
        `on_opened` or `on_open_failed` whatever happens."""
        with self._lock:
            state = self._by_shard.get(shard)
            if state is None:
                state = self._by_shard[shard] = _ShardSession()
            session = state.session
            if session is not None and session.next_sequence - session.first_unacked < WINDOW:
                sequence = session.next_sequence
                session.next_sequence = sequence + 1
                session.in_flight.add(sequence)
                return Ticket(session, sequence)
            if session is not None and session.interrupted:
                self.on_expired(session)
            if state.session is None and not state.opening:
                state.opening = True
                return None
            waiter = self._new_waiter()
            state.waiters.append(waiter)
            return waiter

    def can_take(self, shard: int) -> bool:
        """Whether `take` would, at this moment, give a ticket or ask to open a session, and not to wait."""
        with self._lock:
            state = self._by_shard.get(shard)
            if state is None or state.session is None:
                return state is None or not state.opening
            return state.session.free_tickets() > 0

    def release(self, ticket: Ticket) -> None:
        """The write's fate is known, or nobody asks any more. Once for each ticket."""
        session, sequence = ticket
        with self._lock:
            session.in_flight.remove(sequence)
            if sequence != session.first_unacked:
                return
            while sequence < session.next_sequence and sequence not in session.in_flight:
                sequence += 1
            session.first_unacked = sequence
            state = self._by_shard[session.shard]
            if state.waiters and state.session is session:
                state.wake(session.free_tickets())

    def stop_waiting(self, shard: int, waiter: Waiter) -> None:
        """The waiter is not needed any more; if it was woken meanwhile, the next one is in its stead."""
        with self._lock:
            state = self._by_shard[shard]
            if waiter in state.waiters:
                state.waiters.remove(waiter)
            else:
                state.wake(1)

    def on_opened(self, shard: int, session_id: int) -> None:
        """The caller of `take` has opened a session."""
        with self._lock:
            state = self._by_shard[shard]
            state.session = WriteSession(shard, session_id)
            state.opening = False
            state.wake(WINDOW)

    def on_open_failed(self, shard: int) -> None:
        """The caller of `take` could not, and somebody else may try."""
        with self._lock:
            state = self._by_shard[shard]
            state.opening = False
            state.wake(1)

    def on_expired(self, session: WriteSession) -> None:
        """The shard does not know the session (any more): the next write opens another."""
        with self._lock:
            state = self._by_shard[session.shard]
            if state.session is session:
                state.session = None
                state.wake(len(state.waiters))

    def on_interrupt(self) -> None:
        """A call has ended with an exception from outside, and may have lost a ticket or the task of opening a session."""
        with self._lock:
            for state in list(self._by_shard.values()):
                if state.session is not None:
                    state.session.interrupted = True
                # If another caller is opening a session, there will be two. The later one replaces the earlier one.
                state.opening = False
                state.wake(len(state.waiters))

    def idle(self) -> list[WriteSession]:
        """The sessions that no write is using."""
        with self._lock:
            return [state.session for state in self._by_shard.values() if state.session and not state.session.in_flight]
