"""Sends the operations of a batch or pipeline. Each has its own result, and `chains` says which keep their order.

    `ChainQueue` ──► chunk ──► attempt ──► settled, or a new chunk for each shard that has operations left

A *chunk* is the chains of one request. Each attempt is a flow of its own, so no chunk waits for another.

Rules of this file:
- shards share a chunk only if they have the same leader, and their last attempts have not failed;
- each write names the one before it (`SessionStamp.after`), so the shard keeps their order whichever attempts arrive;
- a read counts only if the earlier operations on its key are settled;
- the writes of a chain keep their sequence numbers while the outcome of any is unknown. Otherwise all get new ones;
- without sessions, a refused write is not repeated if a later one may have taken effect;
- slots run in any order, and nothing is atomic. At the deadline some writes may be ambiguous, and others certainly
  without effect.
"""

from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from raftcache.client.flows.batch.chains import CHUNK_BYTES, CHUNK_OPERATIONS, BatchItem, Chain, ChainQueue
from raftcache.client.flows.batch.group import FlowGroup
from raftcache.client.flows.failure import CallFailure, client_closed, failure_from_detail
from raftcache.client.flows.retry import ClientCore, RetryDecision, RetryState, decide_retry, is_outcome_unknown
from raftcache.client.flows.sessions import ReservedSequence
from raftcache.client.flows.steps import POLL_SECONDS, Flow, Pause, Polling, PollingFlow
from raftcache.client.flows.tracing import operation_name
from raftcache.client.flows.unary import allows_stale, make_attempt, refresh_shard_map, reserve_sequence, stamp
from raftcache.client.model.ops import BATCH, Operation, fill_operation
from raftcache.client.model.results import Entry, Outcome
from raftcache.errors import Overloaded, RaftCacheError, SessionExpired, SessionWindow, StorageFull
from raftcache.v1 import kv_pb2, types_pb2

SHARD_CHUNKS_MAX = 4
"""A shard gets no new chunk while it has this many. That fills its session's window, and keeps a slow link usable."""
FIRST_READ_BYTES = 16 << 10
"""A pipeline expects values of this size until it has read some, so it begins with about 64 reads in a request."""
STORAGE_RETRY_SECONDS = 5.0
"""A write that finds the storage full is repeated only while the batch has more time left than this. The reads and
deletes behind it can then still run.
"""


def run_batch(
    core: ClientCore, operations: Sequence[Operation[Any]], timeout: float | None, consistency: str | None
) -> Flow[list[Outcome]]:
    """Returns the result or error of each operation, in their order. Its span fails if any operation does."""
    sender = BatchSender(core, timeout, consistency)
    sender.queue.add(operations)
    if operations and core.tracer.is_active():
        span = core.tracer.start(operation_name([operation.kind.method for operation in operations]))
        try:
            with span.as_current():
                yield from sender.run()
            for index in range(len(operations)):
                span.record_outcome(sender.outcomes[index])
        finally:
            span.end(sender.endpoint, operations=len(operations))
    elif operations:
        yield from sender.run()
    return [sender.outcomes[index] for index in range(len(operations))]


@dataclass(slots=True)
class _Chunk:
    """The chains of one attempt. Without an `endpoint`, that is chosen when they are sent."""

    retry: RetryState
    endpoint: str = ""
    chains: list[Chain] = field(default_factory=list)
    shards: set[int] = field(default_factory=set)
    count: int = 0
    size: int = 0


