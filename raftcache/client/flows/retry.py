"""The retry logic of one client call: its deadline, its attempts, and what follows from a failed attempt.

Rules of this file:
- a read may be sent again after any failure that a retry can fix;
- a write may be sent again after a *definite* failure, which certainly had no effect. After an unknown outcome it may
  be sent again only in a session, with the same sequence number. Without a session it ends as `AmbiguousResult`;
- once the outcome of an attempt is `unknown`, the failure of a later attempt does not prove that the earlier one had no
  effect. Only a real response settles it. The exception is an error of the state machine itself, such as
  INVALID_REQUEST: the session saves that response, so it is also the earlier attempt's;
- WRONG_SHARD and NAMESPACE_CHANGED settle it too. They come from the session's shard, which has not applied the write
  and never will. So the write begins again, in a session of the shard that owns its slot now;
- a write is not sent again merely because it is slow. Its attempt gets all the remaining time, and ends early only if
  the connection falls silent or the leader changes (`leader_check`). So does that of a batch, whose response may be large;
- the backoff grows from 10 to 500 ms with full jitter, so that clients that failed together do not retry together. The
  first retry that goes to another node needs no backoff.
"""

from collections.abc import Callable
from copy import copy
from enum import Enum, auto
from random import Random
from typing import Literal, Protocol

from raftcache.client.flows.authorization import AuthorizationHeader
from raftcache.client.flows.circuit_breaker import CircuitBreaker
from raftcache.client.flows.failure import CallFailure
from raftcache.client.flows.routes import ClientRoutes
from raftcache.client.flows.sessions import WriteSessions
from raftcache.client.flows.steps import Waiter
from raftcache.client.flows.tracing import ClientTracer
from raftcache.client.model.errors import AmbiguousResult, ClientClosed, DeadlineExceeded
from raftcache.client.model.options import ClientOptions
from raftcache.client.model.results import CacheStats, Entry
from raftcache.clock import NS_PER_SECOND, Clock
from raftcache.errors import (
    DeadlineExpired,
    Fenced,
    IdentityMismatch,
    InvalidRequest,
    LeaseExpired,
    NamespaceChanged,
    NodeOverloaded,
    NodeUnavailable,
    NotLeader,
    QuotaExceeded,
    RaftCacheError,
    RecallPending,
    SessionExpired,
    Unauthenticated,
    Unavailable,
    WrongPort,
    WrongShard,
)

BACKOFF_SECONDS_MIN = 0.01
BACKOFF_SECONDS_MAX = 0.5
BACKOFF_DOUBLINGS_MAX = 6
"""The most times that the retry backoff doubles. 10 ms doubled six times exceeds `BACKOFF_SECONDS_MAX`."""
RECALL_BACKOFF_SECONDS = 0.04
"""The longest backoff of a write that waits for the recall of another client's copy. The backoff does not grow, because
that wait is bounded, and is no sign of overload.
"""
ATTEMPT_SECONDS_MAX = 2.0
"""The timeout of one attempt of a single read, so that an unreachable node does not use up the call's whole timeout. It is
longer than an election, because a node holds requests while it waits for a new leader.
"""
SHORT_ATTEMPT_SECONDS = 1.0
"""An attempt with a shorter timeout than this may have had no time to connect. If it times out, the endpoint's earlier
error is reported instead. This is half of the transports' connect timeout.
"""
RETRY_AFTER_SECONDS_MAX = 1.0
"""A node that asks for a longer retry delay than this has a lasting problem, such as a full disk. A call that has no
time to wait then raises the node's error instead of `DeadlineExceeded`.
"""


class ReadCache(Protocol):
    """Copies of keys in the client's memory, which are never older than an acknowledged write."""

    lookup: Callable[[str | bytes], Entry | Literal[False] | None]
    """Returns the entry of a key, None if the key is absent, or False if the cache does not know."""

    def on_miss(self, key: bytes) -> None:
        """Reports that the cluster has answered a read of `key`, so that the cache can fetch a copy of a hot key."""

    def stats(self) -> CacheStats:
        """Returns the counts of hits and misses, and the current size of the cache."""

    def close(self) -> None:
        """Drops all copies and tells the cluster, so that no writer waits for them. It blocks for up to half a second."""


