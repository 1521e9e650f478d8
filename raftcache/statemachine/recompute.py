"""Computes the records that log entries write, on top of a stored state that may itself be damaged.

The replicas of a shard take their checkpoints at different times, so a recently written version of a key may be stored
by only one of them. If that copy is damaged, a replica with an older checkpoint can compute it again from its log.

That replica may have damaged records too, and the entries may need them. Each is replaced by a *substitute*, which is
its damaged content with a matching checksum. Most entries then write exactly what they wrote the first time, because
they do not depend on that content. The others write something else.

Caveat: the result is therefore only a guess. Every record must be checked against a Merkle tree before it is used.
"""

from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Final

from raftcache.config.settings import LimitsSection
from raftcache.errors import RaftCacheError, RecordDamaged
from raftcache.raft.messages import EntryKind, LogEntry
from raftcache.statemachine.indexes.memtable import Memtable
from raftcache.statemachine.machine import StateMachine
from raftcache.statemachine.model.layout import HASH_BYTES, RECORD_HEAD, RECORD_VERSION, decode_record, seal
from raftcache.statemachine.model.records import Records

SUBSTITUTES_MAX: Final = 64
"""The most damaged records that are replaced. Each one makes the computation start again."""
STEP_WORK_BYTES: Final = 4 << 20


def recompute(stored: Records, entries: Sequence[LogEntry], on_step: Callable[[int], None]) -> Memtable:
    """Applies the `entries` that follow the state in `stored`, and returns a memtable with all that they have written.
    It writes nothing to `stored`.

    `on_step` is called every few milliseconds with the memtable's size in bytes, and may raise to end the work.

    Raises: `Corruption` if the state has other damage, or too much of it; `UnsupportedVersion`. A substitute may also
    violate an assertion of the state machine.
    """
    substitutes: dict[bytes, bytes] = {}
    while True:
        machine = StateMachine(stored, LimitsSection())
        for key, record in substitutes.items():
            machine.table.records.set(key, record, replaced=record)
        try:
            for entry in entries:
                _apply(machine, entry, on_step)
        except RecordDamaged as damage:
            if damage.record_key in substitutes or len(substitutes) == SUBSTITUTES_MAX:
                raise
            substitutes[damage.record_key] = _substitute_for(stored, damage.record_key)
        else:
            return machine.table.records


def _apply(machine: StateMachine, entry: LogEntry, on_step: Callable[[int], None]) -> None:
    if entry.kind is not EntryKind.COMMANDS:
        machine.apply_empty(entry.index, entry.term)
        return
    machine.apply(entry.index, entry.term, entry.data, STEP_WORK_BYTES)
    on_step(machine.table.records.active_bytes)
    while machine.is_paused:
        machine.resume(STEP_WORK_BYTES)
        on_step(machine.table.records.active_bytes)


def _substitute_for(stored: Records, key: bytes) -> bytes:
    """Returns the damaged record under `key` with a matching checksum, or an empty value if it cannot be decoded."""
    with suppress(RaftCacheError):
        record = seal(key, (stored.get(key) or b"")[:-HASH_BYTES])
        decode_record(key, record)
        return record
    return seal(key, RECORD_HEAD.pack(RECORD_VERSION, 0, 1, 1, 1))
