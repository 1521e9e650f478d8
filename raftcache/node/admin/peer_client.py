"""Sends RPCs to other nodes for the admin calls, as coroutines: to members by id, and to any node by address.

An error response is raised as its exception, and so is a timeout or a failed connection.
"""

import asyncio
import json
from collections.abc import Callable
from functools import partial
from typing import Any, TypeVar

from raftcache.catalog.node_identity import NodeIdentity, decode_node_identity
from raftcache.errors import (
    DeadlineExpired,
    IdentityMismatch,
    InvalidRequest,
    OutcomeUnknown,
    PreconditionFailed,
    RaftCacheError,
    Unavailable,
)
from raftcache.ids import NodeId
from raftcache.net.addresses import parse_address
from raftcache.node.node import Node
from raftcache.shard.rpc.answers import unwrap
from raftcache.shard.rpc.declaration import RequestT, ResponseT, Rpc
from raftcache.shard.rpc.kinds import KIND_IDENTIFY
from raftcache.shard.settings import MS

RPC_TIMEOUT_NS = 1_500 * MS
"""The default timeout of an admin call's RPC. A node that is up responds in milliseconds, and one that is down must not
delay `raftcache status` for longer.
"""
POLL_SECONDS = 0.05
"""The pause between two checks while an admin call waits for a condition."""

_Outcome = TypeVar("_Outcome")


class PeerClient:
    """Sends RPCs to other nodes on behalf of admin calls, and awaits their responses."""

    def __init__(self, node: Node) -> None:
        self._node = node

    async def call(self, node: NodeId, rpc: Rpc[RequestT, ResponseT], request: RequestT) -> ResponseT:
        """Calls an RPC on a node of the cluster, which may be this one, and returns its response.

        Raises: the error of the handler; `Unavailable` if the request was not sent; `OutcomeUnknown` if it got no response.
        """
        response: ResponseT = await wait_for_callback(partial(self._node.env.rpc.call, node, rpc, request))
        return response

    async def ask(
        self, node: NodeId, kind: int, document: dict[str, Any], timeout_ns: int = RPC_TIMEOUT_NS
    ) -> dict[str, Any]:
        """One request to a node of the cluster. Raises: its refusal, `Unavailable`, `OutcomeUnknown`."""
        return unwrap(await self.ask_bytes(node, kind, json.dumps(document).encode(), timeout_ns))

    async def ask_bytes(self, node: NodeId, kind: int, payload: bytes, timeout_ns: int) -> bytes:
        """The same for an answer that is no JSON. Raises: `Unavailable`, `OutcomeUnknown`."""
        if node == self._node.node:
            return await wait_for_callback(partial(self._node.on_request, node, kind, payload))
        deadline_ns = self._node.clock.monotonic_ns() + timeout_ns
        return await wait_for_callback(lambda done: self._node.network.request(node, kind, payload, done, deadline_ns))

    async def ask_with_retry(self, node: NodeId, kind: int, document: dict[str, Any]) -> dict[str, Any]:
        """As `ask`, for an action that needs the answer: a node that started a moment ago is asked again until it is dialed.

        The pause between two dials ends before `RPC_TIMEOUT_NS` does.
        """
        timeout_ends_ns = self._node.clock.monotonic_ns() + RPC_TIMEOUT_NS
        while True:
            try:
                return await self.ask(node, kind, document)
            except Unavailable:
                if self._node.clock.monotonic_ns() >= timeout_ends_ns:
                    raise
            await asyncio.sleep(POLL_SECONDS)

    async def ask_address(
        self, address: str, kind: int, payload: bytes, timeout_ns: int = RPC_TIMEOUT_NS
    ) -> dict[str, Any]:
        """One request to the node at an address. Raises: as `ask`; `InvalidRequest` for what is no address."""
        try:
            target = parse_address(address, port_min=1)
        except ValueError as error:
            raise InvalidRequest(f"the address {address!r} {error}") from error
        deadline_ns = self._node.clock.monotonic_ns() + timeout_ns
        return unwrap(
            await wait_for_callback(
                lambda done: self._node.network.request_address(target, kind, payload, done, deadline_ns)
            )
        )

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
        hint = f"the node at {address} tells others to reach it at {advertised} (listen.advertise_peer)"
        try:
            there = await self._identify_at(advertised)
        except (InvalidRequest, PreconditionFailed, Unavailable, OutcomeUnknown) as error:
            raise InvalidRequest(f"{hint}, and there nobody answers: {error.message}") from error
        if there.entry.node != found.entry.node:
            raise InvalidRequest(f"{hint}, and there node {there.entry.node} answers")
        return found

    async def _identify_at(self, address: str) -> NodeIdentity:
        """Asks the node at `address` who it is, and turns a refused handshake or a timeout into an error with advice
        for the operator.
        """
        try:
            response = await self.ask_address(address, KIND_IDENTIFY, b"{}")
        except IdentityMismatch as refusal:
            raise PreconditionFailed(
                f"the node at {address} cannot be taken in: {refusal.message}. "
                "Check the address; if it is right, start that node on an empty data directory"
            ) from refusal
        except DeadlineExpired as silence:
            # An HTTP port waits for more bytes, and a firewall drops the packets. A longer timeout would help in
            # neither case.
            raise Unavailable(
                f"no node answers at {address}: check that it is a peer address (listen.peer), and that no firewall blocks it"
            ) from silence
        return decode_node_identity(address, response)


async def wait_for_callback(start: Callable[[Callable[[_Outcome | RaftCacheError], None]], None]) -> _Outcome:
    """Calls `start` with a callback, waits until that is called, and returns its argument. If the argument is a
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
