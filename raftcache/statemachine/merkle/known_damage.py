"""The records of one replica that were found damaged, and are not repaired yet.

Work treats such a record like a page that is not cached: it raises `NotCached`, waits, and tries again. Meanwhile
`shard/repair/record_repair.py` fetches the record from another replica. Each such record is called a *finding*.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from raftcache.errors import NotCached, RecordDamaged, RecordLost

RECORDS_MAX: Final = 1024
"""The most damaged records that a replica remembers. A read of another one waits for room. Other work that meets one
treats it as damage that needs a snapshot.
"""


@dataclass(slots=True)
class DamagedRecord:
    """One finding, and how far its repair has got."""

    error: RecordDamaged
    leaf_end: bytes = b""
    """Once an attempt has found no intact copy, the end of the record's leaf in the Merkle tree. A check of all records
    continues there.
    """
    lost_message: str = ""
    """The error message for clients once no copy has been found for some seconds. Until then it is "", and they wait."""
    is_lost_everywhere: bool = False
    """Whether, in addition, no other replica is unreachable or behind, so that waiting for one would not help."""
    has_stopped_replica: bool = False
    """Whether it was met by work that could not wait, so that the replica had to restart."""


class KnownDamage:
    """The findings of one replica. They outlive its state machines."""

    def __init__(self) -> None:
        self.records: dict[bytes, DamagedRecord] = {}
        """The findings by `RecordDamaged.record_key`, oldest first."""
        self.on_wait: Callable[[], None] = lambda: None
        """The callback that tells the prefetcher that the next work to be parked waits for a repair."""

    def add(self, error: RecordDamaged) -> bool:
        """Adds a finding, and returns False if there is no room for it."""
        if error.record_key not in self.records and len(self.records) < RECORDS_MAX:
            self.records[error.record_key] = DamagedRecord(error)
        return error.record_key in self.records

    def add_stop(self, error: RecordDamaged) -> DamagedRecord:
        """Adds a finding that has stopped the replica, and returns it."""
        found = self.records.setdefault(error.record_key, DamagedRecord(error))
        found.has_stopped_replica = True
        return found

    @property
    def delays_start(self) -> bool:
        """Whether the replica should wait for a repair before it opens its state, or it would only stop again."""
        return any(found.has_stopped_replica and not found.is_lost_everywhere for found in self.records.values())

    def wait_for(self, error: RecordDamaged) -> NotCached:
        """Adds a finding, and returns the error that a read must raise to wait for its repair. It does not wait itself."""
        self.add(error)
        self.on_wait()
        message = self.lost_message([error.record_key])
        return RecordLost(message) if message else NotCached("the read needs a record that is being repaired")

    def lost_message(self, record_keys: list[bytes]) -> str:
        """Returns the message for clients if no intact copy of one of these records is known, and otherwise ""."""
        for key in record_keys:
            if (found := self.records.get(key)) is not None and found.lost_message:
                return found.lost_message
        return ""
