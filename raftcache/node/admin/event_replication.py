"""Copies each node's events to a few keeper nodes, normally those of the catalog, so that the events survive the loss
of their node.

Keepers send their events to each other too. So a new keeper gets the history from the others, and one with a damaged
file gets its events back. An event is an immutable line, so merging two journals is a union of sets.

Rules of this file:
- events never go through Raft. They are needed most when the catalog has no quorum, and a storm of them must not delay
  it;
- each keeper gets at most one page per second, the newest events first. Without new events nothing is sent.
"""

from dataclasses import dataclass, field
from functools import partial

from raftcache.catalog.metadata import ClusterMetadata
from raftcache.errors import RaftCacheError
from raftcache.ids import CATALOG_SHARD, NodeId
from raftcache.node.node import Node
from raftcache.shard.rpc.declaration import Rpc
from raftcache.telemetry.events import LINE_BYTES_MAX, EventFilter
from raftcache.telemetry.journal import EventJournal, newest_lines

KEEPERS_MIN = 3
"""The minimum number of nodes that keep copies of all events, if the cluster has that many."""
PAGE_BYTES = LINE_BYTES_MAX
"""The most bytes in one request to a keeper. That is some 150 events, so a whole journal takes half a minute."""

LIST_EVENTS = Rpc(76, EventFilter, list[str], timeout_ms=1500)
"""The RPC that returns the encoded events in the receiver's journal that match a filter."""
STORE_EVENTS = Rpc(77, list[str], str, timeout_ms=2000)
"""The RPC that adds encoded events to the receiver's journal. It returns the id of the receiver's process."""


def keeper_nodes(metadata: ClusterMetadata) -> list[NodeId]:
    """Returns the catalog's nodes, which are spread over failure domains already, and more up to `KEEPERS_MIN`."""
    catalog = metadata.shards.get(CATALOG_SHARD)
    found = [placed.node for placed in catalog.replicas] if catalog is not None else []
    if len(found) < KEEPERS_MIN:
        found += sorted(set(metadata.nodes) - set(found))[: KEEPERS_MIN - len(found)]
    return found


@dataclass(slots=True)
class _KeeperProgress:
    """Which of this node's events one keeper has stored."""

    run: str = ""
    """The id of the keeper's process that confirmed `stored`. After a restart the keeper may have lost some events."""
    stored: set[str] = field(default_factory=set)
    """The event lines that the keeper has confirmed."""
    version: int = 0
    """The version of this node's journal at which the keeper last had all its events."""
    in_flight: bool = False


class EventReplicator:
    """Sends this node's events to the keepers, stores those of other nodes, and serves queries for events."""

    def __init__(self, node: Node, journal: EventJournal) -> None:
        self._node = node
        self._journal = journal
        self._keepers: dict[NodeId, _KeeperProgress] = {}
        node.env.rpc.serve(LIST_EVENTS, journal.select)
        node.env.rpc.serve(STORE_EVENTS, self._on_page)

    def tick(self) -> None:
        """Sends one page to each keeper that lacks events. It must be called once a second."""
        self._journal.end_round()
        engine = self._node.engine
        if engine is None:
            return
        others = [node for node in keeper_nodes(engine.metadata) if node != self._node.node]
        self._keepers = {node: self._keepers.get(node) or _KeeperProgress() for node in others}
        for node, keeper in self._keepers.items():
            if keeper.version != self._journal.version and not keeper.in_flight and self._node.network.connected(node):
                self._send_page(node, keeper)

    def _send_page(self, node: NodeId, keeper: _KeeperProgress) -> None:
        """Sends a keeper the newest events that it has not confirmed."""
        version, lines = self._journal.version, self._journal.lines()
        keeper.stored &= lines
        page = newest_lines(lines - keeper.stored, PAGE_BYTES)
        if not page:
            keeper.version = version
            return
        keeper.in_flight = True
        self._node.env.rpc.call(node, STORE_EVENTS, page, partial(self._on_page_stored, keeper, page))

    def _on_page_stored(self, keeper: _KeeperProgress, page: list[str], run: str | RaftCacheError) -> None:
        """Records that the keeper has stored `page`. A new `run` voids its earlier confirmations."""
        keeper.in_flight = False
        if isinstance(run, RaftCacheError):
            return
        if run != keeper.run:
            keeper.run, keeper.stored = run, set()
        keeper.stored.update(page)

    def _on_page(self, page: list[str]) -> str:
        """Stores another node's events. Returns the id of this process, by which the sender notices a restart."""
        self._journal.merge(page)
        return self._journal.run
