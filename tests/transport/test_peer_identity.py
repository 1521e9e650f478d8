"""Identity checks over real loopback connections: which peers are accepted, and the reason for each refusal."""

import re
from dataclasses import replace

import pytest

from raftcache.errors import IdentityMismatch, Unavailable
from raftcache.model.ids import ClusterId, NodeId, ShardId
from raftcache.transport.frames import FrameType
from raftcache.transport.handshake import (
    NO_CLUSTER,
    HelloRefusal,
    HelloRefusalReason,
    decode_refusal,
    encode_refusal,
)
from raftcache.transport.requests import ResponseStatus
from tests.framework.network.peers import (
    CLUSTER,
    ECHO_RPC,
    FAST,
    IDENTIFY_RPC,
    ManualPeer,
    heartbeat,
    listen_manually,
    manual_identity,
    outcome,
    rig,
    soon_ns,
)
from tests.framework.network.raft_messages import section

TWO = NodeId(2)


# --- Handshake ----------------------------------------------------------------------------------------------------------


async def test_wrong_cluster_is_refused_and_said() -> None:
    """A node of another cluster is refused, both sides report it, and no message passes."""
    async with rig() as net:
        one, two = await net.node(1), await net.node(2, cluster=ClusterId(8))
        one.network.send(TWO, ShardId(1), heartbeat())
        one.network.flush()
        await one.until(lambda: bool(one.reported("peer_unreachable")))
        assert one.reported("peer_unreachable") == ["node 2 belongs to cluster 8, node 1 to cluster 7"]
        assert two.reported("peer_refused") == ["node 2 belongs to cluster 8, node 1 to cluster 7"]
        assert two.messages == []


async def test_address_of_somebody_else_is_refused() -> None:
    """After addresses were swapped, a message meant for node 3 does not reach node 2."""
    async with rig() as net:
        one, two = await net.node(1), await net.node(2)
        net.book[NodeId(3)] = two.address
        one.network.send(NodeId(3), ShardId(1), heartbeat())
        one.network.flush()
        await one.until(lambda: bool(one.reported("peer_displaced")))
        assert one.reported("peer_displaced") == ["this address belongs to node 2, not to node 3"]
        assert two.messages == []


async def test_node_that_dials_a_former_owner_of_the_address_has_no_problem() -> None:
    """Dialing an address that now belongs to another node is not recorded as a sign of a stale copy."""
    async with rig() as net:
        one, two = await net.node(1), await net.node(2)
        net.book[NodeId(3)] = two.address
        await one.beat_until(3, lambda: bool(one.reported("peer_displaced")))
        assert [] == two.reported("peer_refused") + one.reported("peer_unreachable")
        assert two.network.refusals() == {}


async def test_node_that_was_taken_for_another_learns_where_the_dialer_is() -> None:
    """A node that is dialed by mistake learns the dialer's address if it has met the dialer before, so swapped
    addresses resolve.
    """
    async with rig() as net:
        one, two = await net.node(1), await net.node(2)
        net.book[NodeId(3)] = two.address
        await one.beat_until(3, lambda: bool(one.reported("peer_displaced")))
        assert two.heard("found", 1) == 0
        await one.beat_until(2, lambda: bool(two.messages))
        await one.beat_until(3, lambda: two.heard("found", 1) > 0)


async def test_own_address_under_another_name_is_refused() -> None:
    """A node that dials its predecessor at its own address is refused, and not taken for a copy."""
    async with rig() as net:
        one = await net.node(1)
        net.book[NodeId(3)] = one.address
        one.network.send(NodeId(3), ShardId(1), heartbeat())
        one.network.flush()
        await one.until(lambda: bool(one.reported("peer_displaced")))
        assert ["this address belongs to node 1, not to node 3"] == one.reported("peer_displaced")
        assert [] == one.reported("peer_refused") + one.reported("peer_unreachable")
        # `status` would say for good that the others do not let it in.
        assert one.network.refusals() == {}


async def test_older_incarnation_of_a_node_is_refused() -> None:
    """A node with an older incarnation is refused, because it was restored from a copy and may have voted since."""
    async with rig() as net:
        one = await net.node(1)
        newer = await net.dial(one, manual_identity(2, incarnation=5))
        await newer.read_kind(FrameType.HELLO_REPLY)
        older = await net.dial(one, manual_identity(2, incarnation=4))
        refusal = decode_refusal(await older.read_kind(FrameType.REFUSE))
        assert refusal.reason is HelloRefusalReason.INCARNATION
        newer.write(FrameType.RAFT, section((ShardId(1), heartbeat())))
        await one.until(lambda: len(one.messages) == 1)


async def test_older_incarnation_is_refused_by_the_dialer_too() -> None:
    """The dialer refuses an acceptor with an older incarnation, and reports it as restored from a copy."""

    async def play(peer: ManualPeer) -> None:
        await peer.accept(2)
        await peer.read_to_the_end()

    async with listen_manually(play) as address, rig() as net:
        one = await net.node(1)
        newer = await net.dial(one, manual_identity(2, incarnation=5))
        await newer.read_kind(FrameType.HELLO_REPLY)
        net.book[TWO] = address
        one.network.send(TWO, ShardId(1), heartbeat())
        one.network.flush()
        await one.until(lambda: bool(one.reported("peer_unreachable")))
        assert "restored from a copy" in one.reported("peer_unreachable")[0]


