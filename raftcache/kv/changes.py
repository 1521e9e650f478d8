"""What the log changed, key by key: for whoever follows a shard's state, such as an index, a watcher or an export.

    machine.subscribe(on_changes)  ──►  on_changes(index, [Change, Change, ...])

What a subscriber may rely on:
- it is called once for each applied entry that changed keys, after the whole entry is applied, in the order of the log;
- the list has every change exactly once, whatever made it, in the order in which they were made. Revisions never fall;
  the changes of one transaction share a revision, and keep the order of its operations;
- what was refused, or repeated under a session, changed nothing and is not in the list;
- all replicas get the same lists. A replica that is replaced by a snapshot does not: it has a new `Machine`, without
  subscribers. Subscribe again, and begin with the records as they are at its `applied_index`.

A subscriber may read the machine. It must not write, alter the list, or raise: that is a bug, and stops the replica.
Without subscribers nothing is collected.
"""

from collections.abc import Callable
from dataclasses import dataclass
from enum import IntEnum

from raftcache.ids import Index, Revision
from raftcache.kv.layout import data_prefix, decode_record
from raftcache.kv.results import KeyEntry


class ChangeKind(IntEnum):
    """What happened to a key."""

    PUT = 1
    DELETED = 2
    EXPIRED = 3
    """Also before a put, at its revision, if the put finds an expired key."""
    EVICTED = 4
    RETIMED = 5
    """It got another lifetime. That takes no revision: the change has the shard's latest one."""


@dataclass(slots=True)
class Change:
    """One change of one key."""

    kind: ChangeKind
    namespace: int
    key: bytes
    revision: Revision
    old: bytes | None
    new: bytes | None
    """The key's records before and after it; None: absent. Only whoever needs them pays for decoding."""

    def before(self) -> KeyEntry | None:
        """What was there."""
        return None if self.old is None else decode_record(data_prefix(self.namespace) + self.key, self.old)

    def after(self) -> KeyEntry | None:
        """What is there now."""
        return None if self.new is None else decode_record(data_prefix(self.namespace) + self.key, self.new)


Subscriber = Callable[[Index, list[Change]], None]
"""Takes the changes of the entry at an index."""