class BatchSender:
    """Turns the operations in `queue` into `outcomes`, for one batch or pipeline."""

    def __init__(
        self, core: ClientCore, timeout: float | None, consistency: str | None, *, is_pipeline: bool = False
    ) -> None:
        """A batch has one `timeout`. In a pipeline it begins anew with each attempt that follows no failure."""
        self._core = core
        self._stale = allows_stale(core, consistency)
        self._retry = RetryState(core, timeout)
        self._is_pipeline = is_pipeline
        self._attempts = FlowGroup(core.clock)
        self._chunk_counts = Counter[int]()
        self._chunk_limits = defaultdict[int, int](lambda: SHARD_CHUNKS_MAX)
        """The most chunks of each shard. A shard whose session was full gets one until the sender is idle."""
        self._failing: set[int] = set()
        """The shards whose last attempt has failed."""
        self._numbered: set[BatchItem] = set()
        """The writes that hold a sequence number."""
        self._ambiguous: dict[int, ReservedSequence] = {}
        """For each slot, the last write whose outcome stayed unknown. It must not take effect after the next one."""
        self._read_bytes = FIRST_READ_BYTES if is_pipeline else 0
        """A moving average of the sizes of the values read."""
        self.queue = ChainQueue(core.routes)
        self.outcomes: dict[int, Outcome] = {}
        """The results and errors by position. The owner may remove them."""
        self.endpoint = ""
        """The endpoint of the last attempt."""

    def run(self, exchange: Callable[[], bool] = lambda: True) -> Flow[None]:
        """Runs until no operation is left, or `exchange` returns False. That may add operations and take outcomes."""
        try:
            yield Polling(self._poll(exchange))
        finally:
            self._attempts.close()
            self._chunk_limits.clear()
            for item in list(self._numbered):
                self._release_sequence(item)

    def _poll(self, exchange: Callable[[], bool]) -> PollingFlow:
        while exchange() and (self.queue or self._attempts):
            if self.queue.is_outdated() and not self._attempts:
                self.queue.regroup()
            if not self.queue.is_outdated():
                self._start_chunks()
            if self._attempts:
                yield from self._attempts.advance(POLL_SECONDS if self._is_pipeline else self._retry.timeout)

    def _start_chunks(self) -> None:
        """Packs the ready chains into chunks, each within `CHUNK_OPERATIONS` and `CHUNK_BYTES`."""
        queue, counts, limits = self.queue, self._chunk_counts, self._chunk_limits
        # With its window in four requests, a pipeline keeps the client, the network and the node busy at once.
        count_max = CHUNK_OPERATIONS // 2 if self._is_pipeline else CHUNK_OPERATIONS
        filling: dict[tuple[str, str | int], _Chunk] = {}
        for shard in [shard for shard in queue.ready if counts[shard] < limits[shard]]:
            route = None
            while shard in queue.ready:
                if (chain := queue.take(shard, self._read_bytes)) is None:
                    continue
                route = route or self._route(shard, writes=chain.items[0].writes)
                chunk, count = filling.get(route), len(chain.items)
                if chunk is None or chunk.count + count > count_max or chunk.size + chain.size > CHUNK_BYTES:
                    if counts[shard] >= limits[shard]:
                        queue.release(chain)
                        break
                    chunk = filling[route] = _Chunk(self._retry.fork(restart=self._is_pipeline), route[0])
                    self._attempts.start(self._attempt(chunk))
                self._add(chunk, chain, shard)

    def _route(self, shard: int, *, writes: bool) -> tuple[str, str | int]:
        """Returns the endpoint and leader that `shard` may share with others, or ("", `shard`) if it could delay them."""
        routes, sessions = self._core.routes, self._core.sessions
        leader = routes.leaders.get(shard)
        if not leader or shard in self._failing or (writes and sessions and not sessions.can_take(shard)):
            return "", shard
        endpoint = routes.endpoint_for(shard, stale=self._stale, now_ns=self._core.clock.monotonic_ns())
        return endpoint, "" if self._stale and not writes else leader

    def _add(self, chunk: _Chunk, chain: Chain, shard: int) -> None:
        chunk.chains.append(chain)
        chunk.count += len(chain.items)
        chunk.size += chain.size
        if shard not in chunk.shards:
            chunk.shards.add(shard)
            self._chunk_counts[shard] += 1

    def _attempt(self, chunk: _Chunk, pause: float = 0.0) -> Flow[None]:
        """Sends a chunk once, after `pause` seconds, and starts the next attempts of what is left of it."""
        if pause:
            yield Pause(pause)
        failures = yield from self._send(chunk)
        self.endpoint = chunk.retry.endpoint
        self._chunk_counts.subtract(chunk.shards)
        self._failing -= chunk.shards
        left: dict[tuple[int, bool], list[Chain]] = {}
        for chain in chunk.chains:
            chain.items = [item for item in chain.items if not item.settled]
            if not chain.items or (chain not in failures and self._must_regroup(chain)):
                self.queue.release(chain)
                continue
            shard, failure = self._core.routes.shard_of(chain.slot), failures.get(chain)
            if failure and self._is_crowded_out(chain, failure, shard):
                self._chunk_limits[shard] = 1
                self.queue.release(chain)
            else:
                left.setdefault((shard, failure is not None), []).append(chain)
        for (shard, has_failed), chains in left.items():
            retry = chunk.retry.fork(restart=self._is_pipeline and not has_failed)
            retry.shard = shard
            backoff = self._back_off(retry, {each: failures[each] for each in chains}) if has_failed else 0.0
            if backoff is not None:
                rest = _Chunk(retry)
                for chain in chains:
                    self._add(rest, chain, shard)
                self._attempts.start(self._attempt(rest, backoff))

    def _must_regroup(self, chain: Chain) -> bool:
        """Returns whether a chain goes back to the queue. Writes that have numbers must first learn their outcome."""
        return chain.items[0].reserved is None and self.queue.is_outdated()

    def _is_crowded_out(self, chain: Chain, failure: CallFailure, shard: int) -> bool:
        """Returns whether other chunks may have filled the session. Their retries would keep refusing each other."""
        is_refused = isinstance(failure.error, SessionWindow) and chain.items[0].reserved is None
        return is_refused and self._chunk_counts[shard] > 0

    def _back_off(self, retry: RetryState, failures: dict[Chain, CallFailure]) -> float | None:
        """Returns the seconds until the retry of one shard's chains, or None after giving them their final errors."""
        self._failing.add(retry.shard)
        at_once = {retry.record_failure(each) for each in failures.values()} == {True}
        failure = max(failures.values(), key=lambda each: each.retry_after)
        if self._core.closed:
            failure = client_closed(sent=False)
        elif failure.retryable and (pause := retry.backoff(failure, at_once=at_once)) is not None:
            return pause
        for chain in failures:
            for item in chain.items + self.queue.take_behind(chain):
                if failure.retryable or item.unknown:
                    self._settle(item, retry.final_error(failure, unknown=item.unknown))
                else:
                    self._settle(item, retry.annotate(failure.error))
            chain.items = []
            self.queue.release(chain)
        return None

    def _send(self, chunk: _Chunk) -> Flow[dict[Chain, CallFailure]]:
        """Sends as much of a chunk as can go now, and records the results. Returns the failures that hold chains up."""
        if (failure := (yield from self._await_shard_map(chunk.retry))) is not None:
            return dict.fromkeys(chunk.chains, failure)
        chains = chunk.chains
        if self.queue.is_outdated():
            chains = [chain for chain in chains if not self._must_regroup(chain)]
        failure = yield from self._reserve_sequences(chains, chunk.retry, may_wait=len(chunk.shards) == 1)
        sent = {chain: items for chain in chains if (items := self._sendable(chain))}
        failures = {chain: failure for chain in chains if chain not in sent} if failure else {}
        if not sent:
            return failures
        failures |= yield from self._send_request(chunk, sent)
        if failures and any(items[0].settled for items in sent.values()):
            # A settled operation frees room in its session and in the response, and no longer holds up its successor.
            return {chain: each for chain, each in failures.items() if not _lacked_room(chain, each)}
        return failures

    def _await_shard_map(self, retry: RetryState) -> Flow[CallFailure | None]:
        """Fetches the shard map if it is missing, or outdated and needed. Returns the failure that prevents sending."""
        core, routes = self._core, self._core.routes
        if core.closed:
            return client_closed(sent=False)
        needs_map = routes.needs_refresh and (core.options.routing == "direct" or core.sessions is not None)
        if needs_map or routes.table is None:
            return (yield from refresh_shard_map(core, retry))
        return None

    def _send_request(self, chunk: _Chunk, sent: dict[Chain, list[BatchItem]]) -> Flow[dict[Chain, CallFailure]]:
        """Sends the operations `sent` of a chunk in one request, and records the results. Returns the chains' failures."""
        core, routes, retry = self._core, self._core.routes, chunk.retry
        request = kv_pb2.BatchRequest(namespace=core.options.namespace)
        for chain, items in sent.items():
            self._fill(request, items, self._ambiguous.get(chain.slot))
        shards = [routes.shard_of(chain.slot) for chain in sent]
        now_ns = core.clock.monotonic_ns()
        retry.shard = shards[0]
        retry.endpoint = chunk.endpoint or routes.endpoint_for(retry.shard, stale=self._stale, now_ns=now_ns)
        retry.attempts += 1
        read_only = not any(items[0].writes for items in sent.values())
        response = yield make_attempt(core, retry, BATCH, request, set(shards), read_only=read_only)
        results = iter(_results_per_operation(response, len(request.operations), retry.endpoint))
        failures = {}
        for (chain, items), shard in zip(sent.items(), shards, strict=True):
            retry.shard = shard
            if (failure := self._on_results(items, results, retry)) is not None:
                failures[chain] = replace(failure, retryable=True)  # Perhaps in another session or shard.
        return failures

    def _reserve_sequences(self, chains: list[Chain], retry: RetryState, *, may_wait: bool) -> Flow[CallFailure | None]:
        """Numbers the first writes of the chains that have kept no numbers. If it `may_wait`, it opens a session or
        waits for room in it, but never while the chains hold a number.
        """
        sessions = self._core.sessions
        if sessions is None:
            return None
        # A new number might belong to another session than those that a chain has kept.
        unnumbered = [chain for chain in chains if chain.items[0].writes and chain.items[0].reserved is None]
        may_wait = may_wait and not any(chain.items[0].reserved for chain in chains)
        for chain in unnumbered:
            shard, session = self._core.routes.shard_of(chain.slot), None
            for item in chain.items:
                free = sessions.try_take(shard) if item.writes else None
                if free is None and not may_wait:
                    break
                found = free or (yield from reserve_sequence(self._core, retry, sessions, shard, chain.slot))
                if not isinstance(found, ReservedSequence):
                    return found
                if session is not None and found.session is not session:
                    sessions.release(found)
                    break
                item.reserved, session, may_wait = found, found.session, False
                self._numbered.add(item)
        return None

    def _sendable(self, chain: Chain) -> list[BatchItem]:
        """Returns the operations of a chain before its first write that lacks a number."""
        if self._core.sessions is not None:
            for position, item in enumerate(chain.items):
                if item.writes and item.reserved is None:
                    return chain.items[:position]
        return chain.items

    def _fill(self, request: kv_pb2.BatchRequest, items: list[BatchItem], previous: ReservedSequence | None) -> None:
        """Appends a chain to `request`, with the stamp of each write and the consistency of each read."""
        for item in items:
            filled, reserved = fill_operation(request.operations.add(), item.operation), item.reserved
            if reserved is not None:
                stamp(filled, reserved)
                session, sequence = reserved
                if previous and previous.session is session and session.first_unacked <= previous.sequence < sequence:
                    filled.stamp.after = previous.sequence
                previous = reserved
            elif self._stale and not item.writes:
                filled.consistency = types_pb2.CONSISTENCY_STALE

    def _on_results(self, items: list[BatchItem], results: Iterator[Any], retry: RetryState) -> CallFailure | None:
        """Takes a chain's protobuf results or `CallFailure`s from `results`. Returns the failure that holds it up."""
        failed: list[tuple[BatchItem, CallFailure]] = []
        failed_keys: set[bytes] = set()
        for item in items:
            result = next(results)
            if failed and not item.writes and not failed_keys.isdisjoint(item.operation.keys):
                continue
            failure = result if type(result) is CallFailure else self._on_result(item, result, retry)
            if failure is not None and self._must_repeat(item, failure, retry, is_first=not failed):
                failed.append((item, failure))
                failed_keys.update(item.operation.keys)
            elif failed and item.writes and (failure is None or self._core.sessions is None):
                for overtaken, refusal in failed:
                    if not overtaken.unknown:
                        self._settle(overtaken, retry.annotate(refusal.error))
                failed = [each for each in failed if not each[0].settled]
        if not failed:
            return None
        if not any(item.unknown for item, _ in failed):
            for item, _ in failed:
                self._release_sequence(item)
        return failed[0][1]

    def _on_result(self, item: BatchItem, result: kv_pb2.OperationResult, retry: RetryState) -> CallFailure | None:
        """Settles an operation with its `result`, or returns its failure."""
        name = result.WhichOneof("result")
        if name != item.operation.kind.field:
            return failure_from_detail(result.error)
        response, item.unknown = getattr(result, name), False
        self._core.routes.learn_leader(response.header, retry.endpoint, stale=self._stale)
        try:
            self._settle(item, item.operation.parse_result(response))
        except RaftCacheError as error:
            self._settle(item, retry.annotate(error))
        return None

    def _must_repeat(self, item: BatchItem, failure: CallFailure, retry: RetryState, *, is_first: bool) -> bool:
        """Returns whether to send a failed operation again, and otherwise settles it. `is_first` says that all before
        it in its chain are settled.
        """
        reserved = item.reserved
        self._core.authorization.on_failure(failure, retry.authorization)
        decision = decide_retry(failure, writes=item.writes, stamped=reserved is not None, unknown=item.unknown)
        item.unknown = is_outcome_unknown(decision, failure, writes=item.writes, unknown=item.unknown)
        is_full = isinstance(failure.error, StorageFull) and retry.remaining() <= STORAGE_RETRY_SECONDS
        if decision is RetryDecision.AMBIGUOUS:
            # While it may still arrive, the writes before it must keep their numbers.
            if is_first or reserved is None or isinstance(failure.error, SessionExpired):
                retry.record_failure(failure)  # So that the next call avoids this endpoint.
                self._settle(item, retry.ambiguous_error(failure.error))
        elif decision is RetryDecision.REFUSED or (is_full and not item.unknown):
            self._settle(item, retry.annotate(failure.error))
        elif decision is RetryDecision.REOPEN_SESSION and reserved is not None and self._core.sessions is not None:
            self._core.sessions.on_expired(reserved.session)
        return not item.settled

    def _settle(self, item: BatchItem, outcome: Outcome) -> None:
        """Records the final result or error of one operation of the batch, and releases its session sequence number."""
        assert not item.settled, f"operation {item.index} of a batch has two outcomes"
        self.outcomes[item.index] = outcome
        item.settled = True
        if not item.writes and not isinstance(outcome, RaftCacheError):
            self._read_bytes = (7 * self._read_bytes + (len(outcome.value) if type(outcome) is Entry else 0)) // 8
        if item.unknown and item.reserved is not None:
            self._ambiguous[self._core.routes.slot_in_namespace(item.operation.slot)] = item.reserved
        self._release_sequence(item)

    def _release_sequence(self, item: BatchItem) -> None:
        reserved, item.reserved = item.reserved, None
        if reserved is not None:
            assert self._core.sessions is not None
            self._numbered.discard(item)
            self._core.sessions.release(reserved)


def _lacked_room(chain: Chain, failure: CallFailure) -> bool:
    """Returns whether a chain's first unsettled operation did not fit into its session, or as a read into the response."""
    first = next(item for item in chain.items if not item.settled)
    return type(failure.error) is (SessionWindow if first.writes else Overloaded)


def _results_per_operation(response: Any, count: int, endpoint: str) -> Sequence[Any]:
    """Returns a protobuf result or a `CallFailure` for each of the `count` operations of a batch request."""
    if type(response) is CallFailure:
        return [response] * count
    results: Sequence[Any] = response.results
    if len(results) != count:
        short = RaftCacheError(f"{endpoint} returned results for {len(results)} of {count} operations")
        return [CallFailure(short, definite=False, retryable=False)] * count
    return results
