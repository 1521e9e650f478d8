"""The namespaces of one shard: their settings, and the shard's share of their quotas.

The cluster metadata says which namespaces exist. But a shard follows its own `QuotaAllocation`, which arrives through
its log (`SetNamespaces`), so all replicas refuse the same writes.

Rules of this file:
- A namespace number is never reused. An unlisted one whose `serial_of` is below `QuotaAllocation.next_number` was
  dropped, and any other has not arrived yet.
- A request names its namespace by number, and states the epoch of the list in which its node has looked that up. It is
  refused if the namespace was renamed since, so no node needs to have heard of a rename.
- Without eviction, a write is refused if it adds bytes or keys beyond the shard's share. With eviction, a write is
  refused only if the whole namespace could not hold it, and the leader evicts the excess. If the leader finds nothing
  to evict, the first rule applies.
- The internal namespaces, between the default one and `FIRST_NAMED_NAMESPACE`, have neither settings nor quotas.
"""

from dataclasses import dataclass
from enum import IntEnum
from struct import Struct
from struct import error as struct_error
from typing import Final

from raftcache.errors import NamespaceChanged, QuotaExceeded, Unavailable
from raftcache.formats import MalformedBytes
from raftcache.statemachine.model.collection_records import PAGES
from raftcache.statemachine.model.layout import DEFAULT_NAMESPACE, FIRST_NAMED_NAMESPACE, damaged_record_error, seal
from raftcache.statemachine.model.records import Records
from raftcache.statemachine.model.results import Failure
from raftcache.statemachine.model.slots import is_pinned, serial_of
from raftcache.statemachine.tables.meta import META_VERSION, NAMESPACES_KEY, NamespaceUsage, load_body

DEFAULT_NAME: Final = "default"
UNLIMITED: Final = (1 << 62) - 1
"""The quota value that means no limit. It is the largest number that compiled code keeps in a machine word."""
ANY_EPOCH: Final = UNLIMITED
"""An epoch later than that of any list of namespaces, so that no rename refuses a request which has it."""
CREATIONS_TAG_BYTES: Final = 8
"""The number of leading bytes of a key set tag (`NamespaceTable.key_set_tag_of`) that change only when a key is
created, and not when one is removed.
"""

_KEY_SET_TAG = Struct(">QQ")
_ALLOCATION = Struct(">QQQIQH")
_SHARE = Struct(">IQQBQQQQQB")
_COUNTERS = Struct(">IQQ?QQQ")

_OUTDATED: Final = Failure(
    NamespaceChanged.reason, "the namespace was flushed, dropped or renamed; nothing was changed"
)
_NOT_ARRIVED: Final = Failure(Unavailable.reason, "the namespace is new, and has not reached this shard yet")
_SUSPENDED: Final = Failure(Unavailable.reason, "the namespace is being dropped or renamed; nothing was changed")


class Eviction(IntEnum):
    """Which keys a namespace evicts when it exceeds its quota.

    The numeric values are part of the formats of the log and of backups. In backups of release 0.3, the value 2 means
    the policy `lfu`, which `S3FIFO` has replaced.
    """

    NONE = 0
    LRU = 1
    S3FIFO = 2
    TTL = 3


@dataclass(slots=True, frozen=True)
class Namespace:
    """The settings of a namespace: its name, quotas, eviction policy and default TTL. The quotas are for all shards
    together.
    """

    number: int = DEFAULT_NAMESPACE
    name: str = DEFAULT_NAME
    bytes_max: int = UNLIMITED
    """The quota in bytes, where each key counts for its `footprint`."""
    keys_max: int = UNLIMITED
    eviction: Eviction = Eviction.NONE
    default_ttl_ms: int = 0
    """The TTL of a key whose write names none, or 0 if such keys never expire."""
    renamed_epoch: int = 0
    """The epoch of the list of namespaces at which it was last renamed, or 0 if it never was."""
    suspended_epoch: int = 0
    """The epoch since which it serves no request, because it is about to lose its name, or 0 if it serves."""

    def limits(self) -> tuple[int, int]:
        """Returns its quotas of bytes and of keys."""
        return self.bytes_max, self.keys_max

    def is_limited(self) -> bool:
        """Returns whether the namespace has a quota on its bytes or on its number of keys."""
        return min(self.bytes_max, self.keys_max) < UNLIMITED


