"""Checks passwords without blocking the event loop, and slows down those who guess.

Rules of this file:
- A password is hashed once. Connection pools sign in at every connect, so a password that has matched is remembered as a
  keyed digest, and clients that present the same password at the same time share one check.
- Failures are counted per pair of host and user, so guessing from one host never delays a user on another, nor another
  user on the same host. After a few failures every attempt of the pair waits, the right password too. Otherwise a
  guesser would not wait for answers, and take the lack of a quick one as a no.
- The same wrong password counts once. So a program with an old password does not delay its neighbours.
- An attempt that is not delayed is never refused. It would go uncounted, so a guesser could try any number until one gets
  the quick yes of a remembered password.
- Hosts take turns at the one thread that hashes, and within a host so do the attempts that were delayed and the others.
- An unknown user is refused after about the same time as a wrong password, and costs no hashing.

Caveat: a guesser who shares both host and user name with a client cannot be told from it. It can delay that client's
new connections by `DELAY_NS_MAX`, or have them refused while it keeps `ATTEMPTS_WAITING_MAX` guesses waiting.
"""

import hashlib
import hmac
import secrets
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import Final, Protocol

from raftcache.auth.hashing import matching_hash
from raftcache.clock import NS_PER_MS, NS_PER_SECOND, Clock
from raftcache.net.addresses import host_of

FAILURES_WITHOUT_DELAY: Final = 3
"""How many different wrong passwords a host may try for one user before its attempts are delayed."""
DELAY_NS_MAX: Final = NS_PER_SECOND
"""The longest that an attempt is delayed. It stays well below the connect timeouts of client libraries."""
FORGET_FAILURES_NS: Final = 60 * NS_PER_SECOND
"""How long the failed logins of a (host, user) are remembered after the last one. Then its logins are no longer
delayed.
"""
ATTEMPTS_WAITING_MAX: Final = 64
"""The most distinct passwords that may await checking per (host, user). With `DELAY_NS_MAX` it limits guesses to 64 a
second, however many connections the host opens.
"""
WRONG_PASSWORDS_KEPT: Final = 8
"""How many wrong passwords are remembered per (host, user), so that a repeated one counts as only one failure."""
PAIRS_MAX: Final = 10_000
"""The most pairs of host and user name whose failed sign-ins are remembered. The limit applies separately to users that
have a password and to all other names.
"""
ATTEMPTS_PER_HOST_MAX: Final = 4_096
"""Once a host has this many sign-ins waiting, for all users together, further ones are refused instead of delayed.
Hashing that many passwords takes two minutes.
"""


class HashScheduler(Protocol):
    """The timers and the thread that `PasswordVerifier` needs. All callbacks run on the event loop."""

    def call_later(self, delay_ns: int, callback: Callable[[], None]) -> None:
        """Calls `callback` after `delay_ns` nanoseconds."""

    def run_in_thread(self, work: Callable[[], str], done: Callable[[str | None], None]) -> None:
        """Runs `work` in a thread, and then calls `done` with its result, or with None if it raised."""


@dataclass(slots=True, eq=False)
class _PasswordAttempt:
    """One password that is being checked for one host and user, with the callbacks of all clients that gave it."""

    host: str
    attempts: "_LoginAttempts"
    password: bytes = field(repr=False)
    digest: bytes
    hashes: tuple[str, ...]
    """The user's stored password hashes when the attempt began."""
    was_delayed: bool
    callbacks: list[Callable[[str | None], None]]


@dataclass(slots=True, eq=False)
class _LoginAttempts:
    """The recent failed sign-ins and the waiting sign-ins of one pair of host and user name."""

    failures: int = 0
    failed_ns: int = 0
    """The monotonic time of the last failure."""
    wrong: dict[bytes, tuple[str, ...]] = field(default_factory=dict)
    """The digests of the last wrong passwords, each with the stored hashes that it did not match."""
    waiting: dict[tuple[bytes, tuple[str, ...]], _PasswordAttempt] = field(default_factory=dict)
    """The attempts without a result yet, by the password's digest and the stored hashes."""

    def possible_guesses(self, now_ns: int) -> int:
        """Returns how many recent sign-ins could be password guesses: those that failed or are not yet checked."""
        if now_ns - self.failed_ns > FORGET_FAILURES_NS:
            self.failures = 0
            self.wrong.clear()
        return self.failures + len(self.waiting)


