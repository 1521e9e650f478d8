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
from struct import Struct
from struct import error as struct_error

from xxhash import xxh3_64_digest

from raftcache.errors import Corruption
from raftcache.formats import newer_version_error
from raftcache.ids import Index, Revision, ShardId, Slot, Term
from raftcache.statemachine.model.collection_records import PAGE_NAMESPACES
from raftcache.statemachine.model.footprint import record_footprint
from raftcache.statemachine.model.layout import (
    DATA_PREFIX_BYTES,
    TABLE_DATA,
    TABLE_META,
    damaged_record_error,
    expiry_of,
    namespace_of,
    seal,
    table_end,
    unseal,
)
from raftcache.statemachine.model.limits import KvLimits
from raftcache.statemachine.model.records import Records
from raftcache.statemachine.model.slots import SLOT_COUNT
from raftcache.statemachine.tables.state_hash import HASH_BYTES

META_VERSION = 1
SLOT_BITMAP_BYTES = SLOT_COUNT // 8

STATE_KEY = TABLE_META + b"state"
OWNERSHIP_KEY = TABLE_META + b"ownership"
CONFIGURATION_KEY = TABLE_META + b"configuration"
SESSIONS_KEY = TABLE_META + b"sessions"
USAGE_KEY = TABLE_META + b"inventory"
NAMESPACES_KEY = TABLE_META + b"namespaces"
META_KEYS = (CONFIGURATION_KEY, USAGE_KEY, NAMESPACES_KEY, OWNERSHIP_KEY, SESSIONS_KEY, STATE_KEY)

_STATE = Struct(">BBQQQQQ16sQQ16s8s")
_OWNERSHIP = Struct(">BQBIQQQIIHH")
_RANGE = Struct(">HH")
_CACHED_SLOTS = Struct(f">I{SLOT_BITMAP_BYTES}s")
_CONFIGURATION = Struct(">BQQ")
_SESSIONS = Struct(">BIQQI")
_USAGE_HEAD = Struct(">BQ")
_USAGE = Struct(">IQQQ")


@dataclass(slots=True, kw_only=True)
class AppliedState:
    """The stored record that describes a shard's state as last written to the store: its applied index and term,
    revision, clock, counts and hashes.

    It is deleted before a write-back and written last in a flush, so its presence marks the store as consistent.
    """

    complete: bool
    """Whether the hashes and sessions were flushed with this record. A state without them cannot be loaded."""
    applied_index: Index
    applied_term: Term
    revision: Revision
    clock_ms: int
    """The shard time in milliseconds. Invariant: it never decreases."""
    record_count: int
    state_hash: int
    session_number: int
    """The number in the id of the newest session that the shard has opened; 0 before the first."""
    session_count: int
    session_hash: int
    """The sum modulo 2^128 of the hashes of all session records. It is meaningless unless `complete` is set."""
    metadata_hash: bytes
    """The `hash_metadata` of the same flush."""

    def store(self, records: Records) -> None:
        """Writes the applied log position, counts and hashes to `records`, which marks the stored state as
        consistent.
        """
        body = _STATE.pack(
            META_VERSION,
            self.complete,
            self.applied_index,
            self.applied_term,
            self.revision,
            self.clock_ms,
            self.record_count,
            self.state_hash.to_bytes(HASH_BYTES, "big"),
            self.session_number,
            self.session_count,
            self.session_hash.to_bytes(HASH_BYTES, "big"),
            self.metadata_hash,
        )
        records.put(STATE_KEY, seal(STATE_KEY, body))

    @staticmethod
    def load(records: Records) -> "AppliedState":
        """Reads the applied log position, counts and hashes of the state in `records`.

        Raises: `Corruption` if the record is missing or damaged, `UnsupportedVersion`.
        """
        return AppliedState.decode(_load(records, STATE_KEY))

    @staticmethod
    def decode(record: bytes) -> "AppliedState":
        """Decodes the stored record of a state's log position, counts and hashes.

        Raises: `Corruption` if it is damaged, `UnsupportedVersion`.
        """
        body = _body_of(STATE_KEY, record)
        try:
            _, complete, index, term, revision, clock_ms, count, digest, number, sessions, session_digest, metadata = (
                _STATE.unpack(body)
            )
        except struct_error as error:
            raise damaged_record_error(STATE_KEY, body, f"is no state: {error}") from error
        return AppliedState(
            complete=bool(complete),
            applied_index=Index(index),
            applied_term=Term(term),
            revision=Revision(revision),
            clock_ms=clock_ms,
            record_count=count,
            state_hash=int.from_bytes(digest, "big"),
            session_number=number,
            session_count=sessions,
            session_hash=int.from_bytes(session_digest, "big"),
            metadata_hash=metadata,
        )

    def check_metadata(self, records: Records) -> None:
        """Raises `Corruption` unless the other metadata in `records` is of the same flush as this record."""
        if self.metadata_hash != hash_metadata(records):
            raise Corruption("a metadata record is missing, or is an outdated version")


