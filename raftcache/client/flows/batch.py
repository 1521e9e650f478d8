"""Sends a batch of operations, grouped by leader. Each has its own result, and those of a slot take effect in order.

    pending ── round: one chain for each slot ──► one request for each endpoint ──► settled, or pending again

A *chain* is the first pending operations of a slot: any writes, and then any reads. It travels in one request.

Rules of this file:
- each write names the one before it (`SessionStamp.after`), so the shard keeps their order whichever attempts arrive;
- a read counts only if all operations before it are settled. A write is sent only after the reads before it are
  settled, because a repeated read would see it;
- the writes of a chain keep their sequence numbers while the outcome of any is unknown. Otherwise all get new ones;
- without sessions, a refused write is not repeated if a later one may have taken effect;
- slots run in any order, and nothing is atomic. At the deadline some writes may be ambiguous, and others certainly
  without effect.
"""

from collections.abc import Callable, Container, Iterator, Sequence
from typing import Any

from raftcache.client.flows.failure import CallFailure, failure_from_detail
from raftcache.client.flows.retry import ClientCore, RetryDecision, RetryState, decide_retry
from raftcache.client.flows.sessions import ReservedSequence
from raftcache.client.flows.steps import ClientCall, Flow, ParallelCalls, Pause
from raftcache.client.flows.tracing import operation_name
from raftcache.client.flows.unary import allows_stale, make_attempt, refresh_shard_map, reserve_sequence, stamp
from raftcache.client.model.arguments import check_list
from raftcache.client.model.errors import ClientClosed
from raftcache.client.model.ops import BATCH, Operation, fill_operation
from raftcache.client.model.results import Outcome
from raftcache.errors import RaftCacheError, SessionExpired, SessionWindow, StorageFull
from raftcache.v1 import kv_pb2, types_pb2

CHUNK_OPERATIONS = 500
"""The maximum number of operations in one request of a batch: half of the default of `limits.batch_operations_max`."""
CHUNK_BYTES = 1 << 20
"""The maximum bytes of keys and values in one request of a batch.
A larger operation is sent alone.
"""
STORAGE_RETRY_SECONDS = 5.0
"""A write that finds the storage full is repeated only while the batch has more time left than this. The reads and
deletes behind it can then still run.
"""


class _BatchItem:
    """One operation of a batch, with its position in the batch and its retry state."""

    __slots__ = ("index", "operation", "reserved", "settled", "unknown", "writes")

    def __init__(self, index: int, operation: Operation[Any]) -> None:
        self.index = index
        self.operation = operation
        self.writes = operation.kind.writes
        self.reserved: ReservedSequence | None = None
        self.unknown = False
        """Whether an earlier attempt of this write may have been applied."""
        self.settled = False
        """Whether the operation has its final result or error."""


class _Chain:
    """The operations of one slot that a round sends."""

    __slots__ = ("is_complete", "items", "shard", "size", "slot")

    def __init__(self, first: _BatchItem, *, slot: int, shard: int) -> None:
        self.items = [first]
        self.slot = slot
        self.shard = shard
        self.size = first.operation.size
        self.is_complete = False

    def maybe_add(self, item: _BatchItem, count_max: int) -> None:
        """Adds the slot's next operation, or else completes the chain."""
        last, size = self.items[-1], self.size + item.operation.size
        # A new number might belong to another session than those that the chain has kept.
        must_wait = item.writes and (not last.writes or (last.reserved is None) != (item.reserved is None))
        if must_wait or len(self.items) == count_max or size > CHUNK_BYTES:
            self.is_complete = True
        else:
            self.items.append(item)
            self.size = size


