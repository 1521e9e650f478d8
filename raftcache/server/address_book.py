"""What a node remembers about its peers across restarts: their addresses, incarnations, boot ids and durable log
positions.

The address book is written off the event loop, one save at a time, because a disk may hang. A failed save loses nothing
yet: the next one has everything.

A peer's log position changes with every write, so it also goes into a `PeerProgressFile` at once. That write reaches
only the page cache and runs on the event loop, like a write to the log. It is postponed while the file is being synced,
so a hanging disk stops these writes and not the loop.
"""

from collections.abc import Callable, Container

from raftcache.clock import NS_PER_SECOND, Clock
from raftcache.model.ids import NodeId
from raftcache.storage.data_directory import DataDirectory

SAVE_EVERY_NS = 10 * NS_PER_SECOND
"""How often a busy node rewrites the whole address book, which also replaces a damaged file."""
SYNC_EVERY_NS = NS_PER_SECOND // 4
"""The interval between syncs of the file with the peers' log positions. A power cut loses at most one interval's
updates. Four extra syncs a second cost less than 5 %, even on a rotating disk.
"""

RunBlocking = Callable[[Callable[[], None], Callable[[], None]], None]
"""A function that runs its first argument in a thread, and then its second on the event loop."""


class AddressBook:
    """Lets a restarted node find its peers, and refuse one that runs on a stale copy of its data directory. The peers'
    log positions change often, so they also go into a separate *progress file*.
    """

    def __init__(self, data: DataDirectory, clock: Clock, run_blocking: RunBlocking) -> None:
        self.incarnations = data.incarnations()
        """The highest incarnation number seen of each peer. The peer network updates it."""
        self.last_seen = data.peer_progress()
        """The last boot id and durable log position seen of each peer. The peer network updates it."""
        self.addresses = data.addresses()
        """The address that each peer last advertised. For a peer that has moved, this address may be newer than the one
        in the cluster metadata. It may also be older, if the peer could not reach this node.
        """
        self._data = data
        self._clock = clock
        self._run_blocking = run_blocking
        self._saving = self._unsaved = False
        self._saved_ns = 0
        self._saved = self._peer_boots()
        self._progress = data.open_peer_progress()
        for node, seen in self._progress.found.items():
            # The address book decides which boot id counts for a peer. So deleting it makes this node forget all peers.
            if node in self.last_seen and self.last_seen[node][0] == seen[0]:
                self.last_seen[node] = max(self.last_seen[node], seen)
        self._syncing = self._unsynced = False
        self._synced_ns = 0
        self._unwritten: set[NodeId] = set()
        """The peers whose log position has advanced during the running sync of the progress file."""

    def on_address(self, node: NodeId, address: str, members: Container[NodeId] | None) -> None:
        """Records a peer's address, and saves the book if the address is new or a peer has restarted.

        It drops the addresses of nodes outside `members`, to keep the book small. Their incarnation numbers stay, so
        that such a node is still refused if it returns with an old copy of its data directory.
        """
        if self.addresses.get(node) == address and self._saved == self._peer_boots():
            return
        self.addresses[node] = address
        if members is not None:
            self.addresses = {n: a for n, a in self.addresses.items() if n in members or n == node}
        self._save()

    def on_peer_progress(self, node: NodeId) -> None:
        """Writes a peer's last seen log position to the progress file. During a sync, the write is deferred."""
        if self._syncing:
            self._unwritten.add(node)
        else:
            self._progress.write(node, self.last_seen[node])
            self._unsynced = True

    def tick(self) -> None:
        """Syncs the progress file and rewrites the address book when due. Call it about ten times a second."""
        now_ns = self._clock.monotonic_ns()
        if self._unsynced and not self._syncing and now_ns - self._synced_ns >= SYNC_EVERY_NS:
            self._syncing, self._unsynced, self._synced_ns = True, False, now_ns
            self._run_blocking(self._progress.sync, self._on_synced)
            if now_ns - self._saved_ns >= SAVE_EVERY_NS:
                self._save()

    def close(self) -> None:
        """Closes the progress file, and saves the address book unless a save is already running."""
        self._progress.close()
        if not self._saving:
            self._data.save_addresses(self.addresses, self.incarnations, self.last_seen)

    def _on_synced(self) -> None:
        """Writes the peers' log positions that were held back while their file was being fsynced."""
        self._syncing = False
        while self._unwritten:
            self.on_peer_progress(self._unwritten.pop())

    def _peer_boots(self) -> list[object]:
        """Returns the peers' incarnations and boot ids. A change of them must be saved at once."""
        return [dict(self.incarnations), {node: seen[0] for node, seen in self.last_seen.items()}]

    def _save(self) -> None:
        """Writes the address book in a thread. If a save is already running, another one follows it."""
        if self._saving:
            self._unsaved = True
            return
        self._saving, self._unsaved = True, False
        self._saved_ns = self._clock.monotonic_ns()
        boots, book, good = (
            self._peer_boots(),
            (dict(self.addresses), dict(self.incarnations), dict(self.last_seen)),
            False,
        )

        def work() -> None:
            nonlocal good
            good = self._data.save_addresses(*book)

        def done() -> None:
            self._saving = False
            if good:
                self._saved = boots
            if self._unsaved:
                self._save()

        self._run_blocking(work, done)
