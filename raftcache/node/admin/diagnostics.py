"""The admin calls that help to find the cause of a problem: the cluster's events, and the facts about one node. Neither
needs a quorum.
"""

import asyncio
from dataclasses import asdict

from raftcache.catalog.metadata import ClusterMetadata
from raftcache.errors import InvalidRequest, RaftCacheError
from raftcache.ids import NodeId
from raftcache.node.admin.event_replication import keeper_nodes
from raftcache.node.admin.model import EXAMINE_NODE, NodeExamination
from raftcache.node.admin.peer_client import PeerClient
from raftcache.node.node import Node
from raftcache.shard.rpc.kinds import KIND_EVENTS
from raftcache.telemetry.events import EventFilter, JournalEvent
from raftcache.telemetry.journal import BYTES_MAX, newest_lines


class DiagnosticsAdmin:
    """Serves the admin calls behind `raftcache events` and `raftcache doctor`."""

    def __init__(self, host: Node) -> None:
        self._node = host
        self._peers = PeerClient(host)

    async def events(self, wanted: EventFilter) -> tuple[list[JournalEvent], list[str]]:
        """Returns the cluster's newest events that match `wanted`, oldest first, and the names of the nodes that did
        not respond.
        """
        metadata = self._node.require_engine().metadata
        lines: set[str] = set()
        silent: list[str] = []

        async def ask(node: NodeId) -> None:
            try:
                response = await self._peers.ask(node, KIND_EVENTS, asdict(wanted))
            except RaftCacheError:
                silent.append(metadata.display_name(node))
            else:
                lines.update(response["lines"])

        async with asyncio.TaskGroup() as group:
            for source in self._sources(metadata):
                group.create_task(ask(source), name=f"events of {source}")
        return _decode_events(newest_lines(lines, 2 * BYTES_MAX)[: wanted.limit], metadata), sorted(silent)

    def _sources(self, metadata: ClusterMetadata) -> set[NodeId]:
        """Returns the nodes to ask for events: this node and the few that keep copies of all events, or every node if
        one of those is unreachable.
        """
        here = {self._node.node}
        others = set(keeper_nodes(metadata)) - here
        if all(map(self._node.network.connected, others)):
            return others | here
        return set(metadata.nodes) | here

    async def examine(self, node: NodeId, *, metrics: bool) -> NodeExamination:
        """Asks a node for the facts about its settings and machine, and with `metrics` also for its metrics.

        Raises: `InvalidRequest` for an unknown node; another `RaftCacheError` if it does not respond.
        """
        if node not in self._node.require_engine().metadata.nodes:
            raise InvalidRequest(f"the cluster has no node {node}; `raftcache node list` names them")
        return await self._peers.call(node, EXAMINE_NODE, metrics)


def _decode_events(newest_first: list[str], metadata: ClusterMetadata) -> list[JournalEvent]:
    """Decodes journal lines into events, oldest first. It replaces the node id in an event's `peer` field by the node's
    name.
    """
    names = {str(node): entry.name for node, entry in metadata.nodes.items()}
    events = [JournalEvent.decode(line) for line in reversed(newest_first)]
    for event in events:
        if event.fields.get("peer") in names:
            event.fields["peer"] = names[event.fields["peer"]]
    return events
