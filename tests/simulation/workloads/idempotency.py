"""Clients that write with idempotency keys instead of sessions. They repeat each write through random nodes: at once,
after errors, and long after its reply.

    idempotency: applied twice   within its TTL, a write got two different results, or an increment a wrong value

With a TTL that outlasts the run, puts enter the linearizability check too. With a short one the table is tiny, and
must be empty at the end.
"""

from dataclasses import dataclass
from functools import partial

from raftcache.config.settings import LimitsSection
from raftcache.errors import Overloaded
from raftcache.model.ids import UserId
from raftcache.statemachine.idempotency.records import (
    KEY_HASH_BYTES,
    NO_PREVIOUS,
    REQUEST_HASH_BYTES,
    IdempotencyToken,
    make_token,
)
from raftcache.statemachine.operations import Increment, IncrementResult, Put, WriteResult
from tests.simulation.checkers.history import Event
from tests.simulation.faults.plan import DAY_MS
from tests.simulation.workloads.client_cache.writers import REGISTERS
from tests.simulation.workloads.clients import KEYS
from tests.simulation.workloads.feature import Feature, Outcome

WRITER = -4
"""The client number under which the puts are recorded in the history."""
UNANSWERED_MAX = 6
TINY_TABLE_BYTES = 600
"""Room for about four results of each of the two users."""


@dataclass(slots=True)
class _KeyedWrite:
    operation: Put | Increment
    token: IdempotencyToken
    start_ns: int
    value: int = 0
    """What an increment must return."""
    event: Event | None = None
    """A put's entry in the history."""
    result: WriteResult | IncrementResult | None = None


class IdempotencyWorkload(Feature):
    """Two users who choose the same idempotency keys, for puts and for batches of increments."""

    random_stream = "Idempotency keys"

    def start(self) -> None:
        self._ttl_ms = self.world.plan.idempotency_ttl_ms
        self._expires = self._ttl_ms < DAY_MS
        bytes_max = TINY_TABLE_BYTES if self._expires else 1 << 20
        self._limits = LimitsSection(idempotency_ttl_ms=self._ttl_ms, idempotency_bytes_max=bytes_max)
        self._unanswered: list[_KeyedWrite] = []
        self.later(100, partial(self._call, 0))

    def _call(self, number: int) -> None:
        self.later(max(200, self.world.plan.pause_ms_max), partial(self._call, number + 1))
        self._unanswered = [each for each in self._unanswered if each.result is None and self._is_within_ttl(each)]
        for write in self._draw(number) if len(self._unanswered) < UNANSWERED_MAX else ():
            self._unanswered.append(write)
            self._send(write, retries=True)
            for within_ms in self.random.sample([1, 50, 1_000, min(self._ttl_ms, 6_000)], 2):
                self.later(within_ms, partial(self._send, write, retries=False))

    def _draw(self, number: int) -> list[_KeyedWrite]:
        """Returns one put, or increments of a new key that each name the one before, as those of a batch do."""
        world, user, request_hash = self.world, UserId(number % 2), number.to_bytes(REQUEST_HASH_BYTES)
        first, second = ((number // 2 * 2 + each).to_bytes(KEY_HASH_BYTES) for each in (1, 2))
        tokens = [
            make_token(user, key_hash, request_hash, self._limits, previous)
            for key_hash, previous in ((first, NO_PREVIOUS), (second, first))
        ]
        if self._expires or self.random.random() < 0.5:
            increment, tokens = Increment(b"once%d" % number), tokens[: self.random.randint(1, 2)]
            return [_KeyedWrite(increment, token, world.now_ns, value) for value, token in enumerate(tokens, 1)]
        put = Put(self.random.choice(REGISTERS if world.plan.caching_clients else KEYS), b"%d.%d" % (WRITER, number))
        world.history.events.append(event := Event(WRITER, "put", put.key, put.value, world.now_ns))
        return [_KeyedWrite(put, tokens[0], world.now_ns, event=event)]

    def _is_within_ttl(self, write: _KeyedWrite) -> bool:
        return self.shard_time_passed_ms(write.operation.key, write.start_ns) < self._ttl_ms

    def _send(self, write: _KeyedWrite, *, retries: bool) -> None:
        if self._is_within_ttl(write):
            self.ask(write.operation, partial(self._on_reply, write, retries), write.token)

    def _on_reply(self, write: _KeyedWrite, retries: bool, outcome: Outcome) -> None:
        if isinstance(outcome, (WriteResult, IncrementResult)):
            if self._is_within_ttl(write):
                self._check_result(write, outcome)
            return
        if isinstance(outcome, Overloaded) and "idempotency" in outcome.message:
            self.world.checker.count("idempotency: refused by a full table")
        if retries and write.result is None:
            self.later(400, partial(self._send, write, retries=True))

    def _check_result(self, write: _KeyedWrite, result: WriteResult | IncrementResult) -> None:
        world, closed = self.world, self.world.splits.closed
        if write.result not in (None, result) or (isinstance(result, IncrementResult) and result.value != write.value):
            world.fail("idempotency: applied twice", f"{write} got {result}")
        # A child also replies with the results of its ancestors.
        shards = world.shards_of(write.operation.key)
        shard = next(each for each in shards if each not in closed or result.revision <= closed[each].revision)
        if write.result is not None:
            world.checker.count(f"idempotency: repeats{' after a split' if shard in closed else ''}")
        elif event := write.event:
            event.end_ns, event.status, event.shard, event.revision = world.now_ns, "ok", shard, result.revision
        write.result = result

    def unfinished(self) -> list[str]:
        return [
            f"shard {shard} still has idempotency keys"
            for shard in self.world.splits.owners()
            for _, replica in self.world.leaders_of(shard)
            if self._expires and replica.machine.table.idempotency.index.segments
        ]
