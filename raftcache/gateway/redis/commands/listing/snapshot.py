"""Reads the keys of a pinned database as of one moment, although that takes many pages.

The problem
-----------
A million keys take seconds to read, and other clients keep writing meanwhile. If a key is renamed from an unread page
to one that has been read, both pages miss it.

The design
----------
Each page is an ordinary linearizable read, and states the shard's revision. As soon as two pages differ in that, a
watcher follows the changes since the first page. The result is the pages, corrected by all changes up to the revision
of the last read. A change is passed on only when some page has reached its revision, so that no page which is still to
come can be older than it.

No writer waits, no write makes the listing start again, and only the changes of one round trip are held back. The
listing does start again if the watcher ends, for example in an election.

Rejected alternatives
---------------------
- A leader call, as in a script, conflicts with every key that is created. It then stops all writes while it runs again.
- An LMDB read transaction would keep overwritten pages from being reused, and needs a replica on this node.

An example
----------
Page 1 has revision 7, and no `active:job`. Revision 8 renames `waiting:job` to `active:job`, so page 2, at revision 9,
has no job either. The watcher reports revision 8, which adds `active:job`. The result is the database at revision 9.
"""

from collections import deque
from dataclasses import dataclass
from functools import partial
from typing import Final, Protocol

from raftcache.errors import Compacted, Overloaded, RaftCacheError, Unavailable
from raftcache.gateway.fanout import Rounds, result_as
from raftcache.gateway.redis.commands.listing.pages import (
    namespace_of,
    read_in_key_order,
    readable_keys,
    readable_parts,
)
from raftcache.gateway.redis.dispatch.client import RedisClient
from raftcache.model.key_range import prefix_end
from raftcache.redis.protocol.replies import CommandError
from raftcache.redis.runtime.pacing import Steps
from raftcache.shard.watch.hub import WatchHub
from raftcache.shard.watch.watcher import Watcher, WatchEvents, WatchFilter
from raftcache.statemachine.model.long_keys import stored_range
from raftcache.statemachine.model.slots import SLOT_COUNT, is_pinned
from raftcache.statemachine.model.watch_position import WatchPosition
from raftcache.statemachine.operations import KeyEntry, Scan, ScanResult
from raftcache.statemachine.operations.ranges.scan import read_barrier
from raftcache.statemachine.tables.changes import Change, ChangeKind

HELD_BYTES_MAX: Final = 4 << 20
"""The watcher pauses while the changes that are held back take more memory than this: some 7,000 changes."""
CHANGE_BYTES: Final = 512
"""The memory of a `KeyChange` and its two entries, without the key."""


@dataclass(slots=True)
class KeyChange:
    """A change of one key. `before` and `after` have no values, and are None where the key is absent."""

    revision: int
    key: bytes
    before: KeyEntry | None
    after: KeyEntry | None


class Listing(Protocol):
    """Builds the reply of a command from pages and changes. Its methods may raise a `RaftCacheError`."""

    def wants(self, key: bytes) -> bool:
        """Returns whether the changes of `key` matter."""

    def add_page(self, page: ScanResult, end: bytes | None) -> None:
        """Takes the next page, which reaches up to the stored key `end`, or with None to the end of the database."""

    def add_change(self, change: KeyChange) -> None:
        """Takes the next change. Earlier pages may include it already, and all later ones will."""