class BatchRun:
    """The state of one call of the client's `batch` or `get_many`, or of one batch of a pipeline."""

    def __init__(
        self,
        core: ClientCore,
        operations: Sequence[Operation[Any]],
        timeout: float | None,
        consistency: str | None,
        *,
        ordered: bool = True,
    ) -> None:
        """Unless they are `ordered`, the operations must be reads, and are all sent at once."""
        operations = check_list("operations", operations, Operation, "raftcache.ops, as in [ops.get(key)],")
        self._core = core
        self._stale = allows_stale(core, consistency)
        self._retry = RetryState(core, timeout)
        self._ordered = ordered
        self._chunk_operations = CHUNK_OPERATIONS
        self._outcomes: dict[int, Outcome] = {}
        self._count = len(operations)
        self._ambiguous: dict[int, ReservedSequence] = {}
        """For each slot, the last write whose outcome stayed unknown. It must not take effect after the next one."""
        self._retry_at_once = False
        """Whether all operations that failed in the last round can be retried on another node without backoff."""
        self._pending = [_BatchItem(index, operation) for index, operation in enumerate(operations)]

    def run(self) -> Flow[list[Outcome]]:
        """Runs the batch, and returns the result or error of each operation, in their order."""
        return self._run_in_span() if self._pending and self._core.tracer.is_active() else self._run_rounds()

    def _run_in_span(self) -> Flow[list[Outcome]]:
        """Runs the batch in an OpenTelemetry span, which fails if any operation does, and returns the outcomes."""
        span = self._core.tracer.start(operation_name([item.operation.kind.method for item in self._pending]))
        try:
            with span.as_current():
                outcomes = yield from self._run_rounds()
            for outcome in outcomes:
                span.record_outcome(outcome)
            return outcomes
        finally:
            span.end(self._retry.endpoint, operations=self._count)

    def _run_rounds(self) -> Flow[list[Outcome]]:
        """Sends the pending operations in rounds until none is left, and returns the result or error of each."""
        try:
            while self._pending:
                failure = yield from self._run_round(set())
                if failure is not None and not (yield from self._back_off(failure)):
                    self._fail_pending(failure)
        finally:
            for item in self._pending:
                self._release_sequence(item)
        return [self._outcomes[index] for index in range(self._count)]

    def run_for_pipeline(
        self, deliver: Callable[[dict[int, Outcome], str], bool], ambiguous: dict[int, ReservedSequence]
    ) -> Flow[None]:
        """Runs the batch for as long as `deliver` returns True. That gets the new outcomes by position, and the last
        endpoint, after each round. The timeout begins anew after each round without a failure.

        All batches of a pipeline get the same `ambiguous`, which is empty at first.
        """
        self._ambiguous = ambiguous
        if not all(item.writes for item in self._pending):
            self._chunk_operations //= 2  # A response has a size limit, and the caller has not chosen this batch.
        try:
            while self._pending:
                served: set[int] = set()
                failure = yield from self._run_round(served)
                is_retry = failure is not None and (yield from self._back_off(failure))
                if failure is not None and not is_retry:
                    self._fail_pending(failure, spared_slots=served)
                outcomes, self._outcomes = self._outcomes, {}
                if not deliver(outcomes, self._retry.endpoint):
                    return
                if not is_retry:
                    self._retry = RetryState(self._core, self._retry.timeout)
        finally:
            for item in self._pending:
                self._release_sequence(item)

    def _run_round(self, served: set[int]) -> Flow[CallFailure | None]:
        """Sends a chain of each slot, and adds the slots that had no failure to `served`. Returns a failure to retry."""
        chains: list[_Chain] = []
        failure = yield from self._ensure_shard_map()
        if failure is None:
            chains = self._next_chains()
            failure = yield from self._reserve_sequences(chains)
        if failure is not None:
            self._retry_at_once = self._retry.record_failure(failure)
            if not failure.retryable:
                self._fail_pending(failure)
                return None
        if ready := [chain for chain in chains if chain.items]:
            failure = (yield from self._send(ready, served)) or failure
        if self._core.closed:
            closed = ClientClosed("the client was closed meanwhile")
            self._fail_pending(CallFailure(closed, definite=True, retryable=False))
            return None
        return failure

    def _ensure_shard_map(self) -> Flow[CallFailure | None]:
        """Refreshes the shard map if the batch needs it and it is missing or outdated. Returns the failure, if any."""
        core = self._core
        needed = core.options.routing == "direct" or core.sessions is not None or not core.routes.cluster
        if needed and core.routes.needs_refresh:
            return (yield from refresh_shard_map(core, self._retry))
        return None

    def _next_chains(self) -> list[_Chain]:
        routes, chains = self._core.routes, dict[int, _Chain]()
        for item in self._pending:
            slot = routes.slot_in_namespace(item.operation.slot)
            key = slot if self._ordered else item.index
            if (chain := chains.get(key)) is None:
                chains[key] = _Chain(item, slot=slot, shard=routes.shard_of(slot, of_key=False))
            elif not chain.is_complete:
                chain.maybe_add(item, self._chunk_operations)
        return list(chains.values())

    def _reserve_sequences(self, chains: list[_Chain]) -> Flow[CallFailure | None]:
        """Reserves sequence numbers, and cuts each chain before its first write that gets none. Returns the last
        failure, if any. If there was no failure, at least one operation remains.
        """
        sessions = self._core.sessions
        if sessions is None:
            return None
        failure: CallFailure | None = None
        unnumbered = [chain for chain in chains if chain.items[0].writes and chain.items[0].reserved is None]
        can_send = len(unnumbered) < len(chains)
        full: set[int] = set()
        for chain in unnumbered:
            shard, session = chain.shard, None
            for position, item in enumerate(chain.items):
                if not item.writes:
                    break
                # If the window is full, send the others first: their responses may advance it.
                if shard not in full and not (can_send and shard >= 0 and not sessions.can_take(shard)):
                    found = yield from reserve_sequence(self._core, self._retry, sessions, shard, chain.slot)
                    if not isinstance(found, ReservedSequence):
                        failure = found
                    elif session is None or found.session is session:
                        item.reserved, session, can_send = found, found.session, True
                        continue
                    else:
                        sessions.release(found)
                full.add(shard)
                del chain.items[position:]
                break
        return failure

    def _send(self, chains: list[_Chain], served: set[int]) -> Flow[CallFailure | None]:
        """Sends the chains, in parallel to their endpoints, and records the results. Returns the retryable failure with
        the longest requested delay, or None.
        """
        retry, calls = self._retry, list[ClientCall]()
        chunks = self._chunks(chains)
        for endpoint, chunk in chunks:
            request = kv_pb2.BatchRequest(namespace=self._core.options.namespace)
            for chain in chunk:
                self._fill(request, chain)
            written = {chain.shard for chain in chunk if chain.items[0].writes}
            calls.append(make_attempt(self._core, retry, endpoint, BATCH, request, written))
        retry.attempts += 1
        self._retry_at_once = True
        responses = (yield ParallelCalls(calls)) if len(calls) > 1 else [(yield calls[0])]
        failures: list[CallFailure] = []
        for (endpoint, chunk), call, response in zip(chunks, calls, responses, strict=True):
            retry.endpoint = endpoint
            results = iter(_results_per_operation(response, len(call.message.operations), endpoint))
            for chain in chunk:
                retry.shard = chain.shard
                failure = self._on_results(chain, results)
                if failure is None:
                    served.add(chain.slot)
                else:
                    self._retry_at_once = retry.record_failure(failure) and self._retry_at_once
                    failures.append(failure)
        self._pending = [item for item in self._pending if not item.settled]
        if any(chain.items[0].settled and chain.items[0].writes for chain in chains):
            # A settled write frees room in its session, and no longer holds up its successor.
            failures = [each for each in failures if not isinstance(each.error, SessionWindow)]
        return max(failures, key=lambda each: each.retry_after, default=None)

    def _chunks(self, chains: list[_Chain]) -> list[tuple[str, list[_Chain]]]:
        """Groups chains into (endpoint, chains) requests, each within `CHUNK_OPERATIONS` and `CHUNK_BYTES`."""
        routes, now_ns = self._core.routes, self._core.clock.monotonic_ns()
        endpoints: dict[int, str] = {}
        filling: dict[str, tuple[list[_Chain], int, int]] = {}
        chunks: list[tuple[str, list[_Chain]]] = []
        for chain in chains:
            endpoint = endpoints.get(chain.shard)
            if endpoint is None:
                endpoint = endpoints[chain.shard] = routes.endpoint_for(chain.shard, stale=self._stale, now_ns=now_ns)
            chunk, count, size = filling.get(endpoint, ([], 0, 0))
            if not chunk or count + len(chain.items) > self._chunk_operations or size + chain.size > CHUNK_BYTES:
                chunk, count, size = [], 0, 0
                chunks.append((endpoint, chunk))
            chunk.append(chain)
            filling[endpoint] = (chunk, count + len(chain.items), size + chain.size)
        return chunks

    def _fill(self, request: kv_pb2.BatchRequest, chain: _Chain) -> None:
        """Appends a chain to `request`, with the stamp of each write and the consistency of each read."""
        previous = self._ambiguous.get(chain.slot)
        for item in chain.items:
            filled, reserved = fill_operation(request.operations.add(), item.operation), item.reserved
            if reserved is not None:
                stamp(filled, reserved)
                session, sequence = reserved
                if previous and previous.session is session and session.first_unacked <= previous.sequence < sequence:
                    filled.stamp.after = previous.sequence
                previous = reserved
            elif self._stale and not item.writes:
                filled.consistency = types_pb2.CONSISTENCY_STALE

    def _on_results(self, chain: _Chain, results: Iterator[Any]) -> CallFailure | None:
        """Takes a chain's protobuf results or `CallFailure`s from `results`. Returns the failure that holds it up."""
        failed: list[tuple[_BatchItem, CallFailure]] = []
        for item in chain.items:
            result = next(results)
            if failed and not item.writes:
                continue
            failure = result if type(result) is CallFailure else self._on_result(item, result)
            if failure is not None and self._must_repeat(item, failure, is_first=not failed):
                failed.append((item, failure))
            elif failed and (failure is None or self._core.sessions is None):
                for overtaken, refusal in failed:
                    if not overtaken.unknown:
                        self._settle(overtaken, self._retry.annotate(refusal.error))
                failed = [each for each in failed if not each[0].settled]
        if not failed:
            return None
        if not any(item.unknown for item, _ in failed):
            for item, _ in failed:
                self._release_sequence(item)
        return failed[0][1]

    def _on_result(self, item: _BatchItem, result: kv_pb2.OperationResult) -> CallFailure | None:
        """Settles an operation with its `result`, or returns its failure."""
        name = result.WhichOneof("result")
        if name != item.operation.kind.field:
            return failure_from_detail(result.error)
        response, item.unknown = getattr(result, name), False
        self._core.routes.learn_leader(response.header, self._retry.endpoint, stale=self._stale)
        try:
            self._settle(item, item.operation.parse_result(response))
        except RaftCacheError as error:
            self._settle(item, self._retry.annotate(error))
        return None

    def _must_repeat(self, item: _BatchItem, failure: CallFailure, *, is_first: bool) -> bool:
        """Returns whether to send a failed operation again, and otherwise settles it. `is_first` says that all before
        it in its chain are settled.
        """
        retry, reserved = self._retry, item.reserved
        self._core.authorization.on_failure(failure, retry.authorization)
        decision = decide_retry(failure, writes=item.writes, stamped=reserved is not None, unknown=item.unknown)
        is_open = decision in (RetryDecision.RETRY, RetryDecision.AMBIGUOUS)
        item.unknown = is_open and (item.unknown or (item.writes and not failure.definite))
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

    def _settle(self, item: _BatchItem, outcome: Outcome) -> None:
        """Records the final result or error of one operation of the batch, and releases its session sequence number."""
        assert not item.settled, f"operation {item.index} of a batch has two outcomes"
        self._outcomes[item.index] = outcome
        item.settled = True
        if item.unknown and item.reserved is not None:
            self._ambiguous[self._core.routes.slot_in_namespace(item.operation.slot)] = item.reserved
        self._release_sequence(item)

    def _release_sequence(self, item: _BatchItem) -> None:
        reserved, item.reserved = item.reserved, None
        if reserved is not None:
            assert self._core.sessions is not None
            self._core.sessions.release(reserved)

    def _back_off(self, failure: CallFailure) -> Flow[bool]:
        """Waits before the next round. Returns False if no retry is possible."""
        pause = self._retry.backoff(failure, at_once=self._retry_at_once)
        if pause:
            yield Pause(pause)
        return pause is not None

    def _fail_pending(self, failure: CallFailure, spared_slots: Container[int] = ()) -> None:
        """Gives the pending operations their final error."""
        retry, routes = self._retry, self._core.routes
        for item in self._pending:
            if routes.slot_in_namespace(item.operation.slot) in spared_slots:
                continue
            retry.shard = routes.shard_of(item.operation.slot)
            if failure.retryable or item.unknown:
                self._settle(item, retry.final_error(failure, unknown=item.unknown))
            else:
                self._settle(item, retry.annotate(failure.error))
        self._pending = [item for item in self._pending if not item.settled]


def _results_per_operation(response: Any, count: int, endpoint: str) -> Sequence[Any]:
    """Returns a protobuf result or a `CallFailure` for each of the `count` operations of a batch request."""
    if type(response) is CallFailure:
        return [response] * count
    results: Sequence[Any] = response.results
    if len(results) != count:
        short = RaftCacheError(f"{endpoint} returned results for {len(results)} of {count} operations")
        return [CallFailure(short, definite=False, retryable=False)] * count
    return results
