"""Keeps a node's `Authorizer` supplied with the cluster's users and roles, and judges whether they are still current.

The table arrives with the cluster metadata, normally within a tick of a change. But silence proves nothing: a node that
is cut off hears of no revocation. So while access control is on, every node reads the catalog once a second.

    a read succeeded within `auth.grace_ms`  ─►  the node decides by its table
    none did, or none since the node started ─►  it refuses everything but a look at the status

A restarted node gets no grace period, because its table may be of any age. A node that was paused holds requests back
until it has read the catalog, because a revocation may have been reported as done meanwhile.
"""

import asyncio
import contextlib
from collections.abc import Callable
from functools import partial
from typing import Final

from raftcache.auth.authorizer import Authorizer, TableState
from raftcache.catalog.metadata import ClusterMetadata
from raftcache.clock import NS_PER_MS, NS_PER_SECOND
from raftcache.errors import RaftCacheError
from raftcache.model.ids import NodeId
from raftcache.node.admin.auth.node_state import AUTH_STATE, NodeAuthState
from raftcache.node.admin.peer_client import PeerClient
from raftcache.node.node import Node
from raftcache.shard.rpc.messages import PULL_METADATA

CONFIRM_EVERY_NS: Final = NS_PER_SECOND
"""How often a node reads the catalog, and so learns of a missed revocation, well inside the promised 2 s."""
RETRY_EVERY_NS: Final = 200 * NS_PER_MS
"""How often a node tries to read the catalog while it refuses or holds requests."""
UNCONFIRMED_AFTER_NS: Final = 5 * NS_PER_SECOND
"""A node reports its users as unconfirmed after this long without a successful read of the catalog. It is longer than
an election takes.
"""
PAUSE_NS: Final = NS_PER_SECOND
"""A gap this long between two ticks means that the process was paused, and may have missed a revocation. A shorter gap
is harmless, because a change of users waits longer than this for each node.
"""
HOLD_TICKS_MAX: Final = 30
"""After a pause of its process, a node holds requests until the catalog confirms that its users and roles are current.
It waits at most this many ticks (3 s), and then behaves like any node that cannot reach the catalog.
"""
START_WAIT_SECONDS: Final = 5.0
"""How long a starting node with access control keeps its client ports closed while the catalog does not answer. Clients
then use other nodes, instead of being refused by this one.
"""
PEERS_WAIT_SECONDS: Final = 1.0
"""How long a starting node waits for the other nodes to say whether it has missed changes of the cluster metadata."""


