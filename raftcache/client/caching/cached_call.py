"""Reads and stores one result of a `cached` function, and decides which caller computes it. The code is written as
flows (see `flows.steps`). It uses these keys, each after the client's `cache_prefix`:

    {cached:KEY}           the result, its variant (see `cache_keys`), and its fingerprint
    {cached:KEY}:VARIANT   the same for another variant than that of the first key, which is rare
    {cached:KEY}:claim     a random token, while a caller computes the result
    cached-tag:TAG         a random token

Rules of this file:
- invalidating a key deletes its claim, then its result. A result is stored only while the claim has the token that it
  had before the computation, so a computation that an invalidation overtook is dropped (the leases of "Scaling Memcache
  at Facebook", 3.2.1);
- invalidating a tag deletes its token. Tags are in other slots, so they are checked on every read: the fingerprint is a
  hash of the tokens as they were before the computation;
- the variant covers the codec and the return annotation, so releases that differ in them keep separate results;
- the fingerprint of another variant also covers the revision that created `{cached:KEY}`, so deleting that key
  invalidates all variants;
- losing any of these keys, by expiry or eviction, causes a miss and never a wrong hit;
- a claim, and a tag's token that was created for it, have a lease during the computation. A leased key is never
  evicted, and `s3fifo` would otherwise take these keys first, because they were used only once;
- a claim is *overdue* once its TTL is down to `OVERDUE_SECONDS`. Its holder postpones that with heartbeats, for up to
  `compute_timeout`. Clients of 0.5.0 read claims the same way, but set the whole `compute_timeout` in advance;
- a caller that takes over an overdue claim keeps its token, and the first to finish stores the result. Otherwise a
  function that is always slower than `compute_timeout` would never be cached. The other callers continue to wait;
- of the callers in one client that miss the same result, only one at a time polls the cluster (see `_SharedPoll`);
- a call made by the computation of the same key, also from a task that it has started, does not wait for its own claim;
- a background refresh takes the same claim, and only while the result that its caller saw is still valid. Its arguments
  may be older than an invalidation that came while it was queued;
- all requests but those of an invalidation go through the client's `CircuitBreaker`;
- ages are read from remaining TTLs: the clocks of clients are never compared.
"""

import hashlib
import os
from collections.abc import Callable
from contextlib import suppress
from contextvars import ContextVar
from copy import copy
from dataclasses import dataclass
from struct import Struct
from threading import TIMEOUT_MAX
from typing import Any, TypeVar

from raftcache.client.caching.cache_keys import CallKey
from raftcache.client.caching.heartbeat import INTERVAL_SECONDS, ClaimHeartbeat
from raftcache.client.caching.result_codec import EncodedResult, ResultCodec
from raftcache.client.flows.calls import get_many, grant_lease, revoke_lease
from raftcache.client.flows.retry import ClientCore
from raftcache.client.flows.steps import Flow, Pause, Waiter, WaitFor, shielded
from raftcache.client.flows.unary import run_operation
from raftcache.client.model import ops, when
from raftcache.client.model.errors import AmbiguousResult, DeadlineExceeded
from raftcache.client.model.expiry import TTL_SECONDS_MAX
from raftcache.client.model.keys import shorten_name, tag_key
from raftcache.client.model.results import Entry
from raftcache.clock import NS_PER_SECOND
from raftcache.errors import PermissionDenied, RaftCacheError, Unauthenticated
from raftcache.statemachine.model.slots import slot_of

T = TypeVar("T")

OVERDUE_SECONDS = 3600.0
"""How long an overdue claim continues to exist, so that a late result can still be stored. Clients of all releases
must agree on this value.
"""
CLAIM_SECONDS = 4.0
"""A claim becomes overdue this long after its last heartbeat. This tolerates a heartbeat that an election delays, and
still lets a waiter take over within five seconds of the holder's death.
"""
POLL_SECONDS_MIN = 0.005
POLL_SECONDS_MAX = 0.2
"""The longest pause between two polls of a caller that waits for another's result. The pauses double, so they add
little to a short computation, and a long one is polled five times a second.
"""
TOKEN_BYTES = 16
REFRESH_AHEAD_FRACTION = 0.25
"""A hit in this last fraction of a result's TTL starts a background refresh, if the result has no `stale_ttl`. A result
that is read all the time is then computed a third more often.
"""
COMPUTATIONS_AWAITED_MAX = 2
"""A caller waits for at most this many computations by others, and then computes the result itself. It is 2 because the
first computation may fail. Without a limit, callers would queue up if results are never stored. A takeover does not
count, because a function that holds the GIL, and so misses its heartbeats, would then soon run in all waiters.
"""

