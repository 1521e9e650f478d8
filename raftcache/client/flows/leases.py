"""The flows that acquire, renew and release leases and locks, for both clients. `lock_contexts` runs them in `with`
blocks.

The one rule is that *the holder gives up first*. The cluster counts a TTL from the moment at which its leader proposes
the renewal. The holder counts from before it sent the renewal, and relies on only `TRUSTED_TTL_FRACTION` of the TTL.
"""

import logging
import math
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final, Generic, TypeVar

from raftcache.client.flows.retry import ClientCore, RetryState
from raftcache.client.flows.steps import Flow, Pause, Waiter, WaitFor, shielded
from raftcache.client.flows.unary import send_with_retries
from raftcache.client.model.arguments import check_integer, check_seconds
from raftcache.client.model.errors import AmbiguousResult, DeadlineExceeded, LockHeld, LockLost
from raftcache.client.model.expiry import Duration, to_milliseconds
from raftcache.client.model.keys import encode_key
from raftcache.client.model.ops import SERVICE, UnaryMethod
from raftcache.client.model.results import Guard, Holder
from raftcache.clock import NS_PER_SECOND
from raftcache.errors import LeaseExpired, PermissionDenied, RaftCacheError, Unauthenticated
from raftcache.statemachine.model.slots import SLOT_COUNT, slot_of
from raftcache.v1 import lease_pb2

Signal = TypeVar("Signal", bound=Waiter)

TRUSTED_TTL_FRACTION: Final = 0.9
"""The fraction of a lease's TTL for which its holder relies on it. A shard's clock may run 1 % fast. The rest of the
margin is for the holder's own clock, and for its timer to fire.
"""
RENEWALS_PER_TTL: Final = 3
WAIT_SECONDS_MAX: Final = 1.0
"""How long one request waits on the node for a lock to change hands. Nodes wait no longer than this."""
PAUSE_SECONDS: Final = 0.05
"""The delay after a failed renewal, and after a poll of a lock that showed no change."""

_LOG: Final = logging.getLogger("raftcache.election")


# --- Single requests ------------------------------------------------------------------------------------------------


def send_lease_request(
    core: ClientCore, request: Any, slot: int, timeout: float | None, *, exactly_once: bool = False
) -> Flow[Any]:
    """Sends a request of `lease.proto` to the shard of `slot`, with retries. With `exactly_once` it uses a session."""
    name = type(request).__name__.removesuffix("Request")
    method = UnaryMethod(f"{SERVICE}/{name}", getattr(lease_pb2, f"{name}Response").FromString)
    return send_with_retries(core, RetryState(core, timeout), method, request, slot, writes=exactly_once, stale=False)


def send_for_lease(
    core: ClientCore, kind: type, lease: int, timeout: float | None, *, exactly_once: bool = False
) -> Flow[Any]:
    """Sends a request of the protobuf class `kind`, whose only field is the lease id."""
    lease = check_integer("lease", lease, lo=1)
    return send_lease_request(core, kind(lease=lease), lease % SLOT_COUNT, timeout, exactly_once=exactly_once)


def parse_holder(response: lease_pb2.LockResponse | lease_pb2.ObserveLockResponse) -> Holder | None:
    holder = response.holder
    return Holder(holder.value, holder.token, holder.lease, holder.waiting) if holder.token else None


def wait_for_new_holder(core: ClientCore, name: bytes, known: Holder | None) -> Flow[Holder | None]:
    """Waits until the holder of the lock `name` differs from `known`. Returns the new one, or None for a free lock.

    Like a loop over a watch, it logs a warning and keeps trying while the cluster does not respond.
    """
    token = known.token if known else 0
    request = lease_pb2.ObserveLockRequest(name=name, known_token=token, wait_ms=int(WAIT_SECONDS_MAX * 1000))
    in_outage = False
    while True:
        try:
            response = yield from send_lease_request(core, request, slot_of(name), None)
        except DeadlineExceeded as error:
            if not in_outage:
                _LOG.warning("the leader of %r is unknown, and the observer keeps trying: %s", name, error.message)
            in_outage = True
        else:
            if response.holder.token != token:
                return parse_holder(response)
            in_outage = False
        yield Pause(PAUSE_SECONDS)


