"""Real connections on loopback: what arrives and in which order, what is lost and who is told."""

import asyncio
from dataclasses import replace
from typing import Any

import pytest

from raftcache.errors import (
    RaftCacheError,
    Unavailable,
)
from raftcache.model.ids import NodeId, ReplicaId, ShardId, Term
from raftcache.raft.messages import AppendEntries, Heartbeat, Message, VoteReply
from raftcache.transport.frames import FrameType, encode_frame
from raftcache.transport.handshake import decode_refusal
from raftcache.transport.local_node import PeerSettings
from raftcache.transport.outbound import LinkState
from tests.framework.fakes.clock import ManualClock
from tests.framework.network.peers import (
    ECHO_RPC,
    FAST,
    ManualPeer,
    append,
    heartbeat,
    listen_manually,
    manual_identity,
    rig,
    soon_ns,
    until_blocked,
)
from tests.framework.network.raft_messages import section

MIB = 1 << 20
TWO = NodeId(2)


# --- Messages -----------------------------------------------------------------------------------------------------------


async def test_first_messages_survive_the_dial() -> None:
    """The first message causes a dial, votes survive the wait, and each side learns the other's address."""
    async with rig() as net:
        one, two = await net.node(1), await net.node(2)
        vote = VoteReply(ReplicaId(2), ReplicaId(1), Term(3), True)
        one.network.send(TWO, ShardId(4), vote)
        one.network.flush()
        await two.until(lambda: bool(two.messages))
        assert two.messages == [(NodeId(1), ShardId(4), vote)]
        assert one.heard("connected", 2) == 1
        assert two.heard("connected", 1) == 1


async def test_one_flush_is_one_write() -> None:
    """Messages of many shards leave in one frame and one write."""
    async with rig() as net:
        one, two = await net.pair(replace(FAST, ping_interval_ms=3000))
        traffic = one.network.status()[0].traffic
        writes = traffic.writes
        for shard in range(64):
            one.network.send(TWO, ShardId(shard), heartbeat())
        one.network.send(TWO, ShardId(3), append(1, 10_000))
        one.network.flush()
        assert traffic.writes == writes + 1
        await two.until(lambda: len(two.messages) == 65)


async def test_link_comes_back_after_the_peer_restarts_elsewhere() -> None:
    """The address is asked for at each dial, so a node that comes back under another one is found again."""
    async with rig() as net:
        one, two = await net.pair()
        await two.network.aclose()
        await one.until(lambda: one.heard("disconnected", 2) == 1)
        assert not one.network.connected(TWO)
        again = await net.node(2, incarnation=2, disk=two.disk)
        assert again.address != two.address
        await one.beat_until(2, lambda: bool(again.messages))
        assert one.heard("connected", 2) == 2


async def test_peer_that_dials_us_ends_our_back_off() -> None:
    """When a peer dials this node, this node dials back at once instead of waiting out its backoff."""
    async with rig() as net:
        one = await net.node(1, replace(FAST, backoff_min_ms=3_600_000, backoff_max_ms=3_600_000))
        one.network.send(TWO, ShardId(1), heartbeat())
        one.network.flush()
        await one.until(lambda: bool(one.reported("peer_unreachable")))
        assert one.reported("peer_unreachable") == ["no address of node 2 is known"]
        two = await net.node(2)
        await two.beat_until(1, lambda: two.heard("connected", 1) == 1)
        await one.beat_until(2, lambda: one.network.connected(TWO))


async def test_failed_dials_are_reported_once_per_streak() -> None:
    """Repeated dial failures to one peer are reported at most once."""
    async with rig() as net:
        one, two = await net.pair()
        await two.network.aclose()
        traffic = one.network.status()[0].traffic
        await one.beat_until(2, lambda: traffic.dial_failures >= 5)
        assert len(one.reported("peer_unreachable")) <= 1
        status = one.network.status()[0]
        assert status.state in (LinkState.BACKOFF, LinkState.DIALING, LinkState.IDLE)
        assert status.error


