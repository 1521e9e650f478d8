"""Copies each node's events to a few *event peers*, normally those of the catalog, so that the events survive the loss
of their node.

Event peers send their events to each other too. So a new event peer gets the history from the others, and one with a
damaged file gets its events back. An event is an immutable line, so merging two journals is a union of sets.

Rules of this file:
- events never go through Raft. They are needed most when the catalog has no quorum, and a storm of them must not delay
  it;
- each event peer gets at most one page per second, the newest events first. Without new events nothing is sent.
"""

from dataclasses import dataclass, field
from functools import partial

from raftcache.catalog.metadata import ClusterMetadata
from raftcache.errors import RaftCacheError
from raftcache.model.ids import CATALOG_SHARD, NodeId
from raftcache.node.node import Node
from raftcache.shard.rpc.declaration import Rpc
from raftcache.telemetry.events import LINE_BYTES_MAX, EventFilter
from raftcache.telemetry.journal import EventJournal, newest_lines

EVENT_PEERS_MIN = 3
"""The minimum number of nodes that keep copies of all events, if the cluster has that many."""
PAGE_BYTES = LINE_BYTES_MAX
"""The most bytes of events that one request copies to another node. That is about 150 events, so copying a whole event
journal takes half a minute.
"""

LIST_EVENTS = Rpc(76, EventFilter, tuple[list[str], dict[str, int]], timeout_ms=1500)
"""The RPC that returns the encoded events in the receiver's journal that match a filter, and their counts by name."""
STORE_EVENTS = Rpc(77, list[str], str, timeout_ms=2000)
"""The RPC that adds encoded events to the receiver's journal. It returns the id of the receiver's process."""


def event_peers(metadata: ClusterMetadata) -> list[NodeId]:
    """Returns the nodes that keep copies of all events. They are the catalog's nodes, which are spread over failure
    domains already, and further nodes if those are fewer than `EVENT_PEERS_MIN`.
    """
    catalog = metadata.shards.get(CATALOG_SHARD)
    found = [placed.node for placed in catalog.replicas] if catalog is not None else []
    if len(found) < EVENT_PEERS_MIN:
        found += sorted(set(metadata.nodes) - set(found))[: EVENT_PEERS_MIN - len(found)]
    return found


@dataclass(slots=True)
class _EventPeerProgress:
    """Which of this node's events one event peer (a node that keeps copies of all events) has stored."""

    run: str = ""
    """The id of the peer process that confirmed `stored`. A new id means a restart, which may have lost events."""
    stored: set[str] = field(default_factory=set)
    """The event lines that the event peer has confirmed."""
    version: int = 0
    """The last version of this node's journal that the event peer has stored completely."""
    in_flight: bool = False


class EventReplicator:
    """Sends this node's events to the event peers, stores those of other nodes, and serves queries for events."""

    def __init__(self, node: Node, journal: EventJournal) -> None:
        self._node = node
        self._journal = journal
        self._peers: dict[NodeId, _EventPeerProgress] = {}
        node.env.rpc.serve(LIST_EVENTS, journal.select)
        node.env.rpc.serve(STORE_EVENTS, self._on_page)

    def tick(self) -> None:
        """Sends one batch of events to each event peer that lacks some. It must be called once a second."""
        self._journal.end_round()
        engine = self._node.engine
        if engine is None:
            return
        others = [node for node in event_peers(engine.metadata) if node != self._node.node]
        self._peers = {node: self._peers.get(node) or _EventPeerProgress() for node in others}
        for node, peer in self._peers.items():
            if peer.version != self._journal.version and not peer.in_flight and self._node.network.connected(node):
                self._send_page(node, peer)

    def _send_page(self, node: NodeId, peer: _EventPeerProgress) -> None:
        """Sends an event peer the newest events that it has not confirmed."""
        version, lines = self._journal.version, self._journal.lines()
        peer.stored &= lines
        page = newest_lines(lines - peer.stored, PAGE_BYTES)
        if not page:
            peer.version = version
            return
        peer.in_flight = True
        self._node.env.rpc.call(node, STORE_EVENTS, page, partial(self._on_page_stored, peer, page))

    def _on_page_stored(self, peer: _EventPeerProgress, page: list[str], run: str | RaftCacheError) -> None:
        """Records that the event peer has stored the events in `page`, unless `run` is an error. `run` is the id of the
        peer's process. A new id means that the peer has restarted, so earlier events must be sent again.
        """
        peer.in_flight = False
        if isinstance(run, RaftCacheError):
            return
        if run != peer.run:
            peer.run, peer.stored = run, set()
        peer.stored.update(page)

    def _on_page(self, page: list[str]) -> str:
        """Stores another node's events. Returns the id of this process, by which the sender notices a restart."""
        self._journal.merge(page)
        return self._journal.run
