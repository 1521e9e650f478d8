"""One call of a client from beginning to end: its deadline, its attempts, and what a failed attempt leads to.

Rules of this file:
- a read may be sent again after any failure that another attempt can mend;
- a write may be sent again after a *definite* refusal; after an outcome that is not known only under a session, with the
  same stamp. Without a session it ends there, as `AmbiguousResult`;
- once an attempt of a write is lost (`unknown`), no refusal of a later attempt proves that the lost one had no effect:
  only a real answer settles it. The exception is what the state machine itself says of the operation (such as INVALID_REQUEST):
  a session keeps that reply, and it is the lost attempt's as well;
- a write is not sent again merely because it is slow. Its attempt has all the time that is left, and ends early only if the
  connection falls silent or the leader changes (`leader_check`);
- pauses grow from 10 to 500 ms with full jitter, so that clients that failed together do not retry together. The first retry
  that goes elsewhere (a hint, another node, a newer shard map) needs no pause.
"""

from enum import Enum, auto
from random import Random

from raftcache.client.flows.circuit_breaker import CircuitBreaker
from raftcache.client.flows.failure import CallFailure
from raftcache.client.flows.routes import ClientRoutes
from raftcache.client.flows.sessions import WriteSessions
from raftcache.client.model.errors import AmbiguousResult, ClientClosed, DeadlineExceeded
from raftcache.client.model.options import ClientOptions
from raftcache.client.transport.http2.reconnect import CONNECT_SECONDS
from raftcache.clock import NS_PER_SECOND, Clock
from raftcache.errors import (
    DeadlineExpired,
    Fenced,
    IdentityMismatch,
    InvalidRequest,
    LeaseExpired,
    NotLeader,
    QuotaExceeded,
    RaftCacheError,
    SessionExpired,
    Unauthenticated,
    Unavailable,
    WrongShard,
)

BACKOFF_SECONDS_MIN = 0.01
BACKOFF_SECONDS_MAX = 0.5
BACKOFF_DOUBLINGS_MAX = 6
"""10 ms doubled six times is past the maximum."""
ATTEMPT_SECONDS_MAX = 2.0
"""Timeout of one attempt of a read: a node that is cut off must not use up the whole call. Longer than an election, which nodes wait
out by themselves."""
RETRY_AFTER_SECONDS_MAX = 1.0
"""If a node advises a longer pause than this, and the call has no time for it, the caller gets the node's refusal."""


class ClientCore:
    """What all calls of one client in one process share."""

    __slots__ = ("breaker", "clock", "closed", "options", "random", "routes", "sessions")

    def __init__(self, options: ClientOptions, sessions: WriteSessions | None, clock: Clock, random: Random) -> None:
        self.options = options
        self.sessions = sessions
        """None: writes are not stamped."""
        self.clock = clock
        self.random = random
        self.routes = ClientRoutes(options.endpoints, direct=options.routing == "direct", random=random)
        self.breaker = CircuitBreaker(clock)
        """Lets `@cached` functions fail fast during an outage. Other calls ignore it."""
        self.closed = False


class RetryDecision(Enum):
    """What a failure means for one operation."""

    RETRY = auto()
    """Send it again."""
    REROUTE = auto()
    """... to the shard that owns the slot now, under that shard's session."""
    REOPEN_SESSION = auto()
    """... under a new session."""
    REFUSED = auto()
    """It failed, and had no effect."""
    AMBIGUOUS = auto()
    """It failed, and may have had an effect."""


