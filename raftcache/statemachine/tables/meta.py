"""The state machine's metadata records: how far it has applied, which slots it owns, and its Raft configuration.

    M state           applied position, clock, counts and hashes; written at every flush
    M ownership       shard, slot ranges, the state of a split, and the cached slots; written at every flush
    M configuration   the Raft configuration, as opaque bytes; written at every flush
    M sessions        the session limits, which decide state; written once, at creation
    M inventory       the wall-clock time, and the usage of each namespace; written at every flush
    M namespaces      their settings and quota shares (`namespaces.py`); written at every flush once there are any

Every record has a checksum and a version. `StateMachine.create` writes all but the last, so a missing one means
corruption.
"""

from dataclasses import dataclass
from enum import IntEnum
from typing import Annotated, Any, Final, Self

from msgspec import UNSET, Meta, Struct, UnsetType
from xxhash import xxh3_64_digest

from raftcache.config.settings import LimitsSection
from raftcache.errors import Corruption
from raftcache.formats.struct_format import U32, U64, MalformedBytes, Unsigned, Unsigned32, VersionedFormat
from raftcache.model.ids import Index, Revision, ShardId, Slot, Term
from raftcache.statemachine.model.collection_records import PAGE_NAMESPACES
from raftcache.statemachine.model.layout import TABLE_META, damaged_record_error, seal, unseal
from raftcache.statemachine.model.records import Records
from raftcache.statemachine.model.slots import SLOT_COUNT
from raftcache.statemachine.tables.namespaces import NamespaceStats, QuotaAllocation
from raftcache.statemachine.tables.state_hash import HASH_BYTES
from raftcache.statemachine.tables.usage import NamespaceUsage

META_VERSION = 2
SLOT_BITMAP_BYTES = SLOT_COUNT // 8

STATE_KEY = TABLE_META + b"state"
OWNERSHIP_KEY = TABLE_META + b"ownership"
CONFIGURATION_KEY = TABLE_META + b"configuration"
SESSIONS_KEY = TABLE_META + b"sessions"
USAGE_KEY = TABLE_META + b"inventory"
NAMESPACES_KEY = TABLE_META + b"namespaces"

_HashBytes = Annotated[bytes, Meta(min_length=HASH_BYTES, max_length=HASH_BYTES)]
_PerQueue = tuple[U64, U64, U64]
_SlotBound = Annotated[int, Meta(ge=0, le=SLOT_COUNT)]


class MetaRecord:
    """A class that is stored as one record, under its key in `_STORED_AS`. The names of its fields are stored too."""

    __slots__ = ()

    def encode(self) -> bytes:
        """Returns the record without its checksum."""
        return _STORED_AS[type(self)][1].encode(self)

    def store(self, records: Records) -> None:
        """Writes the record with its checksum."""
        key, _ = _STORED_AS[type(self)]
        records.put(key, seal(key, self.encode()))

    @classmethod
    def load(cls, records: Records) -> Self:
        """Reads the record. Raises: `Corruption` if it is missing or damaged, `UnsupportedVersion`."""
        key, _ = _STORED_AS[cls]
        record = records.get(key)
        if record is None:
            raise Corruption(
                f"the live state has no record {key!r}, so it is incomplete or not the database of a shard; discard "
                "it and rebuild it from the checkpoint and log, or from the peers"
            )
        return cls.decode(record)

    @classmethod
    def decode(cls, record: bytes) -> Self:
        """Verifies and decodes a record as it is stored. Raises: `Corruption`, `UnsupportedVersion`."""
        key, form = _STORED_AS[cls]
        try:
            decoded: Self = form.decode(unseal(key, record))
        except MalformedBytes as error:
            raise damaged_record_error(key, record, f"has content that no release wrote: {error}") from error
        return decoded


@dataclass(slots=True, frozen=True)
class EntryProgress:
    """How much of the entry after `AppliedState.applied_index` a stored state already includes.

    That entry is committed, so every replica that loads the state will be given the same one to continue with.
    """

    commands: U32
    """The number of commands that are fully applied. A `PutRun` counts as one."""
    commit_step: tuple[U32, U32, U32] | None = None
    """If the next command is a large commit that is partly written, its `SteppedCommit.next_step`."""