async def test_newer_release_is_refused_with_both_versions() -> None:
    """The dialer reports the acceptor's explanation of a version mismatch."""

    async def play(peer: ManualPeer) -> None:
        await peer.read_kind(FrameType.HELLO)
        peer.write(FrameType.REFUSE, encode_refusal(HelloRefusal(HelloRefusalReason.VERSION, "node 2 speaks 4 to 5")))

    async with listen_manually(play) as address, rig() as net:
        one = await net.node(1)
        net.book[TWO] = address
        one.network.send(TWO, ShardId(1), heartbeat())
        one.network.flush()
        await one.until(lambda: bool(one.reported("peer_unreachable")))
        assert one.reported("peer_unreachable") == ["node 2 speaks 4 to 5"]


async def test_something_else_on_the_port_is_reported() -> None:
    """An address that leads to another service fails with a hint, and is tried again later."""

    async def play(peer: ManualPeer) -> None:
        peer.write_bytes(b"220 mail.example.org ESMTP\r\n")
        await peer.read_to_the_end()

    async with listen_manually(play) as address, rig() as net:
        one = await net.node(1)
        net.book[TWO] = address
        one.network.send(TWO, ShardId(1), heartbeat())
        one.network.flush()
        await one.until(lambda: bool(one.reported("peer_unreachable")))
        assert "not a raftcache peer port" in one.reported("peer_unreachable")[0]
        traffic = one.network.status()[0].traffic
        await one.beat_until(2, lambda: traffic.dial_failures >= 2)


async def test_acceptor_that_says_nothing_is_given_up() -> None:
    """A dial fails after `dial_timeout_ms` if the acceptor never completes the handshake."""

    async def play(peer: ManualPeer) -> None:
        await peer.read_to_the_end()

    async with listen_manually(play) as address, rig() as net:
        one = await net.node(1, replace(FAST, dial_timeout_ms=50))
        net.book[TWO] = address
        with pytest.raises(Unavailable, match="no response within 50 ms"):
            await one.ask(2, b"?")


# --- Before there is a cluster ------------------------------------------------------------------------------------------


async def test_uninitialised_nodes_exchange_bootstrap_requests_only() -> None:
    """`identify` and `join` pass, everything else is refused, and Raft messages never leave."""
    async with rig() as net:
        one, two = await net.node(1, cluster=NO_CLUSTER), await net.node(2, cluster=NO_CLUSTER)
        assert await one.ask(2, b"who", rpc_number=IDENTIFY_RPC) == b"answer to who"
        with pytest.raises(Unavailable, match="not in the same initialized cluster"):
            await one.ask(2, b"x", rpc_number=ECHO_RPC)
        one.network.send(TWO, ShardId(0), heartbeat())
        one.network.flush()
        assert one.network.status()[0].traffic.messages_dropped == 1
        assert not one.network.connected(TWO)
        assert two.requests == [(NodeId(1), IDENTIFY_RPC, b"who")]


@pytest.mark.parametrize("kind", [ECHO_RPC, IDENTIFY_RPC])
async def test_member_refuses_requests_and_messages_from_a_node_without_a_cluster(kind: int) -> None:
    """A member serves no ordinary request and takes no Raft message from a dialer without a cluster, even if it sends
    them.
    """
    async with rig() as net:
        one = await net.node(1)
        peer = await net.dial(one, manual_identity(2, cluster=NO_CLUSTER))
        await peer.read_kind(FrameType.HELLO_REPLY)
        peer.write(FrameType.REQUEST, b"\1\0\0\0\0\0\0\0" + bytes([kind]))
        response = await peer.read_kind(FrameType.RESPONSE)
        expected = ResponseStatus.OK if kind == IDENTIFY_RPC else ResponseStatus.NOT_INITIALISED
        assert response[8] == expected
        peer.write(FrameType.RAFT, section((ShardId(1), heartbeat())))
        assert await peer.read_to_the_end() == []
        assert one.messages == []


async def test_node_that_joins_is_linked_to_as_a_member() -> None:
    """Once a node has a cluster id, its bootstrap connections are replaced by member links."""
    async with rig() as net:
        one, two = await net.node(1), await net.node(2, cluster=NO_CLUSTER)
        await one.ask(2, b"join", rpc_number=IDENTIFY_RPC)
        assert not one.network.connected(TWO)
        two.network.set_cluster(CLUSTER)
        await one.beat_until(2, lambda: bool(two.messages))
        await two.beat_until(1, lambda: bool(one.messages))


async def test_request_by_address_reaches_any_node_there() -> None:
    """A request by address, as `init` and `join` send, reaches whichever node is there, over a connection of its
    own.
    """
    async with rig() as net:
        one, two = await net.node(1, cluster=NO_CLUSTER), await net.node(2)
        ask = one.network.request_address
        response = await outcome(lambda done: ask(two.address, IDENTIFY_RPC, b"who", done, soon_ns()))
        assert response == b"answer to who"
        assert one.network.status() == []
        for nobody, shown in ((("127.0.0.1", 1), "127.0.0.1:1"), (("::1", 1), "[::1]:1")):
            with pytest.raises(Unavailable, match=re.escape(f"the node at {shown} is not reachable")):
                await outcome(lambda done, to=nobody: ask(to, IDENTIFY_RPC, b"who", done, soon_ns()))
        assert [] == one.reported("peer_unreachable"), "the caller has the reason, and no member is missing"
        response = await outcome(lambda done: ask(one.address, IDENTIFY_RPC, b"me", done, soon_ns()))
        assert response == b"answer to me", "`init` names all first members, this node among them"


async def test_one_shot_request_to_another_cluster_is_refused_for_good() -> None:
    """A request by address to a node of another cluster fails with an error that is not retryable."""
    async with rig() as net:
        one, two = await net.node(1), await net.node(2, cluster=ClusterId(8))
        ask = one.network.request_address
        with pytest.raises(IdentityMismatch, match="belongs to cluster 8"):
            await outcome(lambda done: ask(two.address, IDENTIFY_RPC, b"who", done, soon_ns()))
