"""The last ten minutes of each node's load, which the console's charts show. They outlive the node's process.

A node sends each new window to the event peers (`event_peers`), which keep a copy of its history. While the node is down
they report that copy, and after its restart they send it back. Likewise a restarted event peer gets the complete
histories again. So the charts survive a crash or a rolling restart, but not a restart of all nodes at once.

A file on the node would not do: its share of the load would be missing from the charts for as long as the node is down.

Windows of different nodes are matched by their age, because wall clocks may differ.
"""

from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from itertools import zip_longest
from typing import Final

from msgspec import Struct

from raftcache.clock import NS_PER_MS, NS_PER_SECOND
from raftcache.errors import PreconditionFailed, RaftCacheError
from raftcache.model.ids import NodeId
from raftcache.node.admin.event_replication import event_peers
from raftcache.node.admin.model import LoadHistory
from raftcache.node.node import Node
from raftcache.shard.rpc.declaration import Rpc
from raftcache.shard.rpc.endpoint import OnResponse

WINDOW_SECONDS: Final = 5
WINDOWS_MAX: Final = 120
WINDOW_NS: Final = WINDOW_SECONDS * NS_PER_SECOND
LATE_NS: Final = NS_PER_SECOND
"""A window may end this late before it counts as missing."""


class LoadWindows(Struct):
    """Some windows of a node's history, as they are sent to another node."""

    series: LoadHistory
    age_ms: int
    """The time since the newest of them ended."""
    is_complete: bool
    """Whether they are all that the sender has. Otherwise they continue an earlier request."""


STORE_LOAD: Final = Rpc(182, LoadWindows, LoadWindows | None, timeout_ms=1000, request_bytes_max=4 << 20)
"""The RPC that adds windows to the receiver's copy of the sender's history. If they are complete, the response has the
copy. A node with a thousand replicas has about 1 MB of history.
"""


