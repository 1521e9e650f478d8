"""Remembers who has signed in to the web console of this node.

A session holds no rights, only the `Login` with which it began, and the `Authorizer` decides each request anew. So a
session is worthless as soon as its password, token, user or role is gone. Sessions are in memory, and end with the
process.
"""

import secrets
from dataclasses import dataclass

from raftcache.auth.hashing import token_digest
from raftcache.auth.login import Login
from raftcache.clock import NS_PER_SECOND, Clock

SESSION_SECONDS = 12 * 3600
"""How long a console session lasts from signing in, however much it is used. That covers a working day."""
SESSIONS_PER_USER_MAX = 16
"""The most console sessions per user on one node. Another sign-in ends the same user's oldest session."""


@dataclass(frozen=True, slots=True)
class _ConsoleSession:
    """One browser's sign-in: the user's name, its credentials, and the monotonic time at which it ends."""

    user: str
    login: Login
    expires_ns: int


class ConsoleSessions:
    """The sessions of the web console on one node. Each is known by a random id, which its browser keeps in a cookie."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._sessions: dict[str, _ConsoleSession] = {}
        """The sessions, oldest first. The key is a hash of the session id, so a timing attack cannot reveal an id."""

    def __len__(self) -> int:
        return len(self._sessions)

    def open(self, user: str, login: Login) -> str:
        """Begins a session for `user`, who has signed in with `login`, and returns its id."""
        now_ns = self._clock.monotonic_ns()
        self._sessions = {key: each for key, each in self._sessions.items() if each.expires_ns > now_ns}
        own = [key for key, each in self._sessions.items() if each.user == user]
        if len(own) >= SESSIONS_PER_USER_MAX:
            del self._sessions[own[0]]
        session_id = secrets.token_urlsafe(32)
        self._sessions[_key(session_id)] = _ConsoleSession(user, login, now_ns + SESSION_SECONDS * NS_PER_SECOND)
        return session_id

    def login_of(self, session_id: str) -> Login | None:
        """Returns the credentials with which a session began, or None if it is unknown or has ended."""
        session = self._sessions.get(_key(session_id))
        return session.login if session is not None and session.expires_ns > self._clock.monotonic_ns() else None

    def close(self, session_id: str) -> None:
        """Ends a session, if it exists."""
        self._sessions.pop(_key(session_id), None)


def _key(session_id: str) -> str:
    """Returns the hash under which a session is stored. A client chooses `session_id`, so it may be any text."""
    return token_digest(session_id.encode(errors="replace"))