@dataclass(slots=True, frozen=True)
class StoredExpiries:
    """What a stored state says about the expiry index of one namespace. `NamespaceExpiries` explains the fields."""

    first_ms: _PerQueue
    counts: _PerQueue
    first_serial: U64
    next_serial: U64
    is_complete: bool
    next_key: bytes | None
    read_keys: U64
    has_old_segments: bool


@dataclass(slots=True, kw_only=True)
class AppliedState(MetaRecord):
    """The log position, counts and hashes of a shard's state as of its last flush.

    Its presence marks the store as consistent: it is deleted before the memtable is written back to the store, and a
    flush writes it last.
    """

    applied_index: Unsigned[Index]
    applied_term: Unsigned[Term]
    revision: Unsigned[Revision]
    clock_ms: U64
    """The shard time in milliseconds. Invariant: it never decreases."""
    record_count: U64
    state_hash_bytes: _HashBytes
    session_number: U64
    """The number in the id of the newest session that the shard has opened; 0 before the first."""
    session_count: U64
    session_hash_bytes: _HashBytes = bytes(HASH_BYTES)
    """The sum modulo 2^128 of the hashes of all session records. A flush sets it after it has stored them."""
    idempotency_hash: U64 = 0
    """The hash over all segments of idempotency keys."""
    metadata_hash: bytes
    """The checksum over the other metadata records of the same flush (`hash_metadata`)."""
    entry_progress: EntryProgress | UnsetType = UNSET
    """It is stored only if the flush was made in the middle of an entry."""
    expiry_index: dict[U32, StoredExpiries] | UnsetType = UNSET
    """The stored expiry index, by namespace. It differs between replicas, and is left out until storing begins."""
    tree_root: bytes | UnsetType = UNSET
    """The `MerkleTree.root` of a tree that is stored. It differs between replicas."""
    usage_breakdown: dict[U32, list[list[U64]]] | UnsetType = UNSET
    """The `breakdown_of` the shard's usage. It is stored with `tree_root`, because a start then counts no keys."""

    @property
    def state_hash(self) -> int:
        """The hash over all keys as a number. It is stored as bytes, because it is too large for a MessagePack integer."""
        return int.from_bytes(self.state_hash_bytes)

    @property
    def session_hash(self) -> int:
        """The hash over all sessions as a number."""
        return int.from_bytes(self.session_hash_bytes)

    def check_metadata(self, records: Records) -> None:
        """Raises `Corruption` unless the other metadata in `records` is of the same flush as this record."""
        if self.metadata_hash != hash_metadata(records):
            raise Corruption("a metadata record is missing, or is an outdated version")


class ShardPhase(IntEnum):
    """Whether a shard serves its slots. It goes through the phases in this order only. The numbers are stored."""

    FILLING = 0
    """A split has created the shard, and is copying records into it. It has no slots yet."""
    OPEN = 1
    """The shard serves its slots. The shards of a new cluster begin in this phase."""
    CLOSED = 2
    """The shard was split. Its records no longer change, and it only answers retries of the writes that it applied."""


@dataclass(slots=True)
class SlotOwnership(MetaRecord):
    """The stored record of a shard's slots, its phase, and the splits that created and closed it."""

    shard: Unsigned32[ShardId]
    ranges: tuple[tuple[_SlotBound, _SlotBound], ...]
    """The half-open ranges of slots that the shard has, or had until it closed. They are empty while it is filling."""
    phase: ShardPhase = ShardPhase.OPEN
    parent: Unsigned32[ShardId] = ShardId(0)
    """The shard's parent, which is set when the shard opens. It is 0 for the shards of a new cluster."""
    first_revision: Unsigned[Revision] = Revision(0)
    """The revision at which the shard opened. The changes up to it were made by `parent`."""
    import_term: Unsigned[Term] = Term(0)
    """The term in which the parent's leader copies records into this shard, or 0 until the first records arrive."""
    import_number: U64 = 0
    """The number of `ImportRecords` commands that the shard has applied."""
    aborted_split: Unsigned32[ShardId] = ShardId(0)
    """Identifies the shard's latest aborted split by the id of its first child. It is 0 if none was aborted."""
    split: Unsigned32[ShardId] = ShardId(0)
    """For a closed shard, the id of its first child. The second child has the next id."""
    split_at: Annotated[Slot, Meta(ge=0, le=SLOT_COUNT)] = Slot(0)
    """For a closed shard, the first slot of its second child."""
    cached_slots: bytes = b""
    """A bitmap of the slots whose keys clients may have in their caches, or no bytes if there are none."""
    delegation_ms: U32 = 0
    """How long a new leader must delay writes to `cached_slots`, so that earlier leaders' delegations expire first. It
    is 0 if no slot is cached.
    """

    def __post_init__(self) -> None:
        if len(self.cached_slots) not in (0, SLOT_BITMAP_BYTES):
            raise ValueError(f"the bitmap of cached slots has {len(self.cached_slots)} bytes")


