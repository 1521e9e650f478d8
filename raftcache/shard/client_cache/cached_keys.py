"""The leader's table of which delegation has a copy of which key.

Rules of this file:
- a copy counts from the arrival of its fetch until the client says that it has dropped it, or its delegation runs out;
- after a recall, its key has a *cooldown* without copies. That doubles while recalls follow each other closely, so a
  key that is written often ends up with one recall a minute;
- work is bounded. Beyond `RECALLS_PER_TICK`, whole delegations are ended instead, and the copies of a delegation that
  is gone are freed in steps. Their keys count as cached until then.
"""

from collections import OrderedDict, deque
from collections.abc import Callable
from itertools import islice
from typing import Final

from raftcache.clock import NS_PER_MS
from raftcache.flow_control.time_budget import WorkBudget
from raftcache.model.ids import Slot
from raftcache.shard.client_cache.delegations import CacheTotals, CachingClient, Delegation, RecallNotice
from raftcache.statemachine.model.slots import slot_of

HOLDERS_MAX: Final = 256
"""The most clients that may cache one key. Asking so many to drop it takes the leader about 10 ms."""
RECALL_KEYS_MAX: Final = 4096
"""The most keys in one recall message. With the longest keys, the message takes half of the 4 MiB that gRPC clients
accept by default.
"""
RECALLS_PER_TICK: Final = 8192
"""The most copies that one node recalls key by key between two ticks, which takes about 10 ms."""
FREED_COPY_WORK_BYTES: Final = 256
"""The bytes charged to a turn's `WorkBudget` for forgetting one cached copy."""
COOLDOWN_NS_MIN: Final[int] = 1_000 * NS_PER_MS
"""How long no client may cache a key after a write has recalled it."""
COOLDOWN_NS_MAX: Final[int] = 60_000 * NS_PER_MS
"""The longest cooldown that doubling can reach."""
COOLDOWN_DOUBLES_WITHIN_NS: Final[int] = 2_000 * NS_PER_MS
"""A key's cooldown doubles if the key is recalled again within this time after its last cooldown ended."""
COOLDOWNS_MAX: Final = 65_536
"""A node remembers this many cooldowns, in about 20 MB. Beyond that, a shard forgets its oldest."""


class _KeyHolders:
    """The clients that may have one key in their caches."""

    __slots__ = ("delegations", "is_recalled", "slot", "unacknowledged")

    def __init__(self, slot: Slot) -> None:
        self.slot = slot
        self.delegations: list[Delegation] = []
        """The delegations of the clients that cache or are fetching the key, and have not been sent a recall."""
        self.is_recalled = False
        """Whether the key was recalled from all its clients. Nobody gets a new copy until they have dropped it."""
        self.unacknowledged = 0
        """The number of clients that were asked to drop the key, and may still be using it."""


