"""The flows of the client's methods that are not single operations. `methods` makes each public function a method of
both clients.

A function that returns one flow becomes a method that returns the flow's result. A function that yields several flows
becomes an iterator, with one flow for each page.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, Literal, overload

from raftcache.client.flows.batch.sender import run_batch
from raftcache.client.flows.leases import parse_holder, send_for_lease, send_lease_request
from raftcache.client.flows.retry import ClientCore, RetryState
from raftcache.client.flows.routes import parse_shard_map
from raftcache.client.flows.steps import Flow
from raftcache.client.flows.unary import NO_SLOT, allows_stale, apply_shard_map, run_operation, send_with_retries
from raftcache.client.model.arguments import check_integer, check_list
from raftcache.client.model.errors import AmbiguousResult, ClientClosed, DeadlineExceeded, batch_error, may_have_applied
from raftcache.client.model.expiry import Duration, to_milliseconds
from raftcache.client.model.keys import encode_key, range_bounds, tag_key
from raftcache.client.model.ops import (
    DELETE_RANGE,
    RANDOM_KEY,
    SCAN,
    SHARD_MAP,
    Operation,
    age_seconds,
    delete,
    get,
    parse_entry,
)
from raftcache.client.model.options import Consistency
from raftcache.client.model.results import Entry, Holder, LeaseInfo, OperationValue, Outcome, Pong, ShardMap, Value
from raftcache.clock import NS_PER_SECOND
from raftcache.errors import NamespaceNotFound, RaftCacheError
from raftcache.statemachine.model.slots import slot_of
from raftcache.v1 import kv_pb2, lease_pb2, shard_map_pb2, types_pb2

SCAN_PAGE_ENTRIES = 1_000
"""The number of entries that a scan requests per page. It is below the server's maximum of 4,096, so that a page of
small entries fits into one network round trip.
"""


@overload
def batch(
    core: ClientCore,
    operations: Sequence[Operation[Value]],
    *,
    return_exceptions: Literal[False] = False,
    consistency: Consistency | None = None,
    timeout: float | None = None,
) -> Flow[list[Value]]:
    """This overload is for operations that all have the same type of result."""


@overload
def batch(
    core: ClientCore,
    operations: Sequence[Operation[Any]],
    *,
    return_exceptions: Literal[False] = False,
    consistency: Consistency | None = None,
    timeout: float | None = None,
) -> Flow[list[OperationValue]]:
    """This overload is for operations with different types of results."""


@overload
def batch(
    core: ClientCore,
    operations: Sequence[Operation[Value]],
    *,
    return_exceptions: Literal[True],
    consistency: Consistency | None = None,
    timeout: float | None = None,
) -> Flow[list[Value | RaftCacheError]]:
    """This overload is for one type of result, with errors in the list."""


@overload
def batch(
    core: ClientCore,
    operations: Sequence[Operation[Any]],
    *,
    return_exceptions: bool,
    consistency: Consistency | None = None,
    timeout: float | None = None,
) -> Flow[list[Outcome]]:
    """This overload is for different types of results, with errors in the list."""


def batch(
    core: ClientCore,
    operations: Sequence[Operation[Any]],
    *,
    return_exceptions: bool = False,
    consistency: Consistency | None = None,
    timeout: float | None = None,
) -> Flow[list[Any]]:
    """Runs a list of operations from `raftcache.ops` and returns their results in the same order.

    A batch is not atomic. Each operation succeeds or fails independently, and the keys may belong to different shards.
    With `return_exceptions=True`, a failed operation has its `RaftCacheError` in place of its result, and the call does
    not raise `BatchFailed`.

    Operations on the same key take effect in list order, even if some have to be retried. Writes to different keys also
    take effect in list order if the keys are in the same hash slot. All other operations in a batch may run
    concurrently.

    Raises: `BatchFailed` if any operation fails, after all have finished. Its `results` attribute contains each result
    or error. If any write may have been applied, the error is of the subclass `BatchPartlyApplied`.
    """
    operations = check_list("operations", operations, Operation, "raftcache.ops, as in [ops.get(key)],")
    outcomes = yield from run_batch(core, operations, timeout, consistency)
    if not return_exceptions and (errors := [each for each in outcomes if isinstance(each, RaftCacheError)]):
        writes = (outcome for each, outcome in zip(operations, outcomes, strict=True) if each.kind.writes)
        reasons, applied = Counter(error.reason for error in errors), any(map(may_have_applied, writes))
        raise batch_error(reasons, errors[0], total=len(outcomes), applied=applied, results=outcomes)
    return outcomes


def get_many(
    core: ClientCore,
    keys: Iterable[str | bytes],
    *,
    max_age: Duration | None = None,
    consistency: Consistency | None = None,
    timeout: float | None = None,
) -> Flow[list[Entry | None]]:
    """Reads several keys and returns a list with the `Entry` of each key, or None for a key that does not exist.

    The results are in the order of `keys`. The keys may belong to different shards and are not read from a single
    snapshot. With `max_age`, a number of seconds or a `timedelta`, the entries may be out of date by up to that much.

    Raises: the error of the first key that could not be read. To get a separate result or error for each key, use
    `batch` with `return_exceptions=True`.
    """
    if isinstance(keys, str | bytes):
        raise TypeError(f"keys must be a list of keys, not the single key {keys!r}")
    cache, names = core.cache, [encode_key(key, may_be_empty=True) for key in keys]
    found: list[Any] = [cache is not None and cache.lookup(name) for name in names]
    missed = [at for at, entry in enumerate(found) if entry is False]
    reads = [get(names[at], max_age=max_age) for at in missed]
    outcomes = yield from run_batch(core, reads, timeout, consistency if max_age is None else "stale")
    for at, outcome in zip(missed, outcomes, strict=True):
        if isinstance(outcome, RaftCacheError):
            raise outcome
        found[at] = outcome
        if cache is not None:
            cache.on_miss(names[at])
    return found


def scan(
    core: ClientCore,
    *,
    prefix: str | bytes | None = None,
    start: str | bytes | None = None,
    end: str | bytes | None = None,
    limit: int | None = None,
    keys_only: bool = False,
    consistency: Consistency | None = None,
    timeout: float | None = None,
) -> Iterator[Flow[list[Entry]]]:
    """Iterates over the entries in a range of keys, in key order.

    Select the keys either with `prefix`, or with `start` (inclusive) and `end` (exclusive). Without these arguments,
    the scan covers every key in the namespace that you may read. `limit` is the maximum number of entries to return.
    With `keys_only=True`, the entries have empty values.

    A scan is not a snapshot. A key that exists throughout the scan is returned exactly once, but a key that is created
    or deleted during the scan may or may not be returned.

    Entries are fetched in pages of up to 1,000 as you iterate. `timeout` is the number of seconds allowed for each page
    and defaults to the client's timeout.
    """
    lo, hi = range_bounds(prefix, start, end)
    request = kv_pb2.ScanRequest(lo=lo, hi=hi, keys_only=keys_only)
    limit = None if limit is None else check_integer("limit", limit)
    return _pages(core, request, limit, allows_stale(core, consistency), core.options.resolve_timeout(timeout))


def count(
    core: ClientCore,
    *,
    prefix: str | bytes | None = None,
    start: str | bytes | None = None,
    end: str | bytes | None = None,
    consistency: Consistency | None = None,
    timeout: float | None = None,
) -> Flow[int]:
    """Returns the number of keys in a range.

    Select the keys either with `prefix`, or with `start` (inclusive) and `end` (exclusive). Without these arguments,
    every key in the namespace that you may read is counted. A key that is created or deleted during the call may or may
    not be counted.

    The keys are counted in pages. `timeout` is the number of seconds allowed for each page and defaults to the client's
    timeout.
    """
    lo, hi = range_bounds(prefix, start, end)
    request, stale = kv_pb2.ScanRequest(lo=lo, hi=hi, count_only=True), allows_stale(core, consistency)
    found, last = 0, False
    while not last:
        try:
            response = yield from _fetch_page(core, request, stale, timeout)
        except NamespaceNotFound:
            if not request.page_token:
                raise
            # The namespace was flushed or converted since the first page.
            found, request.page_token = 0, b""
            continue
        found += response.count
        last = not request.page_token
    return found


def delete_range(
    core: ClientCore,
    *,
    prefix: str | bytes | None = None,
    start: str | bytes | None = None,
    end: str | bytes | None = None,
    progress: Callable[[int], object] | None = None,
    timeout: float | None = None,
) -> Flow[int]:
    """Deletes all keys in a range and returns the number of deleted keys.

    Select the keys either with `prefix`, or with `start` (inclusive) and `end` (exclusive). To prevent accidents, a
    call without any of these arguments is rejected. If you do want to delete every key, pass `start=bytes(1)`, a single
    zero byte, which is the lowest possible key.

    The deletion is not atomic. It runs in small steps and does not delete keys that are created after it began.
    `timeout` is the number of seconds allowed for each step and defaults to the client's timeout.

    To follow a long deletion, pass a function as `progress`. Each time a group of keys has been deleted, the function
    is called with the total so far. If a response from the cluster is lost, the keys that it reported are not counted,
    so both this total and the return value of `delete_range` can be too low.

    Raises: `InvalidRequest` if you specify none of `prefix`, `start` and `end`; `AmbiguousResult` if the deletion stops
    partway. After `AmbiguousResult`, call the method again to delete the remaining keys.
    """
    lo, hi = range_bounds(prefix, start, end)
    request, deleted = kv_pb2.DeleteRangeRequest(lo=lo, hi=hi), 0
    response: kv_pb2.DeleteRangeResponse
    while True:
        try:
            # Like a read, a step may be repeated without a session.
            retry = RetryState(core, timeout)
            response = yield from send_with_retries(
                core, retry, DELETE_RANGE, request, NO_SLOT, writes=False, stale=False
            )
        except RaftCacheError as error:
            refused = error.definite and error.attempts == 1 and not isinstance(error, DeadlineExceeded | ClientClosed)
            if not request.token or (refused and not deleted):
                raise
            halfway = (
                f"the range delete stopped after at least {deleted} keys; repeat it to delete the rest: {error.message}"
            )
            raise retry.annotate(AmbiguousResult(halfway)) from error
        deleted += response.deleted
        if progress is not None and response.deleted:
            progress(deleted)
        if not response.next_token:
            return deleted
        request.token = response.next_token


def random_key(core: ClientCore, *, timeout: float | None = None) -> Flow[bytes | None]:
    """Returns a random key from the namespace, or None if it contains no keys that you may read.

    All keys are about equally likely to be chosen if you have permission to read the whole namespace. If you may read
    only certain key ranges, the call first picks one of the nonempty ranges at random, so keys in small ranges are
    chosen more often.

    Each call queries every shard.
    """
    request = kv_pb2.RandomKeyRequest()
    response = yield from send_with_retries(
        core, RetryState(core, timeout), RANDOM_KEY, request, NO_SLOT, writes=False, stale=False
    )
    return response.key or None


def invalidate_tag(core: ClientCore, tag: str, *, timeout: float | None = None) -> Flow[None]:
    """Invalidates all results of `@cached` functions that have the given tag, including results that are still being
    computed.

    Raises: `AmbiguousResult` if it is unknown whether the invalidation took effect. It is safe to repeat the call.
    """
    yield from run_operation(core, delete(tag_key(tag, core.options.cache_prefix)), timeout)


def shard_map(core: ClientCore, *, timeout: float | None = None) -> Flow[ShardMap]:
    """Fetches the cluster's routing table from one of the nodes and returns it as a `ShardMap`."""
    response = yield from _fetch_shard_map(core, RetryState(core, timeout))
    return parse_shard_map(response)


