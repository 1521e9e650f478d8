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

from raftcache.catalog.metadata import Directory
from raftcache.errors import RaftCacheError
from raftcache.ids import CATALOG_SHARD, NodeId
from raftcache.node.node import Host
from raftcache.shard.rpc.answers import as_document, unwrap
from raftcache.shard.rpc.kinds import KIND_EVENTS, KIND_KEEP_EVENTS
from raftcache.shard.settings import MS
from raftcache.telemetry.events import LINE_BYTES_MAX, EventFilter
from raftcache.telemetry.journal import Journal, newest

KEEPERS_MIN = 3
PAGE_BYTES = LINE_BYTES_MAX
"""Some 150 events; a whole journal takes half a minute."""
TIMEOUT_NS = 2_000 * MS


def keepers(directory: Directory) -> list[NodeId]:
    """The nodes of the catalog, which placement spreads over failure domains; further nodes if those are too few."""
    catalog = directory.shards.get(CATALOG_SHARD)
    found = [placed.node for placed in catalog.replicas] if catalog is not None else []
    if len(found) < KEEPERS_MIN:
        found += sorted(set(directory.nodes) - set(found))[: KEEPERS_MIN - len(found)]
    return found


@dataclass(slots=True)
class _Keeper:
    run: str = ""
    """The process that confirmed `has`. The next one may have lost some of it."""
    has: set[str] = field(default_factory=set)
    version: int = 0
    """Of the journal, when the keeper last lacked nothing."""
    asked: bool = False


class EventCopies:
    """See the module. One per node; everything runs on the loop."""

    def __init__(self, host: Host, journal: Journal) -> None:
        self._host = host
        self._journal = journal
        self._keepers: dict[NodeId, _Keeper] = {}
        host.answer(KIND_EVENTS, as_document(self._on_asked))
        host.answer(KIND_KEEP_EVENTS, as_document(self._on_given))

    def tick(self) -> None:
        """Called once a second."""
        self._journal.end_round()
        host, engine = self._host, self._host.engine
        if engine is None:
            return
        others = [node for node in keepers(engine.directory) if node != host.node]
        self._keepers = {node: self._keepers.get(node) or _Keeper() for node in others}
        for node, keeper in self._keepers.items():
            if keeper.version != self._journal.version and not keeper.asked and host.network.connected(node):
                self._give(node, keeper)

    def _give(self, node: NodeId, keeper: _Keeper) -> None:
        version, lines = self._journal.version, self._journal.lines()
        keeper.has &= lines
        page = newest(lines - keeper.has, PAGE_BYTES)
        if not page:
            keeper.version = version
            return
        keeper.asked = True
        payload, deadline_ns = json.dumps({"lines": page}).encode(), self._host.clock.monotonic_ns() + TIMEOUT_NS
        self._host.network.request(node, KIND_KEEP_EVENTS, payload, partial(self._on_kept, keeper, page), deadline_ns)

    def _on_kept(self, keeper: _Keeper, page: list[str], answer: bytes | RaftCacheError) -> None:
        keeper.asked = False
        if isinstance(answer, RaftCacheError):
            return
        try:
            run = str(unwrap(answer).get("run"))
        except RaftCacheError:
            return
        if run != keeper.run:
            keeper.run, keeper.has = run, set()
        keeper.has.update(page)

    def _on_given(self, payload: bytes) -> dict[str, Any]:
        self._journal.merge(json.loads(payload)["lines"])
        return {"run": self._journal.run}

    def _on_asked(self, payload: bytes) -> dict[str, Any]:
        return {"lines": self._journal.select(EventFilter(**json.loads(payload)))}
