"""The admin calls that help to find the cause of a problem: the cluster's events and load, and the facts about one node.
None needs a quorum.
"""

from collections import Counter, defaultdict
from dataclasses import replace

from raftcache.catalog.metadata import ClusterMetadata
from raftcache.errors import InvalidRequest
from raftcache.model.ids import NodeId
from raftcache.node.admin.event_replication import LIST_EVENTS, event_peers
from raftcache.node.admin.model import EXAMINE_NODE, NODE_LOAD, ClusterLoad, EventListing, NodeExamination
from raftcache.node.admin.peer_client import PeerClient
from raftcache.node.node import Node
from raftcache.telemetry.events import EventFilter, JournalEvent
from raftcache.telemetry.journal import BYTES_MAX, newest_lines


class DiagnosticsAdmin:
    """Serves the admin calls behind `raftcache events`, `raftcache cluster top` and `raftcache doctor`."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._peers = PeerClient(node)

    async def events(self, wanted: EventFilter) -> EventListing:
        """Returns the events that `wanted` asks for. A node id in an event's `peer` field becomes the node's name.

        Raises: `InvalidRequest`.
        """
        wanted.check()
        metadata = self._node.require_engine().metadata
        names = {str(node): entry.name for node, entry in metadata.nodes.items()}
        node = next((pair for pair in names.items() if set(pair) & set(wanted.node)), wanted.node)
        peers = tuple(peer for peer, name in names.items() if wanted.search and wanted.search.lower() in name.lower())
        sources = self._sources(metadata)
        responses = await self._peers.call_all(sources, LIST_EVENTS, replace(wanted, node=node, search_peers=peers))
        lines, matching = set[str](), Counter[str]()
        for selected, counts in responses.values():
            lines.update(selected)
            matching |= Counter(counts)  # The journals are copies of each other, so the highest count is the best.
        found = {line: JournalEvent.decode(line) for line in newest_lines(lines, 2 * BYTES_MAX)}
        events = [found[line] for line in wanted.apply_limits(found)]
        for event in events:
            if event.fields.get("peer") in names:
                event.fields["peer"] = names[event.fields["peer"]]
        omitted = matching - Counter(event.name for event in events)
        silent = sorted(map(metadata.display_name, sources - responses.keys()))
        return EventListing(events, dict(omitted.most_common()), silent)

    def _sources(self, metadata: ClusterMetadata) -> set[NodeId]:
        """Returns the nodes to ask for events: this node and the `event_peers`, or all if one peer is unreachable."""
        here = {self._node.node}
        others = set(event_peers(metadata)) - here
        if all(map(self._node.network.connected, others)):
            return others | here
        return set(metadata.nodes) | here

    async def examine(self, node: NodeId, *, metrics: bool) -> NodeExamination:
        """Asks a node for its diagnostic report, optionally with its Prometheus metrics.

        Raises: `InvalidRequest` for an unknown node; another `RaftCacheError` if it does not respond.
        """
        if node not in self._node.require_engine().metadata.nodes:
            raise InvalidRequest(f"the cluster has no node {node}; `raftcache node list` shows the nodes")
        return await self._peers.call(node, EXAMINE_NODE, metrics)

    async def load(self) -> ClusterLoad:
        """Sums the last 5 s of load by shard and namespace, without nodes that are silent or have just started."""
        metadata = self._node.require_engine().metadata
        names = {each.number: name for name, each in metadata.namespaces.by_name.items()}
        load = ClusterLoad({}, defaultdict(float), {name: defaultdict(float) for name in names.values()})
        for node, window in (await self._peers.call_all(metadata.nodes, NODE_LOAD, False)).items():
            if window.figures:
                load.nodes[node], load.room_in_files[node] = window.figures, window.room_in_files
            for shard, rate in window.shards:
                load.shards[shard] += rate
            for namespace, what, rate in window.namespaces:
                if namespace in names:
                    load.namespaces[names[namespace]][what] += rate
        return load