def grant_lease(core: ClientCore, key: str | bytes, ttl: Duration, *, timeout: float | None = None) -> Flow[int]:
    """Creates a lease that expires after `ttl`, a number of seconds or a `timedelta`, and returns the lease's id.

    Keys that you write with `lease=` set to this id are deleted when the lease ends. A lease can have up to 256 keys,
    all in the same hash slot as `key`. You have to renew the lease yourself with `keep_alive`. For a lease that is
    renewed automatically, use the `lease` method instead.

    Raises: `AmbiguousResult` if it is unknown whether the lease was created.
    """
    request = lease_pb2.GrantLeaseRequest(key=encode_key(key), ttl_ms=to_milliseconds("ttl", ttl))
    return int((yield from send_lease_request(core, request, slot_of(request.key), timeout, exactly_once=True)).lease)


def keep_alive(core: ClientCore, lease: int, *, timeout: float | None = None) -> Flow[float]:
    """Renews the lease with the given id once and returns its new time to live (TTL) in seconds.

    Raises: `LeaseExpired` if the lease has already ended; `AmbiguousResult` if it is unknown whether the lease was
    renewed.
    """
    try:
        # A repeated renewal is harmless, and one without a session need not wait for a large call.
        response = yield from send_for_lease(core, lease_pb2.KeepAliveRequest, lease, timeout)
    except DeadlineExceeded as error:
        raise AmbiguousResult(f"lease {lease} may have been renewed, but no response came in time") from error
    return float(response.ttl_ms / 1000)