class ShardPhase(IntEnum):
    """Whether a shard serves its slots. A shard goes through the phases in this order, and never back.

    The numeric values are stored.
    """

    FILLING = 0
    """A split has created the shard, and is copying records into it. It has no slots yet."""
    OPEN = 1
    """The shard serves its slots. The shards of a new cluster begin in this phase."""
    CLOSED = 2
    """The shard was split. Its records no longer change, and it only answers retries of the writes that it applied."""


@dataclass(slots=True)
class SlotOwnership:
    """The stored record of a shard's slots, of whether it serves them, and of the splits that made and ended it."""

    shard: ShardId
    ranges: tuple[tuple[Slot, Slot], ...]
    """The half-open ranges of slots that the shard has, or had until it closed. They are empty while it is filling."""
    phase: ShardPhase = ShardPhase.OPEN
    parent: ShardId = ShardId(0)
    """The shard from which this one was split, once this one is open. It is 0 for the shards of a new cluster."""
    first_revision: Revision = Revision(0)
    """The revision at which the shard opened. The changes up to it were made by `parent`."""
    import_term: Term = Term(0)
    """The term of the parent's leader that copies records into this shard, or 0 before the first have arrived."""
    import_number: int = 0
    """The number of `ImportRecords` commands that the shard has applied."""
    aborted_split: ShardId = ShardId(0)
    """The id of the first child of the newest split of this shard that was aborted, or 0."""
    split: ShardId = ShardId(0)
    """For a closed shard, the id of its first child. The second child has the next id."""
    split_at: Slot = Slot(0)
    """For a closed shard, the first slot of its second child."""
    cached_slots: bytes = b""
    """A bitmap of the slots whose keys clients may have in their caches, or no bytes if there are none."""
    delegation_ms: int = 0
    """For how long a new leader must delay writes to `cached_slots`. It is 0 if there are none."""

    def encode(self) -> bytes:
        """Returns the shard's id, its slot ranges, the state of its splits and its cached slots as bytes."""
        head = _OWNERSHIP.pack(
            META_VERSION,
            self.shard,
            self.phase,
            self.parent,
            self.first_revision,
            self.import_term,
            self.import_number,
            self.aborted_split,
            self.split,
            self.split_at,
            len(self.ranges),
        )
        cached = _CACHED_SLOTS.pack(self.delegation_ms, self.cached_slots) if self.cached_slots else b""
        return head + b"".join([_RANGE.pack(lo, hi) for lo, hi in self.ranges]) + cached

    def store(self, records: Records) -> None:
        """Writes the shard's id, its slot ranges and the state of its splits to `records`, as one checksummed record."""
        records.put(OWNERSHIP_KEY, seal(OWNERSHIP_KEY, self.encode()))

    @staticmethod
    def load(records: Records) -> "SlotOwnership":
        """Reads the shard's id, its slot ranges and the state of its splits from `records`.

        Raises: `Corruption`, `UnsupportedVersion`.
        """
        body = load_body(records, OWNERSHIP_KEY)
        try:
            _, shard, phase, parent, revision, term, number, aborted, split, at, count = _OWNERSHIP.unpack_from(body)
            end = _OWNERSHIP.size + count * _RANGE.size
            pairs = list(_RANGE.iter_unpack(body[_OWNERSHIP.size : end]))
            delegation_ms, cached = _CACHED_SLOTS.unpack(body[end:]) if len(body) > end else (0, b"")
        except struct_error as error:
            raise damaged_record_error(OWNERSHIP_KEY, body, f"is no ownership: {error}") from error
        if len(pairs) != count:
            raise damaged_record_error(OWNERSHIP_KEY, body, f"has {len(pairs)} ranges and claims {count}")
        if phase > ShardPhase.CLOSED:
            raise damaged_record_error(OWNERSHIP_KEY, body, f"has phase {phase}, which no release wrote")
        ranges = tuple([(Slot(lo), Slot(hi)) for lo, hi in pairs])
        return SlotOwnership(
            shard, ranges, ShardPhase(phase), parent, revision, term, number, aborted, split, at, cached, delegation_ms
        )