@dataclass(slots=True, frozen=True)
class QuotaShare:
    """One shard's share of a namespace's quota: the bytes and keys that the shard may hold.

    A value of 0 allows nothing.
    """

    namespace: Namespace
    bytes_max: int = UNLIMITED
    keys_max: int = UNLIMITED


@dataclass(slots=True, frozen=True)
class QuotaAllocation:
    """The list of all namespaces with one shard's share of each quota."""

    stamp: tuple[int, int]
    """The term of the catalog leader that last divided the quotas, and this allocation's sequence number among the
    shard's allocations.
    """
    epoch: int
    """The epoch of the cluster's namespace list that this allocation was made from."""
    next_number: int
    """The lowest serial number (the number without the bit `PINNED`) that a new namespace can get. A namespace with a
    lower one that is not in `shares` was dropped.
    """
    shares: tuple[QuotaShare, ...]
    """The shard's quota share of each namespace, starting with the default namespace."""
    token_floor: int = 0
    """The number above which the fencing tokens of named namespaces must lie (`NamespaceList.token_floor`)."""

    def encode(self) -> bytes:
        """Returns the namespaces and the shard's part of their quotas as bytes, for the log and the store.

        Raises: `struct.error` if a number does not fit its field.
        """
        parts = [_ALLOCATION.pack(*self.stamp, self.epoch, self.next_number, self.token_floor, len(self.shares))]
        for share in self.shares:
            of, name = share.namespace, share.namespace.name.encode("ascii")
            settings = (of.number, of.bytes_max, of.keys_max, of.eviction, of.default_ttl_ms)
            epochs = (of.renamed_epoch, of.suspended_epoch)
            parts += (_SHARE.pack(*settings, *epochs, share.bytes_max, share.keys_max, len(name)), name)
        return b"".join(parts)


FIRST_ALLOCATION: Final = QuotaAllocation((0, 0), 0, FIRST_NAMED_NAMESPACE, (QuotaShare(Namespace()),))


def read_allocation(data: bytes, at: int) -> tuple[QuotaAllocation, int]:
    """Decodes a list of namespaces with one shard's part of their quotas at offset `at`, and returns it with the offset
    of its end.

    Raises: `MalformedBytes`, `struct.error`.
    """
    term, count, epoch, next_number, token_floor, listed = _ALLOCATION.unpack_from(data, at)
    at += _ALLOCATION.size
    shares: list[QuotaShare] = []
    for _ in range(listed):
        number, bytes_max, keys_max, eviction, ttl_ms, renamed, suspended, own_bytes, own_keys, length = (
            _SHARE.unpack_from(data, at)
        )
        at += _SHARE.size + length
        name = data[at - length : at]
        if eviction > Eviction.TTL or not name.isascii():
            raise MalformedBytes(f"namespace before {at}: the name {name!r} or the eviction {eviction} cannot be")
        namespace = Namespace(
            number, name.decode(), bytes_max, keys_max, Eviction(eviction), ttl_ms, renamed, suspended
        )
        shares.append(QuotaShare(namespace, own_bytes, own_keys))
    return QuotaAllocation((term, count), epoch, next_number, tuple(shares), token_floor), at


@dataclass(slots=True)
class NamespaceStats:
    """The counters of one namespace in one shard: evictions, expirations, and unmet demand for quota.

    The fields up to `locked_until_ms` are replicated. The others are local, and start at 0 when the state is loaded.
    """

    evictions: int = 0
    expirations: int = 0
    """The total number of keys that were removed because they expired."""
    exhausted: bool = False
    """Whether the leader found nothing to evict although the namespace exceeded its share."""
    creations: int = 0
    """The total number of keys that were created. Only a pinned namespace counts them."""
    changes: int = 0
    """How often a key has changed, other than by expiring. The default namespace does not count them."""
    locked_until_ms: int = 0
    """The shard time by which all claims to its locks have expired. The default namespace does not keep it."""
    wanted_bytes: int = 0
    wanted_keys: int = 0
    wanted_ms: int = 0
    """The shard time at which a write last lacked quota.

    `wanted_bytes` and `wanted_keys` say how much, until a write finds it.
    """
    victim_bytes: int = 0
    """The moving average of the quota bytes of recently evicted keys, or 0 before the first eviction. No replicated
    state depends on it.
    """

    def record_victim(self, size: int) -> None:
        """Adds an evicted key that counted for `size` bytes to the average `victim_bytes`."""
        self.victim_bytes = (7 * self.victim_bytes + size) >> 3 if self.victim_bytes else size

    def record_demand(self, *, size: int, keys: int, now_ms: int) -> None:
        """Records that a write needed `size` bytes and `keys` keys of quota, so that the cluster's controller can give
        this shard a larger part of the namespace's quota.
        """
        self.wanted_bytes, self.wanted_keys, self.wanted_ms = max(0, size), max(0, keys), now_ms