async def test_newer_link_replaces_the_older() -> None:
    """A second link from the same node closes the first one."""
    async with rig() as net:
        one = await net.node(1)
        first = await net.dial(one, manual_identity(2))
        await first.read_kind(FrameType.HELLO_REPLY)
        second = await net.dial(one, manual_identity(2))
        await second.read_kind(FrameType.HELLO_REPLY)
        assert await first.read_to_the_end() == []
        second.write(FrameType.RAFT, section((ShardId(1), heartbeat())))
        await one.until(lambda: len(one.messages) == 1)


# --- Bounds -------------------------------------------------------------------------------------------------------------


@pytest.mark.slow
async def test_heartbeats_overtake_appends_when_a_stopped_peer_reads_again() -> None:
    """When a peer with 64 MiB of waiting appends reads again, its heartbeats arrive after only a few of them."""
    reading = asyncio.Event()
    done = asyncio.Event()
    received: list[tuple[ShardId, Message]] = []

    async def play(peer: ManualPeer) -> None:
        await peer.accept(2)
        await reading.wait()
        while len(received) < 128:
            received.extend(await peer.read_messages())
        done.set()

    async with listen_manually(play) as address, rig() as net:
        one = await net.node(1, replace(FAST, bulk_bytes_max=80 * MIB))
        net.book[TWO] = address
        one.network.send(TWO, ShardId(99), heartbeat())
        one.network.flush()
        await one.until(lambda: one.network.connected(TWO))
        for index in range(1, 65):
            one.network.send(TWO, ShardId(1), append(index, MIB))
        one.network.flush()
        await until_blocked(one)
        for shard in range(63):
            one.network.send(TWO, ShardId(shard), heartbeat())
        one.network.flush()
        reading.set()
        async with asyncio.timeout(60):
            await done.wait()
        kinds = [type(message) for _, message in received[1:]]
        assert kinds.index(Heartbeat) <= 6, "what had left already: the write in progress and the kernels' buffers"
        assert kinds.count(AppendEntries) == 64
        assert [message.entries[0].index for _, message in received if isinstance(message, AppendEntries)] == list(
            range(1, 65)
        )
        assert one.network.status()[0].traffic.messages_dropped == 0


@pytest.mark.slow
async def test_peer_that_does_not_read_costs_a_bounded_queue() -> None:
    """Appends beyond the bound are dropped and counted, and the owner is told once per flush."""

    async def play(peer: ManualPeer) -> None:
        await peer.accept(2)
        await asyncio.Event().wait()

    async with listen_manually(play) as address, rig() as net:
        one = await net.node(1, replace(FAST, bulk_bytes_max=4 * MIB))
        net.book[TWO] = address
        one.network.send(TWO, ShardId(1), heartbeat())
        one.network.flush()
        await one.until(lambda: one.network.connected(TWO))
        for index in range(1, 65):
            one.network.send(TWO, ShardId(1), append(index, MIB))
        one.network.flush()
        assert one.heard("dropped", 2) == 1
        status = one.network.status()[0]
        assert status.traffic.messages_dropped >= 60
        assert status.queued_bytes <= 4 * MIB


async def test_appends_are_dropped_without_a_connection_and_votes_wait() -> None:
    """While dialing, a vote is kept; an append is dropped, and the owner told at the flush."""
    async with rig() as net:
        one, two = await net.node(1), await net.node(2)
        one.network.send(TWO, ShardId(1), append(1, 10))
        one.network.send(TWO, ShardId(1), heartbeat())
        assert one.events == [], "nobody is called back from inside send"
        one.network.flush()
        assert one.events == [("dropped", TWO)]
        await two.until(lambda: bool(two.messages))
        assert [type(message) for _, _, message in two.messages] == [Heartbeat]


async def test_silent_peer_is_cut_off() -> None:
    """A link is closed when the peer accepts it and then sends nothing."""

    async def play(peer: ManualPeer) -> None:
        await peer.accept(2)
        await peer.read_to_the_end()

    async with listen_manually(play) as address, rig() as net:
        one = await net.node(1, replace(FAST, idle_timeout_ms=60, ping_interval_ms=20))
        net.book[TWO] = address
        one.network.send(TWO, ShardId(1), heartbeat())
        one.network.flush()
        await one.until(lambda: one.heard("disconnected", 2) == 1)
        assert one.reported("peer_disconnected") == ["node 2 was silent for 60 ms"]


