"""Keeps the names of the keys that must be copied again, and says which of them a consistent batch needs.

A batch is *consistent* if it takes the destination to a state that the source really had. Its keys are read a little
after their names were listed, so some may have changed again, perhaps in one transaction with a key that the batch
lacks. For example:

    revision 7   the feed reports that `queue` has changed
    revision 8   LMOVE queue working
    revision 8   `queue` is read, and no longer has the job

The batch's *cut* is the latest change that any of its keys shows, here 8. It must show every change up to the cut, so it
needs `working` too. Reading that key may move the cut again, but rarely for long. Each slot has a cut of its own,
because only the writes within a slot are atomic. A pinned database is one slot.
"""

import threading
from bisect import bisect_right
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from enum import IntEnum

from raftcache.admin.v1 import admin_pb2
from raftcache.clock import NS_PER_SECOND, SystemClock
from raftcache.statemachine.model.slots import slot_in
from raftcache.toolkit.exits import CliError, ExitCode
from raftcache.toolkit.output import note_if_possible

IDLE_POLL_SECONDS = 0.25
"""While the follower is busy with a long copy, a thread polls this often, so that the cluster need not keep the names."""
PENDING_BYTES_MAX = 96 << 20
"""If the names take more memory, they are dropped, and all keys are copied again."""
NAME_BYTES, REVISION_BYTES = 200, 40
"""The memory of a pending key without its name, and that of each of its changes."""
PAGES_MAX = 8
"""The most calls of one poll, each of which returns a few thousand changes."""

_now_ns = SystemClock().monotonic_ns


class CopyRestart(IntEnum):
    """What must be done about a database, because its changes cannot be listed key by key."""

    NONE = 0
    RESCAN = 1
    """All keys of both sides are copied again."""
    FLUSH = 2
    """The source was flushed or replaced, so the destination is emptied first."""


@dataclass(slots=True)
class _Database:
    """The changes of one database that are not copied yet."""

    number: int | None = None
    """The number of its namespace, or None while that does not exist."""
    renamed_epoch: int = 0
    restart: CopyRestart = CopyRestart.NONE
    pending: dict[bytes, list[int]] = field(default_factory=dict)
    """The revisions at which each key has changed, in order."""


