"""The calls of operators that look for a cause: the cluster's events, and the facts about one node. Neither needs a quorum."""

import asyncio
from dataclasses import asdict
from typing import Any

from raftcache.catalog.metadata import Directory
from raftcache.errors import InvalidRequest, RaftCacheError
from raftcache.ids import NodeId
from raftcache.node.admin.event_replication import keepers
from raftcache.node.admin.peer_client import Questions
from raftcache.node.node import Host
from raftcache.shard.rpc.kinds import KIND_EVENTS, KIND_EXAMINE
from raftcache.telemetry.events import Event, EventFilter
from raftcache.telemetry.journal import BYTES_MAX, newest


class Diagnostician:
    """Serves the diagnostic admin calls on this node, such as the event list. It implements
    `node.admin.model.Diagnosis`.
    """

    def __init__(self, host: Host) -> None:
        self._host = host
        self._questions = Questions(host)

    async def events(self, wanted: EventFilter) -> tuple[list[Event], list[str]]:
        """The events, oldest first, and the names of the nodes that were asked in vain."""
        directory = self._host.running().directory
        lines: set[str] = set()
        silent: list[str] = []

        async def ask(node: NodeId) -> None:
            try:
                answer = await self._questions.ask(node, KIND_EVENTS, asdict(wanted))
            except RaftCacheError:
                silent.append(directory.name_of(node))
            else:
                lines.update(answer["lines"])

        async with asyncio.TaskGroup() as group:
            for source in self._sources(directory):
                group.create_task(ask(source), name=f"events of {source}")
        return _decoded(newest(lines, 2 * BYTES_MAX)[: wanted.limit], directory), sorted(silent)

    def _sources(self, directory: Directory) -> set[NodeId]:
        """While all keepers are in reach, a hundred other nodes have nothing to add."""
        here = {self._host.node}
        others = set(keepers(directory)) - here
        if all(map(self._host.network.connected, others)):
            return others | here
        return set(directory.nodes) | here

    async def examine(self, node: NodeId, *, metrics: bool) -> dict[str, Any]:
        """The node's answer to `KIND_EXAMINE`. Raises: `RaftCacheError`."""
        if node not in self._host.running().directory.nodes:
            raise InvalidRequest(f"the cluster has no node {node}; `raftcache node list` names them")
        return await self._questions.ask(node, KIND_EXAMINE, {"metrics": metrics})


def _decoded(newest_first: list[str], directory: Directory) -> list[Event]:
    """The transport knows other nodes by id only; people know them by name."""
    names = {str(node): entry.name for node, entry in directory.nodes.items()}
    events = [Event.decode(line) for line in reversed(newest_first)]
    for event in events:
        if event.fields.get("peer") in names:
            event.fields["peer"] = names[event.fields["peer"]]
    return events