async def test_dialer_that_goes_silent_is_cut_off() -> None:
    """The acceptor closes a link on which the dialer's pings stop."""
    async with rig() as net:
        one = await net.node(1, replace(FAST, idle_timeout_ms=60, ping_interval_ms=20))
        peer = await net.dial(one, manual_identity(2))
        await peer.read_kind(FrameType.HELLO_REPLY)
        assert await peer.read_to_the_end() == []


async def test_frames_that_waited_through_a_long_pause_are_dropped() -> None:
    """A forwarded write among them may have outlived its idempotency key."""
    async with rig() as net:
        one = await net.node(1)
        peer = await net.dial(one, manual_identity(2))
        await peer.read_kind(FrameType.HELLO_REPLY)
        await one.until(lambda: one.heard("connected", 2) == 1)
        one.network._local.clock = ManualClock(monotonic_ns=one.network._local.clock.monotonic_ns() + 61 * 10**9)
        peer.write(FrameType.RAFT, section((ShardId(1), heartbeat())))
        await peer.read_to_the_end()
        assert [] == one.messages


async def test_connection_without_handshake_is_cut_off() -> None:
    """A connection that sends no HELLO is closed after `dial_timeout_ms`."""
    async with rig() as net:
        one = await net.node(1, replace(FAST, dial_timeout_ms=60))
        peer = await net.connect(one)
        assert await peer.read_to_the_end() == []


async def test_too_many_connections_are_refused() -> None:
    """A connection beyond `accepted_max` is closed, and the existing ones keep working."""
    async with rig() as net:
        one = await net.node(1, replace(FAST, accepted_max=1, links_max=0))
        first = await net.dial(one, manual_identity(2))
        await first.read_kind(FrameType.HELLO_REPLY)
        second = await net.dial(one, manual_identity(3))
        assert await second.read_to_the_end() == []
        first.write(FrameType.RAFT, section((ShardId(1), heartbeat())))
        await one.until(lambda: len(one.messages) == 1)


async def test_links_of_members_have_a_limit_of_their_own() -> None:
    """A node accepts the links of more members than `accepted_max`, until `links_max` is used up too."""
    async with rig() as net:
        one = await net.node(1, replace(FAST, accepted_max=1, links_max=3))
        for number in range(2, 6):
            member = await net.dial(one, manual_identity(number))
            await member.read_kind(FrameType.HELLO_REPLY)
            member.write(FrameType.RAFT, section((ShardId(1), heartbeat())))
            await one.until(lambda count=number - 1: len(one.messages) == count)
        refused = await net.dial(one, manual_identity(6))
        assert await refused.read_to_the_end() == []


async def test_silent_connections_make_space_for_nodes() -> None:
    """At `accepted_max`, a connection without a handshake is closed to admit a real node."""
    async with rig() as net:
        one = await net.node(1, replace(FAST, accepted_max=1))
        silent = await net.connect(one)
        node = await net.dial(one, manual_identity(2))
        await node.read_kind(FrameType.HELLO_REPLY)
        assert await silent.read_to_the_end() == []


async def test_round_trip_is_measured() -> None:
    """Pings are echoed, and the link's status shows a round-trip time."""
    async with rig() as net:
        one, _ = await net.pair()
        await one.beat_until(2, lambda: one.network.status()[0].round_trip_ns > 0)


# --- Damage -------------------------------------------------------------------------------------------------------------

