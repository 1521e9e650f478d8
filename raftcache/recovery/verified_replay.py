"""Applies the log to a copy of a damaged checkpoint, up to the first entry that needs one of its lost records.

`partial_replay` cannot tell what a command has read, so it has to leave out every key that a transaction or a Redis
command on a collection may have changed. But most entries never touch the damage. The checkpoint's Merkle tree detects
those that do, because it still lists the lost records. All earlier entries are applied exactly as the replicas applied
them, with the same revisions and the same use of quotas.

This needs the stored tree, and all of the checkpoint's metadata.
"""

from collections.abc import Iterable

from raftcache.config.settings import LimitsSection
from raftcache.errors import Corruption
from raftcache.model.ids import Index
from raftcache.raft.messages import EntryKind, LogEntry
from raftcache.statemachine.machine import StateMachine
from raftcache.statemachine.model.records import Records

MEMORY_BYTES_MAX = 1 << 30
"""The most memory for the entries and what they write. The usual log after a checkpoint needs less than half of it."""


def replay_until_damage(records: Records, entries: Iterable[LogEntry]) -> dict[bytes, bytes | None]:
    """Applies as many of `entries` as possible to the state in `records`, and stores its new position and checksum sums.

    Returns the other records that have changed, with None for deleted ones. The caller must store them and discard the
    tree, which cannot be updated around a lost record. The result is empty, and nothing has changed, if no entry could
    be applied.
    """
    applied: list[LogEntry] = []
    entry_bytes = 0
    try:
        machine = StateMachine(records, LimitsSection())
        try:
            for entry in entries:
                apply_entry(machine, entry)
                applied.append(entry)
                entry_bytes += len(entry.data)
                if entry_bytes + machine.write_back.unstored_bytes > MEMORY_BYTES_MAX:
                    break
        except Corruption:
            machine = StateMachine(records, LimitsSection())  # The other one has applied half of that entry.
            for entry in applied:
                apply_entry(machine, entry)
        if not applied:
            return {}
        machine.begin_flush()
    except Corruption:
        return {}
    memtable = machine.table.records
    changed, memtable.frozen = memtable.frozen, {}
    machine.write_back.finish()
    return changed


def apply_entry(machine: StateMachine, entry: LogEntry) -> None:
    """Applies `entry` as the next one of `machine`, whichever index it has in the log."""
    index = Index(machine.applied_index + 1)
    if entry.kind is EntryKind.COMMANDS:
        machine.apply(index, entry.term, entry.data)
    elif entry.kind is EntryKind.CONFIGURATION:
        machine.apply_configuration(index, entry.term, entry.data)
    else:
        machine.apply_empty(index, entry.term)