class CachedKeyTable:
    """Tracks which clients have which keys of one shard in their caches, and asks them to drop keys."""

    def __init__(self, totals: CacheTotals, wake: Callable[[], None]) -> None:
        """`wake` must schedule a call of `free_some`."""
        self._wake = wake
        self.delegations: dict[CachingClient, Delegation] = {}
        self.slots: dict[Slot, int] = {}
        """The number of keys that clients cache or have requested, in each slot that has any."""
        self.version = 0
        """A counter that rises when recalled copies are gone, so that writes blocked by a recall check again."""
        self.unfreed: deque[Delegation] = deque()
        """The removed delegations whose copies `free_some` has yet to free."""
        self._totals = totals
        self._holders: dict[tuple[int, bytes], _KeyHolders] = {}
        self._cooldowns: OrderedDict[tuple[int, bytes], tuple[int, int]] = OrderedDict()
        """The last cooldown of each recalled key, oldest first: `(namespace, key)` -> `(end_ns, length_ns)`."""

    def has_copies(self, namespace: int, key: bytes) -> bool:
        """Returns whether any client may have `key` in its cache, or has asked for it."""
        return (namespace, key) in self._holders

    def is_full(self, namespace: int, key: bytes) -> bool:
        """Returns whether so many clients cache `key` that no other may."""
        holders = self._holders.get((namespace, key))
        return holders is not None and len(holders.delegations) >= HOLDERS_MAX

    def cooldown_ms(self, namespace: int, key: bytes, now_ns: int) -> int:
        """Returns the milliseconds that are left of the cooldown of `key`, or 0."""
        left_ns = self._cooldowns.get((namespace, key), (now_ns, 0))[0] - now_ns
        holders = self._holders.get((namespace, key))
        if holders is not None and holders.is_recalled:
            left_ns = max(left_ns, COOLDOWN_NS_MIN)
        return max(0, left_ns // NS_PER_MS)

    def add(self, delegation: Delegation, key: bytes, fetch_number: int) -> None:
        """Records that the client of `delegation` has asked to cache `key`, which must not be recorded for it yet."""
        holders = self._holders.get((delegation.namespace, key))
        if holders is None:
            holders = self._holders[delegation.namespace, key] = _KeyHolders(slot_of(key))
            self.slots[holders.slot] = self.slots.get(holders.slot, 0) + 1
        holders.delegations.append(delegation)
        delegation.keys[key] = fetch_number
        delegation.client.count(copies=1)

    def drop(self, delegation: Delegation, key: bytes) -> None:
        """Forgets the client's copy of `key`. One that is being recalled stays until that is acknowledged."""
        if delegation.keys.pop(key, None) is not None:
            holders = self._holders[delegation.namespace, key]
            holders.delegations.remove(delegation)
            self._on_dropped(delegation, key, holders)

    def _on_dropped(self, delegation: Delegation, key: bytes, holders: _KeyHolders) -> None:
        """Notes that one client has dropped `key`, and removes the key from the table if no other client has it."""
        delegation.client.count(copies=-1)
        if not (holders.delegations or holders.unacknowledged):
            del self._holders[delegation.namespace, key]
            self.version += holders.is_recalled
            self.slots[holders.slot] -= 1
            if not self.slots[holders.slot]:
                del self.slots[holders.slot]

    def recall(self, namespace: int, keys: list[bytes], now_ns: int) -> None:
        """Recalls the copies of `keys` that are not recalled yet, and refuses the pending fetches of these keys."""
        recalled: dict[Delegation, list[bytes]] = {}
        for key in keys:
            holders = self._holders.get((namespace, key))
            if holders is None or holders.is_recalled:
                continue
            holders.is_recalled = True
            self._start_cooldown(namespace, key, now_ns)
            self._totals.recalls_in_tick += len(holders.delegations)
            if self._totals.recalls_in_tick > RECALLS_PER_TICK:
                for delegation in holders.delegations:
                    self.end(delegation, "written", now_ns)
                continue
            while holders.delegations:
                delegation = holders.delegations.pop()
                if delegation.keys.pop(key):
                    delegation.client.refuse(delegation.id, key, "written")
                    self._on_dropped(delegation, key, holders)
                else:
                    holders.unacknowledged += 1
                    recalled.setdefault(delegation, []).append(key)
        for delegation, its_keys in recalled.items():
            self._totals.recalls += len(its_keys)
            for at in range(0, len(its_keys), RECALL_KEYS_MAX):
                delegation.recalls_sent += 1
                notice = RecallNotice(delegation.recalls_sent, its_keys[at : at + RECALL_KEYS_MAX], now_ns)
                delegation.recalls.append(notice)
                delegation.client.notify(delegation.id, notice)

    def acknowledge(self, delegation: Delegation, number: int, now_ns: int) -> None:
        """Handles the client's acknowledgement of all recalls through `number`, and forgets the recalled copies."""
        while delegation.recalls and delegation.recalls[0].number <= number:
            delegation.client.record_recall_latency(sent_ns=delegation.recalls[0].sent_ns, now_ns=now_ns)
            self._free_oldest_recall(delegation)

    def _free_oldest_recall(self, delegation: Delegation) -> None:
        for key in delegation.recalls.popleft().keys:
            holders = self._holders[delegation.namespace, key]
            holders.unacknowledged -= 1
            self._on_dropped(delegation, key, holders)

    def end(self, delegation: Delegation, reason: str, now_ns: int) -> None:
        """Tells the client to drop all copies of `delegation`, and stops extending it. Writes to their keys still wait
        until the client confirms, or the delegation runs out.
        """
        if not delegation.is_ending:
            delegation.is_ending = True
            delegation.client.refuse(delegation.id, None, reason)
            if not (delegation.keys or delegation.recalls):
                self.remove(delegation, now_ns)

    def remove(self, delegation: Delegation, now_ns: int) -> None:
        """Forgets `delegation`. Its keys count as cached until `free_some` frees them. Call this only when the client
        can no longer serve its copies, or this leader proposes no more writes.
        """
        if delegation.client.delegations.pop(delegation.id, None) is not None:
            del self.delegations[delegation.client]
            delegation.is_ending = True
            if delegation.recalls:
                delegation.client.record_recall_latency(sent_ns=delegation.recalls[0].sent_ns, now_ns=now_ns)
            if delegation.keys or delegation.recalls:
                self.unfreed.append(delegation)
                self._wake()

    def free_some(self, budget: WorkBudget) -> None:
        """Frees the copies of removed delegations until `budget` is spent, and schedules another call for the rest."""
        while self.unfreed and not budget.spent():
            delegation = self.unfreed[0]
            if delegation.recalls:
                budget.charge(FREED_COPY_WORK_BYTES * len(delegation.recalls[0].keys))
                self._free_oldest_recall(delegation)
            elif delegation.keys:
                keys = list(islice(delegation.keys, 256))
                budget.charge(FREED_COPY_WORK_BYTES * len(keys))
                for key in keys:
                    self.drop(delegation, key)
            else:
                self.unfreed.popleft()
                self.version += 1
        if self.unfreed:
            self._wake()

    def _start_cooldown(self, namespace: int, key: bytes, now_ns: int) -> None:
        cooldowns, before = self._cooldowns, len(self._cooldowns)
        ended_ns, length_ns = cooldowns.pop((namespace, key), (now_ns, 0))
        doubled_ns = 2 * length_ns if now_ns < ended_ns + COOLDOWN_DOUBLES_WITHIN_NS else 0
        length_ns = min(COOLDOWN_NS_MAX, max(COOLDOWN_NS_MIN, doubled_ns))
        if cooldowns and self._totals.cooldowns >= COOLDOWNS_MAX:
            cooldowns.popitem(last=False)
        cooldowns[namespace, key] = (now_ns + length_ns, length_ns)
        self._totals.cooldowns += len(cooldowns) - before

    def forget_cooldowns(self, now_ns: int) -> None:
        """Forgets the oldest cooldowns, once they have been over for `COOLDOWN_DOUBLES_WITHIN_NS`."""
        cooldowns = self._cooldowns
        while cooldowns and next(iter(cooldowns.values()))[0] + COOLDOWN_DOUBLES_WITHIN_NS <= now_ns:
            cooldowns.popitem(last=False)
            self._totals.cooldowns -= 1

    def close(self, now_ns: int) -> None:
        """Ends and removes all delegations without waiting for confirmation. That is safe only if there are no copies,
        or this leader proposes no more writes.
        """
        for delegation in list(self.delegations.values()):
            self.end(delegation, "unavailable", now_ns)
            self.remove(delegation, now_ns)
        while self.unfreed:
            delegation = self.unfreed.pop()
            delegation.client.count(copies=-len(delegation.keys) - sum([len(each.keys) for each in delegation.recalls]))
        self._totals.cooldowns -= len(self._cooldowns)
        self._cooldowns.clear()