class NamespaceTable:
    """The namespaces that one shard knows, with their quota shares, usage and statistics.

    It decides which writes fit.
    """

    def __init__(self, usage: dict[int, NamespaceUsage]) -> None:
        """Creates a shard's table of namespaces, with only the default one in it.

        `usage` has the key and byte counts by namespace number, and is shared with the `KeyTable`, which keeps it up to
        date.
        """
        self._usage = usage
        self.allocation = FIRST_ALLOCATION
        self.shares: dict[int, QuotaShare] = {}
        self.stats: dict[int, NamespaceStats] = {}
        """The statistics of the default namespace and of each named one, by number.

        It has the same keys as `shares`.
        """
        self.limited: set[int] = set()
        """The numbers of the namespaces that have a quota."""
        self.evicting: dict[int, Eviction] = {}
        """The eviction policy of each namespace that has both a quota and a policy, by number."""
        self.adopt(FIRST_ALLOCATION)

    def adopt(self, allocation: QuotaAllocation) -> None:
        """Replaces the shard's namespaces and quota shares by the given ones.

        Namespaces that remain keep their statistics.
        """
        self.allocation = allocation
        self.shares = {share.namespace.number: share for share in allocation.shares}
        self.stats = {number: self.stats.get(number) or NamespaceStats() for number in self.shares}
        self.limited = {number for number, of in self.shares.items() if min(of.bytes_max, of.keys_max) < UNLIMITED}
        policies = {number: of.namespace.eviction for number, of in self.shares.items() if number in self.limited}
        self.evicting = {number: policy for number, policy in policies.items() if policy is not Eviction.NONE}

    # --- Usage --------------------------------------------------------------------------------------------------------

    def usage(self, number: int) -> NamespaceUsage:
        """Returns the keys and bytes that this shard holds of the namespace `number`."""
        return self._usage.get(number) or NamespaceUsage()

    def key_set_tag_of(self, number: int) -> bytes:
        """Returns a tag that changes whenever a key is created in the pinned namespace `number`, or removed from it.
        Its first `CREATIONS_TAG_BYTES` change only when a key is created, and the rest is the number of stored keys.
        """
        stats = self.stats.get(number)
        return _KEY_SET_TAG.pack(0 if stats is None else stats.creations, self.usage(number).keys)

    def keys_within(self, number: int, bytes_max: int) -> int:
        """Estimates how many keys of the namespace `number` together have `bytes_max` bytes of records, and returns at
        least 1.

        The pages of collections are left out, because removing a key reads none of them. Pages are counted only for the
        whole shard, so the estimate is too high if another namespace has many.
        """
        used = self.usage(number)
        # A page counts for up to a half more in its collection's quota than as a record.
        own_bytes = used.record_bytes - 3 * self.usage(PAGES).record_bytes // 2
        return max(1, bytes_max * used.keys // max(1, own_bytes))

    def excess(self, number: int) -> tuple[int, int]:
        """Returns the bytes and the keys that an existing namespace holds beyond this shard's quota share (its part of
        the namespace's cluster-wide limit).

        Negative values are free quota.
        """
        share, used = self.shares[number], self.usage(number)
        return used.record_bytes - share.bytes_max, used.keys - share.keys_max

    def is_over_share(self, number: int) -> bool:
        """Returns whether the namespace holds more bytes or more keys than this shard's quota share allows."""
        excess_bytes, excess_keys = self.excess(number)
        return excess_bytes > 0 or excess_keys > 0

    def capacity(self, number: int) -> int:
        """Returns how many keys of the namespace's mean size fit into this shard's quota share.

        The result is below the current key count exactly if the namespace exceeds its share.
        """
        share, used = self.shares[number], self.usage(number)
        return min(share.keys_max, share.bytes_max * max(1, used.keys) // max(1, used.record_bytes))

    def is_dropped(self, number: int) -> bool:
        """Returns whether the namespace once existed and has been dropped."""
        return FIRST_NAMED_NAMESPACE <= serial_of(number) < self.allocation.next_number and number not in self.shares

    def dropped_with_keys(self) -> list[int]:
        """Returns the numbers of the dropped namespaces that still have stored keys."""
        return [number for number, used in self._usage.items() if used.keys and self.is_dropped(number)]

    # --- Quota checks -------------------------------------------------------------------------------------------------

    def refusal(self, number: int, epoch: int = ANY_EPOCH) -> Failure | None:
        """Returns why a request cannot use the namespace `number`, or None if it can. `epoch` is that of the list in
        which the number was looked up.
        """
        if number < FIRST_NAMED_NAMESPACE:
            return None
        share = self.shares.get(number)
        if share is None:
            return _OUTDATED if self.is_dropped(number) else _NOT_ARRIVED
        if epoch < share.namespace.renamed_epoch:
            return _OUTDATED
        return _SUSPENDED if share.namespace.suspended_epoch else None

    def admit(self, number: int, *, added_bytes: int, added_keys: int) -> bool:
        """Returns whether a write may add this many bytes and keys to an existing namespace.

        A namespace with an eviction policy admits writes beyond this shard's part of its quota, as long as there is
        something to evict. A write that fits also withdraws the shard's request for more quota, if it is at least as
        large as that request.
        """
        namespace, stats = self.shares[number].namespace, self.stats[number]
        excess_bytes, excess_keys = self.excess(number)
        if added_bytes <= max(0, -excess_bytes) and added_keys <= max(0, -excess_keys):
            if added_bytes >= stats.wanted_bytes and added_keys >= stats.wanted_keys:
                stats.wanted_bytes = stats.wanted_keys = 0
            return True
        evicts = namespace.eviction is not Eviction.NONE and not (stats.exhausted and self.is_over_share(number))
        return evicts and added_bytes <= namespace.bytes_max

    def refuse(self, number: int, *, added_bytes: int, added_keys: int, now_ms: int) -> Failure:
        """Returns the `Failure` for a write that would exceed this shard's share of the quota of the namespace with the
        id `number`.

        It also records the demand, so that the cluster's quota allocator can give this shard a part of the other
        shards' shares.
        """
        share, used, stats = self.shares[number], self.usage(number), self.stats[number]
        name = share.namespace.name
        if added_bytes > share.namespace.bytes_max:
            return Failure(
                QuotaExceeded.reason,
                f"after this write, its keys alone would take {added_bytes} bytes or more (a collection counts with all its "
                f"elements, old and new), and namespace {name} is limited to {share.namespace.bytes_max} "
                f"bytes: `raftcache namespace set {name} --max-bytes SIZE` raises the limit",
            )
        stats.record_demand(size=added_bytes, keys=added_keys, now_ms=now_ms)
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

    # --- `M namespaces` -----------------------------------------------------------------------------------------------

    def store(self, records: Records) -> None:
        """Writes the namespaces' settings, quota shares and counts of created, evicted and expired keys to `records`,
        unless all still have the values of a new shard.
        """
        rows = []
        for number, of in self.stats.items():
            counters = [of.evictions, of.expirations, of.exhausted, of.creations, of.changes, of.locked_until_ms]
            if any(counters):
                rows.append(_COUNTERS.pack(number, *counters))
        if rows or self.allocation != FIRST_ALLOCATION:
            body = b"".join([bytes([META_VERSION]), self.allocation.encode(), *rows])
            records.put(NAMESPACES_KEY, seal(NAMESPACES_KEY, body))

    def load(self, records: Records) -> None:
        """Loads the namespaces that `store` wrote to `records`, if any. Raises: `Corruption`, `UnsupportedVersion`."""
        if records.get(NAMESPACES_KEY) is None:
            return
        body = load_body(records, NAMESPACES_KEY)
        try:
            allocation, at = read_allocation(body, 1)
            self.stats = {
                row[0]: NamespaceStats(row[1], row[2], row[3], row[4], row[5], row[6])
                for row in _COUNTERS.iter_unpack(body[at:])
            }
        except (struct_error, MalformedBytes) as error:
            raise damaged_record_error(NAMESPACES_KEY, body, f"has no namespaces: {error}") from error
        self.adopt(allocation)