@dataclass(slots=True)
class StoredConfiguration:
    """The stored record of the newest applied Raft configuration: the index, term and payload of its log entry."""

    index: Index
    term: Term
    data: bytes

    def store(self, records: Records) -> None:
        """Writes the Raft configuration, with the index and term of its log entry, to `records`."""
        body = _CONFIGURATION.pack(META_VERSION, self.index, self.term) + self.data
        records.put(CONFIGURATION_KEY, seal(CONFIGURATION_KEY, body))

    @staticmethod
    def load(records: Records) -> "StoredConfiguration":
        """Reads the last applied Raft configuration, with its index and term, from `records`.

        Raises: `Corruption`, `UnsupportedVersion`.
        """
        return StoredConfiguration.decode(_load(records, CONFIGURATION_KEY))

    @staticmethod
    def decode(record: bytes) -> "StoredConfiguration":
        """Decodes the stored record of a Raft configuration. Raises: `Corruption`, `UnsupportedVersion`."""
        body = _body_of(CONFIGURATION_KEY, record)
        try:
            _, index, term = _CONFIGURATION.unpack_from(body)
        except struct_error as error:
            raise damaged_record_error(CONFIGURATION_KEY, body, f"is no configuration: {error}") from error
        return StoredConfiguration(Index(index), Term(term), body[_CONFIGURATION.size :])


@dataclass(slots=True, frozen=True, kw_only=True)
class SessionLimits:
    """The stored record of a shard's session limits.

    They decide which commands are refused, so all replicas must have the same.
    """

    window: int
    reply_bytes_max: int
    reply_bytes_total_max: int
    sessions_max: int

    @staticmethod
    def of(limits: KvLimits) -> "SessionLimits":
        """Returns those of a node's configured `limits` that concern client sessions, for storing them in a new
        shard.
        """
        return SessionLimits(
            window=limits.session_window,
            reply_bytes_max=limits.session_reply_bytes_max,
            reply_bytes_total_max=limits.session_reply_bytes_total_max,
            sessions_max=limits.sessions_max,
        )

    def store(self, records: Records) -> None:
        """Writes the shard's limits on client sessions and their cached replies to `records`."""
        body = _SESSIONS.pack(
            META_VERSION, self.window, self.reply_bytes_max, self.reply_bytes_total_max, self.sessions_max
        )
        records.put(SESSIONS_KEY, seal(SESSIONS_KEY, body))

    @staticmethod
    def load(records: Records) -> "SessionLimits":
        """Reads the limits on client sessions that were fixed when the shard was created from `records`.

        Raises: `Corruption`, `UnsupportedVersion`.
        """
        body = load_body(records, SESSIONS_KEY)
        try:
            _, window, reply_bytes_max, reply_bytes_total_max, sessions_max = _SESSIONS.unpack(body)
        except struct_error as error:
            raise damaged_record_error(SESSIONS_KEY, body, f"has no session limits: {error}") from error
        return SessionLimits(
            window=window,
            reply_bytes_max=reply_bytes_max,
            reply_bytes_total_max=reply_bytes_total_max,
            sessions_max=sessions_max,
        )


@dataclass(slots=True)
class NamespaceUsage:
    """The keys and bytes that one namespace holds in one shard. Expired keys count until they are removed."""

    keys: int = 0
    record_bytes: int = 0
    """The bytes that the keys count for in the quota: the sum of their `footprint`."""
    expiring: int = 0
    """The number of keys with a TTL."""

    def add(self, record_key: bytes, record: bytes) -> None:
        """Counts one more key, given its verified `record` and the key under which the store holds it."""
        self.keys += 1
        self.record_bytes += record_footprint(len(record_key) - DATA_PREFIX_BYTES, record)
        if expiry_of(record):
            self.expiring += 1