def revoke_lease(core: ClientCore, lease: int, *, timeout: float | None = None) -> Flow[bool]:
    """Ends the lease with the given id and atomically deletes all keys that are attached to it.

    Returns True if the lease was revoked, and False if it had already ended.

    Raises: `AmbiguousResult` if it is unknown whether the lease was revoked.
    """
    return bool(
        (yield from send_for_lease(core, lease_pb2.RevokeLeaseRequest, lease, timeout, exactly_once=True)).found
    )


def lease_info(core: ClientCore, lease: int, *, timeout: float | None = None) -> Flow[LeaseInfo | None]:
    """Returns a `LeaseInfo` with the remaining time and the attached keys of a lease, or None if the lease has
    ended.
    """
    found = yield from send_for_lease(core, lease_pb2.GetLeaseRequest, lease, timeout)
    return LeaseInfo(found.ttl_ms / 1000, found.granted_ttl_ms / 1000, tuple(found.keys)) if found.ttl_ms else None


def lock_holder(core: ClientCore, name: str | bytes, *, timeout: float | None = None) -> Flow[Holder | None]:
    """Returns the current `Holder` of the lock with the given name, or None if the lock is free."""
    request = lease_pb2.ObserveLockRequest(name=encode_key(name))
    return parse_holder((yield from send_lease_request(core, request, slot_of(request.name), timeout)))