# --- Leases and locks that a `with` block holds -----------------------------------------------------------------------


def lease_factory(key: str | bytes, ttl: Duration) -> "Callable[[ClientCore, Signal], Lease[Signal]]":
    """Returns a function that makes a new, not yet granted `Lease` for each `with` block.

    Raises: `InvalidRequest` or `TypeError` for a wrong argument.
    """
    data, ttl_ms = encode_key(key), to_milliseconds("ttl", ttl)
    return lambda core, lost: Lease(core, lost, data, ttl_ms)


def lock_factory(
    name: str | bytes, ttl: Duration, wait: float | None, value: str | bytes
) -> "Callable[[ClientCore, Signal], Lock[Signal]]":
    """Returns a function that makes a new, not yet acquired `Lock` for each `with` block.

    Raises: `InvalidRequest` or `TypeError` for a wrong argument.
    """
    key, ttl_ms = encode_key(name), to_milliseconds("ttl", ttl)
    wait_seconds = math.inf if wait is None or wait == math.inf else check_seconds("wait", wait)
    data = value.encode() if isinstance(value, str) else value
    return lambda core, lost: Lock(core, lost, key, ttl_ms, wait_seconds, data)


class Lease(Generic[Signal]):
    """A lease that the client renews in the background. You get it from `with rc.lease(key) as lease`.

    To attach a key to the lease, write the key with `lease=lease`. Attached keys are deleted when the lease ends.

    - `id`: the lease's numeric id.
    - `lost`: an event that is set when you can no longer rely on the lease. If renewals fail, the client sets it before
      the lease can expire in the cluster. It is also set when the `with` block ends. The event is a `threading.Event`,
      or an `asyncio.Event` with `AsyncClient`.
    - `ensure()`: raises `LeaseExpired` if `lost` is set.
    """

    def __init__(self, core: ClientCore, lost: Signal, key: bytes, ttl_ms: int) -> None:
        self.id = 0
        """The lease's numeric id, for methods such as `Client.lease_info`."""
        self._core = core
        self._lost = lost
        self._key = key
        self._ttl_ms = ttl_ms
        self._period = self._ttl_ms / 1000 / RENEWALS_PER_TTL
        self._renewed_at = -math.inf
        """The monotonic time in seconds at which the last successful grant or renewal was first sent."""
        self._refusal: RaftCacheError | None = None
        """The error with which a node has refused the client's credentials or rights for a renewal, if one has."""

    def __index__(self) -> int:
        """Returns the lease's id, so that the object can be passed wherever an id is expected, as in `put(...,
        lease=lease)`.
        """
        return self.id

    @property
    def lost(self) -> Signal:
        """An event that is set when you can no longer rely on the lease or lock.

        The event is set when 90% of the TTL has passed without a successful renewal, when a renewal fails because the
        lease has ended or access is denied, or when the `with` block ends. Each access to this property also checks the
        clock, so the event is up to date even immediately after the process was paused.
        """
        if self._seconds_left() <= 0:
            self._lost.set()
        return self._lost

    def ensure(self) -> None:
        """Raises `LeaseExpired` if the lease has been lost. This check is local and does not send a request."""
        if self.lost.is_set():
            why = f": {self._refusal.message}" if self._refusal else ""
            raise LeaseExpired(f"lease {self.id} was not renewed in time, or has ended{why}") from self._refusal

    def grant_flow(self) -> Flow[None]:
        """Requests the lease or lock from the cluster. If the caller is cancelled meanwhile, the lease is revoked as
        soon as it is granted. Otherwise an abandoned lock would stay held for a whole TTL.
        """

        def grant() -> Flow[None]:
            self._renewed_at = self._now()
            yield from self._request_grant()
            if self._lost.is_set():
                yield from self._revoke()

        return shielded(grant())

    def acquire_flow(self) -> Flow[None]:
        """Makes sure that the newly granted lease is usable before its `with` block starts. If the grant took so long
        that a renewal is due, it renews the lease first.

        Raises: `LeaseExpired` if the lease is already lost.
        """
        if self._seconds_to_renewal() <= 0:
            yield from self._renew(None)
        self.ensure()

    def keep_alive_flow(self) -> Flow[None]:
        """Renews the lease periodically while its `with` block runs. It stops and sets `lost` when the lease is lost or
        released, or a node refuses the client's credentials or rights. All its waits and requests time out early enough
        to set `lost` on time.
        """
        try:
            while not (self.lost.is_set() or self._core.closed):
                if (due_in := self._seconds_to_renewal()) > 0:
                    yield WaitFor(self._lost, due_in)
                    continue
                try:
                    yield from self._renew(
                        min(self._seconds_left(), self._period, self._core.options.resolve_timeout(None))
                    )
                except LeaseExpired:
                    return
                except (Unauthenticated, PermissionDenied) as refusal:
                    self._refusal = refusal
                    return
                except RaftCacheError:
                    yield WaitFor(self._lost, max(0.0, min(self._seconds_left(), PAUSE_SECONDS)))
        finally:
            self._lost.set()

    def release_flow(self) -> Flow[None]:
        """Sets `lost` and revokes the lease. Errors are ignored, because the lease expires by itself."""
        self._lost.set()
        yield from shielded(self._revoke())

    def _request_grant(self) -> Flow[None]:
        request = lease_pb2.GrantLeaseRequest(key=self._key, ttl_ms=self._ttl_ms)
        self.id = (yield from self._send(request, exactly_once=True)).lease

    def _revoke(self) -> Flow[None]:
        if self.id:
            with suppress(RaftCacheError):
                yield from self._send(lease_pb2.RevokeLeaseRequest(lease=self.id))

    def _renew(self, timeout: float | None) -> Flow[None]:
        """Renews the lease, and counts the new TTL from before the request was sent."""
        sent_at = self._now()
        yield from self._send(lease_pb2.KeepAliveRequest(lease=self.id), timeout)
        self._renewed_at = sent_at

    def _send(self, request: Any, timeout: float | None = None, *, exactly_once: bool = False) -> Flow[Any]:
        """Sends a request to the shard of this lease, with retries."""
        slot = self.id % SLOT_COUNT if self.id else slot_of(self._key)
        return send_lease_request(self._core, request, slot, timeout, exactly_once=exactly_once)

    def _seconds_left(self) -> float:
        """Returns the seconds for which the holder may still rely on the lease."""
        return round(self._renewed_at + TRUSTED_TTL_FRACTION * self._ttl_ms / 1000 - self._now(), 4)

    def _seconds_to_renewal(self) -> float:
        """Returns the seconds until the next renewal is due; 0 or less if it is due now."""
        return round(self._renewed_at + self._period - self._now(), 4)

    def _now(self) -> float:
        """Returns the client's monotonic time in seconds."""
        return self._core.clock.monotonic_ns() / NS_PER_SECOND