@dataclass(slots=True)
class ShardUsage:
    """The stored record of a shard's wall-clock time and of the keys and bytes in each namespace."""

    time_of_day_ms: int
    """The upper bound of the wall-clock time at the flushed shard time, in milliseconds since 1970; 0 if no entry has
    stated it.
    """
    usage: dict[int, NamespaceUsage]
    """The keys and bytes of each namespace, by namespace number."""

    def page_records(self) -> int:
        """Returns how many of the shard's records are pages of collections, or lists of unused pages."""
        return sum([used.keys for namespace, used in self.usage.items() if namespace in PAGE_NAMESPACES])

    def encode(self) -> bytes:
        """Returns the shard's wall-clock time and the key and byte counts of each non-empty namespace as bytes, in
        namespace order.
        """
        parts = [_USAGE_HEAD.pack(META_VERSION, self.time_of_day_ms)]
        for namespace, used in sorted(self.usage.items()):
            if used.keys:
                parts.append(_USAGE.pack(namespace, used.keys, used.record_bytes, used.expiring))
        return b"".join(parts)

    def store(self, records: Records) -> None:
        """Writes the shard's wall-clock time and each namespace's key and byte counts to `records`."""
        records.put(USAGE_KEY, seal(USAGE_KEY, self.encode()))

    @staticmethod
    def load(records: Records) -> "ShardUsage":
        """Reads the shard's wall-clock time and each namespace's key and byte counts from `records`.

        Raises: `Corruption`, `UnsupportedVersion`.
        """
        body = load_body(records, USAGE_KEY)
        try:
            usage = {row[0]: NamespaceUsage(*row[1:]) for row in _USAGE.iter_unpack(body[_USAGE_HEAD.size :])}
            return ShardUsage(_USAGE_HEAD.unpack_from(body)[1], usage)
        except struct_error as error:
            raise damaged_record_error(USAGE_KEY, body, f"is no inventory: {error}") from error


def hash_metadata(records: Records) -> bytes:
    """Returns a checksum over the metadata records that a flush writes before its `AppliedState`."""
    keys = (CONFIGURATION_KEY, USAGE_KEY, NAMESPACES_KEY, OWNERSHIP_KEY)
    return xxh3_64_digest(b"".join([records.get(key) or b"" for key in keys]))


def count_usage(records: Records) -> dict[int, NamespaceUsage]:
    """Computes the usage of every namespace by reading all key records, which must have been verified."""
    usage: dict[int, NamespaceUsage] = {}
    prefix, used = TABLE_META, NamespaceUsage()
    for record_key, record in records.scan(TABLE_DATA, table_end(TABLE_DATA)):
        if not record_key.startswith(prefix):
            prefix, used = record_key[:DATA_PREFIX_BYTES], usage.setdefault(namespace_of(record_key), NamespaceUsage())
        used.add(record_key, record)
    return usage


def load_body(records: Records, key: bytes) -> bytes:
    """Returns the verified body of the metadata record under `key`.

    Raises: `Corruption` if the record is missing or damaged, `UnsupportedVersion` if a newer release wrote it.
    """
    return _body_of(key, _load(records, key))


def _load(records: Records, key: bytes) -> bytes:
    """Returns the metadata record under `key`, without checking it. Raises: `Corruption` if it is missing."""
    record = records.get(key)
    if record is None:
        raise Corruption(
            f"the live state has no record {key!r}: it is not a shard's state, or lost part of it; discard it and "
            f"rebuild it from checkpoint and log, or from the peers"
        )
    return record


def _body_of(key: bytes, record: bytes) -> bytes:
    """Verifies the metadata `record` under `key`, and returns its body. Raises: `Corruption`, `UnsupportedVersion`."""
    body = unseal(key, record)
    if body[0] > META_VERSION:
        raise newer_version_error(f"the record {key!r}", found=body[0], known=META_VERSION)
    if body[0] != META_VERSION:
        raise damaged_record_error(key, record, f"has version {body[0]}, which no release wrote")
    return body
