"""The keys that each log entry changed, for subscribers such as watches, indexes or exports.

    machine.subscribe(on_changes)  ──►  on_changes(index, ChangeList)

A subscriber may rely on this:
- It is called once for each step of apply that changed keys, in log order. A step is a whole entry, or a part of an
  expensive entry that ends between two revisions.
- The list has every change exactly once, in the order in which they were made. Revisions never decrease. The changes of
  one transaction share a revision, and keep the order of its operations.
- A command that was refused, or that a session recognized as a retry, changed nothing and is not in the list.
- The replaced records are included unless `ChangeList.lacks_records` is set.
- All replicas get the same changes, except one that installs a snapshot: it has a new `StateMachine` without
  subscribers. Subscribe again, and start from the records at its `applied_index`.

A subscriber may read the state machine. It must not write, alter the list, or raise: that is a bug, and stops the
replica. Without subscribers nothing is collected.
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from enum import IntEnum
from typing import Final

from raftcache.model.ids import Index, Revision
from raftcache.statemachine.model.layout import data_prefix, decode_record
from raftcache.statemachine.model.long_keys import stored_key
from raftcache.statemachine.model.results import KeyEntry

DATA_BYTES_MAX: Final = 72 << 20
"""The size in bytes beyond which a `ChangeList` stops keeping the old records of changed keys.

Only deleting the keys of an ended lease, which may hold 256 MiB, can reach this size. Any other command touches at most
32 MiB of values. Such commands do not pile up in one list, because applying pauses as soon as a command exceeds the
work limit.
"""

INCREMENTED: Final = b"i"
APPENDED: Final = b"a"
TTL_KEPT: Final = b"k"
"""The notes of an `Increment`, an `Append`, and a `Put` that keeps its key's TTL."""


class ChangeKind(IntEnum):
    """What happened to a key."""

    PUT = 1
    DELETED = 2
    EXPIRED = 3
    """The key's TTL or lease ran out. A put over an expired key reports `EXPIRED` and then `PUT`, at one revision."""
    EVICTED = 4
    TTL_CHANGED = 5
    """A sliding TTL or a lease was renewed. This takes no new revision, so the change carries the shard's latest one."""
    TOUCHED = 6
    """A client set or removed the key's TTL, or one commit created and deleted the key, which then has no record. The
    shard's revision advances, but the key's own revisions do not.
    """


@dataclass(slots=True)
class Change:
    """One change of one key: what happened, at which revision, and the key's encoded record before and after."""

    kind: ChangeKind
    namespace: int
    key: bytes
    revision: Revision
    old: bytes | None
    new: bytes | None
    """The key's encoded record after the change, or None if the key is gone. `old` is the record before it."""
    note: bytes | None = None
    """How the change came about, where the records do not show it: `INCREMENTED`, `APPENDED`, `TTL_KEPT`, or an item of
    `OptimisticCommit.notes`. Notes are not part of the state.
    """
    namespace_name: str = ""
    """The name that the namespace had after this step, or "" if it was dropped. Only a `WatchHistory` sets it."""

    def before(self) -> KeyEntry | None:
        """Returns the key as it was before the change, or None if it was absent."""
        return None if self.old is None else decode_record(self._record_key(), self.old)

    def after(self) -> KeyEntry | None:
        """Returns the key as it is after the change, or None if it was removed."""
        return None if self.new is None else decode_record(self._record_key(), self.new)

    def _record_key(self) -> bytes:
        return data_prefix(self.namespace) + stored_key(self.key)


class ChangeList:
    """The key changes made by one step of applying the log, stored as one list for each field of `Change`.

    Every put adds a change, so this layout avoids an object per change for the garbage collector to track. Read the
    lists directly where speed matters, and iterate otherwise.
    """

    def __init__(self) -> None:
        self.kinds: list[ChangeKind] = []
        self.namespaces: list[int] = []
        self.keys: list[bytes] = []
        self.revisions: list[Revision] = []
        self.olds: list[bytes | None] = []
        self.news: list[bytes | None] = []
        self.notes: list[bytes | None] = []
        self.names: dict[int, str] = {}
        """The source of `Change.namespace_name`, by number."""
        self.data_bytes = 0
        """The total bytes of the keys, records and notes in this list."""
        self.lacks_records = False
        """Whether some replaced records were left out of `olds` because the list exceeded `DATA_BYTES_MAX`."""

    def add(
        self,
        kind: ChangeKind,
        namespace: int,
        key: bytes,
        revision: Revision,
        old: bytes | None,
        new: bytes | None,
        note: bytes | None,
    ) -> None:
        """Appends one change. `old` and `new` are the key's encoded records before and after it; None means absent."""
        if self.data_bytes > DATA_BYTES_MAX and old is not None:
            old, self.lacks_records = None, True
        self.kinds.append(kind)
        self.namespaces.append(namespace)
        self.keys.append(key)
        self.revisions.append(revision)
        self.olds.append(old)
        self.news.append(new)
        self.notes.append(note)
        self.data_bytes += len(key) + (0 if old is None else len(old)) + (0 if new is None else len(new))
        if note is not None:
            self.data_bytes += len(note)

    def extend(self, later: "ChangeList") -> None:
        self.kinds.extend(later.kinds)
        self.namespaces.extend(later.namespaces)
        self.keys.extend(later.keys)
        self.revisions.extend(later.revisions)
        self.olds.extend(later.olds)
        self.news.extend(later.news)
        self.notes.extend(later.notes)
        self.data_bytes += later.data_bytes

    def without(self, namespace: int) -> "ChangeList":
        """Returns a copy without the changes in `namespace`. The last change stays, because it carries the revision."""
        kept = ChangeList()
        for at, number in enumerate(self.namespaces):
            if number != namespace or at == len(self.keys) - 1:
                key, revision = self.keys[at], self.revisions[at]
                kept.add(self.kinds[at], number, key, revision, self.olds[at], self.news[at], self.notes[at])
        return kept

    def __len__(self) -> int:
        return len(self.keys)

    def __getitem__(self, at: int) -> Change:
        return Change(
            self.kinds[at],
            self.namespaces[at],
            self.keys[at],
            self.revisions[at],
            self.olds[at],
            self.news[at],
            self.notes[at],
            self.names.get(self.namespaces[at], ""),
        )

    def __iter__(self) -> Iterator[Change]:
        return iter([self[at] for at in range(len(self.keys))])


ChangeSubscriber = Callable[[Index, ChangeList], None]
"""A callback that receives a log index and the key changes that its entry made."""