class Lock(Lease[Signal]):
    """A distributed lock that you hold. You get it from the `with` block of `Client.lock` or `Election.campaign`.

    The client does not interrupt your code if the lock is lost, so check `lost` or call `ensure()` between the steps of
    your work.

    A lock is also a `Lease`, so a key that you write with `lease=lock` is deleted when the lock is released or expires.
    The key must be in the same hash slot as the lock's name.

    - `token`: the fencing token, a number that is higher than the token of every previous holder.
    - `guard`: the lock's name and token. Pass it as `guard=` to a write, so that the write cannot overwrite the guarded
      writes of a later holder.
    - `lost`: an event that is set when you can no longer rely on holding the lock. If renewals fail, the client sets it
      before the lock can pass to another client. It is also set when the `with` block ends. The event is a
      `threading.Event`, or an `asyncio.Event` with `AsyncClient`.
    - `ensure()`: raises `LockLost` if `lost` is set.
    """

    def __init__(self, core: ClientCore, lost: Signal, name: bytes, ttl_ms: int, wait: float, value: bytes) -> None:
        super().__init__(core, lost, name, ttl_ms)
        self.token = 0
        """The fencing token, a number that is higher than the token of every previous holder of the lock."""
        self._wait = wait
        self._value = value
        self._holder: Holder | None = None
        """The lock's holder according to the last response, or None if the lock was free."""

    @property
    def guard(self) -> Guard:
        """The lock's name and fencing token, to pass as `guard=` to `put`, `delete` or `txn`.

        A guarded write raises `Fenced` if a later lock holder has already used its own guard in the same hash slot.
        """
        return Guard(self._key, self.token)

    def ensure(self) -> None:
        """Raises `LockLost` if the lock has been lost. This check is local and does not send a request."""
        if self.lost.is_set():
            why = self._refusal.message if self._refusal else "another client may hold it now"
            raise LockLost(f"the lock {self._key!r} with token {self.token} was lost: {why}") from self._refusal

    def check_not_reentered(self, wanted: Lease[Any]) -> None:
        """Raises `LockHeld` if `wanted` is this same lock, requested by the same client. Locks are not reentrant, so
        the holder would deadlock.
        """
        if isinstance(wanted, Lock) and wanted._core is self._core and wanted._key == self._key:
            raise LockHeld(
                f"this thread or task already holds the lock {self._key!r}, and locks are not reentrant",
                holder=self._holder,
            )

    def acquire_flow(self) -> Flow[None]:
        """Waits in the lock's queue until this client holds the lock. It keeps waiting through outages, and joins the
        queue again if its lease has expired.

        Raises: `LockHeld` when the time to wait is over; `LockLost` if the lock was acquired and lost at once.
        """
        give_up_at = self._renewed_at + self._wait
        while True:
            try:
                if self.id and self._seconds_to_renewal() <= 0:
                    yield from self._renew(None)
                if self.token:
                    break
                if self._now() >= give_up_at:
                    raise LockHeld(f"another client holds the lock {self._key!r}", holder=self._holder)
                if self.id:
                    yield from self._observe(give_up_at)
                else:
                    yield Pause(max(0.0, min(WAIT_SECONDS_MAX, give_up_at - self._now())))
                    yield from self.grant_flow()
            except LeaseExpired:
                if self.token:
                    self._lost.set()
                    break
                self.id = 0
            except (DeadlineExceeded, AmbiguousResult):
                if self._now() >= give_up_at:
                    raise
        self.ensure()

    def _request_grant(self) -> Flow[None]:
        """Takes the lock if it is free, and otherwise joins its queue, unless the caller will not wait."""
        request = lease_pb2.LockRequest(name=self._key, ttl_ms=self._ttl_ms, value=self._value, if_free=self._wait <= 0)
        self._on_response((yield from self._send(request, exactly_once=True)))

    def _observe(self, give_up_at: float) -> Flow[None]:
        """Long-polls the lock once, at most until the next renewal or the monotonic time `give_up_at`."""
        wait = max(0.0, min(WAIT_SECONDS_MAX, self._seconds_to_renewal(), give_up_at - self._now()))
        request = lease_pb2.ObserveLockRequest(name=self._key, lease=self.id, wait_ms=math.ceil(wait * 1000))
        self._on_response((yield from self._send(request)))

    def _on_response(self, response: lease_pb2.LockResponse | lease_pb2.ObserveLockResponse) -> None:
        self.id, self.token, self._holder = response.lease, response.token, parse_holder(response)