@dataclass(slots=True)
class StoredConfiguration(MetaRecord):
    """The stored record of the newest applied Raft configuration: the index, term and payload of its log entry."""

    index: Unsigned[Index]
    term: Unsigned[Term]
    data: bytes


@dataclass(slots=True, frozen=True, kw_only=True)
class SessionLimits(MetaRecord):
    """A shard's session limits. They decide which commands are refused, so all replicas must have the same."""

    window: U32
    reply_bytes_max: U64
    reply_bytes_total_max: U64
    sessions_max: U32

    @staticmethod
    def of(limits: LimitsSection) -> "SessionLimits":
        return SessionLimits(
            window=limits.session_window,
            reply_bytes_max=limits.session_reply_bytes_max,
            reply_bytes_total_max=limits.session_reply_bytes_total_max,
            sessions_max=limits.sessions_max,
        )


@dataclass(slots=True)
class ShardUsage(MetaRecord):
    """The stored record of a shard's wall-clock time and of the keys and bytes in each namespace."""

    time_of_day_ms: U64
    """An upper bound on the Unix time at the stored shard time, or 0 until an entry has carried one."""
    counts: dict[U32, tuple[U64, U64, U64]]
    """Maps the number of each non-empty namespace, ascending, to `(keys, quota bytes, keys with a TTL)`."""

    @staticmethod
    def of(time_of_day_ms: int, usage: dict[int, NamespaceUsage]) -> "ShardUsage":
        """Builds the record from `usage`, which is keyed by namespace number. The result is the same on all replicas."""
        counts = {number: (of.keys, of.record_bytes, of.expiring) for number, of in sorted(usage.items()) if of.keys}
        return ShardUsage(time_of_day_ms, counts)

    @property
    def usage(self) -> dict[int, NamespaceUsage]:
        """A new copy of the keys and bytes of each namespace, by its number."""
        return {number: NamespaceUsage(*counts) for number, counts in self.counts.items()}

    def page_records(self) -> int:
        """Returns how many of the shard's records are pages of collections, or lists of unused pages."""
        return sum([used.keys for namespace, used in self.usage.items() if namespace in PAGE_NAMESPACES])


class ShardNamespaces(Struct, MetaRecord, omit_defaults=True):
    """The stored record of a shard's namespaces."""

    allocation: QuotaAllocation
    stats: dict[U32, NamespaceStats]
    """The counters by namespace number. A namespace whose counters are all 0 is left out."""
    write_limits: dict[U32, U64] = {}
    """See `SetWriteLimit`. It is not stored while it is empty."""


def hash_metadata(records: Records) -> bytes:
    """Returns a checksum over the metadata records that a flush writes before its `AppliedState`."""
    keys = (CONFIGURATION_KEY, USAGE_KEY, NAMESPACES_KEY, OWNERSHIP_KEY)
    return xxh3_64_digest(b"".join([records.get(key) or b"" for key in keys]))


_STORED_AS: Final[dict[type[MetaRecord], tuple[bytes, VersionedFormat[Any]]]] = {
    record_type: (key, VersionedFormat(f"the record {key.decode()}", record_type, version=META_VERSION))
    for key, record_type in (
        (CONFIGURATION_KEY, StoredConfiguration),
        (USAGE_KEY, ShardUsage),
        (NAMESPACES_KEY, ShardNamespaces),
        (OWNERSHIP_KEY, SlotOwnership),
        (SESSIONS_KEY, SessionLimits),
        (STATE_KEY, AppliedState),
    )
}
META_KEYS: Final = tuple([key for key, _ in _STORED_AS.values()])
