"""Mirrors each replica's keys from its change notifications alone. Comparing the mirror with the records finds code
that writes without notifying, or that notifies wrongly.
"""

from __future__ import annotations

from raftcache.model.ids import Index
from raftcache.statemachine.machine import StateMachine
from raftcache.statemachine.model.collection_records import GARBAGE, PAGES
from raftcache.statemachine.model.layout import TABLE_DATA, data_prefix, decode_record, namespace_of, table_end
from raftcache.statemachine.model.lease_records import MEMBERS
from raftcache.statemachine.tables.changes import ChangeList


class ChangeFeedCopy:
    """The keys of one state machine, as they were when it was first seen, updated only by its change notifications."""

    def __init__(self, machine: StateMachine) -> None:
        self.machine = machine
        self._keys = _stored(machine)
        """The revision and the value of each key, by its record key."""
        self._index = machine.applied_index
        self._problem = ""
        machine.subscribe(self._take)

    def _take(self, index: Index, changes: ChangeList) -> None:
        revisions = [change.revision for change in changes]
        being_applied = self.machine.applied_index + self.machine.mid_entry
        if index <= self._index or index != being_applied or revisions != sorted(revisions):
            self._problem = f"changes of {index} at revisions {revisions}, after {self._index}"
        self._index = self.machine.applied_index
        for change in changes:
            key = data_prefix(change.namespace) + change.key
            replaced, _ = self._keys.pop(key, (0, b""))
            before, after = change.before(), change.after()
            if (before.mod_revision if before else 0) != replaced:
                self._problem = f"{change} of {index} replaces revision {replaced}"
            if after is not None:
                self._keys[key] = after.mod_revision, after.value

    def problem(self) -> str:
        """Returns how the mirror differs from the records, or "" if it does not."""
        stored = _stored(self.machine)
        if not self._problem and stored != self._keys:
            wrong = sorted(dict(stored.items() ^ self._keys.items()))
            self._problem = f"by the changes up to {self._index}, {wrong[:5]} are not as stored"
        return self._problem


def _stored(machine: StateMachine) -> dict[bytes, tuple[int, bytes]]:
    keys = {}
    for key, record in machine._keys.records.scan(TABLE_DATA, table_end(TABLE_DATA)):
        # A lease's member records and the pages of collections belong to other keys, and have no notifications.
        if namespace_of(key) in (MEMBERS, PAGES, GARBAGE):
            continue
        entry = decode_record(key, record)
        keys[key] = entry.mod_revision, entry.value
    return keys
