"""The namespaces of one shard: their settings, and the shard's share of their quotas.

The cluster metadata says which namespaces exist. But a shard follows its own `QuotaAllocation`, which arrives through
its log (`SetNamespaces`), so all replicas refuse the same writes.

Rules of this file:
- A namespace number is never reused. An unlisted one whose `serial_of` is below `QuotaAllocation.next_number` was
  dropped, and any other has not arrived yet.
- A request names its namespace by number, and states the epoch of the list in which its node has looked that up. It is
  refused if the namespace was renamed since, so no node needs to have heard of a rename.
- Without eviction, a write is refused if it adds bytes or keys beyond the shard's share. With eviction, a write is
  refused if it would not fit even after all other evictable keys are gone. Otherwise the leader evicts the excess.
- A write that drains a full namespace, such as Redis' SMOVE, may need a little more space first. It may exceed the share
  by an *overdraft*.
- A hash whose fields all have TTLs counts as evictable here, because the stored counters and the log's results say so.
  The leader never chooses it for a volatile policy. If only such hashes are left, it reports that it has found nothing.
- Until a namespace has a write limit (`SetWriteLimit`), a write is refused only if it exceeds the whole quota, or after
  the leader has found nothing to evict. The logs of release 0.5 have no write limits, and must give the same results.
- The internal namespaces, between `DEFAULT_NAMESPACE` and `FIRST_NAMED_NAMESPACE`, have neither settings nor quotas.
"""

from copy import copy
from dataclasses import dataclass
from struct import Struct
from typing import Final

from raftcache.errors import NamespaceChanged, QuotaExceeded, Unavailable
from raftcache.model.ids import is_temporary
from raftcache.statemachine.model.collection_records import PAGES
from raftcache.statemachine.model.layout import DEFAULT_NAMESPACE, FIRST_NAMED_NAMESPACE
from raftcache.statemachine.model.records import Records
from raftcache.statemachine.model.results import Failure
from raftcache.statemachine.model.slots import is_pinned, serial_of
from raftcache.statemachine.tables.changes import ChangeKind
from raftcache.statemachine.tables.meta import NAMESPACES_KEY, ShardNamespaces
from raftcache.statemachine.tables.namespaces import (
    ANY_EPOCH,
    DESPITE_SUSPENSION,
    FIRST_ALLOCATION,
    NO_SPACE_LIMIT,
    UNLIMITED,
    Eviction,
    NamespaceStats,
    NamespaceTotals,
    QuotaAllocation,
    QuotaShare,
)
from raftcache.statemachine.tables.usage import KeyTotals, NamespaceUsage

CREATIONS_TAG_BYTES: Final = 8
"""The number of leading bytes of `NamespaceTable.key_set_tag_of` that change only when a key is created."""

OVERDRAFT_DIVISOR: Final = 8
OVERDRAFT_BYTES_MIN: Final = 256 << 10
OVERDRAFT_KEYS_MIN: Final = 64
"""An overdraft is an eighth of the share, and at least enough to rename a few keys to the longest name. These numbers
decide the results of log entries, so they must never change.
"""

_KEY_SET_TAG = Struct(">QQ")

_OUTDATED: Final = Failure(
    NamespaceChanged.reason, "the namespace was flushed, dropped or renamed; nothing was changed"
)
_NOT_ARRIVED: Final = Failure(Unavailable.reason, "the namespace is new, and has not reached this shard yet")
_SUSPENDED: Final = Failure(Unavailable.reason, "the namespace is being dropped or renamed; nothing was changed")


