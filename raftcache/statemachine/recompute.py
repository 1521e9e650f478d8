"""Computes the records that log entries write, on top of a stored state that may itself be damaged.

The replicas of a shard take their checkpoints at different times, so a recently written version of a key may be stored
by only one of them. If that copy is damaged, a replica with an older checkpoint can compute it again from its log.

That replica may have damaged records too, and the entries may need them. Each is replaced by a *substitute*. If a
single bit has flipped, a search for the bit that makes the checksum match usually finds the original record. Otherwise
the substitute is a placeholder on which most commands succeed. That matters because each successful write takes the next
revision: as long as every command has the same outcome as the first time, the other keys get the right records. After
one different outcome, all later revisions are wrong.

Caveat: the result is therefore only a guess. Every record must be checked against a Merkle tree before it is used.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from typing import Any, Final, cast

from raftcache.config.settings import LimitsSection
from raftcache.errors import Corruption, RaftCacheError, RecordDamaged
from raftcache.raft.messages import EntryKind, LogEntry
from raftcache.statemachine.indexes.memtable import Memtable
from raftcache.statemachine.machine import StateMachine
from raftcache.statemachine.merkle.known_damage import KnownDamage
from raftcache.statemachine.model.layout import (
    DEFAULT_NAMESPACE,
    FIRST_NAMED_NAMESPACE,
    HASH_BYTES,
    RECORD_HEAD,
    RECORD_VERSION,
    damage_at,
    decode_record,
    is_sealed,
    namespace_of,
    seal,
    value_offset,
    with_one_bit_flipped,
)
from raftcache.statemachine.model.records import Records

RESTARTS_MAX: Final = 16
"""The most times that the computation starts again, because a command has met a damaged record that is not among its
`Operation.lookups`.
"""
STEP_WORK_BYTES: Final = 4 << 20
SEARCH_BYTES_MAX: Final = 1 << 30
"""The most bytes that are hashed to find a flipped bit. That covers all of an 11 KiB record, and the head of any other."""
PLACEHOLDER_VALUE: Final = b"0"
"""Stands in for a damaged value. Both an increment and an append accept it."""


def recompute(stored: Records, entries: Sequence[LogEntry], on_step: Callable[[int], None]) -> Memtable:
    """Applies the `entries` that follow the state in `stored`, and returns a memtable with all that they have written.
    It writes nothing to `stored`.

    `on_step` is called every few milliseconds with the memtable's size in bytes, and may raise to end the work.

    Raises: `Corruption` if the state has other damage, or too much of it; `UnsupportedVersion`. A substitute may also
    violate an assertion of the state machine.
    """
    damaged_keys: list[bytes] = []
    while True:
        machine = StateMachine(cast(Records, _ProbedRecords(stored)), LimitsSection())
        records = machine.table.records
        records.known_damage = KnownDamage()
        for key in damaged_keys:
            _substitute(records, key)
        try:
            for entry in entries:
                for _ in _apply(machine, entry):
                    on_step(records.active_bytes)
                    if records.known_damage.records:
                        _substitute(records, records.known_damage.records.popitem()[0])
        except RecordDamaged as damage:
            if damage.record_key in damaged_keys or len(damaged_keys) == RESTARTS_MAX:
                raise
            damaged_keys.append(damage.record_key)
        else:
            return records


class _ProbedRecords:
    """A view of a store whose `is_cold` is always True. That makes the state machine check the records of each command
    before it executes the command, and pause if one is damaged.
    """

    def __init__(self, stored: Records) -> None:
        self._stored = stored

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stored, name)

    def is_cold(self) -> bool:
        return True

    def get(self, key: bytes) -> bytes | None:
        """Reports a destroyed page as damage to `key`, and not to the page's first key."""
        try:
            return self._stored.get(key)
        except Corruption as error:
            raise damage_at(key, error.message) from error


def _apply(machine: StateMachine, entry: LogEntry) -> Iterator[None]:
    """Applies `entry`, and yields after each step."""
    if entry.kind is not EntryKind.COMMANDS:
        machine.apply_empty(entry.index, entry.term)
        return
    machine.apply(entry.index, entry.term, entry.data, STEP_WORK_BYTES)
    yield
    while machine.is_paused:
        machine.resume(STEP_WORK_BYTES)
        yield


def _substitute(records: Memtable, key: bytes) -> None:
    """Hides the damaged record under `key` behind a substitute. Raises: `Corruption` if it is hidden already."""
    if records.is_buffered(key):
        raise Corruption(f"the damage near {key[:80]!r} affects more than single records")
    record = _original_of(records, key) or _approximation_of(records.stored, key)
    records.set(key, record, replaced=record)


def _original_of(records: Memtable, key: bytes) -> bytes | None:
    """Returns the intact record of `key`, if only its stored key is damaged, or one bit of the record."""
    candidates: Iterator[bytes]
    with suppress(Corruption):
        if (damaged := records.stored.get(key)) is None:
            leaf = records.tree.locate(key)
            candidates = (record for _, record in records.stored.scan(leaf.lo, leaf.hi))
        else:
            candidates = with_one_bit_flipped(damaged, SEARCH_BYTES_MAX // (8 * len(damaged) + 1))
        return next((each for each in candidates if is_sealed(key, each)), None)
    return None


def _approximation_of(stored: Records, key: bytes) -> bytes:
    """Returns a placeholder for the damaged record under `key`.

    If the record can still be decoded, the placeholder keeps its revisions and TTL. A client's plain value is replaced
    by `PLACEHOLDER_VALUE`, whereas a collection's root or an internal record keeps its damaged bytes.
    """
    with suppress(RaftCacheError):
        body = (stored.get(key) or b"")[:-HASH_BYTES]
        if (
            not decode_record(key, seal(key, body)).root
            and not DEFAULT_NAMESPACE < namespace_of(key) < FIRST_NAMED_NAMESPACE
        ):
            body = body[: value_offset(body)] + PLACEHOLDER_VALUE
        return seal(key, body)
    return seal(key, RECORD_HEAD.pack(RECORD_VERSION, 0, 1, 1, 1) + PLACEHOLDER_VALUE)