_HEADER = Struct(">16s16sd?")
"""The header of a stored result: the call's variant (see `CallKey`), the fingerprint that detects invalidation,
`stale_ttl` in seconds, and whether the result is None. The encoded value follows.
"""
_FORMAT = b"raftcache memo 4"
"""The version of the storage format. It is part of the fingerprint, so results in another format are misses."""
_CLAIMANTS: ContextVar[tuple["CachedCall", ...]] = ContextVar("raftcache_claimants", default=())
"""The `@cached` calls that took a claim in this `contextvars` context or an ancestor of it. A nested call checks them,
so that it does not wait for its own caller's claim. Some may have ended since.
"""


@dataclass(frozen=True, slots=True, kw_only=True)
class CachePolicy:
    """The validated parameters of `@cached` for one function. Times are in seconds."""

    ttl: float
    negative_ttl: float
    stale_ttl: float
    jitter: float
    compute_timeout: float
    codec: ResultCodec
    background: bool = False
    """Whether an old result is recomputed in the background, instead of by the caller that finds it."""


@dataclass(frozen=True, slots=True)
class CacheHit:
    """A valid cached result. `fresh` is false if it is past its `ttl`, but within its `stale_ttl`."""

    value: Any
    fresh: bool
    needs_refresh: bool
    """Whether the caller should start a background refresh of this result."""
    revision: int
    """The revision at which this result was stored."""


@dataclass(frozen=True, slots=True)
class ComputeClaim:
    """One caller's right to compute a result and store it under `key`. Others wait, which prevents a stampede."""

    key: bytes
    token: bytes
    """The random value that the claim's key must still have when the result is stored."""
    fingerprint: bytes
    """A hash of the invalidation tags' tokens, taken before the computation and stored with the result.
    Invalidating a tag changes the hash, which makes the result invalid.
    """


@dataclass(frozen=True, slots=True)
class _Lookup:
    """A stored result and the entries of its tags, as read from the cluster and not yet validated."""

    key: bytes
    """The key under which the result for this call's arguments is stored."""
    entry: Entry | None
    tags: list[Entry | None]
    generation: int
    """Ties the variants of one cache key to its first result (see `CallKey`). For a further variant, this is the first
    result's create revision. It goes into the fingerprint, so deleting the first result invalidates all variants. It is
    0 if `key` holds the first result.
    """
    began_ns: int
    """The monotonic time just before the read. The lookup reflects every invalidation that had returned by then."""


@dataclass(slots=True)
class _SharedPoll:
    """One caller's wait for a result or its claim, which other callers of the client follow without sending requests.

    The poll ends as soon as its caller has the claim, and one of the others then polls. Waiting directly for the
    computation would save a few reads, but the waiters would not notice if it was invalidated or became overdue.
    """

    ended: Waiter
    claims_seen_ns: dict[bytes, int]
    """The polling caller's `CachedCall._claims_seen_ns`."""
    found: _Lookup
    """The latest read. Another caller may use it only if that caller's own call began before it."""
    error: RaftCacheError | None = None


_POLLS: dict[tuple[ClientCore, tuple[bytes, ...]], _SharedPoll] = {}
"""The polls in progress, by client and `CachedCall.identity`. A forked child has a new `ClientCore`, so it never waits
for a thread of its parent.
"""


