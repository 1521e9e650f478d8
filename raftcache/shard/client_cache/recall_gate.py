"""The write gate of the client cache. It recalls the copies that a write would make stale, and sets the write aside
until they are dropped.

    queue ──► no copies ───────────────────────────────────────────► log entry
      ▲  └──► set aside ──acknowledged, revoked, or grace period over──┐
      └────────────────────────────────────────────────────────────────┘

Rules of this file:
- other writes pass a waiting one, unless both are `ordered` and on the same slot;
- the slots of a waiting write get no new copies, so it waits for at most one delegation;
- a write with a sequence number would soon block its session's window, and a forwarded one holds up the replies that
  travel with its own. So after `SESSION_WAIT_NS` they are refused with `RecallPending`, and their sender repeats them.
  The recall goes on meanwhile.
"""

from collections.abc import Callable
from typing import Final

from raftcache.clock import NS_PER_MS
from raftcache.errors import RecallPending
from raftcache.model.ids import Slot
from raftcache.shard.client_cache.cached_keys import CachedKeyTable
from raftcache.shard.client_cache.cached_slots import CachedSlots
from raftcache.shard.client_cache.delegations import Delegation
from raftcache.shard.client_cache.written_keys import WrittenKeys, WrittenNamespaces, written_by
from raftcache.shard.env import Env
from raftcache.shard.replica.pending_requests import PendingRequests
from raftcache.shard.request import Request
from raftcache.statemachine.machine import StateMachine
from raftcache.statemachine.model.slots import SHARD_WIDE, is_pinned, slot_of
from raftcache.statemachine.operations import OptimisticCommit

SESSION_WAIT_NS: Final[int] = 20 * NS_PER_MS
"""How long a session's write or a forwarded write waits for a recall before it is refused. The wait is short because
such a write holds up others: at 50,000 writes a second, a session uses up its window of sequence numbers in this time.
"""
RETRY_EXPECTED_NS: Final[int] = 1_000 * NS_PER_MS
"""After a write is refused, clients get no new copies from its slots for this long, so that a retry can succeed."""
_NEVER: Final = 1 << 61


class _WaitingWrite:
    """A write that is kept out of the log, because clients may still have its keys in their caches."""

    def __init__(self, request: Request, written: WrittenKeys | WrittenNamespaces, now_ns: int) -> None:
        self.request = request
        self.written = written
        self.since_ns = now_ns
        self.refuse_at_ns = _NEVER
        self.slots: list[Slot] = []
        self.cached_keys: list[bytes] = []
        """The written keys that clients may still have in their caches."""
        self.awaits_grace = False
        self.order: tuple[int, Slot] | None = None
        """`(namespace, slot)` if the write must stay in order with other writes to that slot, and otherwise None."""
        self.is_resumed = False
        """Whether the wait is over, and the write is back in the leader's queue."""


class _ExpectedRetry:
    """Records that writes to one slot were refused with `RecallPending`, so that their senders are expected to retry."""

    def __init__(self) -> None:
        self.refused_ns = 0
        """The time of the latest refusal."""
        self.since_ns = _NEVER
        """When the first refused write began to wait, for the metrics. A write counts only for its first slot."""
        self.awaits_grace = False


