"""Writes a change of users, roles or tokens to the catalog, and waits until the nodes decide by it."""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from typing import Final

from raftcache.auth.roles import Privilege
from raftcache.auth.table import AuthTable
from raftcache.catalog.metadata import ClusterMetadata
from raftcache.clock import NS_PER_SECOND
from raftcache.errors import Overloaded, RaftCacheError
from raftcache.node.admin.auth.caller import AdminCaller
from raftcache.node.admin.auth.node_state import AUTH_STATE
from raftcache.node.admin.peer_client import POLL_SECONDS, PeerClient, wait_for_callback
from raftcache.node.node import Node

PROPAGATION_TIMEOUT_NS: Final = 3 * NS_PER_SECOND
"""How long to wait until all responding nodes have a change of users, roles or tokens. A node that misses a change
fetches it within 2 s.
"""
OWN_CHANGES_MAX: Final = 30
"""How many times per minute a non-administrator may ask one node to change their own passwords or tokens. The limit
exists because every change makes all nodes write their metadata.
"""


@dataclass(slots=True)
class AuthChange:
    """The outcome of a change of access control."""

    description: str
    changed: bool
    """False if the users, roles and tokens already were as requested."""
    lagging_nodes: list[str]
    """The names of the nodes that have not confirmed that they have the change."""
    warnings: list[str] = field(default_factory=list)


class AuthTableUpdater:
    """Reads and changes the cluster's users, roles and tokens on behalf of admin calls."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._peers = PeerClient(node)
        self._minute = 0
        self._own_changes: dict[str, int] = {}
        """The number of changes that each non-administrator has requested in the minute `_minute`."""

    @property
    def feature_level(self) -> int:
        """The cluster's feature level, as far as this node knows."""
        return self._node.require_engine().feature_level

    async def read(self) -> AuthTable:
        """Returns the users, roles and tokens by a linearizable read. Raises: `Unavailable` or `DeadlineExpired`."""
        return (await self._peers.read_metadata()).auth

    def admit_own_change(self, caller: AdminCaller) -> None:
        """Counts a change of the caller's own credentials. Raises: `Overloaded` beyond `OWN_CHANGES_MAX`."""
        if caller.has(Privilege.ADMIN):
            return
        minute = self._node.clock.monotonic_ns() // (60 * NS_PER_SECOND)
        if minute != self._minute:
            self._minute, self._own_changes = minute, {}
        user = caller.verified_user
        self._own_changes[user] = self._own_changes.get(user, 0) + 1
        if self._own_changes[user] > OWN_CHANGES_MAX:
            raise Overloaded(
                f"a user can change their passwords and tokens at most {OWN_CHANGES_MAX} times per minute: try again later"
            )

    async def update(
        self,
        caller: AdminCaller,
        change: Callable[[AuthTable], AuthTable],
        *,
        done: str,
        unchanged: str,
        authorize: Callable[[], None] | None = None,
    ) -> AuthChange:
        """Applies the pure function `change` to the cluster's users, roles and tokens, and waits up to
        `PROPAGATION_TIMEOUT_NS` for all responding nodes to have the result.

        The outcome's description is `done`, which also goes into the event journal, or `unchanged` if there was nothing
        to change. Right before the write it calls `authorize`, which raises to refuse the change. Without `authorize`,
        it checks that the caller is still an administrator.

        Raises: what `change` or the check raises; `Unavailable`, `DeadlineExpired` or `OutcomeUnknown` if the catalog
        fails. If the call is cancelled, the change may still be made.
        """
        changed, user = False, caller.verified_user

        def transform(metadata: ClusterMetadata) -> ClusterMetadata:
            nonlocal changed
            table = change(metadata.auth)
            # After a lost response this runs again, and the change itself may have taken the caller's rights.
            if table is metadata.auth:
                return metadata
            # The node's authorizer has just been given `metadata`, and the write succeeds only if that is still current.
            if authorize is None:
                caller.require(Privilege.ADMIN)
            else:
                authorize()
            changed = True
            return replace(metadata, auth=table)

        def start(finish: Callable[[ClusterMetadata | RaftCacheError], None]) -> None:
            def on_updated(outcome: ClusterMetadata | RaftCacheError) -> None:
                # This runs even if the caller has hung up.
                if changed and not isinstance(outcome, RaftCacheError):
                    self._node.env.observer.event("access_changed", what=done, by=user or "anybody")
                finish(outcome)

            self._node.require_engine().topology.replicated_metadata.update(
                transform, on_updated, author=caller.change_author()
            )

        metadata: ClusterMetadata = await wait_for_callback(start)
        description = done if changed else f"{unchanged}: nothing to do"
        return AuthChange(description, changed, await self._wait_until_propagated(metadata))

    async def _wait_until_propagated(self, metadata: ClusterMetadata) -> list[str]:
        """Waits for the responding nodes to get `metadata`, and returns the names of all that have not confirmed it."""
        give_up_ns = self._node.clock.monotonic_ns() + PROPAGATION_TIMEOUT_NS
        lagging = asked = set(metadata.nodes)
        while True:
            states = await self._peers.call_all(asked, AUTH_STATE, None)
            lagging = lagging - {node for node, state in states.items() if state.epoch >= metadata.epoch}
            asked = lagging & states.keys()
            if not asked or self._node.clock.monotonic_ns() >= give_up_ns:
                return sorted(metadata.nodes[node].name for node in lagging)
            await asyncio.sleep(POLL_SECONDS)
