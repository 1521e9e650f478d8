"""The namespaces as one shard knows them: their settings, and the shard's share of their limits.

The directory says which namespaces exist. A shard goes by its own `QuotaAllocation`, which reaches it through its log (`SetNamespaces`), so
all replicas refuse the same writes.

Rules of this file:
- a number is never used again. One below `QuotaAllocation.next_number` that is not listed was dropped; a higher one has not arrived yet;
- without eviction a write is refused if it adds bytes or keys beyond the share. With eviction only a write that the whole namespace
  could not hold is refused, and the leader removes the excess; if it finds nothing to remove, the first rule holds;
- the cluster's own namespaces, between the default one and `FIRST_NAMED_NAMESPACE`, have neither settings nor limits.
"""

from dataclasses import dataclass
from enum import IntEnum
from struct import Struct
from struct import error as struct_error
from typing import Final

from raftcache.errors import NamespaceNotFound, QuotaExceeded, Unavailable
from raftcache.statemachine.model.layout import (
    DEFAULT_NAMESPACE,
    FIRST_NAMED_NAMESPACE,
    MalformedBytes,
    damaged_record_error,
    seal,
)
from raftcache.statemachine.model.records import Records
from raftcache.statemachine.model.results import Failure
from raftcache.statemachine.tables.meta import META_VERSION, NAMESPACES_KEY, NamespaceUsage, load_body

DEFAULT_NAME: Final = "default"
UNLIMITED: Final = (1 << 62) - 1
"""The largest number that compiled code keeps in a machine word."""

_ALLOCATION = Struct(">QQQIH")
_SHARE = Struct(">IQQBQQQB")
_REMOVALS = Struct(">IQQ?")


class Eviction(IntEnum):
    """Which keys a full namespace gives up. Values are part of the command format."""

    NONE = 0
    LRU = 1
    LFU = 2
    TTL = 3


@dataclass(slots=True, frozen=True)
class Namespace:
    """What operators decide for a namespace. The limits are those of all shards together."""

    number: int = DEFAULT_NAMESPACE
    name: str = DEFAULT_NAME
    bytes_max: int = UNLIMITED
    """Counted by `footprint`."""
    keys_max: int = UNLIMITED
    eviction: Eviction = Eviction.NONE
    default_ttl_ms: int = 0
    """Of a key whose write names no TTL; 0: none."""

    def is_limited(self) -> bool:
        return min(self.bytes_max, self.keys_max) < UNLIMITED


@dataclass(slots=True, frozen=True)
class QuotaShare:
    """What one shard may hold of a namespace. 0 is a limit like any other."""

    namespace: Namespace
    bytes_max: int = UNLIMITED
    keys_max: int = UNLIMITED


@dataclass(slots=True, frozen=True)
class QuotaAllocation:
    """All namespaces of one shard."""

    stamp: tuple[int, int]
    """The term of the catalog's leader that made it, and how many allotments the shard has had with it."""
    epoch: int
    """Of the list of namespaces that it was made from."""
    next_number: int
    shares: tuple[QuotaShare, ...]
    """The first one is the default namespace's."""

    def encode(self) -> bytes:
        """Raises: `struct.error` where a number does not fit."""
        parts = [_ALLOCATION.pack(*self.stamp, self.epoch, self.next_number, len(self.shares))]
        for share in self.shares:
            of, name = share.namespace, share.namespace.name.encode("ascii")
            settings = (of.number, of.bytes_max, of.keys_max, of.eviction, of.default_ttl_ms)
            parts += (_SHARE.pack(*settings, share.bytes_max, share.keys_max, len(name)), name)
        return b"".join(parts)


FIRST_ALLOCATION: Final = QuotaAllocation((0, 0), 0, FIRST_NAMED_NAMESPACE, (QuotaShare(Namespace()),))


