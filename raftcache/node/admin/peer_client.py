"""Coroutines through which the admin calls reach the rest of the cluster: RPCs to members by id and to any node by
address, and reads and updates of the cluster metadata.

An error response is raised as its exception, and so is a timeout or a failed connection.
"""

import asyncio
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import TypeVar

from raftcache.catalog.metadata import ClusterMetadata
from raftcache.catalog.node_identity import NodeIdentity
from raftcache.clock import NS_PER_MS
from raftcache.errors import (
    DeadlineExpired,
    IdentityMismatch,
    InvalidRequest,
    OutcomeUnknown,
    PreconditionFailed,
    RaftCacheError,
    Unavailable,
)
from raftcache.model.ids import NodeId
from raftcache.net.addresses import parse_address
from raftcache.node.node import Node
from raftcache.shard.reconcile.change_queue import ADMINISTRATORS
from raftcache.shard.rpc.bootstrap import IDENTIFY_NODE
from raftcache.shard.rpc.declaration import RequestT, ResponseT, Rpc
from raftcache.shard.rpc.messages import ChangeAuthor

POLL_SECONDS = 0.05
"""The pause between two checks while an admin call waits for a condition."""

_Outcome = TypeVar("_Outcome")


class PeerClient:
    """Sends RPCs to other nodes and updates the cluster metadata on behalf of admin calls, and awaits the results."""

    def __init__(self, node: Node) -> None:
        self._node = node

    async def call(self, node: NodeId, rpc: Rpc[RequestT, ResponseT], request: RequestT) -> ResponseT:
        """Calls an RPC on a node of the cluster, which may be this one, and returns its response.

        Raises: the error of the handler; `Unavailable` if the request was not sent; `OutcomeUnknown` if it got no response.
        """
        response: ResponseT = await wait_for_callback(partial(self._node.env.rpc.call, node, rpc, request))
        return response

    async def call_with_retry(self, node: NodeId, rpc: Rpc[RequestT, ResponseT], request: RequestT) -> ResponseT:
        """Calls an RPC on a node of the cluster, and retries for up to the RPC's timeout while the node is
        `Unavailable`. The timeout is longer than the pause between two connection attempts, so the call reaches a node
        that has just started.
        """
        give_up_ns = self._node.clock.monotonic_ns() + rpc.timeout_ms * NS_PER_MS
        while True:
            try:
                return await self.call(node, rpc, request)
            except Unavailable:
                if self._node.clock.monotonic_ns() >= give_up_ns:
                    raise
            await asyncio.sleep(POLL_SECONDS)

    async def call_all(
        self, nodes: Iterable[NodeId], rpc: Rpc[RequestT, ResponseT], request: RequestT, *, retry: bool = False
    ) -> dict[NodeId, ResponseT]:
        """Calls an RPC on all `nodes` in parallel, and returns the responses. A node whose call fails is left out.

        With `retry`, a node that is `Unavailable` is retried for up to the RPC's timeout.
        """
        call = self.call_with_retry if retry else self.call
        responses: dict[NodeId, ResponseT] = {}

        async def collect(node: NodeId) -> None:
            with suppress(RaftCacheError):
                responses[node] = await call(node, rpc, request)

        async with asyncio.TaskGroup() as group:
            for node in nodes:
                group.create_task(collect(node), name=f"RPC {rpc.number} to {node}")
        return responses

    async def call_address(
        self, address: str, rpc: Rpc[RequestT, ResponseT], request: RequestT, deadline_ns: int | None = None
    ) -> ResponseT:
        """Calls an RPC on whichever node listens at `address`, and returns its response.

        Raises: `InvalidRequest` if `address` is not `HOST:PORT`; the error of the handler or of the connection.
        """
        try:
            target = parse_address(address, port_min=1)
        except ValueError as error:
            raise InvalidRequest(f"the address {address!r} {error}") from error
        call = partial(self._node.env.rpc.call_address, target, rpc, request, deadline_ns=deadline_ns)
        response: ResponseT = await wait_for_callback(call)
        return response

    async def update_metadata(
        self, transform: Callable[[ClusterMetadata], ClusterMetadata], author: ChangeAuthor = ADMINISTRATORS
    ) -> ClusterMetadata:
        """Applies the pure function `transform` to the cluster metadata by compare-and-swap, and returns the result.

        Raises: whatever `transform` raises; `Unavailable`, `DeadlineExpired` or `OutcomeUnknown` if the catalog fails.
        """
        document = self._node.require_engine().topology.replicated_metadata
        return await wait_for_callback(partial(document.update, transform, author=author))

    async def read_metadata(self) -> ClusterMetadata:
        """Returns the current cluster metadata by a linearizable read, which also refreshes this node's copy."""
        return await wait_for_callback(self._node.require_engine().topology.replicated_metadata.read)

    async def identify(self, address: str) -> NodeIdentity:
        """Asks the node at `address` who it is, and checks that it also answers at the address that it advertises to
        other nodes.

        Raises: `InvalidRequest` if it does not; `PreconditionFailed` if the handshake is refused; `Unavailable` if no
        node answers.
        """
        found = await self._identify_at(address)
        advertised = found.entry.peer_address
        if advertised == address or found.entry.node == self._node.node:
            return found
        hint = f"the node at {address} advertises the address {advertised} (listen.advertise)"
        try:
            there = await self._identify_at(advertised)
        except (InvalidRequest, PreconditionFailed, Unavailable, OutcomeUnknown) as error:
            raise InvalidRequest(f"{hint}, but no node responds there: {error.message}") from error
        if there.entry.node != found.entry.node:
            raise InvalidRequest(f"{hint}, but node {there.entry.node} responds there")
        return found

    async def _identify_at(self, address: str) -> NodeIdentity:
        """Asks the node at `address` who it is, and adds advice to the error of a refused handshake or a timeout."""
        try:
            response = await self.call_address(address, IDENTIFY_NODE, None)
        except IdentityMismatch as refusal:
            raise PreconditionFailed(
                f"the node at {address} cannot join: {refusal.message}. "
                "Check the address; if it is right, start that node on an empty data directory"
            ) from refusal
        except DeadlineExpired as silence:
            # An HTTP port waits for more bytes, and a firewall drops the packets. A longer timeout would help in
            # neither case.
            raise Unavailable(
                f"no node responds at {address}: check that it is a peer address (listen.peer), and that no firewall blocks it"
            ) from silence
        return replace(response, address=address)


async def wait_for_callback(start: Callable[[Callable[[_Outcome | RaftCacheError], None]], None]) -> _Outcome:
    """Calls `start` with a callback, waits until the callback is called, and returns its argument. If the argument is a
    `RaftCacheError`, it is raised.
    """
    future: asyncio.Future[_Outcome | RaftCacheError] = asyncio.get_running_loop().create_future()

    def settle(outcome: _Outcome | RaftCacheError) -> None:
        # The waiting task may have been cancelled.
        if not future.done():
            future.set_result(outcome)

    start(settle)
    outcome = await future
    if isinstance(outcome, RaftCacheError):
        raise outcome
    return outcome