@dataclass(slots=True)
class QuotaDemand:
    """How much quota one namespace lacks at one replica. It is not stored, and no replicated state depends on it."""

    wanted_bytes: int = 0
    wanted_keys: int = 0
    wanted_ms: int = 0
    """The shard time at which a write last lacked quota.

    `wanted_bytes` and `wanted_keys` say how much it wanted. They are reset once a write of that size fits.
    """
    victim_bytes: int = 0
    """The moving average of the size of evicted keys, as charged to the quota. 0 before the first eviction."""
    base_bytes: int = UNLIMITED
    base_keys: int = UNLIMITED
    """The usage from which the overdraft counts: the share or, if that was lowered, the lowest usage seen since."""

    def record_victim(self, size: int) -> None:
        """Updates the moving average `victim_bytes` with an evicted key of `size` bytes."""
        self.victim_bytes = (7 * self.victim_bytes + size) >> 3 if self.victim_bytes else size

    def record_demand(self, *, size: int, keys: int, now_ms: int) -> None:
        """Records the quota that a write has lacked, so that the controller can give this shard a larger share."""
        self.wanted_bytes, self.wanted_keys, self.wanted_ms = max(0, size), max(0, keys), now_ms


class QuotaCharge:
    """What one atomic write needs from the limits of its namespace."""

    def __init__(self, added_bytes: int = 0, added_keys: int = 0, may_overdraw: bool = False) -> None:
        self.may_overdraw = may_overdraw
        self.added_bytes = added_bytes
        self.added_keys = added_keys
        self.evictable_bytes = 0
        """The new size of those written keys that the policy may evict."""
        self.replaced_bytes = 0
        """The old size of the evictable keys that the write replaces or deletes. They cannot be evicted to make room for it."""
        self.replaced_keys = 0
        self.sets_evictable_value = False
        """Whether the write stores a plain value that may be evicted. Such a value must fit even if the write adds nothing,
        whereas a collection may always shrink.
        """

    def exceeds_bytes(self, room: int) -> bool:
        """Returns whether the write exceeds the `room` that the protected keys leave, which may be negative."""
        return (self.added_bytes > 0 or self.sets_evictable_value) and self.added_bytes + self.replaced_bytes > room

    def exceeds_keys(self, room: int) -> bool:
        return (self.added_keys > 0 or self.sets_evictable_value) and self.added_keys + self.replaced_keys > room

    def exceeds_disk(self, bytes_max: int) -> bool:
        """Returns whether the write stores more evictable bytes than the `bytes_max` for which the disks have space."""
        return self.evictable_bytes > bytes_max and self.exceeds_bytes(bytes_max)