class AuthSync:
    """Passes each new version of the *table* of users and roles to a node's `Authorizer`, and has the catalog confirm
    regularly that no newer one exists. Without confirmation for longer than `grace_ms`, the authorizer refuses clients.
    """

    def __init__(
        self,
        node: Node,
        authorizer: Authorizer,
        *,
        grace_ms: int,
        had_access_control: bool = False,
        plain_peer_port: bool = False,
        would_refuse_peers: Callable[[], bool] = bool,
    ) -> None:
        """`had_access_control` is True if this node was reset to a new one, and its former cluster may have had access
        control on. The node then refuses clients until it is in a cluster again.

        `plain_peer_port` and `would_refuse_peers` are only reported, in `NodeAuthState`.
        """
        self._was_closed = had_access_control
        self._plain_peer_port = plain_peer_port
        self._would_refuse_peers = would_refuse_peers
        self._node = node
        self._authorizer = authorizer
        self._grace_ns = grace_ms * NS_PER_MS
        self._confirmed_ns: int | None = None
        """The monotonic time at which the table was last known to be current, or None if not since the start."""
        self._started_ns = node.clock.monotonic_ns()
        self._next_read_ns = 0
        self._read_ns = 0
        """The monotonic time at which the last successful read of the catalog began."""
        self._held_ticks = 0
        self._was_member_at_start = node.cluster is not None
        node.env.rpc.serve(AUTH_STATE, lambda _: self._state())
        node.metadata_subscribers.append(self._on_metadata)
        self._update()

    def tick(self) -> None:
        """Reads the catalog if that is due, and updates and ticks the authorizer. Call it about ten times a second."""
        engine, now_ns = self._node.engine, self._node.clock.monotonic_ns()
        holds = (
            self._authorizer.check_hold() and now_ns - self._read_ns > PAUSE_NS and self._held_ticks < HOLD_TICKS_MAX
        )
        self._held_ticks = self._held_ticks + 1 if holds else 0
        if engine is not None and (self._authorizer.enabled or holds) and now_ns >= self._next_read_ns:
            is_current = self._authorizer.state is TableState.CURRENT
            self._next_read_ns = now_ns + (CONFIRM_EVERY_NS if is_current and not holds else RETRY_EVERY_NS)
            engine.topology.replicated_metadata.read(partial(self._on_read, now_ns))
        self._update()
        if not holds:
            # A cluster without users has nothing to revoke, and cannot switch access control on.
            self._authorizer.hold_from(now_ns + PAUSE_NS if self._authorizer.table.users else 0)
        self._authorizer.tick()

    async def catch_up(self) -> None:
        """Fetches the changes of users and roles that this node has missed while it was down. Call it before the client
        ports open. It gives up after a few seconds. `tick` must be running.
        """
        engine = self._node.engine
        if engine is None:
            return
        # The node may believe that access control is off, and then it would not ask the catalog.
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(PEERS_WAIT_SECONDS), asyncio.TaskGroup() as tasks:
                for peer in engine.metadata.nodes.keys() - {self._node.node}:
                    tasks.create_task(self._pull_from(peer), name=f"pull metadata from {peer}")
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(START_WAIT_SECONDS):
                if len(engine.metadata.nodes) == 1:
                    # A crash or a full disk may have kept the last change out of the saved copy.
                    with contextlib.suppress(RaftCacheError):
                        await PeerClient(self._node).read_metadata()
                while self._authorizer.state is not TableState.CURRENT:  # noqa: ASYNC110 - `tick` changes it
                    await asyncio.sleep(0.02)

    async def _pull_from(self, peer: NodeId) -> None:
        """Asks the node `peer` for newer cluster metadata, and adopts it. A failed request is ignored."""
        engine = self._node.engine
        assert engine is not None, "only a member of a cluster has peers"
        with contextlib.suppress(RaftCacheError):
            changes = await PeerClient(self._node).call(peer, PULL_METADATA, engine.metadata.epoch)
            if changes is not None:
                engine.topology.replicated_metadata.apply_changes(changes)

    def unconfirmed_ns(self) -> int:
        """Returns for how long the table has gone unconfirmed. That is about 0 while access control is off."""
        if self._node.engine is None:
            return 0
        return self._node.clock.monotonic_ns() - (
            self._started_ns if self._confirmed_ns is None else self._confirmed_ns
        )

    def problems(self) -> dict[str, str]:
        """Returns `{message: code}` for `raftcache status` if the table is unconfirmed, or else an empty dict."""
        if self._node.engine is None or not self._authorizer.enabled:
            return {}
        if self._authorizer.state is not TableState.CURRENT:
            message = "it rejects clients, because the catalog (shard 0) has not confirmed its users and roles"
            return {message: "auth_table_expired"}
        age_ns = self.unconfirmed_ns()
        if age_ns < UNCONFIRMED_AFTER_NS:
            return {}
        message = (
            "it cannot reach the catalog (shard 0), and is checking access with users and roles from "
            f"{age_ns // NS_PER_SECOND} s ago; in {(self._grace_ns - age_ns) // NS_PER_SECOND} s it will reject "
            "clients (auth.grace_ms)"
        )
        return {message: "auth_table_unconfirmed"}

    def _on_metadata(self) -> None:
        """Applies the table of new cluster metadata, and has the rights of open streams rechecked without waiting for a
        tick. That matters to a restore, which writes keys as soon as all nodes have the backup's users.
        """
        generation = self._authorizer.generation
        self._update()
        if self._authorizer.generation != generation:
            self._node.env.scheduler.call_soon(self._authorizer.tick)

    def _state(self) -> NodeAuthState:
        """Returns this node's report for `raftcache auth`. Raises: `Unavailable` if it belongs to no cluster."""
        authorizer = self._authorizer
        is_old = authorizer.state is TableState.CURRENT and self.unconfirmed_ns() >= UNCONFIRMED_AFTER_NS
        return NodeAuthState(
            epoch=self._node.require_engine().metadata.epoch,
            enabled=authorizer.enabled,
            required=authorizer.always_enabled,
            table="unconfirmed" if is_old else authorizer.state.value,
            plain_peer_port=self._plain_peer_port,
            would_refuse_peers=not authorizer.enabled and self._would_refuse_peers(),
        )

    def _on_read(self, started_ns: int, outcome: ClusterMetadata | RaftCacheError) -> None:
        """Handles the end of a catalog read that began at `started_ns`. Success confirms the table as of that time."""
        if not isinstance(outcome, RaftCacheError):
            self._read_ns = max(started_ns, self._read_ns)
            self._confirmed_ns = max(started_ns, self._confirmed_ns or started_ns)
            self._update()

    def _update(self) -> None:
        """Gives the authorizer the table from this node's metadata, and tells it whether the table is current."""
        node, authorizer = self._node, self._authorizer
        now_ns = node.clock.monotonic_ns()
        if node.engine is None or node.engine.topology.metadata_cache.in_doubt:
            if node.cluster is not None or self._was_closed:
                state = TableState.MISSING
            else:
                state = TableState.NO_CLUSTER if authorizer.always_enabled else TableState.CURRENT
            authorizer.set_table(authorizer.table, state, awaits_users=state is TableState.CURRENT)
            return
        table = node.engine.metadata.auth
        is_new_member = self._confirmed_ns is None and not self._was_member_at_start
        # While access control is off there is nothing to confirm. So the grace period begins when it is switched on.
        if is_new_member or not (table.enabled or authorizer.always_enabled):
            self._confirmed_ns = now_ns
        is_current = self._confirmed_ns is not None and now_ns - self._confirmed_ns <= self._grace_ns
        awaits_users = not table.users and node.engine.metadata.restoring
        authorizer.set_table(table, TableState.CURRENT if is_current else TableState.EXPIRED, awaits_users=awaits_users)