def read_allocation(data: bytes, at: int) -> tuple[QuotaAllocation, int]:
    """The inverse of `QuotaAllocation.encode`, and where it ends. Raises: `MalformedBytes`, `struct.error`."""
    term, count, epoch, next_number, listed = _ALLOCATION.unpack_from(data, at)
    at += _ALLOCATION.size
    shares: list[QuotaShare] = []
    for _ in range(listed):
        number, bytes_max, keys_max, eviction, ttl_ms, own_bytes, own_keys, length = _SHARE.unpack_from(data, at)
        at += _SHARE.size + length
        name = data[at - length : at]
        if eviction > Eviction.TTL or not name.isascii():
            raise MalformedBytes(f"namespace before {at}: the name {name!r} or the eviction {eviction} cannot be")
        namespace = Namespace(number, name.decode(), bytes_max, keys_max, Eviction(eviction), ttl_ms)
        shares.append(QuotaShare(namespace, own_bytes, own_keys))
    return QuotaAllocation((term, count), epoch, next_number, tuple(shares)), at


@dataclass(slots=True)
class NamespaceStats:
    """What has happened to a namespace in one shard."""

    evictions: int = 0
    expirations: int = 0
    """Keys removed, ever."""
    exhausted: bool = False
    """The leader found nothing to evict (`Evict`). These three are replicated; the others are this replica's own, since it loaded its state."""
    hits: int = 0
    misses: int = 0
    wanted_bytes: int = 0
    wanted_keys: int = 0
    wanted_ms: int = 0
    """Room that a write lacked and has not found since, and its shard time."""

    def record_demand(self, *, size: int, keys: int, now_ms: int) -> None:
        """The shard is to borrow so much room."""
        self.wanted_bytes, self.wanted_keys, self.wanted_ms = max(0, size), max(0, keys), now_ms