class NamespaceTable:
    """The namespaces of one shard, with their quota shares, usage and statistics. It decides which writes fit."""

    def __init__(self, usage: dict[int, NamespaceUsage]) -> None:
        """Starts with only the default namespace. `usage` is shared with the `KeyTable`, which keeps it up to date."""
        self._usage = usage
        self.allocation = FIRST_ALLOCATION
        self.shares: dict[int, QuotaShare] = {}
        self.stats: dict[int, NamespaceStats] = {}
        self.demand: dict[int, QuotaDemand] = {}
        # Each operation looks into the next two. Compiled code reads them faster than the fields of `shares`.
        self.default_ttls_ms: dict[int, int] = {}
        self._usable_since: dict[int, int] = {}
        """The lowest epoch that a request may have, by namespace number. It is the epoch of the namespace's last
        rename, or 0. Suspended namespaces are left out.
        """
        self.names: dict[int, str] = {}
        """The name of each namespace, by number. It is replaced by another object when a name changes."""
        self.limited: set[int] = set()
        """The numbers of the namespaces that have a quota or a finite write limit."""
        self.write_limits: dict[int, int] = {}
        """The bytes of the last `SetWriteLimit` of each namespace with an eviction policy, by number."""
        self.evicting: dict[int, Eviction] = {}
        """The eviction policy of each namespace that has one, by number."""
        self.volatile: set[int] = set()
        """The numbers of the namespaces that evict only keys with a TTL."""
        self.evicted: dict[int, int] = {}
        """The number of keys evicted from each namespace since the node last collected these counts for its metrics."""
        self.expired: dict[int, int] = {}
        """The number of expired keys removed from each namespace since the node last collected these counts."""
        self.adopt(FIRST_ALLOCATION)

    def adopt(self, allocation: QuotaAllocation) -> None:
        """Replaces the shard's namespaces and quota shares. Namespaces that remain keep their statistics."""
        # A flush gives a name a new number, and its writes may still be retried.
        until_ms = {of.namespace.name: self.stats[number].retryable_until_ms for number, of in self.shares.items()}
        names = {of.namespace.number: of.namespace.name for of in allocation.shares}
        for number, old in self.shares.items():  # The usage may have risen as far as the old share.
            demand = self.demand[number]
            demand.base_bytes, demand.base_keys = (
                max(demand.base_bytes, old.bytes_max),
                max(demand.base_keys, old.keys_max),
            )
        self.allocation, self.names = allocation, self.names if names == self.names else names
        self.shares = {share.namespace.number: share for share in allocation.shares}
        self.stats = {
            number: self.stats.get(number) or NamespaceStats(retryable_until_ms=until_ms.get(share.namespace.name, 0))
            for number, share in self.shares.items()
        }
        self.demand = {number: self.demand.get(number) or QuotaDemand() for number in self.shares}
        listed = [share.namespace for share in allocation.shares]
        self.default_ttls_ms = {each.number: each.default_ttl_ms for each in listed}
        self._usable_since = {each.number: each.renamed_epoch for each in listed if not each.suspended_epoch}
        self.evicting = {each.number: each.eviction for each in listed if each.eviction is not Eviction.NONE}
        self.volatile = {each.number for each in listed if each.eviction.is_volatile}
        self.set_write_limits(self.write_limits)

    def set_write_limits(self, limits: dict[int, int]) -> None:
        """Replaces the write limits. Those of namespaces without an eviction policy are dropped."""
        self.write_limits = {number: limits[number] for number in self.evicting if number in limits}
        self.limited = {number for number, of in self.shares.items() if min(of.bytes_max, of.keys_max) < UNLIMITED}
        self.limited |= {number for number, limit in self.write_limits.items() if limit < UNLIMITED}

    # --- Usage --------------------------------------------------------------------------------------------------------

    def usage(self, number: int) -> NamespaceUsage:
        """Returns the keys and bytes that this shard holds of the namespace `number`."""
        return self._usage.get(number) or NamespaceUsage()

    def count_change(self, kind: ChangeKind, number: int, *, is_created: bool, is_copied: bool) -> None:
        """Counts the change of a key in its namespace's statistics. `is_copied` says that a split's copy has made it."""
        if (stats := self.stats.get(number)) is not None:
            if kind is ChangeKind.EVICTED:
                stats.evictions += 1
                self.evicted[number] = self.evicted.get(number, 0) + 1
            elif kind is ChangeKind.EXPIRED:
                stats.expirations += 1
                self.expired[number] = self.expired.get(number, 0) + 1
            elif is_created and is_pinned(number):
                stats.creations += 1
            if kind is not ChangeKind.EXPIRED and not is_copied:
                stats.changes += 1

    def may_evict(self, number: int, *, expiry_ms: int, lease: int) -> bool:
        """Returns whether the namespace's policy may evict a key with this expiry and lease, where 0 means none."""
        return not lease and number in self.evicting and (expiry_ms != 0 or number not in self.volatile)

    def evictable(self, number: int) -> KeyTotals:
        """Returns the totals of the keys that the namespace's policy may evict. The next write may change the result."""
        if number not in self.evicting:
            return KeyTotals()
        used = self.usage(number)
        return used.volatile if number in self.volatile else used.volatile.plus(used.permanent)

    def protected(self, number: int) -> tuple[int, int]:
        """Returns the `(bytes, keys)` that the namespace's policy may not evict."""
        used = self.usage(number)
        if number not in self.evicting:
            return used.record_bytes, used.keys
        if number in self.volatile:
            return used.record_bytes - used.volatile.record_bytes, used.keys - used.volatile.keys
        return used.leased.record_bytes, used.leased.keys

    def total_usage(self) -> NamespaceUsage:
        """Returns the keys and bytes of all namespaces together, without leases, locks and what was flushed or dropped."""
        total = NamespaceUsage()
        for number, used in self._usage.items():
            if number in self.shares:
                total.keys += used.keys
                total.record_bytes += used.record_bytes
        return total

    def totals(self, number: int) -> NamespaceTotals:
        """Returns a copy of the usage and the counters of an existing namespace."""
        used = self.usage(number)
        return NamespaceTotals(used.record_bytes, used.keys, copy(self.stats[number]))

    def key_set_tag_of(self, number: int) -> bytes:
        """Returns a tag that changes whenever a key is created in the pinned namespace `number`, or removed from it.
        Its first `CREATIONS_TAG_BYTES` change only when a key is created, and the rest is the number of stored keys.
        """
        stats = self.stats.get(number)
        return _KEY_SET_TAG.pack(0 if stats is None else stats.creations, self.usage(number).keys)

    def keys_within(self, number: int, bytes_max: int) -> int:
        """Estimates how many keys of the namespace `number` fit into `bytes_max` bytes of records, but at least 1.

        Collections with pages do not count, because removing a key reads none of its pages. The result is based on an
        average, so use it only to size a batch whose work is also limited by the bytes that it really reads.
        """
        used = self.usage(number)
        return max(1, bytes_max * used.keys // max(1, used.record_bytes - used.paged_bytes()))

    def excess(self, number: int) -> tuple[int, int]:
        """Returns the `(bytes, keys)` by which an existing namespace exceeds its quota share; negative if it has room."""
        share, used = self.shares[number], self.usage(number)
        return used.record_bytes - share.bytes_max, used.keys - share.keys_max

    def is_over_share(self, number: int) -> bool:
        """Returns whether the namespace holds more bytes or more keys than this shard's quota share allows."""
        excess_bytes, excess_keys = self.excess(number)
        return excess_bytes > 0 or excess_keys > 0

    def limits(self, number: int, space: tuple[int, int]) -> tuple[int, int]:
        """Returns the `(bytes, keys)` beyond which the namespace evicts: its quota share, or `space` if that is less."""
        share = self.shares[number]
        return min(share.bytes_max, space[0]), min(share.keys_max, space[1])

    def capacity(self, number: int, space: tuple[int, int] = NO_SPACE_LIMIT) -> int:
        """Returns how many evictable keys of their mean size fit into the `limits`, beside the protected keys.

        The result is below the current number of evictable keys exactly if the namespace exceeds its limits.
        """
        (bytes_max, keys_max), (protected_bytes, protected_keys) = self.limits(number, space), self.protected(number)
        evictable = self.evictable(number)
        by_size = (bytes_max - protected_bytes) * max(1, evictable.keys) // max(1, evictable.record_bytes)
        return min(keys_max - protected_keys, by_size)

    def is_dropped(self, number: int) -> bool:
        """Returns whether the namespace once existed and has been dropped."""
        was_listed = not _is_internal(number) and serial_of(number) < self.allocation.next_number
        return was_listed and number not in self.shares

    def is_loading(self, number: int) -> bool:
        """Returns whether a restore or a conversion may still fill the namespace: it was created under a temporary name,
        has never been renamed, and does not evict yet.
        """
        share = self.shares.get(number)
        if share is None or share.namespace.renamed_epoch or number in self.evicting:
            return False
        return is_temporary(share.namespace.name)

    def has_lost_name(self, number: int, epoch: int) -> bool:
        """Returns whether the namespace has been dropped or renamed since the list of `epoch`."""
        return self.refusal(number, epoch) is _OUTDATED

    def dropped_with_keys(self) -> list[int]:
        return [number for number, used in self._usage.items() if used.keys and self.is_dropped(number)]

    def dropped_bytes(self) -> int:
        """Returns the record bytes of the keys that dropped namespaces still have."""
        return sum([self._usage[number].record_bytes for number in self.dropped_with_keys()])

    def stored_bytes(self) -> int:
        """Returns the record bytes of all keys, including those of dropped namespaces that are not removed yet."""
        # The size of a key includes its pages, but the pages of a removed collection outlast the key.
        return max(self.total_usage().record_bytes + self.dropped_bytes(), self.usage(PAGES).record_bytes)

    # --- Quota checks -------------------------------------------------------------------------------------------------

    def refusal(self, number: int, epoch: int = ANY_EPOCH) -> Failure | None:
        """Returns why a request that states `epoch` cannot use the namespace `number`, or None if it can."""
        if _is_internal(number):
            return None
        since = self._usable_since.get(number)
        if since is not None and epoch >= since:
            return None
        share = self.shares.get(number)
        if share is None:
            return _OUTDATED if self.is_dropped(number) else _NOT_ARRIVED
        if epoch == DESPITE_SUSPENSION:
            return None
        return _OUTDATED if epoch < share.namespace.renamed_epoch else _SUSPENDED

    def room(self, number: int) -> tuple[int, int]:
        """Returns the `(bytes, keys)` of the quota share that the protected keys leave. They may be negative."""
        share, (size, keys) = self.shares[number], self.protected(number)
        return share.bytes_max - size, share.keys_max - keys

    def overdraft(self, number: int) -> tuple[int, int]:
        """Returns the `(bytes, keys)` that one write with `QuotaCharge.may_overdraw` may add to a full namespace."""
        share = self.shares[number]
        return (
            max(OVERDRAFT_BYTES_MIN, share.bytes_max // OVERDRAFT_DIVISOR),
            max(OVERDRAFT_KEYS_MIN, share.keys_max // OVERDRAFT_DIVISOR),
        )

    def has_overdraft(self, number: int, percent: int) -> bool:
        """Returns whether a namespace has a limit, and has used less than `percent` of its `overdraft`. Only a leader
        asks, before it proposes a write, so the answer need not be the same on all replicas.
        """
        if number not in self.limited:
            return False
        share, used, demand = self.shares[number], self.usage(number), self.demand[number]
        demand.base_bytes = max(share.bytes_max, min(demand.base_bytes, used.record_bytes))
        demand.base_keys = max(share.keys_max, min(demand.base_keys, used.keys))
        size, keys = self.overdraft(number)
        return (
            used.record_bytes - demand.base_bytes < size * percent // 100
            and used.keys - demand.base_keys < keys * percent // 100
        )

    def admit(self, number: int, charge: QuotaCharge) -> bool:
        """Returns whether an existing namespace accepts a write with this `charge`.

        The shard stops asking for more quota once a write fits that is at least as large as its `QuotaDemand`.
        """
        if charge.may_overdraw:
            size, keys = self.overdraft(number)
            if charge.added_bytes <= size and charge.added_keys <= keys:
                return True
        if (write_limit := self.write_limits.get(number)) is not None:
            room_bytes, room_keys = self.room(number)
            if charge.exceeds_disk(write_limit) or charge.exceeds_bytes(room_bytes) or charge.exceeds_keys(room_keys):
                return False
        added_bytes, added_keys = charge.added_bytes, charge.added_keys
        excess_bytes, excess_keys = self.excess(number)
        if added_bytes <= max(0, -excess_bytes) and added_keys <= max(0, -excess_keys):
            demand = self.demand[number]
            if added_bytes >= demand.wanted_bytes and added_keys >= demand.wanted_keys:
                demand.wanted_bytes = demand.wanted_keys = 0
            return True
        namespace, stats = self.shares[number].namespace, self.stats[number]
        evicts = namespace.eviction is not Eviction.NONE and not (stats.exhausted and self.is_over_share(number))
        return evicts and added_bytes <= namespace.bytes_max

    def refuse(self, number: int, charge: QuotaCharge, now_ms: int) -> Failure:
        """Returns the `Failure` for a write that exceeds a limit. If more quota would help, it records that demand."""
        share, used = self.shares[number], self.usage(number)
        name, added_bytes, added_keys = share.namespace.name, charge.added_bytes, charge.added_keys
        if failure := self._write_limit_failure(number, charge):
            return failure
        if added_bytes > share.namespace.bytes_max:
            return Failure(
                QuotaExceeded.reason,
                f"after this write, its keys alone would take {added_bytes} bytes or more (a collection counts with all its "
                f"elements, old and new), and namespace {name} is limited to {share.namespace.bytes_max} "
                f"bytes: `raftcache namespace set {name} --max-bytes SIZE` raises the limit",
            )
        self.demand[number].record_demand(size=added_bytes, keys=added_keys, now_ms=now_ms)
        if number in self.write_limits:
            return self._no_room_failure(number, charge)
        unit, limit, own, held = "bytes", share.namespace.bytes_max, share.bytes_max, used.record_bytes
        if added_keys > 0 and used.keys + added_keys > share.keys_max:
            unit, limit, own, held = "keys", share.namespace.keys_max, share.keys_max, used.keys
        if number in self.evicting:
            return Failure(
                QuotaExceeded.reason,
                f"namespace {name} is limited to {limit} {unit}, and this shard has no key left to evict: keys with a lease "
                f"stay, and with --evict ttl those without a TTL. Delete keys, or raise --max-{unit}",
            )
        if is_pinned(number):
            return Failure(
                QuotaExceeded.reason,
                f"namespace {name} is limited to {limit} {unit}, and holds {held}: delete keys, or use `raftcache namespace set "
                f"{name}` with a higher --max-{unit} or with --evict s3fifo",
            )
        return Failure(
            QuotaExceeded.reason,
            f"namespace {name} is limited to {limit} {unit}; this shard holds {held} of its share of {own}. If other shards "
            f"have unused quota, it moves here: try again in a second. Otherwise delete keys, or use `raftcache namespace set {name}` "
            f"with a higher --max-{unit} or with --evict s3fifo",
        )

    def _write_limit_failure(self, number: int, charge: QuotaCharge) -> Failure | None:
        name = self.shares[number].namespace.name
        bytes_max = self.write_limits.get(number, UNLIMITED)
        if charge.exceeds_disk(bytes_max):
            return Failure(
                QuotaExceeded.reason,
                f"after this write, its keys would take {charge.evictable_bytes} bytes, but the nodes of this shard have space "
                f"for only {bytes_max} evictable bytes of namespace {name}. Delete keys that cannot be evicted, or add disk space",
            )
        return None

    def _no_room_failure(self, number: int, charge: QuotaCharge) -> Failure:
        share, (size, keys) = self.shares[number], self.protected(number)
        unit, limit, own, held = "bytes", share.namespace.bytes_max, share.bytes_max, size
        if charge.exceeds_keys(share.keys_max - keys):
            unit, limit, own, held = "keys", share.namespace.keys_max, share.keys_max, keys
        which = "with a lease or without a TTL" if number in self.volatile else "with a lease"
        retry = "" if own == limit else ". If other shards can spare quota, it moves here: try again in a second"
        return Failure(
            QuotaExceeded.reason,
            f"namespace {share.namespace.name} is limited to {limit} {unit}, and eviction cannot make room for this write: "
            f"this shard may hold {own}, and keys {which} take {held}. Delete keys, or raise --max-{unit}{retry}",
        )

    # --- `M namespaces` -----------------------------------------------------------------------------------------------

    def store(self, records: Records) -> None:
        """Stores the namespaces with their quota shares and counters. Defaults are stored too, or `hash_metadata` would
        look for the record on a page that may be cold.
        """
        stats = {number: of for number, of in self.stats.items() if of != NamespaceStats()}
        ShardNamespaces(self.allocation, stats, self.write_limits).store(records)

    def load(self, records: Records) -> None:
        """Loads the namespaces that `store` wrote to `records`, if any. Raises: `Corruption`, `UnsupportedVersion`."""
        if records.get(NAMESPACES_KEY) is not None:
            stored = ShardNamespaces.load(records)
            self.shares, self.stats, self.write_limits = {}, stored.stats, stored.write_limits
            self.adopt(stored.allocation)


def _is_internal(number: int) -> bool:
    return DEFAULT_NAMESPACE < number < FIRST_NAMED_NAMESPACE