class ClientCore:
    """The state that all calls of one client in one process share."""

    __slots__ = (
        "authorization",
        "breaker",
        "cache",
        "clock",
        "closed",
        "new_waiter",
        "options",
        "random",
        "routes",
        "sessions",
        "tracer",
    )

    def __init__(self, options: ClientOptions, new_waiter: Callable[[], Waiter], clock: Clock, random: Random) -> None:
        self.options = options
        self.new_waiter = new_waiter
        """Creates an event of the kind that the client's driver can wait for."""
        self.sessions = WriteSessions(new_waiter) if options.sessions else None
        """The sessions that make writes exactly-once, or None if the client was created with `sessions=False`."""
        self.clock = clock
        self.random = random
        self.routes = ClientRoutes(
            options.endpoints, direct=options.routing == "direct", random=random, loopback_only=options.loopback_only
        )
        self.authorization = AuthorizationHeader(options.credentials, clock)
        self.breaker = CircuitBreaker(clock)
        """Lets `@cached` functions fail fast during an outage. Other calls ignore it."""
        self.tracer = ClientTracer(options.namespace)
        self.cache: ReadCache | None = None
        self.closed = False


class RetryDecision(Enum):
    """What the client does with an operation after a failed attempt."""

    RETRY = auto()
    """Send the operation again, unchanged."""
    REROUTE = auto()
    """Send the operation to the shard that owns its slot now, with a new number in that shard's session. No attempt has
    had an effect.
    """
    REOPEN_SESSION = auto()
    """Send the operation again in a new session, because the old one has expired."""
    REFUSED = auto()
    """Give up: the operation failed, and had no effect."""
    AMBIGUOUS = auto()
    """Give up: the operation failed, and may have had an effect."""


def decide_retry(failure: CallFailure, *, writes: bool, stamped: bool, unknown: bool) -> RetryDecision:
    """Decides whether and how an operation is retried after `failure`.

    `writes` says that it is a write, `stamped` that it has a session's sequence number, and `unknown` that an earlier
    attempt may have been applied.
    """
    reason = failure.error.reason
    if reason in (WrongShard.reason, NamespaceChanged.reason) and failure.definite:
        return RetryDecision.REROUTE
    if not writes:
        return RetryDecision.RETRY if failure.retryable else RetryDecision.REFUSED
    if not failure.definite:
        return RetryDecision.RETRY if stamped and failure.retryable else RetryDecision.AMBIGUOUS
    if reason == SessionExpired.reason and stamped:
        # The session may have expired after the earlier attempt was applied, together with the saved response.
        return RetryDecision.AMBIGUOUS if unknown else RetryDecision.REOPEN_SESSION
    if reason == RecallPending.reason and not unknown:
        # It may wait for seconds, and with its number it would soon hold up all other writes of the session.
        return RetryDecision.REROUTE
    if failure.retryable:
        return RetryDecision.RETRY
    return (
        RetryDecision.AMBIGUOUS
        if unknown and reason not in (InvalidRequest.reason, LeaseExpired.reason, Fenced.reason, QuotaExceeded.reason)
        else RetryDecision.REFUSED
    )


def is_outcome_unknown(decision: RetryDecision, failure: CallFailure, *, writes: bool, unknown: bool) -> bool:
    """Returns whether an operation may have been applied, after `decide_retry` has made its `decision` about `failure`.
    The other arguments are those of `decide_retry`.
    """
    is_open = decision in (RetryDecision.RETRY, RetryDecision.AMBIGUOUS)
    return is_open and (unknown or (writes and not failure.definite))