class NamespaceTable:
    """See the module."""

    def __init__(self, usage: dict[int, NamespaceUsage]) -> None:
        """`usage` is kept up to date by the `KeyTable`."""
        self._usage = usage
        self.allocation = FIRST_ALLOCATION
        self.shares: dict[int, QuotaShare] = {}
        self.stats: dict[int, NamespaceStats] = {}
        """Both by number, of the default namespace and the named ones."""
        self.limited: set[int] = set()
        """Those with a limit."""
        self.evicting: dict[int, Eviction] = {}
        """Those of them with a policy."""
        self.adopt(FIRST_ALLOCATION)

    def adopt(self, allocation: QuotaAllocation) -> None:
        """Go by it from now on."""
        self.allocation = allocation
        self.shares = {share.namespace.number: share for share in allocation.shares}
        self.stats = {number: self.stats.get(number) or NamespaceStats() for number in self.shares}
        self.limited = {number for number, of in self.shares.items() if min(of.bytes_max, of.keys_max) < UNLIMITED}
        policies = {number: of.namespace.eviction for number, of in self.shares.items() if number in self.limited}
        self.evicting = {number: policy for number, policy in policies.items() if policy is not Eviction.NONE}

    def count_get(self, number: int, *, hit: bool) -> None:
        """A get was answered."""
        activity = self.stats.get(number)
        if activity is not None:
            if hit:
                activity.hits += 1
            else:
                activity.misses += 1

    # --- What they hold -----------------------------------------------------------------------------------------------

    def usage(self, number: int) -> NamespaceUsage:
        """What the shard holds of a namespace."""
        return self._usage.get(number) or NamespaceUsage()

    def excess(self, number: int) -> tuple[int, int]:
        """Bytes and keys that a namespace of `shares` holds beyond its share; negative where there is room."""
        share, used = self.shares[number], self.usage(number)
        return used.record_bytes - share.bytes_max, used.keys - share.keys_max

    def is_over_share(self, number: int) -> bool:
        """Whether it has any excess."""
        excess_bytes, excess_keys = self.excess(number)
        return excess_bytes > 0 or excess_keys > 0

    def capacity(self, number: int) -> int:
        """How many keys of its mean size fit into its share. Fewer than it has, exactly if it `is_over_share`."""
        share, used = self.shares[number], self.usage(number)
        return min(share.keys_max, share.bytes_max * max(1, used.keys) // max(1, used.record_bytes))

    def is_dropped(self, number: int) -> bool:
        """Whether the namespace has existed, and does no more."""
        return FIRST_NAMED_NAMESPACE <= number < self.allocation.next_number and number not in self.shares

    def dropped_with_keys(self) -> list[int]:
        """The dropped namespaces that still have records."""
        return [number for number, used in self._usage.items() if used.keys and self.is_dropped(number)]

    # --- What they refuse ---------------------------------------------------------------------------------------------

    def failure_if_missing(self, number: int) -> Failure | None:
        """Why the namespace cannot be used; None if it can."""
        if number < FIRST_NAMED_NAMESPACE or number in self.shares:
            return None
        if self.is_dropped(number):
            return Failure(NamespaceNotFound.reason, "the namespace was dropped; nothing was changed")
        return Failure(Unavailable.reason, "the namespace is new, and has not reached this shard yet")

    def admit(self, number: int, *, added_bytes: int, added_keys: int) -> bool:
        """Whether a write may add so much to a namespace of `shares`. Room that it takes is wanted no more."""
        namespace, activity = self.shares[number].namespace, self.stats[number]
        excess_bytes, excess_keys = self.excess(number)
        if added_bytes <= max(0, -excess_bytes) and added_keys <= max(0, -excess_keys):
            if added_bytes >= activity.wanted_bytes and added_keys >= activity.wanted_keys:
                activity.wanted_bytes = activity.wanted_keys = 0
            return True
        evicts = namespace.eviction is not Eviction.NONE and not (activity.exhausted and self.is_over_share(number))
        return evicts and added_bytes <= namespace.bytes_max

    def refuse(self, number: int, *, added_bytes: int, added_keys: int, now_ms: int) -> Failure:
        """The answer to a write without room. Notes what it wanted, so that the shard may borrow it."""
        share, used, activity = self.shares[number], self.usage(number), self.stats[number]
        name = share.namespace.name
        if added_bytes > share.namespace.bytes_max:
            return Failure(
                QuotaExceeded.reason,
                f"the write counts for {added_bytes} bytes, and namespace {name} is limited to {share.namespace.bytes_max} "
                f"bytes: `raftcache namespace set {name} --max-bytes SIZE` raises the limit",
            )
        activity.record_demand(size=added_bytes, keys=added_keys, now_ms=now_ms)
        unit, limit, own, held = "bytes", share.namespace.bytes_max, share.bytes_max, used.record_bytes
        if added_keys > 0 and used.keys + added_keys > share.keys_max:
            unit, limit, own, held = "keys", share.namespace.keys_max, share.keys_max, used.keys
        if number in self.evicting:
            return Failure(
                QuotaExceeded.reason,
                f"namespace {name} is limited to {limit} {unit}, and this shard has no key left to evict: keys with a lease "
                f"stay, and with --evict ttl those without a TTL. Delete keys, or raise --max-{unit}",
            )
        return Failure(
            QuotaExceeded.reason,
            f"namespace {name} is limited to {limit} {unit}; this shard holds {held} of its share of {own}. If other shards "
            f"have room it borrows that: try again in a second. Else delete keys, or use `raftcache namespace set {name}` "
            f"with a higher --max-{unit} or with --evict lru",
        )

    # --- `M namespaces` -----------------------------------------------------------------------------------------------

    def store(self, records: Records) -> None:
        """Writes the namespaces' settings, shares and removal counters to `records`, unless all still have the values
        of a new shard.
        """
        counted = [(number, of) for number, of in self.stats.items() if of.evictions or of.expirations or of.exhausted]
        if counted or self.allocation != FIRST_ALLOCATION:
            rows = [_REMOVALS.pack(number, of.evictions, of.expirations, of.exhausted) for number, of in counted]
            body = b"".join([bytes([META_VERSION]), self.allocation.encode(), *rows])
            records.put(NAMESPACES_KEY, seal(NAMESPACES_KEY, body))

    def load(self, records: Records) -> None:
        """Raises: `Corruption`, `UnsupportedVersion`."""
        if records.get(NAMESPACES_KEY) is None:
            return
        body = load_body(records, NAMESPACES_KEY)
        try:
            allocation, at = read_allocation(body, 1)
            self.stats = {row[0]: NamespaceStats(row[1], row[2], row[3]) for row in _REMOVALS.iter_unpack(body[at:])}
        except (struct_error, MalformedBytes) as error:
            raise damaged_record_error(NAMESPACES_KEY, body, f"has no namespaces: {error}") from error
        self.adopt(allocation)