class SnapshotListing:
    """Feeds one `Listing` with the readable keys under a prefix. In a sharded database it passes on no changes.

    Its owner calls `read_pages`, optionally `read_key`, then `finish`, and in any case `close`. It is also the
    `WatchSink` of its watcher.
    """

    def __init__(self, client: RedisClient, prefix: bytes, listing: Listing) -> None:
        self._client = client
        self._listing = listing
        self._namespace = namespace_of(client)
        self._parts = readable_parts(client, prefix)
        self._filter = WatchFilter(
            prefix, prefix_end(prefix), self._namespace, tuple(ChangeKind), within=readable_keys(client)
        )
        self._revision: int | None = None
        """The revision of the last read, or None before the first."""
        self._is_last_revision = False
        self._watcher: tuple[WatchHub, Watcher] | None = None
        self._arrived: deque[Change] = deque()
        """The changes that the watcher has delivered, and that have not been looked at."""
        self._held: deque[KeyChange] = deque()
        """The wanted changes that have not been passed on, oldest first."""
        self._held_bytes = 0
        self._is_working = False
        self._failure: RaftCacheError | None = None
        """The error with which the listing has refused a change."""
        self._watch_error: RaftCacheError | None = None
        self.read_count = 0

    def read_pages(self, page_keys: int) -> Rounds[None]:
        def on_page(hi: bytes | None, page: ScanResult) -> bool:
            self._listing.add_page(page, page.next_key if page.more else hi)
            self._advance(page.revision)
            return True

        for part in self._parts:
            yield from read_in_key_order(self._client, [part], page_keys, partial(on_page, stored_range(*part[1])[1]))

    def read_key(self, key: bytes) -> Rounds[KeyEntry | None]:
        """Returns a key of a pinned database without its value. The moment of the listing moves to this read."""
        scan = Scan(key, key + b"\0", limit=1, keys_only=True, namespace=self._namespace)
        page = result_as(ScanResult, (yield [(self._parts[0][0], scan)])[0])
        self._advance(page.revision)
        return page.entries[0] if page.entries else None

    def finish(self) -> Rounds[None]:
        """Waits until the listing has all changes up to the last read. A `Fanout` can wait only for a shard, so this
        reads nothing from it until then.
        """
        self._is_last_revision = True
        self._start_working()
        while self._watcher is not None:
            self._check()
            served = min([cursor.current_revision() for cursor in self._watcher[1].cursors])
            if served >= (self._revision or 0) and not self._is_working:
                return
            yield [(self._parts[0][0], read_barrier())]

    def close(self) -> None:
        watcher, self._watcher = self._watcher, None
        if watcher is not None:
            watcher[0].end(watcher[1])
        self._client.charge(-self._held_bytes)
        self._arrived, self._held, self._held_bytes, self._failure = deque(), deque(), 0, None

    def _advance(self, revision: int) -> None:
        """Notes the revision of a read, and starts to follow the changes if there have been any."""
        self.read_count += 1
        earlier, self._revision = self._revision, revision
        if self._watcher is None and earlier is not None and earlier != revision and is_pinned(self._namespace):
            engine = self._client.env.node.require_engine()
            position = WatchPosition(engine.metadata.cluster, [(0, SLOT_COUNT, earlier)], self._namespace)
            try:
                self._watcher = (
                    engine.core.watches,
                    engine.core.watches.open(self._filter, self, position=position.encode()),
                )
            except RaftCacheError as refusal:
                self._watch_error = refusal.with_traceback(None)
        self._start_working()
        self._check()

    def _check(self) -> None:
        """Raises an error if changes may be missing. After an outage, a flush or a swap, the command starts again. It
        does not if the writes have outrun the watcher, because they could do so every time.
        """
        if self._failure is not None:
            raise self._failure
        if isinstance(self._watch_error, (Compacted, Overloaded)):
            raise CommandError("TRYAGAIN this node could not follow the writes while it listed the keys")
        if self._watch_error is not None:
            raise Unavailable(self._watch_error.message)

    def _start_working(self) -> None:
        if not self._is_working and (self._arrived or self._held):
            self._is_working = True
            self._client.env.pacer.run(self._work(), self._on_worked)

    def _work(self) -> Steps:
        """Passes on the changes that a read has reached, holds back the later ones, and yields after each."""
        while True:
            if self._held and (self._is_last_revision or self._held[0].revision <= (self._revision or 0)):
                held = self._held.popleft()
                self._charge(-CHANGE_BYTES - len(held.key))
                if held.revision <= (self._revision or 0):
                    self._listing.add_change(held)
            elif not self._arrived:
                return None
            elif self._listing.wants((change := self._arrived.popleft()).key):
                self._held.append(KeyChange(change.revision, change.key, _bare(change.before()), _bare(change.after())))
                self._charge(CHANGE_BYTES + len(change.key))
            yield

    def _on_worked(self, error: object) -> None:
        self._is_working = False
        if isinstance(error, RaftCacheError):
            self._failure = self._failure or error.with_traceback(None)
        elif self._watcher is not None and self.accepts_events():
            self._watcher[0].resume(self._watcher[1])

    def _charge(self, size: int) -> None:
        self._held_bytes += size
        self._client.charge(size)

    # --- See `WatchSink` ----------------------------------------------------------------------------------------------

    def accepts_events(self) -> bool:
        return not self._is_working and self._held_bytes < HELD_BYTES_MAX

    def created(self, position: str) -> None:
        """Does nothing, because the watcher starts from a known revision."""

    def changed(self, events: WatchEvents, position: str) -> None:
        if not self._is_last_revision or events.changes[0].revision <= (self._revision or 0):
            self._arrived.extend(events.changes)
            self._start_working()

    def progressed(self, position: str) -> None:
        """Does nothing, because `finish` looks at the watcher's cursors."""

    def ended(self, error: RaftCacheError | None, position: str) -> None:
        self._watch_error = error or Unavailable("the node has stopped following the database")


def _bare(entry: KeyEntry | None) -> KeyEntry | None:
    """Removes the content from a newly decoded entry."""
    if entry is not None:
        entry.key = entry.value = entry.root = b""
    return entry
