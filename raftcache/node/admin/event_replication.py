"""Events outlive their node: every node gives all that its journal holds to the *keepers*, the nodes of the catalog.

Keepers do so, too. So a new keeper gets the history from the others, and one with a damaged file gets its events back.

Rules of this file:
- events never go through Raft. They are needed most when the catalog has no quorum, and a storm of them must not delay it;
- one page a second goes to each keeper, the newest events first. Without new events nothing is sent.
"""

import json
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from raftcache.catalog.metadata import ClusterMetadata
from raftcache.errors import RaftCacheError
from raftcache.ids import CATALOG_SHARD, NodeId
from raftcache.node.node import Node
from raftcache.shard.rpc.answers import as_document, unwrap
from raftcache.shard.rpc.kinds import KIND_EVENTS, KIND_KEEP_EVENTS
from raftcache.shard.settings import MS
from raftcache.telemetry.events import LINE_BYTES_MAX, EventFilter
from raftcache.telemetry.journal import EventJournal, newest_lines

KEEPERS_MIN = 3
PAGE_BYTES = LINE_BYTES_MAX
"""Some 150 events; a whole journal takes half a minute."""
TIMEOUT_NS = 2_000 * MS


def keeper_nodes(metadata: ClusterMetadata) -> list[NodeId]:
    """The nodes of the catalog, which placement spreads over failure domains; further nodes if those are too few."""
    catalog = metadata.shards.get(CATALOG_SHARD)
    found = [placed.node for placed in catalog.replicas] if catalog is not None else []
    if len(found) < KEEPERS_MIN:
        found += sorted(set(metadata.nodes) - set(found))[: KEEPERS_MIN - len(found)]
    return found


@dataclass(slots=True)
class _KeeperProgress:
    run: str = ""
    """The process that confirmed `stored`. The next one may have lost some of it."""
    stored: set[str] = field(default_factory=set)
    version: int = 0
    """Of the journal, when the keeper last lacked nothing."""
    in_flight: bool = False


class EventReplicator:
    """See the module. One per node; everything runs on the loop."""

    def __init__(self, host: Node, journal: EventJournal) -> None:
        self._node = host
        self._journal = journal
        self._keepers: dict[NodeId, _KeeperProgress] = {}
        host.serve(KIND_EVENTS, as_document(self._on_list_events))
        host.serve(KIND_KEEP_EVENTS, as_document(self._on_page))

    def tick(self) -> None:
        """Called once a second."""
        self._journal.end_round()
        host, engine = self._node, self._node.engine
        if engine is None:
            return
        others = [node for node in keeper_nodes(engine.metadata) if node != host.node]
        self._keepers = {node: self._keepers.get(node) or _KeeperProgress() for node in others}
        for node, keeper in self._keepers.items():
            if keeper.version != self._journal.version and not keeper.in_flight and host.network.connected(node):
                self._send_page(node, keeper)

    def _send_page(self, node: NodeId, keeper: _KeeperProgress) -> None:
        version, lines = self._journal.version, self._journal.lines()
        keeper.stored &= lines
        page = newest_lines(lines - keeper.stored, PAGE_BYTES)
        if not page:
            keeper.version = version
            return
        keeper.in_flight = True
        payload, deadline_ns = json.dumps({"lines": page}).encode(), self._node.clock.monotonic_ns() + TIMEOUT_NS
        self._node.network.request(
            node, KIND_KEEP_EVENTS, payload, partial(self._on_page_stored, keeper, page), deadline_ns
        )

    def _on_page_stored(self, keeper: _KeeperProgress, page: list[str], response: bytes | RaftCacheError) -> None:
        keeper.in_flight = False
        if isinstance(response, RaftCacheError):
            return
        try:
            run = str(unwrap(response).get("run"))
        except RaftCacheError:
            return
        if run != keeper.run:
            keeper.run, keeper.stored = run, set()
        keeper.stored.update(page)

    def _on_page(self, payload: bytes) -> dict[str, Any]:
        self._journal.merge(json.loads(payload)["lines"])
        return {"run": self._journal.run}

    def _on_list_events(self, payload: bytes) -> dict[str, Any]:
        return {"lines": self._journal.select(EventFilter(**json.loads(payload)))}
