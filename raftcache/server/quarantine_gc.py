"""Deletes quarantined data once the cluster has replaced all of it.

A node whose data directory has lost votes or writes moves its files into quarantine and starts over with a new node id.
The old files may go when the cluster metadata lists the new node and no longer the old one. That metadata is newer than
the old node's membership, because the new node is. And a node leaves the list only after each of its groups has
committed a configuration without it.
"""

import asyncio
from contextlib import suppress

from raftcache.catalog.metadata import ClusterMetadata
from raftcache.errors import RaftCacheError
from raftcache.model.ids import NodeId
from raftcache.node.node import Node
from raftcache.storage import quarantine
from raftcache.storage.data_directory import read_identity
from raftcache.storage.fs.disk import Disk

POLL_SECONDS = 1.0


class QuarantineGc:
    """Deletes quarantined files that are no longer needed."""

    def __init__(self, disk: Disk, path: str) -> None:
        self._disk = disk
        self._quarantined = quarantine.list_quarantined(disk, path)

    def notices(self) -> list[str]:
        """Returns a notice for `raftcache status` about each quarantined directory."""
        return [
            f"{path} contains the data of an earlier node (see `raftcache help corruption`)"
            for path in self._quarantined
        ]

    async def run(self, node: Node, stopping: asyncio.Event) -> None:
        """Runs `discard_replaced` once a second, until no quarantined data is left or the node stops."""
        while self._quarantined and not stopping.is_set():
            if node.engine is not None:
                await asyncio.to_thread(self.discard_replaced, node.engine.metadata, node.node)
            with suppress(TimeoutError):
                async with asyncio.timeout(POLL_SECONDS):
                    await stopping.wait()

    def discard_replaced(self, metadata: ClusterMetadata, node: NodeId) -> None:
        """Deletes the quarantined data of the nodes that `node` has replaced. It blocks on disk I/O. Data whose
        identity is unreadable is left to an operator.
        """
        for path in self._quarantined:
            with suppress(OSError, RaftCacheError):
                old = read_identity(self._disk, path)
                if old.cluster == metadata.cluster and node in metadata.nodes and old.node not in metadata.nodes:
                    quarantine.discard(self._disk, path)
        self._quarantined = list(filter(self._disk.exists, self._quarantined))
