"""The calls of operators on namespaces, answered by any node.

A change is made when the directory has it. The call then waits until all nodes that answer and all shards go by it, so that a script
can use a namespace in its next line; if that takes too long, the answer says so.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any, Final

from raftcache.catalog.metadata import ClusterMetadata
from raftcache.catalog.namespaces import NamespaceChange, NamespaceList
from raftcache.errors import RaftCacheError
from raftcache.ids import NodeId, ShardId
from raftcache.node.admin.model import NamespaceInfo, ShareInfo
from raftcache.node.admin.peer_client import POLL_SECONDS, PeerClient, wait_for_callback
from raftcache.node.node import Node
from raftcache.shard.cache.namespace_usage import ReplicaUsageReport, newest_by_shard, read_reports
from raftcache.shard.rpc.kinds import KIND_NAMESPACES
from raftcache.shard.settings import MS
from raftcache.statemachine.tables.namespaces import Eviction, Namespace

PROPAGATION_TIMEOUT_NS: Final = 5_000 * MS
"""A node that missed a push asks within 2 s, and a shard may be electing."""


class NamespaceAdmin:
    """Serves the admin calls that manage namespaces on this node. It implements
    `node.admin.model.NamespaceAdministration`.
    """

    def __init__(self, host: Node) -> None:
        self._node = host
        self._peers = PeerClient(host)

    async def create(self, name: str, settings: NamespaceChange) -> str:
        """Raises: as `NamespaceList.with_new`."""
        listed = await self._update(lambda old: old.with_new(name, settings))
        return await self._wait_until_propagated(listed, f"namespace {name} is created")

    async def change(self, name: str, change: NamespaceChange) -> str:
        """Raises: as `NamespaceList.with_changed`."""
        listed = await self._update(lambda old: old.with_changed(name, change))
        namespace = listed.named(name)
        _, reports = await self._collect_usage(leaders=True)
        shares, excess = self._info(namespace, reports).shares, ""
        size, keys = sum([share.used_bytes for share in shares]), sum([share.keys for share in shares])
        if size > namespace.bytes_max or keys > namespace.keys_max:
            outcome = "refuses writes that add to it" if namespace.eviction is Eviction.NONE else "evicts the excess"
            excess = f"; with {keys} keys of {size} bytes it is over its limit, and {outcome}"
        return await self._wait_until_propagated(listed, f"namespace {name} is changed{excess}")

    async def drop(self, name: str) -> str:
        """Raises: as `NamespaceList.without`."""
        namespace = (await self._update(lambda old: old)).by_name.get(name)
        listed = await self._update(lambda old: old if namespace is None else old.without(namespace))
        outcome = "does not exist: nothing to do" if namespace is None else "is dropped"
        return await self._wait_until_propagated(listed, f"namespace {name} {outcome}")

    async def describe(self, name: str) -> list[NamespaceInfo]:
        """One namespace, or all without a name, by this node's directory. Raises: `NamespaceNotFound`."""
        listed = self._node.require_engine().metadata.namespaces
        namespaces = [listed.named(name)] if name else list(listed.by_name.values())
        _, reports = await self._collect_usage(leaders=False)
        return [self._info(namespace, reports) for namespace in namespaces]

    async def _update(self, change: Callable[[NamespaceList], NamespaceList]) -> NamespaceList:
        def transform(metadata: ClusterMetadata) -> ClusterMetadata:
            changed = change(metadata.namespaces)
            return metadata if changed is metadata.namespaces else replace(metadata, namespaces=changed)

        updated: ClusterMetadata = await wait_for_callback(
            partial(self._node.require_engine().replicated_metadata.update, transform)
        )
        return updated.namespaces

    async def _wait_until_propagated(self, listed: NamespaceList, response: str) -> str:
        """The answer, once nodes and shards have the list."""
        give_up_ns = self._node.clock.monotonic_ns() + PROPAGATION_TIMEOUT_NS
        while True:
            epoch, reports = await self._collect_usage(leaders=True)
            behind = self._shards() - {report.shard for report in reports if report.allotment.epoch >= listed.epoch}
            if not behind and epoch >= listed.epoch:
                return response
            if self._node.clock.monotonic_ns() >= give_up_ns:
                return f"{response}; some shards or nodes do not know it yet, and will follow: see `raftcache status`"
            await asyncio.sleep(POLL_SECONDS)

    async def _collect_usage(self, *, leaders: bool) -> tuple[int, list[ReplicaUsageReport]]:
        """Of the nodes that answer: the epoch of the oldest list, and their reports."""
        responses: list[dict[str, Any]] = []

        async def ask(node: NodeId) -> None:
            with suppress(RaftCacheError):
                responses.append(await self._peers.ask(node, KIND_NAMESPACES, {"leaders": leaders}))

        nodes = list(self._node.require_engine().metadata.nodes)
        async with asyncio.TaskGroup() as group:
            for node in nodes:
                group.create_task(ask(node), name=f"namespaces of {node}")
        epoch = min([response["epoch"] for response in responses], default=0)
        return epoch, [report for response in responses for report in read_reports(response)]

    def _shards(self) -> set[ShardId]:
        return {shard.shard for shard in self._node.require_engine().metadata.shards.values() if shard.ranges}

    def _info(self, namespace: Namespace, reports: list[ReplicaUsageReport]) -> NamespaceInfo:
        reports = [report for report in reports if namespace.number in report.namespaces]
        newest = newest_by_shard(reports)
        info = NamespaceInfo(namespace, [], sorted(self._shards() - set(newest)))
        for report in reports:
            info.hits += report.namespaces[namespace.number].hits
            info.misses += report.namespaces[namespace.number].misses
        for shard in sorted(newest):
            held = newest[shard].namespaces[namespace.number]
            info.evictions += held.evictions
            info.expirations += held.expirations
            info.shares.append(ShareInfo(shard, held.used_bytes, held.keys, held.share.bytes_max, held.share.keys_max))
        return info