class ChangeFeed:
    """The changed keys of the `namespaces`, which it knows by their database numbers. Any thread may use it.

    `call` sends the request to the cluster. The methods that poll raise its `CliError` and `RaftCacheError`.
    """

    def __init__(
        self,
        namespaces: dict[int, str],
        call: Callable[[admin_pb2.ListChangedKeysRequest], admin_pb2.ListChangedKeysResponse],
        on_write: Callable[[int, bytes], None],
    ) -> None:
        """`on_write` gets a local time by which a client has written, and the key."""
        self.epoch = 0
        """Changes whenever the function libraries do."""
        self.received = self.settled = 0
        """The number of changes that the cluster has reported, and of those that are copied or dropped."""
        self._namespaces = namespaces
        self._call = call
        self._on_write = on_write
        self._databases = {number: _Database() for number in namespaces}
        self._position = ""
        self._bytes = 0
        self._polled_ns = 0
        self._lock = threading.RLock()
        self._closed = threading.Event()

    def start(self, on_tick: Callable[[], None]) -> None:
        """Polls for the first time, and starts the thread, which also calls `on_tick`."""
        self.poll()
        threading.Thread(target=self._poll_while_busy, args=(on_tick,), name="changes", daemon=True).start()

    def close(self) -> None:
        self._closed.set()

    def poll(self) -> int:
        """Fetches the next changes. Returns a local time up to which all changes are known now, or else 0."""
        for _ in range(PAGES_MAX):
            with self._lock:
                asked_ns = _now_ns()
                if self._fetch_page():
                    return asked_ns
        return 0

    def _fetch_page(self) -> bool:
        """Makes one call, and returns whether that has reported the last of the changes before it."""
        request = admin_pb2.ListChangedKeysRequest(namespaces=self._namespaces.values(), position=self._position)
        response = self._call(request)
        listed = {each.name: each for each in response.namespaces}
        for number, name in self._namespaces.items():
            self._receive(self._databases[number], listed.get(name))
        self._position, self.epoch, self._polled_ns = response.position, response.epoch, _now_ns()
        if response.gap:
            self.restart_all("the cluster no longer knows which keys have changed")
        elif self._bytes > PENDING_BYTES_MAX:
            self.restart_all("too many changes are waiting")
        elif not response.current and response.position == request.position:
            raise CliError("a shard does not respond", code=ExitCode.UNAVAILABLE)
        return response.current

    def _receive(self, database: _Database, changes: admin_pb2.NamespaceChanges | None) -> None:
        number, renamed_epoch = (None, 0) if changes is None else (changes.number, changes.renamed_epoch)
        if (number, renamed_epoch) != (database.number, database.renamed_epoch):
            self._drop_changes(database, CopyRestart.RESCAN if database.number in (None, number) else CopyRestart.FLUSH)
            database.number, database.renamed_epoch = number, renamed_epoch
        if changes is None:
            return
        for key, revision in zip(changes.keys, changes.revisions, strict=True):
            self._add(database, key, revision)
        if changes.written_key:
            self._on_write(_now_ns(), changes.written_key)

    def _add(self, database: _Database, key: bytes, revision: int) -> None:
        self.received += 1
        self._bytes += REVISION_BYTES
        if (revisions := database.pending.get(key)) is None:
            database.pending[key] = [revision]
            self._bytes += NAME_BYTES + len(key)
            return
        revisions.append(revision)

    def _count_settled(self, changes: int) -> None:
        self.settled += changes
        self._bytes -= REVISION_BYTES * changes

    def _drop_changes(self, database: _Database, restart: CopyRestart) -> None:
        database.restart = max(database.restart, restart)
        self._bytes -= sum(NAME_BYTES + len(key) for key in database.pending)
        self._count_settled(sum(map(len, database.pending.values())))
        database.pending = {}

    def _poll_while_busy(self, on_tick: Callable[[], None]) -> None:
        while not self._closed.wait(IDLE_POLL_SECONDS):
            on_tick()
            if _now_ns() - self._polled_ns > IDLE_POLL_SECONDS * NS_PER_SECOND:
                # The follower's own next poll reports a failure. After `close`, the transport may raise anything.
                with suppress(Exception):
                    self.poll()

    # --- What the follower has to do ----------------------------------------------------------------------------------

    def restart_all(self, reason: str) -> None:
        """Makes the follower copy all keys again, and tells the user why."""
        note_if_possible(f"{reason}; copying all keys again")
        with self._lock:
            for database in self._databases.values():
                self._drop_changes(database, CopyRestart.RESCAN)

    def restart(self, database: int) -> None:
        """Makes the follower copy all keys of one database again."""
        with self._lock:
            self._drop_changes(self._databases[database], CopyRestart.RESCAN)

    def restarts(self) -> dict[int, CopyRestart]:
        """Returns the databases that need a restart, until `take_restart` is called for them."""
        with self._lock:
            return {number: each.restart for number, each in self._databases.items() if each.restart}

    def take_restart(self, database: int, restart: CopyRestart) -> bool:
        """Notes that the follower will next do `restart` for `database`, which covers all changes so far. Returns whether
        its namespace exists.
        """
        with self._lock:
            known = self._databases[database]
            self._drop_changes(known, restart)
            if known.restart == restart:
                known.restart = CopyRestart.NONE
            return known.number is not None

    def add_keys(self, database: int, keys: Iterable[bytes]) -> None:
        """Makes the follower copy these keys, although they may not have changed."""
        with self._lock:
            known = self._databases[database]
            for key in keys:
                if key not in known.pending:
                    self._add(known, key, 0)

    def is_crowded(self) -> bool:
        """Returns whether the changed keys must be copied soon, because they are filling their memory."""
        return self._bytes > PENDING_BYTES_MAX // 4

    def changed_keys(self) -> dict[int, list[bytes]]:
        """Returns the keys that must be copied, by database."""
        with self._lock:
            return {number: list(each.pending) for number, each in self._databases.items() if each.pending}

    def missing_keys(self, database: int, read_at: dict[bytes, int]) -> list[bytes]:
        """Returns the keys that must be read, or read again, to make a batch consistent. `read_at` has the revision at
        which each key of the batch was read. The last poll must have returned all changes up to these.
        """
        with self._lock:
            known, cuts = self._databases[database], dict[int, int]()
            unread: list[tuple[bytes, int, int]] = []
            for key, revisions in known.pending.items():
                slot, shown = slot_in(known.number or 0, key), bisect_right(revisions, read_at.get(key, -1))
                if shown:
                    cuts[slot] = max(cuts.get(slot, 0), revisions[shown - 1])
                if shown < len(revisions):
                    unread.append((key, slot, revisions[shown]))
            return [key for key, slot, revision in unread if revision <= cuts.get(slot, -1)]

    def settle(self, database: int, read_at: dict[bytes, int]) -> None:
        """Notes that the destination has these keys as they were at these revisions."""
        with self._lock:
            pending = self._databases[database].pending
            for key, revision in read_at.items():
                if (revisions := pending.get(key)) is not None:
                    shown = bisect_right(revisions, revision)
                    self._count_settled(shown)
                    del revisions[:shown]
                    if not revisions:
                        del pending[key]
                        self._bytes -= NAME_BYTES + len(key)