class RecallGate:
    """A leader's `KeyGate`. It *sets aside* each write until no client can serve a copy of the written keys."""

    def __init__(
        self,
        env: Env,
        pending: PendingRequests,
        machine: StateMachine,
        copies: CachedKeyTable,
        slots: CachedSlots,
        wake: Callable[[], None],
    ) -> None:
        """`wake` is called whenever a write is set aside. The gate's owner must then keep calling `take_ready`."""
        self._clock = env.clock
        self._observer = env.observer
        self._pending = pending
        self._machine = machine
        self._copies = copies
        self._slots = slots
        self._wake = wake
        self._waiting: dict[Request, _WaitingWrite] = {}
        self._resumed = 0
        self._waiting_by_slot: dict[Slot, int] = {}
        self._blocked_orders: set[tuple[int, Slot]] = set()
        """The `(namespace, slot)` pairs in which an `ordered` write waits. Later ordered writes wait behind it."""
        self._refused: dict[Slot, _ExpectedRetry] = {}
        self._namespace_write: tuple[WrittenNamespaces, int] | None = None
        """`(namespaces, until_ns)` for the last namespace-wide write, such as a flush, that had to wait. Clients may
        not cache keys of these namespaces before `until_ns`.
        """
        self._checked_version = 0
        self._check_at_ns = _NEVER

    def has_waiting(self) -> bool:
        """Returns whether the gate is holding back any write."""
        return bool(self._waiting)

    def expects_retries(self) -> bool:
        """Returns whether a write was refused with `RecallPending` a moment ago, and may be sent again."""
        return bool(self._refused)

    def expects_write_to(self, slot: Slot) -> bool:
        """Returns whether a write to `slot` waits here or is about to be retried."""
        return slot in self._waiting_by_slot or slot in self._refused

    def expects_end_of(self, delegation: Delegation, now_ns: int) -> bool:
        """Returns whether `delegation` must end, or be refused, to let a write to its whole namespace through. That
        write, such as a flush, waits here or is about to be retried.
        """
        write = self._namespace_write
        return (
            write is not None
            and now_ns < write[1]
            and write[0].includes(delegation.namespace, delegation.namespace_name)
        )

    def is_cached(self, namespace: int, key: bytes) -> bool:
        """Returns whether a client of this leader or of an earlier one may answer reads of `key` from its cache."""
        return self._copies.has_copies(namespace, key) or self._is_inherited(namespace, key)

    def _is_inherited(self, namespace: int, key: bytes) -> bool:
        """Returns whether a client of an earlier leader may still answer reads of `key` from its cache."""
        inherited = self._slots.inherited
        return len(inherited) > 0 and not is_pinned(namespace) and slot_of(key) in inherited

    # --- Setting writes aside -----------------------------------------------------------------------------------------

    def try_defer(self, request: Request) -> bool:
        """Defers the write and returns True, or returns False if it may enter the log now. Deferring recalls the copies
        of the written keys, and keeps the write until `take_ready` returns or refuses it.
        """
        resumed = self._waiting.get(request) if self._resumed else None
        if resumed is not None:
            self._forget(resumed)
        written = written_by(request.operation)
        if written is None:
            return False
        if isinstance(written, WrittenNamespaces):
            return self._wait_for_namespaces(request, written)
        is_behind = request.ordered and resumed is None and (written.namespace, request.slot) in self._blocked_orders
        if is_behind or any(self.is_cached(written.namespace, key) for key in written.keys):
            self._wait_for_keys(request, written)
            return True
        return False

    def _wait_for_keys(self, request: Request, written: WrittenKeys) -> None:
        """Recalls the copies of the written keys, and sets `request` aside."""
        now_ns, namespace, operation = self._clock.monotonic_ns(), written.namespace, request.operation
        self._copies.recall(namespace, written.keys, now_ns)
        write = _WaitingWrite(request, written, now_ns)
        write.cached_keys = [key for key in written.keys if self._copies.has_copies(namespace, key)]
        write.awaits_grace = any(self._is_inherited(namespace, key) for key in written.keys)
        write.slots = [slot_of(key) for key in written.keys] if request.slot == SHARD_WIDE else [request.slot]
        if request.ordered and request.slot != SHARD_WIDE:
            write.order = (namespace, request.slot)
            self._blocked_orders.add((namespace, request.slot))
        is_forwarded = request.response_budget is not None
        if (
            request.stamp is not None
            or isinstance(operation, OptimisticCommit)
            or (is_forwarded and not request.ordered)
        ):
            is_hopeless = write.awaits_grace or any(slot in self._refused for slot in write.slots)
            write.refuse_at_ns = now_ns if is_hopeless else now_ns + SESSION_WAIT_NS
        self._add(write)

    def _wait_for_namespaces(self, request: Request, written: WrittenNamespaces) -> bool:
        """Ends the delegations of the namespaces that `request` writes as a whole, and returns whether it must wait."""
        write = _WaitingWrite(request, written, self._clock.monotonic_ns())
        write.awaits_grace = bool(self._slots.inherited) and any(
            not is_pinned(number) and written.includes(number, share.namespace.name)
            for number, share in self._machine.namespaces.shares.items()
        )
        if not self._must_wait(write, write.since_ns):
            return False
        self._add(write)
        return True

    def _add(self, write: _WaitingWrite) -> None:
        self._waiting[write.request] = write
        for slot in write.slots:
            self._waiting_by_slot[slot] = self._waiting_by_slot.get(slot, 0) + 1
        check_at_ns = write.refuse_at_ns if self._must_wait(write, write.since_ns) else write.since_ns
        self._check_at_ns = min(self._check_at_ns, check_at_ns)
        self._wake()

    def _forget(self, write: _WaitingWrite, *, is_retried: bool = False) -> None:
        """Removes a waiting write, and reports its wait to the metrics unless its sender will retry it."""
        del self._waiting[write.request]
        self._resumed -= write.is_resumed
        for slot in write.slots:
            self._waiting_by_slot[slot] -= 1
            if not self._waiting_by_slot[slot]:
                del self._waiting_by_slot[slot]
        if not is_retried:
            self._observer.awaited_caches(self._clock.monotonic_ns() - write.since_ns, grace=write.awaits_grace)

    # --- Letting them go ----------------------------------------------------------------------------------------------

    def take_ready(self, now_ns: int) -> list[Request]:
        """Returns the waiting writes that may proceed, oldest first, and refuses those whose time is up. The caller
        must put the returned ones at the front of the leader's queue.
        """
        # Writes that were resumed earlier must leave the queue first, or these would overtake them.
        if self._resumed or (now_ns < self._check_at_ns and self._checked_version == self._copies.version):
            return []
        self._checked_version, self._check_at_ns = self._copies.version, _NEVER
        self._blocked_orders.clear()
        ready = []
        for write in list(self._waiting.values()):
            if write.request.replied:
                self._forget(write)
            elif not (self._must_wait(write, now_ns) or write.order in self._blocked_orders):
                write.is_resumed = True
                ready.append(write.request)
            else:
                if write.order is not None:
                    self._blocked_orders.add(write.order)
                if now_ns >= write.refuse_at_ns:
                    self._refuse(write, now_ns)
                else:
                    self._check_at_ns = min(self._check_at_ns, write.refuse_at_ns)
        self._resumed = len(ready)
        return ready

    def _must_wait(self, write: _WaitingWrite, now_ns: int) -> bool:
        """Returns whether `write` could make a copy stale, and ends the delegations of namespaces that it covers."""
        written, copies = write.written, self._copies
        in_grace_period = write.awaits_grace and bool(self._slots.inherited)
        if isinstance(written, WrittenKeys):
            while write.cached_keys and not copies.has_copies(written.namespace, write.cached_keys[-1]):
                write.cached_keys.pop()
            return in_grace_period or bool(write.cached_keys)
        affected = [
            each for each in copies.delegations.values() if written.includes(each.namespace, each.namespace_name)
        ]
        for delegation in affected:
            copies.end(delegation, "written", now_ns)
        if affected or in_grace_period:
            self._namespace_write = (written, now_ns + RETRY_EXPECTED_NS)
        return in_grace_period or any(each.client in copies.delegations for each in affected)

    def _refuse(self, write: _WaitingWrite, now_ns: int) -> None:
        """Refuses `write` with `RecallPending`, and allows no new copies in its slots for `RETRY_EXPECTED_NS`."""
        self._forget(write, is_retried=True)
        for slot in write.slots:
            self._refused.setdefault(slot, _ExpectedRetry()).refused_ns = now_ns
        retry = self._refused[write.slots[0]]
        if retry.since_ns == _NEVER:
            retry.since_ns, retry.awaits_grace = write.since_ns, write.awaits_grace
        who = "a client of the previous leader" if write.awaits_grace else "a client that has not responded yet"
        refusal = RecallPending(f"{who} may have the key in its cache; nothing was changed: retry the write")
        self._pending.reply(write.request, refusal, self._machine.shard)

    def tick(self, now_ns: int) -> None:
        """Forgets answered writes and old refusals, and has the next `take_ready` check all other writes."""
        for write in [write for write in self._waiting.values() if write.request.replied]:
            self._forget(write)
        for slot, retry in list(self._refused.items()):
            if now_ns - retry.refused_ns >= RETRY_EXPECTED_NS:
                del self._refused[slot]
                if retry.since_ns != _NEVER:
                    self._observer.awaited_caches(retry.refused_ns - retry.since_ns, grace=retry.awaits_grace)
        self._check_at_ns = now_ns

    def take_all(self) -> list[Request]:
        """Removes and returns all waiting writes, including those that are back in the leader's queue."""
        writes = list(self._waiting.values())
        for write in writes:
            self._forget(write)
        self._blocked_orders.clear()
        return [write.request for write in writes]