@dataclass(slots=True)
class TimedHistory:
    """Time series whose newest window ended at the monotonic time `ended_ns`."""

    series: LoadHistory = field(default_factory=dict)
    ended_ns: int = 0

    def merge(self, other: "TimedHistory") -> None:
        """Adds the windows of `other`, and drops the series that no longer have any value."""
        if not other.series:
            return
        older, newer = (self, other) if not self.series or self.ended_ns <= other.ended_ns else (other, self)
        shifted = older.shifted(round((newer.ended_ns - older.ended_ns) / WINDOW_NS))
        merged = fill_gaps(newer.series, shifted)
        self.series = {name: values for name, values in merged.items() if name in newer.series or _has_value(values)}
        self.ended_ns = newer.ended_ns

    def shifted(self, windows: int) -> LoadHistory:
        """Returns the series as they are after this many further windows without values."""
        gap: list[float | None] = [None] * max(0, min(windows, WINDOWS_MAX))
        return {name: (gap + values)[:WINDOWS_MAX] for name, values in self.series.items()}

    def as_of(self, now_ns: int) -> LoadHistory:
        return self.shifted((now_ns - self.ended_ns - LATE_NS) // WINDOW_NS)


def fill_gaps(history: LoadHistory, other: LoadHistory) -> LoadHistory:
    """Returns `history` with the values of `other`, which covers the same windows, wherever it has none itself."""
    filled = dict(other)
    for name, values in history.items():
        more = other.get(name, [])
        head = [spare if value is None else value for value, spare in zip_longest(values, more[: len(values)])]
        filled[name] = (head + more[len(values) :])[:WINDOWS_MAX]
    return filled


def _has_value(values: list[float | None]) -> bool:
    return values.count(None) < len(values)


class LoadReplicator:
    """Holds this node's history and copies it to the event peers. On an event peer, it also holds the copies."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._clock = node.clock
        self._own = TimedHistory()
        self._copies: dict[NodeId, TimedHistory] = {}
        self._disconnected: set[NodeId] = set()
        """The nodes that have been disconnected, and have not fetched the copy of their history since."""
        self._offered: set[NodeId] = set()
        """The event peers that have been sent the complete history on the present connection."""
        self._failed: set[NodeId] = set()
        """The event peers to which a request has failed. They get the complete history again with the next window."""
        node.env.rpc.serve_deferred(STORE_LOAD, self._on_store)

    def own(self) -> LoadHistory:
        return self._own.as_of(self._clock.monotonic_ns())

    def absent(self) -> dict[NodeId, LoadHistory]:
        """Returns the histories of the nodes that may be unable to report them, because they are down or just back."""
        return {
            node: copy.as_of(self._clock.monotonic_ns())
            for node, copy in self._copies.items()
            if node in self._disconnected or not self._node.network.connected(node)
        }

    def add(self, windows: LoadHistory) -> None:
        """Adds this node's newest windows, which have just ended, and sends them to the event peers."""
        added = TimedHistory(windows, self._clock.monotonic_ns())
        self._own.merge(added)
        self._offered -= self._failed
        self._failed.clear()
        for peer in self._connected_peers():
            if peer in self._offered:
                request = self._encode(added, is_complete=False)
                self._node.env.rpc.call(peer, STORE_LOAD, request, partial(self._on_response, peer))
        self.tick()

    def tick(self) -> None:
        """Exchanges the complete history with each event peer that has newly connected. Call it once a second."""
        peers, oldest_ns = self._connected_peers(), self._clock.monotonic_ns() - WINDOWS_MAX * WINDOW_NS
        self._copies = {node: copy for node, copy in self._copies.items() if copy.ended_ns > oldest_ns}
        self._disconnected = {
            node for node in self._copies if node in self._disconnected or not self._node.network.connected(node)
        }
        self._offered.intersection_update(peers)
        for peer in peers:
            if peer not in self._offered:
                self._offered.add(peer)
                request = self._encode(self._own, is_complete=True)
                self._node.env.rpc.call(peer, STORE_LOAD, request, partial(self._on_response, peer))

    def flush(self, done: Callable[[None], None]) -> None:
        """Sends the complete history to the event peers before a shutdown, because in a fast rolling restart they may
        only just have returned. It calls `done` when they have it or time is up.
        """
        request = self._encode(self._own, is_complete=True)
        self._node.env.rpc.call_all(self._connected_peers(), STORE_LOAD, request, lambda _: done(None))

    def _connected_peers(self) -> list[NodeId]:
        node = self._node
        peers = [] if node.engine is None else event_peers(node.engine.metadata)
        return [peer for peer in peers if peer != node.node and node.network.connected(peer)]

    def _on_response(self, peer: NodeId, response: LoadWindows | RaftCacheError | None) -> None:
        if isinstance(response, RaftCacheError):
            self._failed.add(peer)
        elif response is not None:
            self._own.merge(self._decode(response))

    def _on_store(self, from_node: NodeId, windows: LoadWindows, respond: OnResponse[LoadWindows | None]) -> None:
        """Serves `STORE_LOAD`. Raises: `PreconditionFailed` if this node lacks the earlier windows."""
        if not windows.is_complete and from_node not in self._copies:
            raise PreconditionFailed("this node has no copy of the sender's load history")
        copy = self._copies.setdefault(from_node, TimedHistory(ended_ns=self._clock.monotonic_ns()))
        copy.merge(self._decode(windows))
        if not windows.is_complete:
            self._disconnected.discard(from_node)  # Only now is it sure to have received the copy.
        respond(self._encode(copy, is_complete=True) if windows.is_complete else None)

    def _encode(self, history: TimedHistory, *, is_complete: bool) -> LoadWindows:
        return LoadWindows(history.series, (self._clock.monotonic_ns() - history.ended_ns) // NS_PER_MS, is_complete)

    def _decode(self, windows: LoadWindows) -> TimedHistory:
        return TimedHistory(windows.series, self._clock.monotonic_ns() - windows.age_ms * NS_PER_MS)