class CachedCall:
    """Performs the cache operations for one call of a `@cached` function.

    Call `lookup` first. After a miss, compute the result and call `store`. Always end with `release`. A background
    refresh calls `claim_refresh` in place of `lookup`.

    The *claim* is a key that gives one caller the right to compute the result.
    """

    def __init__(self, core: ClientCore, policy: CachePolicy, key: CallKey, tags: list[str]) -> None:
        self._core = core
        self._policy = policy
        prefix = core.options.cache_prefix
        self._key = b"%b{cached:%b}" % (prefix.encode(), shorten_name(key.name))
        self._variant = hashlib.sha256(f"{policy.codec.name}\0{key.variant}".encode()).digest()[:16]
        self._claim_key = self._key + b":claim"
        self._tag_keys = sorted({tag_key(tag, prefix) for tag in tags})
        self._slots = [slot_of(each) for each in (self._key, *self._tag_keys)]
        self._claim: ComputeClaim | None = None
        self._leases: dict[bytes, int] = {}
        """The ids of the leases that this caller was granted, by key: first for its claim, then for tag keys."""
        self._detach_operations: dict[bytes, ops.Operation[Any]] = {}
        """By tag key, the operation that lets the tag's token outlive this caller's lease."""
        self._heartbeat: ClaimHeartbeat | None = None
        self._began_ns = core.clock.monotonic_ns()
        self._claims_seen_ns: dict[bytes, int] = {}
        """The tokens of the claims that existed during this call, each with the monotonic time when it was last seen."""

    @property
    def identity(self) -> tuple[bytes, ...]:
        """Identifies this call's cached result and tags within one client, for shared polls and background refreshes."""
        return (self._key, self._variant, *self._tag_keys)

    def lookup(self) -> Flow[CacheHit | None]:
        """Returns the cached result of this function call, and waits for it if another caller is computing it. Returns
        None if this caller must compute it.

        Raises: `CircuitOpen` if the cluster has timed out a moment ago, so that no request is sent.
        """
        if any(outer._claims_key_of(self) for outer in _CLAIMANTS.get()):
            return None
        self._core.breaker.admit(self._shards())
        found = yield from self._read()
        hit = self._validate(found)
        if self._is_final(hit):
            return hit
        key, own = (self._core, self.identity), _SharedPoll(self._core.new_waiter(), self._claims_seen_ns, found)
        has_waited = False
        try:
            while (other := _POLLS.setdefault(key, own)) is not own:
                hit = hit or (yield from self._follow(other))
                if hit is not None or self._wait_seconds_left() <= 0:
                    return hit
                has_waited = True
            if has_waited:
                own.found = yield from self._read()
                hit = self._validate(own.found)
            return (yield from self._poll(own, hit))
        except RaftCacheError as error:
            own.error = copy(error)
            raise
        finally:
            if _POLLS.get(key) is own:
                del _POLLS[key]
                own.ended.set()

    def claim_refresh(self, revision: int) -> Flow[bool]:
        """Tries to become the only caller that recomputes the result that was stored at `revision`, and returns whether
        that succeeded. It returns False at once if another caller is computing, or that result is no longer valid.

        Raises: `CircuitOpen` if the cluster has timed out a moment ago, so that no request is sent.
        """
        self._core.breaker.admit(self._shards())
        found = yield from self._read()
        hit = self._validate(found)
        return hit is not None and hit.revision == revision and (yield from self._try_claim(found))

    def store(self, result: EncodedResult) -> Flow[None]:
        """Stores the result if this caller still holds the claim."""
        policy, claim, data = self._policy, self._claim, result.data
        if claim is None:
            return
        ttl = (policy.negative_ttl if data is None else policy.ttl) * self._core.random.uniform(1 - policy.jitter, 1)
        value = _HEADER.pack(self._variant, claim.fingerprint, policy.stale_ttl, data is None) + (data or b"")
        put = ops.put(claim.key, value, ttl=ttl + policy.stale_ttl)
        store = ops.txn([when.value(self._claim_key) == claim.token], [put, ops.delete(self._claim_key)])
        yield from self._run(store)

    def release(self) -> Flow[None]:
        """Gives up this caller's claim. Errors are ignored, because a claim without heartbeats is soon overdue."""
        self._claim = None
        if self._heartbeat is not None:
            self._heartbeat.stop()
        if self._leases:
            with suppress(RaftCacheError):
                yield from shielded(self._revoke_leases())

    def invalidate(self) -> Flow[None]:
        """Deletes the claim, so that a running computation cannot store its result, and then the cached result. It uses
        no transaction, because a full shard accepts only deletes.
        """
        for key in (self._claim_key, self._key):
            yield from run_operation(self._core, ops.delete(key), None)

    def _claims_key_of(self, other: "CachedCall") -> bool:
        """Returns whether this call holds the claim for which `other` would wait."""
        return (
            bool(self._claim)
            and self._key == other._key
            and self._core.options.namespace == other._core.options.namespace
        )

    def _is_final(self, hit: CacheHit | None) -> bool:
        """Returns whether the caller gets `hit` without trying to compute a newer result."""
        return hit is not None and (hit.fresh or self._policy.background)

    def _wait_seconds_left(self) -> float:
        """Returns how much longer this call may wait for other callers before it computes without a claim."""
        if len(self._claims_seen_ns) > COMPUTATIONS_AWAITED_MAX:
            return 0.0
        waited_seconds = (self._core.clock.monotonic_ns() - self._began_ns) / NS_PER_SECOND
        return COMPUTATIONS_AWAITED_MAX * self._policy.compute_timeout - waited_seconds

    def _poll(self, poll: _SharedPoll, hit: CacheHit | None) -> Flow[CacheHit | None]:
        """Polls until there is a result, starting with the `hit` of the latest read. Returns None once this caller has
        the claim, or has waited long enough.
        """
        pause = POLL_SECONDS_MIN
        while not self._is_final(hit):
            if (yield from self._try_claim(poll.found)):
                return None
            if hit is not None or self._wait_seconds_left() <= 0:
                break
            yield Pause(pause)
            pause = min(2 * pause, POLL_SECONDS_MAX)
            poll.found = yield from self._read()
            hit = self._validate(poll.found)
        return hit

    def _follow(self, poll: _SharedPoll) -> Flow[CacheHit | None]:
        """Waits for the end of another caller's poll, and returns its result if that is valid for this call too.

        Raises: the error of the poll, which all waiters would otherwise run into one after another.
        """
        yield WaitFor(poll.ended, min(self._wait_seconds_left(), TIMEOUT_MAX))
        if poll.error is not None:
            raise copy(poll.error)
        seen_ns, found = poll.claims_seen_ns.copy(), poll.found
        self._claims_seen_ns.update({token: at_ns for token, at_ns in seen_ns.items() if at_ns >= self._began_ns})
        return self._validate(found) if found.began_ns > self._began_ns else None

    def _read(self) -> Flow[_Lookup]:
        """Reads the stored result for this call's arguments, and the tokens of its tags."""
        began_ns = self._core.clock.monotonic_ns()
        entry, *tags = yield from self._send(get_many, [self._key, *self._tag_keys], consistency="linearizable")
        self._core.breaker.on_response(self._shards())
        if entry is None or len(entry.value) < _HEADER.size or entry.value.startswith(self._variant):
            return _Lookup(self._key, entry, tags, 0, began_ns)
        key = b"%b:%b" % (self._key, self._variant.hex().encode())
        other = yield from self._run(ops.get(key))
        return _Lookup(key, other, tags, entry.create_revision, began_ns)

    def _validate(self, found: _Lookup) -> CacheHit | None:
        """Decodes the stored result. Returns None if it is missing, unreadable or invalidated."""
        entry = found.entry
        if entry is None or len(entry.value) < _HEADER.size:
            return None
        _, fingerprint, stale_seconds, is_none = _HEADER.unpack_from(entry.value)
        policy, tokens = self._policy, [b"" if tag is None else tag.value for tag in found.tags]
        if fingerprint != _fingerprint(found, tokens):
            return None
        try:
            value = policy.codec.decode(None if is_none else entry.value[_HEADER.size :])
        except ValueError:
            return None
        # The shortest TTL that jitter allows is used, so that a new result never needs a refresh at once.
        ahead_seconds = REFRESH_AHEAD_FRACTION * (policy.negative_ttl if is_none else policy.ttl) * (1 - policy.jitter)
        needs_refresh = policy.background and entry.ttl <= (stale_seconds or ahead_seconds)
        return CacheHit(value, fresh=entry.ttl > stale_seconds, needs_refresh=needs_refresh, revision=entry.revision)

    def _try_claim(self, found: _Lookup) -> Flow[bool]:
        """Takes the claim. Returns False if another caller holds it, or has stored a result since `found` was read."""
        held = yield from self._run(ops.get(self._claim_key))
        if held is not None and held.ttl > OVERDUE_SECONDS:
            self._claims_seen_ns[held.value] = self._core.clock.monotonic_ns()
            return False
        token = os.urandom(TOKEN_BYTES) if held is None else held.value
        unchanged = [
            when.revision(found.key) == (0 if found.entry is None else found.entry.revision),
            when.revision(self._claim_key) == (0 if held is None else held.revision),
        ]
        lease = yield from self._lease_for(self._claim_key)
        ttl = min(CLAIM_SECONDS, self._policy.compute_timeout) + OVERDUE_SECONDS
        renewal = ops.txn([when.value(self._claim_key) == token], [ops.touch(self._claim_key, ttl)])
        self._heartbeat = ClaimHeartbeat(self._core, renewal)
        try:
            # The heartbeats begin first, because another task may block the event loop before the response is read.
            # The last one makes the claim overdue within one interval after `compute_timeout`.
            self._heartbeat.start(self._policy.compute_timeout - CLAIM_SECONDS + INTERVAL_SECONDS)
            if (yield from self._run(ops.txn(unchanged, [ops.put(self._claim_key, token, ttl=ttl, lease=lease)]))):
                self._claims_seen_ns[token] = self._core.clock.monotonic_ns()
                tokens = yield from self._tag_tokens(found.tags)
                self._claim = ComputeClaim(found.key, token, _fingerprint(found, tokens))
                _CLAIMANTS.set((*(outer for outer in _CLAIMANTS.get() if outer._claim), self))
        finally:
            if self._claim is None:
                self._heartbeat.stop()
        return self._claim is not None

    def _tag_tokens(self, entries: list[Entry | None]) -> Flow[list[bytes]]:
        """Returns the token of each tag, given the tags' entries as last read. It creates missing tokens, and extends
        the TTLs so that every token outlives the result.
        """
        policy, tokens = self._policy, []
        needed = policy.compute_timeout + max(policy.ttl, policy.negative_ttl) + policy.stale_ttl
        ttl = needed + OVERDUE_SECONDS
        for key, entry in zip(self._tag_keys, entries, strict=True):
            token, current = os.urandom(TOKEN_BYTES), entry
            if current is None:
                lease = yield from self._lease_for(key)
                self._detach_operations[key] = ops.cas(key, token, token, ttl=ttl)
                current = (yield from self._run(ops.cas(key, None, token, ttl=ttl, lease=lease))).current
            if current is not None and current.ttl < needed:
                yield from self._run(ops.touch(key, ttl))
            tokens.append(token if current is None else current.value)
        return tokens

    def _lease_for(self, key: bytes) -> Flow[int]:
        """Returns the id of the lease for `key`, and grants the lease on first use. Its TTL covers the wait for other
        callers, plus `compute_timeout`, plus `OVERDUE_SECONDS`.
        """
        ttl = (COMPUTATIONS_AWAITED_MAX + 1) * self._policy.compute_timeout + OVERDUE_SECONDS

        def grant() -> Flow[None]:
            self._leases[key] = yield from self._send(grant_lease, key, min(ttl, TTL_SECONDS_MAX))

        if key not in self._leases:
            yield from shielded(grant())
        return self._leases[key]

    def _revoke_leases(self) -> Flow[None]:
        """Revokes this caller's leases, which deletes its claim. Tag tokens are detached first, so that they survive."""
        for key, lease in list(self._leases.items()):
            if key in self._detach_operations:
                yield from self._run(self._detach_operations[key])
            yield from self._send(revoke_lease, lease)

    def _run(self, operation: ops.Operation[T]) -> Flow[T]:
        """Runs one operation under the circuit breaker and returns its result. A read is linearizable."""
        return self._send(run_operation, operation, consistency="linearizable")

    def _send(self, request: Callable[..., Flow[T]], *args: object, **options: object) -> Flow[T]:
        """Makes a request with the timeout that the circuit breaker allows, and tells the breaker if it times out."""
        breaker = self._core.breaker
        timeout = breaker.timeout(self._shards(), self._core.options.resolve_timeout(None))
        try:
            return (yield from request(self._core, *args, timeout=timeout, **options))
        except (DeadlineExceeded, AmbiguousResult) as error:
            breaker.on_timeout(self._shards() if error.shard is None else [error.shard])
            raise
        except (Unauthenticated, PermissionDenied):
            # An open circuit would report a timeout in place of this refusal.
            breaker.on_response(self._shards())
            raise

    def _shards(self) -> list[int]:
        """Returns the shards that hold the result and its tags. An unknown shard is -1."""
        return [self._core.routes.shard_of(slot) for slot in self._slots]


def _fingerprint(found: _Lookup, tokens: list[bytes]) -> bytes:
    """Returns the hash that a stored result must have to be valid, given the current `tokens` of its tags."""
    parts = [_FORMAT, b"%d" % found.generation, *tokens]
    return hashlib.sha256(b"\0".join(parts)).digest()[:16]
