"""Lets a protocol server change the list of namespaces while a client waits, as Redis' SELECT and FLUSHDB require."""

from collections.abc import Callable
from dataclasses import replace
from typing import Final

from raftcache.catalog.metadata import ClusterMetadata
from raftcache.catalog.namespaces import NamespaceList
from raftcache.catalog.restore import RESTORING_MESSAGE
from raftcache.controller.quota_allocator import RPC_TIMEOUT_NS
from raftcache.errors import RaftCacheError, Unavailable
from raftcache.ids import CATALOG_SHARD
from raftcache.node.node import Node
from raftcache.node.relay import RelayCallback
from raftcache.statemachine.model.watch_position import SlotRanges

_ALLOCATE_NOW: Final = b"namespaces.hurry"
"""The relay topic that tells the catalog's leader to send a changed list of namespaces to the shards at once."""


class NamespaceUpdater:
    """Reads and changes the cluster's list of namespaces on behalf of clients. Its methods raise `Unavailable` outside
    a cluster.
    """

    def __init__(self, node: Node) -> None:
        self._node = node
        node.relay.handlers[_ALLOCATE_NOW] = self._on_allocate_now

    def cached(self) -> NamespaceList:
        """Returns the list of namespaces from this node's copy of the cluster metadata, which may be out of date."""
        return self._node.require_engine().metadata.namespaces

    def shard_slots(self) -> list[SlotRanges]:
        """Returns the slots of each shard, which `NamespaceList` needs to place a pinned namespace."""
        return self._node.require_engine().metadata.shard_slots()

    def update(
        self, change: Callable[[NamespaceList], NamespaceList], done: Callable[[RaftCacheError | None], None]
    ) -> None:
        """Applies `change` to the list of namespaces in the cluster metadata, then calls `done` with None or the error.

        This node's copy of the list is refreshed too; the shards learn of the change later. No change is made while a
        backup is being restored. Raises: `Unavailable` outside a cluster.
        """
        node = self._node

        def transform(metadata: ClusterMetadata) -> ClusterMetadata:
            changed = change(metadata.namespaces)
            if changed is not metadata.namespaces and metadata.restoring:
                # The restore creates the namespaces, each of the kind and in the slot that it has in the backup.
                raise Unavailable(RESTORING_MESSAGE)
            return metadata if changed is metadata.namespaces else replace(metadata, namespaces=changed)

        def updated(outcome: ClusterMetadata | RaftCacheError) -> None:
            if isinstance(outcome, RaftCacheError):
                done(outcome)
                return
            # The metadata that was just read may no longer list this node.
            if not node.not_member_reason():
                node.relay.send_to_leader(
                    CATALOG_SHARD, _ALLOCATE_NOW, b"", _ignore, node.clock.monotonic_ns() + RPC_TIMEOUT_NS
                )
            done(None)

        node.require_engine().replicated_metadata.update(transform, updated)

    def _on_allocate_now(self, message: bytes, done: RelayCallback) -> None:
        """Handles a node's notice that the list of namespaces has changed: it begins to send the list and the quotas to
        the shards at once, instead of at the next timer tick. `done` gets an empty response.
        """
        if self._node.engine is not None:
            self._node.engine.controller.allocate_quotas_now()
        done(b"")


def _ignore(outcome: bytes | RaftCacheError) -> None:
    """Discards the response to a message whose outcome does not matter."""
