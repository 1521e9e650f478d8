"""The address book of a node: where other nodes were heard last, and in which life. It is kept over restarts.

It is written beside the event loop, one save after the other, because a disk may hang. A save that fails is no loss at once: the
next one has all of it.

How far the other nodes' disks are changes with every write, so it also goes into a `PeerProgressFile` at once. That write reaches
only the page cache and runs on the event loop, like a write to the log. It waits while the file is synced, so a disk that hangs
stops these writes and not the loop.
"""

from collections.abc import Callable, Container

from raftcache.clock import NS_PER_SECOND, Clock
from raftcache.ids import NodeId
from raftcache.storage.data_directory import DataDirectory

SAVE_EVERY_NS = 10 * NS_PER_SECOND
"""How often a busy node writes the whole book, which replaces a damaged file."""
SYNC_EVERY_NS = NS_PER_SECOND // 4
"""The interval between syncs of the peers' log positions, and so the most that a power cut can lose of them. Four more
syncs a second cost even a rotating disk under 5 %."""

RunBlocking = Callable[[Callable[[], None], Callable[[], None]], None]
"""Does the first off the loop, then the second on it."""


class AddressBook:
    """See the module."""

    def __init__(self, data: DataDirectory, clock: Clock, run_blocking: RunBlocking) -> None:
        self.incarnations = data.incarnations()
        """The newest life of each node; the network keeps it up to date."""
        self.met = data.peer_progress()
        """The last life of each node, and how far its disk was; the network keeps it up to date, too."""
        self.addresses = data.addresses()
        """Where nodes said that they want to be dialed: newer than the directory where a node has moved, older where it
        has moved and could not tell us."""
        self._data = data
        self._clock = clock
        self._run_blocking = run_blocking
        self._saving = self._unsaved = False
        self._saved_ns = 0
        self._saved = self._peer_boots()
        self._progress = data.open_peer_progress()
        for node, met in self._progress.found.items():
            # The book says in which life a node was met last. Deleting it thus makes this node forget all of them.
            if node in self.met and self.met[node][0] == met[0]:
                self.met[node] = max(self.met[node], met)
        self._syncing = self._unsynced = False
        self._synced_ns = 0
        self._unwritten: set[NodeId] = set()
        """The nodes that have advanced during the running sync."""

    def on_address(self, node: NodeId, address: str, members: Container[NodeId] | None) -> None:
        """The node wants to be dialed at `address`. Saved only where this is news: an address, or another life of the node.

        Nodes that are no `members` any more are forgotten, or the book would only grow. Not their incarnations: a restored copy of
        one is refused for good.
        """
        if self.addresses.get(node) == address and self._saved == self._peer_boots():
            return
        self.addresses[node] = address
        if members is not None:
            self.addresses = {n: a for n, a in self.addresses.items() if n in members or n == node}
        self._save()

    def on_met(self, node: NodeId) -> None:
        """Saves `met[node]`, the peer's latest durable log position, so that an older copy of its data directory is
        refused even after this node restarts.
        """
        if self._syncing:
            self._unwritten.add(node)
        else:
            self._progress.write(node, self.met[node])
            self._unsynced = True

    def tick(self) -> None:
        """Syncs the positions that `on_met` has written, in a thread, when a sync is due. Call it about ten times a
        second.
        """
        now_ns = self._clock.monotonic_ns()
        if self._unsynced and not self._syncing and now_ns - self._synced_ns >= SYNC_EVERY_NS:
            self._syncing, self._unsynced, self._synced_ns = True, False, now_ns
            self._run_blocking(self._progress.sync, self._on_synced)
            if now_ns - self._saved_ns >= SAVE_EVERY_NS:
                self._save()

    def close(self) -> None:
        """Saves what the next start should know."""
        self._progress.close()
        if not self._saving:
            self._data.save_addresses(self.addresses, self.incarnations, self.met)

    def _on_synced(self) -> None:
        self._syncing = False
        while self._unwritten:
            self.on_met(self._unwritten.pop())

    def _peer_boots(self) -> list[object]:
        """What is saved at once when it changes."""
        return [dict(self.incarnations), {node: met[0] for node, met in self.met.items()}]

    def _save(self) -> None:
        if self._saving:
            self._unsaved = True
            return
        self._saving, self._unsaved = True, False
        self._saved_ns = self._clock.monotonic_ns()
        lives, book, good = self._peer_boots(), (dict(self.addresses), dict(self.incarnations), dict(self.met)), False

        def work() -> None:
            nonlocal good
            good = self._data.save_addresses(*book)

        def done() -> None:
            self._saving = False
            if good:
                self._saved = lives
            if self._unsaved:
                self._save()

        self._run_blocking(work, done)