RAFT_FRAME = bytes(encode_frame(FrameType.RAFT, section((ShardId(1), heartbeat()))))
GOOD_SECTION = section((ShardId(1), heartbeat()))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("stream", "words"),
    [
        (RAFT_FRAME[:-1] + bytes([RAFT_FRAME[-1] ^ 1]), "checksum"),
        (bytes(encode_frame(FrameType.RAFT, GOOD_SECTION[:-1])), "Raft messages is malformed"),
        (bytes(encode_frame(FrameType.RAFT, GOOD_SECTION + b"x")), "Raft messages is malformed"),
        (bytes(encode_frame(FrameType.RAFT, b"\xff" + GOOD_SECTION[1:])), "format version 255"),
        (bytes(encode_frame(FrameType.RESPONSE, bytes(9))), "RESPONSE"),
        (bytes(encode_frame(FrameType.HELLO, b"")), "HELLO"),
        (bytes(encode_frame(FrameType.SNAPSHOT_CHUNK, b"abc")), "not for snapshots"),
        (bytes(encode_frame(FrameType.REQUEST, b"abc")), "no header"),
        (bytes(encode_frame(FrameType.PING, b"abc")), "ping of 3 bytes"),
        (b"\0" * 12, "begins with"),
    ],
    ids=["bit", "cut", "trailing", "newer", "response", "hello", "chunk", "request", "ping", "noise"],
)
async def test_damaged_frame_closes_the_connection(stream: bytes, words: str) -> None:
    """A damaged frame closes the connection with a report, and only the frames before it are delivered."""
    async with rig() as net:
        one = await net.node(1)
        peer = await net.dial(one, manual_identity(2))
        await peer.read_kind(FrameType.HELLO_REPLY)
        peer.write_bytes(RAFT_FRAME + stream + RAFT_FRAME)
        assert await peer.read_to_the_end() == []
        await one.until(lambda: bool(one.reported("peer_refused")))
        assert words in one.reported("peer_refused")[0]
        assert len(one.messages) == 1


async def test_large_frame_before_the_handshake_is_refused() -> None:
    """A frame above 4096 bytes is refused before the handshake."""
    async with rig() as net:
        one = await net.node(1)
        peer = await net.connect(one)
        peer.write(FrameType.HELLO, bytes(5000))
        assert await peer.read_to_the_end() == []
        assert "at most 4096 are allowed here" in one.reported("peer_refused")[0]


# --- Lifecycle ------------------------------------------------------------------------------------------------------------


async def test_close_ends_a_dial_in_progress() -> None:
    """A node that shuts down while it dials does not hang, and pending requests end."""

    async def play(peer: ManualPeer) -> None:
        await peer.read_to_the_end()

    async with listen_manually(play) as address, rig() as net:
        one = await net.node(1, replace(FAST, dial_timeout_ms=3_600_000))
        net.book[TWO] = address
        results: list[bytes | RaftCacheError] = []
        one.network.request(TWO, ECHO_RPC, b"x", results.append, soon_ns())
        one.network.flush()
        await asyncio.sleep(0)
        await one.network.aclose()
        assert [type(result) for result in results] == [Unavailable]
        with pytest.raises(Unavailable, match="shutting down"):
            await one.ask(2, b"late")


@pytest.mark.slow
async def test_link_is_not_up_before_the_loop_hands_its_socket_over(monkeypatch: pytest.MonkeyPatch) -> None:
    """A link is not up until the loop has attached its socket, because uvloop silently closes the socket of a dial that
    times out.
    """
    loop = asyncio.get_running_loop()

    async def late(*arguments: Any, **options: Any) -> None:
        await create_connection(*arguments, **options)
        await loop.create_future()

    create_connection = loop.create_connection
    monkeypatch.setattr(loop, "create_connection", late)
    async with rig() as net:
        one = await net.node(1, replace(FAST, dial_timeout_ms=200))
        await net.node(2)
        with pytest.raises(Unavailable, match="no response within"):
            await one.ask(2, b"x")


def test_settings_that_cannot_work_are_a_bug() -> None:
    """An idle timeout shorter than two ping intervals fails an assertion."""
    with pytest.raises(AssertionError, match="two lost pings"):
        PeerSettings(ping_interval_ms=2000, idle_timeout_ms=3000)


async def test_older_release_is_let_in_until_the_feature_level_is_raised() -> None:
    """A node of an older release is accepted until the cluster's feature level is raised above its own."""
    async with rig() as net:
        one = await net.node(1)
        old = await net.dial(one, manual_identity(2))
        await old.read_kind(FrameType.HELLO_REPLY)
        net.feature_level = 3
        late = await net.dial(one, manual_identity(3))
        refusal = decode_refusal(await late.read_kind(FrameType.REFUSE))
        assert "feature level 3" in refusal.explanation