class PasswordVerifier:
    """Finds out which of a user's stored hashes a password matches. All methods run on the event loop."""

    def __init__(self, clock: Clock, scheduler: HashScheduler) -> None:
        self._clock = clock
        self._scheduler = scheduler
        self._key = secrets.token_bytes(32)
        self._remembered: dict[str, bytes] = {}
        """A cache of verified passwords, which saves hashing them again. It maps a stored hash to the keyed digest of
        the password that matched it.
        """
        self._attempts: dict[bool, dict[tuple[str, str], _LoginAttempts]] = {True: {}, False: {}}
        """Two LRU maps from `(host, user name)` to the pair's attempts. The map under True has the users with a
        password, and the map under False all other names. An attacker thus cannot evict the record of its failures by
        trying made-up names.
        """
        self._waiting_by_host: dict[str, int] = {}
        """The number of waiting clients of each host. Each client counts, even if several share an attempt."""
        self._hash_queues: dict[tuple[str, bool], deque[_PasswordAttempt]] = {}
        """The attempts that wait for the hashing thread, by `(host, was delayed)`. The queues are served round-robin.
        """
        self._hashing = False
        self._hash_ns = 30 * NS_PER_MS
        """How long the last hashing took. A refusal that needs no hashing is delayed by as much, so that it is no
        faster.
        """

    def cached_result(self, address: str, user: str, password: bytes, hashes: tuple[str, ...]) -> str | None:
        """Checks the `password` that a client at `address` gave for `user` against earlier results, without hashing.

        Returns the matching hash among `hashes` if the password has matched before, or "" if this host has tried it and
        failed. Returns None if the caller must use `verify`: the password is new, or the host has guessed too often.
        """
        digest = self._digest(password)
        attempts = self._attempts[bool(hashes)].get((host_of(address), user))
        if attempts is not None:
            possible_guesses = attempts.possible_guesses(self._clock.monotonic_ns())
            if attempts.wrong.get(digest) == hashes:
                return ""
            if possible_guesses >= FAILURES_WITHOUT_DELAY:
                return None
        return self._remembered_hash(digest, hashes) or None

    def verify(
        self, address: str, user: str, password: bytes, hashes: tuple[str, ...], done: Callable[[str | None], None]
    ) -> bool:
        """Begins to check the `password` that a client at `address` gave for `user`. `hashes` are the user's stored
        hashes, and are empty for an unknown user. `done` later gets the matching hash, "" for a wrong password, or None
        if hashing failed for lack of memory.

        Returns False, and never calls `done`, if too many attempts of this host are waiting.
        """
        host, digest = host_of(address), self._digest(password)
        attempts = self._attempts_of(host, user, has_password=bool(hashes))
        attempt, of_host = attempts.waiting.get((digest, hashes)), self._waiting_by_host.get(host, 0)
        excess = attempts.possible_guesses(self._clock.monotonic_ns()) - FAILURES_WITHOUT_DELAY
        is_delayed = excess >= 0 if attempt is None else attempt.was_delayed
        if (is_delayed and of_host >= ATTEMPTS_PER_HOST_MAX) or (
            attempt is None and len(attempts.waiting) >= ATTEMPTS_WAITING_MAX
        ):
            return False
        self._waiting_by_host[host] = of_host + 1
        if attempt is not None:
            attempt.callbacks.append(done)
            return True
        attempt = _PasswordAttempt(host, attempts, password, digest, hashes, is_delayed, [done])
        attempts.waiting[digest, hashes] = attempt
        delay_ns = DELAY_NS_MAX >> max(0, 3 - excess) if is_delayed else 0
        self._scheduler.call_later(delay_ns, partial(self._enqueue, attempt))
        return True

    def forget_all_but(self, hashes: set[str]) -> None:
        """Drops removed passwords from the cache of verified ones. `hashes` are the stored hashes that still exist."""
        self._remembered = {each: digest for each, digest in self._remembered.items() if each in hashes}

    def _digest(self, password: bytes) -> bytes:
        """Returns a quick digest of `password` under a random key that never leaves this process."""
        return hashlib.blake2b(password, key=self._key, digest_size=32).digest()

    def _remembered_hash(self, digest: bytes, hashes: tuple[str, ...]) -> str:
        """Returns the hash in `hashes` that this password, given as its `digest`, has matched before, or "" if none."""
        return next((each for each in hashes if hmac.compare_digest(self._remembered.get(each, b""), digest)), "")

    def _attempts_of(self, host: str, user: str, *, has_password: bool) -> _LoginAttempts:
        """Returns the record of this host's attempts as `user`. Creating one may evict the least recently used."""
        by_source = self._attempts[has_password]
        attempts = by_source[host, user] = by_source.pop((host, user), _LoginAttempts())
        if len(by_source) > PAIRS_MAX:
            del by_source[next(iter(by_source))]
        return attempts

    def _enqueue(self, attempt: _PasswordAttempt) -> None:
        """Queues an attempt for the hashing thread, unless its result is already known. Any delay has passed by now."""
        if not self._maybe_finish_without_hashing(attempt):
            self._hash_queues.setdefault((attempt.host, attempt.was_delayed), deque()).append(attempt)
            self._hash_next()

    def _maybe_finish_without_hashing(self, attempt: _PasswordAttempt) -> bool:
        """Finishes the attempt if the remembered passwords decide its result, and returns whether they do."""
        if matched := self._remembered_hash(attempt.digest, attempt.hashes):
            self._finish(attempt, matched)
        elif all(each in self._remembered for each in attempt.hashes):
            self._scheduler.call_later(self._hash_ns, partial(self._finish, attempt, ""))
        else:
            return False
        return True

    def _hash_next(self) -> None:
        """Starts to hash the next waiting attempt, if the hashing thread is idle. The queues are served round-robin."""
        while self._hash_queues and not self._hashing:
            key = next(iter(self._hash_queues))
            queue = self._hash_queues.pop(key)
            attempt = queue.popleft()
            if queue:
                self._hash_queues[key] = queue
            if not self._maybe_finish_without_hashing(attempt):
                self._hashing = True
                done = partial(self._on_hashed, attempt, self._clock.monotonic_ns())
                self._scheduler.run_in_thread(partial(matching_hash, attempt.password, attempt.hashes), done)

    def _on_hashed(self, attempt: _PasswordAttempt, started_ns: int, matched: str | None) -> None:
        """Finishes an attempt with the result of the hashing thread, remembers a match, and starts the next attempt."""
        self._hashing, self._hash_ns = False, min(self._clock.monotonic_ns() - started_ns, DELAY_NS_MAX)
        if matched:
            self._remembered[matched] = attempt.digest
        try:
            self._finish(attempt, matched)
        finally:
            self._hash_next()

    def _finish(self, attempt: _PasswordAttempt, matched: str | None) -> None:
        """Ends the attempt, and passes `matched` to its callbacks. `matched` is the stored hash that the password
        matches, "" for a wrong password, or None if hashing failed.
        """
        attempts = attempt.attempts
        del attempts.waiting[attempt.digest, attempt.hashes]
        self._waiting_by_host[attempt.host] -= len(attempt.callbacks)
        if not self._waiting_by_host[attempt.host]:
            del self._waiting_by_host[attempt.host]
        # A success clears no failures: a guesser would otherwise profit from every sign-in of the real user.
        if matched == "":
            attempts.failures, attempts.failed_ns = attempts.failures + 1, self._clock.monotonic_ns()
            attempts.wrong[attempt.digest] = attempt.hashes
            if len(attempts.wrong) > WRONG_PASSWORDS_KEPT:
                del attempts.wrong[next(iter(attempts.wrong))]
        for done in attempt.callbacks:
            done(matched)
