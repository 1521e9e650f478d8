"""The list of namespaces for a front that changes it on behalf of its clients, who wait meanwhile."""

from collections.abc import Callable
from dataclasses import replace
from typing import Final

from raftcache.catalog.metadata import Directory
from raftcache.catalog.namespaces import NamespaceList
from raftcache.controller.quota_allocator import ASK_TIMEOUT_NS
from raftcache.errors import RaftCacheError
from raftcache.ids import CATALOG_SHARD
from raftcache.node.node import Host
from raftcache.node.relay import Done

_HURRY: Final = b"namespaces.hurry"


class NamespaceCatalog:
    """See the module. One per node. Its methods raise `Unavailable` outside a cluster."""

    def __init__(self, host: Host) -> None:
        self._host = host
        host.relay.handlers[_HURRY] = self._on_hurry

    def known(self) -> NamespaceList:
        """This node's copy, which may be old."""
        return self._host.running().directory.namespaces

    def update(
        self, change: Callable[[NamespaceList], NamespaceList], done: Callable[[RaftCacheError | None], None]
    ) -> None:
        """Applies `change` to the list of namespaces in the cluster metadata, then calls `done` with None or the error.

        This node's copy of the list is refreshed too; the shards learn of the change later. Raises: `Unavailable`
        outside a cluster.
        """
        host = self._host

        def transform(directory: Directory) -> Directory:
            changed = change(directory.namespaces)
            return directory if changed is directory.namespaces else replace(directory, namespaces=changed)

        def updated(outcome: Directory | RaftCacheError) -> None:
            if isinstance(outcome, RaftCacheError):
                done(outcome)
                return
            # The directory that was just read may no longer list this node.
            if not host.outside():
                host.relay.ask_leader(CATALOG_SHARD, _HURRY, b"", _ignore, host.clock.monotonic_ns() + ASK_TIMEOUT_NS)
            done(None)

        host.running().shared_directory.update(transform, updated)

    def _on_hurry(self, message: bytes, done: Done) -> None:
        """An early tick: the shards would otherwise get a new list only at the next one."""
        if self._host.engine is not None:
            self._host.engine.allotting.tick()
        done(b"")


def _ignore(outcome: bytes | RaftCacheError) -> None:
    pass