class RetryState:
    """The state of one client call. It computes the backoff, and builds the error with which the call ends."""

    __slots__ = (
        "_attempt_ns",
        "_causes",
        "_core",
        "_deadline_ns",
        "_retries",
        "_start_ns",
        "attempt_timeout",
        "attempts",
        "authorization",
        "endpoint",
        "shard",
        "timeout",
    )

    def __init__(self, core: ClientCore, timeout: float | None) -> None:
        """Sets the deadline `timeout` seconds from now. None means the client's default timeout.

        Raises: `ClientClosed`; `DeadlineExceeded` if the timeout is not positive.
        """
        if core.closed:
            raise ClientClosed("the client is closed")
        self._core = core
        self.timeout = core.options.resolve_timeout(timeout)
        self._start_ns = self._attempt_ns = core.clock.monotonic_ns()
        self._deadline_ns = self._start_ns + int(self.timeout * NS_PER_SECOND)
        self._retries = 0
        self._causes: dict[str, RaftCacheError] = {}
        """The last error of each endpoint that has failed in this call."""
        self.attempts = 0
        """How often the operation itself was sent. Requests for the shard map or a session do not count."""
        self.endpoint = ""
        """The address that the last request was sent to."""
        self.authorization = ""
        """The `authorization` header of the last request."""
        self.attempt_timeout = 0.0
        """The timeout of the last attempt, in seconds."""
        self.shard = -1
        """The shard that the call is for, or -1 if that is unknown."""
        if self.timeout <= 0:
            raise self.deadline_error(None)

    def fork(self, *, restart: bool) -> "RetryState":
        """Returns a copy for a part of the call that is retried by itself. With `restart`, its timeout begins now."""
        fork = copy(self)
        fork._causes = {} if restart else dict(self._causes)
        if restart:
            fork._start_ns = self._core.clock.monotonic_ns()
            fork._deadline_ns += fork._start_ns - self._start_ns
            fork._retries = fork.attempts = 0
        return fork

    def remaining(self) -> float:
        """Returns the seconds until the call's deadline. 0 or less means that it has passed."""
        return (self._deadline_ns - self._core.clock.monotonic_ns()) / NS_PER_SECOND

    def start_attempt(self, *, is_capped: bool) -> float:
        """Returns a new attempt's timeout: the seconds that remain, or if it `is_capped` at most `ATTEMPT_SECONDS_MAX`."""
        self._attempt_ns = now_ns = self._core.clock.monotonic_ns()
        seconds = (self._deadline_ns - now_ns) / NS_PER_SECOND
        if is_capped and seconds > ATTEMPT_SECONDS_MAX:
            seconds = ATTEMPT_SECONDS_MAX
        self.attempt_timeout = seconds = max(seconds, 0.0)
        return seconds

    def record_failure(self, failure: CallFailure) -> bool:
        """Records a failed attempt, and updates the client's routes so that the next attempt avoids the cause. Returns
        whether a retry may follow without backoff, as when it goes to another node.
        """
        routes, endpoint, reason = self._core.routes, self.endpoint, failure.error.reason
        self._causes[endpoint] = self._cause_of(failure)
        now_ns = self._core.clock.monotonic_ns()
        if failure.unreachable or isinstance(failure.error, NodeUnavailable | NodeOverloaded):
            return routes.on_unreachable(endpoint, now_ns)
        # The node has the same deadline, and may notice it first.
        if failure.timed_out or reason == DeadlineExpired.reason:
            return routes.on_timeout(endpoint, began_ns=self._attempt_ns, now_ns=now_ns)
        shard = failure.error.shard if failure.error.shard is not None else self.shard
        if reason in (NotLeader.reason, Unavailable.reason):
            return routes.on_not_leader(shard, endpoint, failure.error.metadata.get("leader_address", ""))
        if reason == WrongShard.reason:
            # Another call may have fetched the newer map already.
            if routes.lists(shard):
                routes.on_newer_map(endpoint)
            return True
        if reason in (SessionExpired.reason, NamespaceChanged.reason) and self._core.options.namespace:
            # The session may be of the wrong shard, because the namespace was created anew, pinned or sharded.
            routes.needs_refresh = True
        return reason == SessionExpired.reason

    def backoff(self, failure: CallFailure, *, at_once: bool) -> float | None:
        """Returns the seconds to wait before the next attempt, or None to give up. The call gives up if its deadline is
        too near, if authentication has failed at every endpoint, or if every endpoint speaks Redis instead of gRPC.

        `at_once` says that the next attempt goes to another endpoint. The call's first retry then needs no pause.
        """
        if self._unauthenticated_endpoints().issuperset(self._core.options.endpoints) or self._has_only_redis_ports():
            return None
        pauses = self._retries
        self._retries = pauses + 1
        remaining = self.remaining()
        if at_once and pauses == 0:
            return 0.0 if remaining > 0 else None
        ceiling = min(BACKOFF_SECONDS_MAX, BACKOFF_SECONDS_MIN * 2 ** min(pauses, BACKOFF_DOUBLINGS_MAX))
        if failure.reason == RecallPending.reason:
            ceiling = RECALL_BACKOFF_SECONDS
        pause = failure.retry_after + self._core.random.uniform(0.0, ceiling)
        return pause if pause < remaining else None

    def final_error(self, failure: CallFailure, *, unknown: bool) -> RaftCacheError:
        """Returns the error that ends the call. `unknown` says that an attempt may have been applied."""
        if unknown:
            return self.ambiguous_error(failure.error)
        if failure.definite and failure.retry_after > RETRY_AFTER_SECONDS_MAX:
            # The node knows that this takes longer than the call: a full disk, for example.
            return self.annotate(failure.error)
        if self._unauthenticated_endpoints():
            return self.annotate(Unauthenticated(self._describe_causes(self._cause_of(failure))))
        if self._has_only_redis_ports():
            return self.annotate(Unavailable(self._describe_causes(failure.error)))
        if self._causes and all(cause.reason == IdentityMismatch.reason for cause in self._causes.values()):
            advice = "none of the endpoints belongs to this client's cluster any more; create a new client to use another cluster"
            return self.annotate(IdentityMismatch(f"{advice}: {self._describe_causes(failure.error)}"))
        return self.deadline_error(self._cause_of(failure))

    def deadline_error(self, cause: RaftCacheError | None) -> RaftCacheError:
        """Returns the `DeadlineExceeded` of a call that had no effect. `cause` is the last error, if any."""
        last = f": {self._describe_causes(cause)}" if cause is not None else ""
        tries = f" ({self._describe_attempts()})" if self.attempts else ""
        error = DeadlineExceeded(f"the call did not succeed within {self.timeout:g} s{tries}{last}")
        error.__cause__ = cause
        return self.annotate(error)

    def ambiguous_error(self, cause: RaftCacheError) -> RaftCacheError:
        """Returns the `AmbiguousResult` error for a write that may have been applied. `cause` is the last error."""
        error = AmbiguousResult(
            f"the write may have been applied, or may still be applied later (gave up after {self._describe_attempts()}): {self._describe_causes(cause)}",
            metadata=dict(cause.metadata),
        )
        error.shard = cause.shard
        error.__cause__ = cause
        return self.annotate(error)

    def annotate(self, error: RaftCacheError) -> RaftCacheError:
        """Adds this call's shard, endpoint, number of attempts and elapsed time to `error`, and returns it."""
        if error.shard is None and self.shard >= 0:
            error.shard = self.shard
        error.node = self.endpoint
        error.attempts = self.attempts
        error.elapsed = (self._core.clock.monotonic_ns() - self._start_ns) / NS_PER_SECOND
        return error

    def _unauthenticated_endpoints(self) -> set[str]:
        """Returns the endpoints at which a certificate was refused, so that the call can give up early.

        The set is always empty once any node has served this client. Retrying may then succeed: the client may have
        open connections, and the certificates may be in the middle of a renewal.
        """
        if self._core.routes.table is not None:
            return set()
        return {endpoint for endpoint, cause in self._causes.items() if cause.reason == Unauthenticated.reason}

    def _has_only_redis_ports(self) -> bool:
        """Returns whether every endpoint of the client has replied in the Redis protocol, so that no retry can help."""
        return all(isinstance(self._causes.get(each), WrongPort) for each in self._core.options.endpoints)

    def _cause_of(self, failure: CallFailure) -> RaftCacheError:
        """Returns the error of `failure`, or the endpoint's previous one if there was no time to connect."""
        if failure.timed_out and failure.definite and self.attempt_timeout < SHORT_ATTEMPT_SECONDS:
            return self._causes.get(self.endpoint, failure.error)
        return failure.error

    def _describe_causes(self, cause: RaftCacheError) -> str:
        """Returns a message that lists the last error of each endpoint. `cause` is the current endpoint's error."""
        causes = self._causes | {self.endpoint: cause}
        return "; ".join(
            error.message if endpoint in error.message else f"{endpoint}: {error.message}"
            for endpoint, error in causes.items()
        )

    def _describe_attempts(self) -> str:
        return "1 attempt" if self.attempts == 1 else f"{self.attempts} attempts"