def ping(core: ClientCore, *, timeout: float | None = None) -> Flow[Pong]:
    """Checks that a node is reachable and returns a `Pong` with the responding node and the response time.

    A successful ping does not mean that every shard is available.
    """
    started_ns = core.clock.monotonic_ns()
    retry = RetryState(core, timeout)
    response = yield from _fetch_shard_map(core, retry)
    seconds = (core.clock.monotonic_ns() - started_ns) / NS_PER_SECOND
    return Pong(retry.endpoint, response.answered_by, response.cluster, seconds)


# --- Shared flows -----------------------------------------------------------------------------------------------------


def _pages(
    core: ClientCore, request: kv_pb2.ScanRequest, left: int | None, stale: bool, timeout: float
) -> Iterator[Flow[list[Entry]]]:
    """Yields one flow for each page of a scan, up to `left` entries in all (None: no limit).

    The caller must run each flow to its end before it takes the next. A page may be empty without being the last.
    """

    def page() -> Flow[list[Entry]]:
        nonlocal left
        request.limit = SCAN_PAGE_ENTRIES if left is None else min(left, SCAN_PAGE_ENTRIES)
        response = yield from _fetch_page(core, request, stale, timeout)
        if left is not None:
            left -= response.count
        age = age_seconds(max((header.age_ms for header in response.headers), default=0))
        return [parse_entry(entry, age) for entry in response.entries]

    if left != 0:
        yield page()
        while request.page_token and (left is None or left > 0):
            yield page()


def _fetch_page(core: ClientCore, request: kv_pb2.ScanRequest, stale: bool, timeout: float | None) -> Flow[Any]:
    """Fetches one page of a scan, with the whole `timeout`, and advances `request` to the next page."""
    if stale:
        request.consistency = types_pb2.CONSISTENCY_STALE
    response = yield from send_with_retries(
        core, RetryState(core, timeout), SCAN, request, NO_SLOT, writes=False, stale=stale
    )
    request.page_token = response.next_page_token
    return response


def _fetch_shard_map(core: ClientCore, retry: RetryState) -> Flow[Any]:
    """Fetches the shard map from any node, stores it in the client's routes, and returns the response."""
    request = shard_map_pb2.ShardMapRequest()
    response = yield from send_with_retries(core, retry, SHARD_MAP, request, NO_SLOT, writes=False, stale=False)
    if response.shards:
        failure = yield from apply_shard_map(core, retry, response)
        if failure is not None:
            raise retry.annotate(failure.error)
    return response
