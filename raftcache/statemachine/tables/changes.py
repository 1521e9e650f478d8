"""What the log changed, key by key: for whoever follows a shard's state, such as an index, a watcher or an export.

    machine.subscribe(on_changes)  ──►  on_changes(index, Changes)

What a subscriber may rely on:
- it is called once for each step of apply that changed keys, in the order of the log. A step is a whole entry, or a part of a costly
  one that ends between two revisions;
- the list has every change exactly once, whatever made it, in the order in which they were made. Revisions never fall;
  the changes of one transaction share a revision, and keep the order of its operations;
- what was refused, or repeated under a session, changed nothing and is not in the list;
- the records that were replaced are there unless `ChangeList.lacks_records` is set;
- all replicas get the same changes. A replica that is replaced by a snapshot does not: it has a new `StateMachine`, without
  subscribers. Subscribe again, and begin with the records as they are at its `applied_index`.

A subscriber may read the machine. It must not write, alter the list, or raise: that is a bug, and stops the replica.
Without subscribers nothing is collected.
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from enum import IntEnum
from typing import Final

from raftcache.ids import Index, Revision
from raftcache.statemachine.model.layout import data_prefix, decode_record
from raftcache.statemachine.model.results import KeyEntry

DATA_BYTES_MAX: Final = 72 << 20
"""A list of changes keeps the records that were replaced only up to this size. A step ends with the command that
exceeds its work limit, and a command touches 32 MiB of values at most. So only the end of a lease, whose keys may hold
256 MiB, can reach it."""


class ChangeKind(IntEnum):
    """What happened to a key."""

    PUT = 1
    DELETED = 2
    EXPIRED = 3
    """Also before a put, at its revision, if the put finds an expired key."""
    EVICTED = 4
    TTL_CHANGED = 5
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


class ChangeList:
    """A list of changes, as one column for each field of `Change`.

    Every put adds to one, so it makes no object that the garbage collector tracks. Read the columns where speed counts, else iterate.
    """

    def __init__(self) -> None:
        self.kinds: list[ChangeKind] = []
        self.namespaces: list[int] = []
        self.keys: list[bytes] = []
        self.revisions: list[Revision] = []
        self.olds: list[bytes | None] = []
        self.news: list[bytes | None] = []
        self.data_bytes = 0
        """Of all keys and records."""
        self.lacks_records = False
        """Whether `olds` has None for records that existed, because they would have exceeded `DATA_BYTES_MAX`."""

    def add(
        self, kind: ChangeKind, namespace: int, key: bytes, revision: Revision, old: bytes | None, new: bytes | None
    ) -> None:
        """Appends one change."""
        if self.data_bytes > DATA_BYTES_MAX and old is not None:
            old, self.lacks_records = None, True
        self.kinds.append(kind)
        self.namespaces.append(namespace)
        self.keys.append(key)
        self.revisions.append(revision)
        self.olds.append(old)
        self.news.append(new)
        self.data_bytes += len(key) + (0 if old is None else len(old)) + (0 if new is None else len(new))

    def extend(self, later: "ChangeList") -> None:
        """Appends all of `later`."""
        self.kinds.extend(later.kinds)
        self.namespaces.extend(later.namespaces)
        self.keys.extend(later.keys)
        self.revisions.extend(later.revisions)
        self.olds.extend(later.olds)
        self.news.extend(later.news)
        self.data_bytes += later.data_bytes

    def __len__(self) -> int:
        return len(self.keys)

    def __getitem__(self, at: int) -> Change:
        return Change(
            self.kinds[at], self.namespaces[at], self.keys[at], self.revisions[at], self.olds[at], self.news[at]
        )

    def __iter__(self) -> Iterator[Change]:
        return iter([self[at] for at in range(len(self.keys))])


ChangeSubscriber = Callable[[Index, ChangeList], None]
"""Takes the changes of the entry at an index."""
