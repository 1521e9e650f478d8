"""Finds members that have restarted with an empty disk, and replaces each by the new node at its address.

`catalog.changes.node_replacement` has the rules for a replacement.
"""

from dataclasses import replace
from functools import partial

from raftcache.catalog.changes.node_replacement import is_automatic_successor, is_expected_successor, replace_node
from raftcache.catalog.jobs import JobOrigin
from raftcache.catalog.metadata import ClusterMetadata, NodeMetadata, NodeState
from raftcache.catalog.node_identity import NodeIdentity
from raftcache.clock import NS_PER_MS
from raftcache.errors import IdentityMismatch, PreconditionFailed, RaftCacheError
from raftcache.model.ids import NodeId
from raftcache.net.addresses import parse_address
from raftcache.shard.env import Env
from raftcache.shard.raft_groups.registry import ReplicaRegistry
from raftcache.shard.reconcile.replicated_document import ReplicatedDocument, pack_document
from raftcache.shard.rpc.bootstrap import IDENTIFY_NODE, JOIN_CLUSTER
from raftcache.shard.rpc.endpoint import ignore_response

STEP_EVERY_TICKS = 5
"""The ticks between two checks for an unknown node that answers at the address of a cluster member."""
RPC_TIMEOUT_NS = 2_000 * NS_PER_MS


class NodeReplacement:
    """Replaces a member when a new node appears with its name and address."""

    def __init__(self, env: Env, registry: ReplicaRegistry, metadata: ReplicatedDocument[ClusterMetadata]) -> None:
        self._env = env
        self._network = env.network
        self._registry = registry
        self._metadata = metadata
        self._reported: set[NodeId] = set()
        """The members for which an `address_taken` event has been logged."""

    def tick(self) -> None:
        """Periodically asks each unknown node that answers at a member's address for its identity."""
        if not self._env.timers.is_due(STEP_EVERY_TICKS):
            return
        metadata = self._registry.metadata
        self._reported = {
            node for node in self._reported if node in metadata.nodes and self._network.is_address_taken(node)
        }
        for node, listed in metadata.nodes.items():
            if listed.state is not NodeState.LEAVING and self._network.is_address_taken(node):
                address, on_response = parse_address(listed.peer_address), partial(self._on_identified, listed)
                self._env.rpc.call_address(address, IDENTIFY_NODE, None, on_response, self._deadline_ns())

    def _on_identified(self, listed: NodeMetadata, response: NodeIdentity | RaftCacheError) -> None:
        """Replaces `listed` by the node at its address, if `is_automatic_successor` allows that."""
        if isinstance(response, IdentityMismatch):
            self._report_address_taken(listed, response.message)
        if isinstance(response, RaftCacheError):
            return
        found = replace(response, address=listed.peer_address)
        succeeds = is_automatic_successor(self._registry.metadata, listed, found, self._env.realm)
        if not succeeds and found.entry.node != listed.node:
            self._report_address_taken(listed, f"it is node {found.entry.name} ({found.entry.node})")

        def transform(metadata: ClusterMetadata) -> ClusterMetadata:
            unchanged = metadata.nodes.get(listed.node) == listed
            if unchanged and is_automatic_successor(metadata, listed, found, self._env.realm):
                origin = JobOrigin("cluster", "another node answers at its address, under its name")
                now_ms = self._env.clock.wall_ms()
                return replace_node(metadata, old=listed.node, new=found, origin=origin, now_ms=now_ms)
            return metadata

        def on_updated(outcome: ClusterMetadata | RaftCacheError) -> None:
            if isinstance(outcome, PreconditionFailed):
                self._report_address_taken(listed, outcome.message)
            elif isinstance(outcome, ClusterMetadata):
                self._invite(found.entry, outcome)

        self._metadata.update(transform, on_updated)

    def _report_address_taken(self, listed: NodeMetadata, reason: str) -> None:
        """Logs once that another node is at the address of `listed`, unless that member has changed meanwhile."""
        if listed.node not in self._reported and self._registry.metadata.nodes.get(listed.node) == listed:
            self._reported.add(listed.node)
            self._env.observer.event("address_taken", member=listed.name, address=listed.peer_address, reason=reason)

    def _invite(self, entry: NodeMetadata, metadata: ClusterMetadata) -> None:
        """Invites the new node that `entry` describes to join the cluster, if it is recorded as a member's successor.
        A later tick repeats a lost invitation.
        """
        if is_expected_successor(metadata, entry.node):
            self._env.observer.event("node_replacing", successor=metadata.display_name(entry.node))
            address, invitation = parse_address(entry.peer_address), pack_document(metadata)
            self._env.rpc.call_address(address, JOIN_CLUSTER, invitation, ignore_response, self._deadline_ns())

    def _deadline_ns(self) -> int:
        return self._env.clock.monotonic_ns() + RPC_TIMEOUT_NS