def decide_retry(failure: CallFailure, *, writes: bool, stamped: bool, unknown: bool) -> RetryDecision:
    """What `failure` means for an operation of which an earlier attempt is `unknown`, or not."""
    reason = failure.error.reason
    if not writes:
        if reason == WrongShard.reason:
            return RetryDecision.REROUTE
        return RetryDecision.RETRY if failure.retryable else RetryDecision.REFUSED
    if not failure.definite:
        return RetryDecision.RETRY if stamped and failure.retryable else RetryDecision.AMBIGUOUS
    if reason == WrongShard.reason:
        # The slot may have moved after the lost attempt was applied.
        return RetryDecision.AMBIGUOUS if unknown else RetryDecision.REROUTE
    if reason == SessionExpired.reason and stamped:
        # The session may have gone after the lost attempt was applied, and the answer with it.
        return RetryDecision.AMBIGUOUS if unknown else RetryDecision.REOPEN_SESSION
    if failure.retryable:
        return RetryDecision.RETRY
    return (
        RetryDecision.AMBIGUOUS
        if unknown and reason not in (InvalidRequest.reason, LeaseExpired.reason, Fenced.reason, QuotaExceeded.reason)
        else RetryDecision.REFUSED
    )


class RetryState:
    """The state of one call."""

    __slots__ = (
        "_attempt_ns",
        "_causes",
        "_core",
        "_deadline_ns",
        "_retries",
        "_start_ns",
        "attempt_timeout",
        "attempts",
        "endpoint",
        "shard",
        "timeout",
    )

    def __init__(self, core: ClientCore, timeout: float | None) -> None:
        if core.closed:
            raise ClientClosed("the client is closed")
        self._core = core
        self.timeout = core.options.resolve_timeout(timeout)
        self._start_ns = self._attempt_ns = core.clock.monotonic_ns()
        self._deadline_ns = self._start_ns + int(self.timeout * NS_PER_SECOND)
        self._retries = 0
        self._causes: dict[str, RaftCacheError] = {}
        """What each endpoint that failed said last."""
        self.attempts = 0
        """How often the operation itself was sent."""
        self.endpoint = ""
        """Asked last."""
        self.attempt_timeout = 0.0
        """The timeout of the last attempt."""
        self.shard = -1
        """The shard concerned, if known."""
        if self.timeout <= 0:
            raise self.deadline_error(None)

    def remaining(self) -> float:
        """Seconds left; 0 or less: none."""
        return (self._deadline_ns - self._core.clock.monotonic_ns()) / NS_PER_SECOND

    def start_attempt(self, *, writes: bool) -> float:
        """Begins an attempt, and returns its timeout. A write gets all the time that is left, a read only a part of it."""
        self._attempt_ns = now_ns = self._core.clock.monotonic_ns()
        seconds = (self._deadline_ns - now_ns) / NS_PER_SECOND
        if not writes and seconds > ATTEMPT_SECONDS_MAX:
            seconds = ATTEMPT_SECONDS_MAX
        self.attempt_timeout = seconds = max(seconds, 0.0)
        return seconds

    def record_failure(self, failure: CallFailure) -> bool:
        """Remembers where not to go. Returns whether another node can be asked at once."""
        routes, endpoint, reason = self._core.routes, self.endpoint, failure.error.reason
        self._causes[endpoint] = self._cause_of(failure)
        now_ns = self._core.clock.monotonic_ns()
        if failure.unreachable:
            return routes.on_unreachable(endpoint, now_ns)
        # The node has the same deadline, and may notice it first.
        if failure.timed_out or reason == DeadlineExpired.reason:
            return routes.on_timeout(endpoint, began_ns=self._attempt_ns, now_ns=now_ns)
        if reason == NotLeader.reason or reason == Unavailable.reason:
            shard = failure.error.shard if failure.error.shard is not None else self.shard
            return routes.on_not_leader(shard, endpoint, failure.error.metadata.get("leader_address", ""))
        if reason == WrongShard.reason:
            routes.needs_refresh = True
            return True
        return reason == SessionExpired.reason

    def backoff(self, failure: CallFailure, *, at_once: bool) -> float | None:
        """Returns the seconds to wait before the next attempt, or None if the deadline is too near or every endpoint
        has failed authentication.

        `at_once` says that the next attempt goes to another endpoint; the first such retry needs no pause.
        """
        if self._unauthenticated_endpoints().issuperset(self._core.options.endpoints):
            return None
        pauses = self._retries
        self._retries = pauses + 1
        remaining = self.remaining()
        if at_once and pauses == 0:
            return 0.0 if remaining > 0 else None
        ceiling = min(BACKOFF_SECONDS_MAX, BACKOFF_SECONDS_MIN * 2 ** min(pauses, BACKOFF_DOUBLINGS_MAX))
        pause = failure.retry_after + self._core.random.uniform(0.0, ceiling)
        return pause if pause < remaining else None

    def final_error(self, failure: CallFailure, *, unknown: bool) -> RaftCacheError:
        """What the caller sees when there is no time for another attempt."""
        if unknown:
            return self.ambiguous_error(failure.error)
        if failure.definite and failure.retry_after > RETRY_AFTER_SECONDS_MAX:
            # The node knows that this takes longer than the call: a full disk, for example.
            return self.annotate(failure.error)
        if self._unauthenticated_endpoints():
            return self.annotate(Unauthenticated(self._describe_causes(self._cause_of(failure))))
        if self._causes and all(cause.reason == IdentityMismatch.reason for cause in self._causes.values()):
            advice = (
                "none of the endpoints leads to this client's cluster any more; for another cluster make another client"
            )
            return self.annotate(IdentityMismatch(f"{advice}: {self._describe_causes(failure.error)}"))
        return self.deadline_error(self._cause_of(failure))

    def deadline_error(self, cause: RaftCacheError | None) -> RaftCacheError:
        """The time is over, without effect."""
        last = f": {self._describe_causes(cause)}" if cause is not None else ""
        tries = f", in {self._describe_attempts()}" if self.attempts else ""
        error = DeadlineExceeded(f"no success within {self.timeout:g} s{tries}{last}")
        error.__cause__ = cause
        return self.annotate(error)

    def ambiguous_error(self, cause: RaftCacheError) -> RaftCacheError:
        """The write may have been applied."""
        error = AmbiguousResult(
            f"the write may have been applied, or may yet be, after {self._describe_attempts()}: {self._describe_causes(cause)}",
            metadata=dict(cause.metadata),
        )
        error.shard = cause.shard
        error.__cause__ = cause
        return self.annotate(error)

    def annotate(self, error: RaftCacheError) -> RaftCacheError:
        """`error`, with the facts of this call."""
        if error.shard is None and self.shard >= 0:
            error.shard = self.shard
        error.node = self.endpoint
        error.attempts = self.attempts
        error.elapsed = (self._core.clock.monotonic_ns() - self._start_ns) / NS_PER_SECOND
        return error

    def _unauthenticated_endpoints(self) -> set[str]:
        """Returns the endpoints at which a certificate was refused, or an empty set if a node has ever served this
        client.

        A client that has been served goes on trying: it may have open connections, and certificates may be in renewal.
        """
        if self._core.routes.table is not None:
            return set()
        return {endpoint for endpoint, cause in self._causes.items() if cause.reason == Unauthenticated.reason}

    def _cause_of(self, failure: CallFailure) -> RaftCacheError:
        """An attempt that had too little time to connect says less than the one before it."""
        if failure.timed_out and failure.definite and self.attempt_timeout < CONNECT_SECONDS / 2:
            return self._causes.get(self.endpoint, failure.error)
        return failure.error

    def _describe_causes(self, cause: RaftCacheError) -> str:
        """What went wrong, by endpoint."""
        causes = self._causes | {self.endpoint: cause}
        return "; ".join(
            error.message if endpoint in error.message else f"{endpoint}: {error.message}"
            for endpoint, error in causes.items()
        )

    def _describe_attempts(self) -> str:
        return "1 attempt" if self.attempts == 1 else f"{self.attempts} attempts"
