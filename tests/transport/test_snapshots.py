"""A snapshot arrives whole or not at all, whatever happens on the way."""

import asyncio
import contextlib
import itertools
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Any
from unittest.mock import Mock

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftcache.errors import ProtocolError, RaftCacheError, UnsupportedVersion
from raftcache.model.ids import NodeId, ReplicaId, ShardId, Term
from raftcache.net import dial
from raftcache.raft.messages import Configuration, InstallSnapshot, TimeoutNow
from raftcache.transport.frames import FrameType
from raftcache.transport.handshake import ConnectionPurpose
from raftcache.transport.snapshots import SNAPSHOT_BEGIN, SnapshotBegin, SnapshotReceiver
from tests.framework.network.message_strategies import install_snapshots, shards, u64
from tests.framework.network.peers import FAST, ManualPeer, Node, Rig, heartbeat, listen_manually, manual_identity, rig
from tests.framework.network.snapshots import CHUNK_BYTES, SHARD, TWO, Receiver, Source, offer, transfer
from tests.framework.network.unreachable import silent_port

MIB = 1 << 20


async def one_and_receiver(net: Rig, receiver: Receiver) -> tuple[Node, Node]:
    return await net.node(1), await net.node(2, begin_snapshot=receiver.begin)


@pytest.mark.slow
@pytest.mark.parametrize("size", [0, 1, CHUNK_BYTES, 5 * MIB + 17])
async def test_snapshot_arrives_whole(size: int) -> None:
    """A snapshot's bytes arrive complete, with its sender, shard, message and size."""
    receiver = Receiver()
    data = bytes(range(256)) * (size // 256 + 1)
    async with rig() as net:
        one, _ = await one_and_receiver(net, receiver)
        assert await transfer(one, Source(data[:size]))
    assert receiver.offers == [(NodeId(1), SHARD, offer(), size)]
    assert bytes(receiver.sinks[0].data) == data[:size]
    assert receiver.sinks[0].aborts == 0


@pytest.mark.slow
async def test_snapshot_obeys_a_limit_that_comes_while_it_is_sent() -> None:
    """A rate limit that is set during a snapshot transfer slows the remaining chunks."""
    loop, limits = asyncio.get_running_loop(), iter([0, 10 * CHUNK_BYTES, 10 * CHUNK_BYTES])
    async with rig() as net:
        one, _ = await one_and_receiver(net, Receiver())
        began, done = loop.time(), loop.create_future()
        one.network.send_snapshot(TWO, SHARD, offer(), Source(bytes(3 * CHUNK_BYTES)), done.set_result, limits.__next__)
        assert await done
        assert loop.time() - began >= 0.19


@pytest.mark.slow
async def test_a_node_is_reached_by_whichever_of_its_addresses_responds(monkeypatch: pytest.MonkeyPatch) -> None:
    """Messages and snapshots reach a node although one of its addresses drops all packets (RFC 8305)."""
    receiver = Receiver()
    resolve = dial._resolve
    with contextlib.ExitStack() as held:
        (dead,) = await resolve(asyncio.get_running_loop(), "127.0.0.1", silent_port(held))

        asked = 0

        async def several(*name: Any) -> list[Any]:
            nonlocal asked
            asked += 1
            return [dead, *await resolve(*name)]

        monkeypatch.setattr(dial, "_resolve", several)
        async with rig() as net:
            one, two = await one_and_receiver(net, receiver)
            await one.beat_until(2, lambda: bool(two.messages))
            links = asked
            assert await transfer(one, Source(b"data"))
            assert links + 1 == asked


async def test_receiver_finds_it_damaged() -> None:
    """When the receiver finds a snapshot damaged, the sender's transfer fails with that reason."""
    receiver = Receiver(verdict=False)
    async with rig() as net:
        one, _ = await one_and_receiver(net, receiver)
        assert not await transfer(one, Source(b"abc"))
        assert "found the snapshot damaged" in one.reported("snapshot_not_sent")[0]


async def test_sender_waits_for_the_verification() -> None:
    """`on_done` speaks of what the receiver has verified, not of what was sent."""
    receiver = Receiver(verdict=None)
    async with rig() as net:
        one, _ = await one_and_receiver(net, receiver)
        done: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
        one.network.send_snapshot(TWO, SHARD, offer(), Source(b"abc"), done.set_result)
        await receiver.until(lambda: bool(receiver.sinks) and receiver.sinks[0].finished is not None)
        assert not done.done()
        finished = receiver.sinks[0].finished
        assert finished is not None
        finished(True)
        assert await done


async def test_unwanted_snapshot_is_refused_with_the_reason() -> None:
    """When the receiver refuses a snapshot, such as one of an old term, the sender reports the receiver's reason."""
    receiver = Receiver(refuse=RaftCacheError("there is no replica 21 here"))
    async with rig() as net:
        one, _ = await one_and_receiver(net, receiver)
        assert not await transfer(one, Source(b""))
        assert one.reported("snapshot_not_sent") == ["the receiver refused the snapshot: there is no replica 21 here"]


async def test_node_that_takes_no_connection_is_known_until_it_accepts_one() -> None:
    """A node that accepts no snapshot connection is marked until it accepts one, and a busy refusal counts as
    accepting.
    """
    async with rig() as net:
        one, two = await one_and_receiver(net, Receiver(refuse=RaftCacheError("not now")))
        for address, drops in ((("127.0.0.1", 1), True), (two.address, False)):
            net.book[two.number] = address
            assert not await transfer(one, Source(b""))
            assert drops == one.network.drops_connections(two.number)


async def test_full_disk_at_the_receiver_ends_the_transfer() -> None:
    """A full disk at the receiver aborts the transfer at once, before the rest is sent."""
    receiver = Receiver(full_after=MIB)
    async with rig() as net:
        one, _ = await one_and_receiver(net, receiver)
        assert not await transfer(one, Source(bytes(64 * MIB)))
    assert receiver.sinks[0].aborts == 1
    assert len(receiver.sinks[0].data) < 2 * MIB


async def test_unreadable_source_ends_the_transfer() -> None:
    """The sender's file ends early: the receiver aborts, and the sender is told that it failed."""
    receiver = Receiver()
    async with rig() as net:
        one, _ = await one_and_receiver(net, receiver)
        assert not await transfer(one, Source(bytes(4 * MIB), fails_after=2 * MIB))
        assert one.reported("snapshot_not_sent") == ["the file ends early"]
        await receiver.until(lambda: receiver.sinks[0].aborts == 1)


async def test_sender_that_dies_midway_leaves_nothing() -> None:
    """A cut connection aborts the sink, once."""
    receiver = Receiver()
    async with rig() as net:
        two = await net.node(2, begin_snapshot=receiver.begin)
        peer = await net.dial(two, manual_identity(1), purpose=ConnectionPurpose.SNAPSHOT)
        await peer.read_kind(FrameType.HELLO_REPLY)
        peer.write(FrameType.SNAPSHOT_BEGIN, SNAPSHOT_BEGIN.encode(SnapshotBegin(SHARD, offer(), size=100)))
        peer.write(FrameType.SNAPSHOT_CHUNK, bytes(60))
        await receiver.until(lambda: bool(receiver.sinks) and len(receiver.sinks[0].data) == 60)
        peer.cut()
        await receiver.until(lambda: receiver.sinks[0].aborts == 1)
        assert receiver.sinks[0].finished is None


async def test_receiver_that_dies_midway_is_a_failure() -> None:
    """A transfer fails when the receiver cuts the connection midway."""

    async def play(peer: ManualPeer) -> None:
        await peer.accept(2)
        await peer.read_kind(FrameType.SNAPSHOT_CHUNK)
        peer.cut()

    async with listen_manually(play) as address, rig() as net:
        one = await net.node(1)
        net.book[TWO] = address
        assert not await transfer(one, Source(bytes(4 * MIB)))


@pytest.mark.slow
async def test_connection_may_break_in_any_turn_of_the_loop(monkeypatch: pytest.MonkeyPatch) -> None:
    """A transfer fails cleanly whenever its connection breaks, although uvloop raises `RuntimeError` on a write after
    closing.
    """
    loop, open_connection = asyncio.get_running_loop(), asyncio.open_connection

    def after(turns: int, action: Callable[[], None]) -> None:
        loop.call_soon(partial(after, turns - 1, action) if turns else action)

    def in_no_thread(_: None, work: Callable[[], bytes]) -> asyncio.Future[bytes]:
        result: asyncio.Future[bytes] = loop.create_future()
        after(3, lambda: result.set_result(work()))
        return result

    async def doomed(turns: int, **options: Any) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        reader, writer = await open_connection(**options)
        after(turns, writer.transport.abort)
        await in_no_thread(None, bytes)
        return reader, writer

    async with rig() as net:
        one, _ = await one_and_receiver(net, Receiver())
        monkeypatch.setattr(loop, "run_in_executor", in_no_thread)
        for turns in itertools.count():
            monkeypatch.setattr(asyncio, "open_connection", partial(doomed, turns))
            if await transfer(one, Source(bytes(CHUNK_BYTES + 1))):
                break
        assert turns > 10, "each earlier cut made a transfer fail"


async def test_receiver_that_stops_reading_is_a_failure() -> None:
    """A transfer to a receiver that stops reading fails after `snapshot_stall_ms`."""

    async def play(peer: ManualPeer) -> None:
        await peer.accept(2)
        await asyncio.Event().wait()

    async with listen_manually(play) as address, rig() as net:
        one = await net.node(1, replace(FAST, snapshot_stall_ms=50))
        net.book[TWO] = address
        assert not await transfer(one, Source(bytes(16 * MIB)))
        assert one.reported("snapshot_not_sent") == ["the receiver timed out"]


async def test_sender_that_goes_silent_is_cut_off() -> None:
    """The receiver aborts a snapshot whose sender is silent for `snapshot_stall_ms`."""
    receiver = Receiver()
    async with rig() as net:
        two = await net.node(2, replace(FAST, snapshot_stall_ms=50), begin_snapshot=receiver.begin)
        peer = await net.dial(two, manual_identity(1), purpose=ConnectionPurpose.SNAPSHOT)
        await peer.read_kind(FrameType.HELLO_REPLY)
        peer.write(FrameType.SNAPSHOT_BEGIN, SNAPSHOT_BEGIN.encode(SnapshotBegin(SHARD, offer(), size=100)))
        assert await peer.read_to_the_end() == []
        assert receiver.sinks[0].aborts == 1


GOOD_END = (0).to_bytes(4, "little")


@pytest.mark.slow
@pytest.mark.parametrize(
    "frames",
    [
        [(FrameType.SNAPSHOT_CHUNK, b"x")],
        [(FrameType.SNAPSHOT_END, GOOD_END)],
        [(FrameType.SNAPSHOT_BEGIN, b"x")],
        [(FrameType.SNAPSHOT_BEGIN, SNAPSHOT_BEGIN.encode(SnapshotBegin(SHARD, offer(), size=9)))] * 2,
        [
            (FrameType.SNAPSHOT_BEGIN, SNAPSHOT_BEGIN.encode(SnapshotBegin(SHARD, offer(), size=9))),
            (FrameType.SNAPSHOT_CHUNK, bytes(10)),
        ],
        [
            (FrameType.SNAPSHOT_BEGIN, SNAPSHOT_BEGIN.encode(SnapshotBegin(SHARD, offer(), size=9))),
            (FrameType.SNAPSHOT_CHUNK, bytes(8)),
            (FrameType.SNAPSHOT_END, GOOD_END),
        ],
        [
            (FrameType.SNAPSHOT_BEGIN, SNAPSHOT_BEGIN.encode(SnapshotBegin(SHARD, offer(), size=0))),
            (FrameType.SNAPSHOT_END, b""),
        ],
        [(FrameType.RAFT, b"")],
    ],
    ids=["no begin", "only end", "bad begin", "two begins", "too much", "too little", "bad end", "raft"],
)
async def test_malformed_transfer_is_cut_off(frames: list[tuple[FrameType, bytes]]) -> None:
    """A malformed sequence of snapshot frames closes the connection and aborts the snapshot."""
    receiver = Receiver()
    async with rig() as net:
        two = await net.node(2, begin_snapshot=receiver.begin)
        peer = await net.dial(two, manual_identity(1), purpose=ConnectionPurpose.SNAPSHOT)
        await peer.read_kind(FrameType.HELLO_REPLY)
        for kind, payload in frames:
            peer.write(kind, payload)
        assert await peer.read_to_the_end() == []
        assert [sink.finished for sink in receiver.sinks] == [None] * len(receiver.sinks)
        assert [sink.aborts for sink in receiver.sinks] == [1] * len(receiver.sinks)


async def test_wrong_total_checksum_is_refused() -> None:
    """A snapshot whose total checksum is wrong is refused and aborted, although each chunk was valid."""
    receiver = Receiver()
    async with rig() as net:
        two = await net.node(2, begin_snapshot=receiver.begin)
        peer = await net.dial(two, manual_identity(1), purpose=ConnectionPurpose.SNAPSHOT)
        await peer.read_kind(FrameType.HELLO_REPLY)
        peer.write(FrameType.SNAPSHOT_BEGIN, SNAPSHOT_BEGIN.encode(SnapshotBegin(SHARD, offer(), size=3)))
        peer.write(FrameType.SNAPSHOT_CHUNK, b"abc")
        peer.write(FrameType.SNAPSHOT_END, (1).to_bytes(4, "little"))
        result = await peer.read_kind(FrameType.SNAPSHOT_RESULT)
        assert result[0] == 0
        assert b"checksum" in result
        assert (receiver.sinks[0].aborts, receiver.sinks[0].finished) == (1, None)


async def test_one_snapshot_per_follower_and_a_few_per_node_leave() -> None:
    """A second snapshot to the same follower, or one beyond the node's limit, fails at once."""
    receiver = Receiver(verdict=None)
    async with rig() as net:
        one, _ = await one_and_receiver(net, receiver)
        results: list[tuple[int, bool]] = []

        def send(to: int) -> None:
            one.network.send_snapshot(TWO, SHARD, offer(to), Source(b"x"), lambda ok: results.append((to, ok)))

        for to in (21, 21, 22, 23):
            send(to)
        assert results == [], "nobody is called back from inside send_snapshot"
        await receiver.until(lambda: [sink.finished is not None for sink in receiver.sinks] == [True, True])
        assert results == [(21, False), (23, False)]


async def test_receiver_takes_a_few_at_once() -> None:
    """A receiver at `snapshots_in_max` refuses further snapshots as busy, which the sender reports as deferred."""
    receiver = Receiver(verdict=None)
    async with rig() as net:
        one = await net.node(1)
        two = await net.node(2, replace(FAST, snapshots_in_max=1), begin_snapshot=receiver.begin)
        one.network.send_snapshot(TWO, SHARD, offer(21), Source(b"x"), lambda ok: None)
        await receiver.until(lambda: bool(receiver.sinks))
        assert not await transfer(one, Source(b"x"), offer(22))
        assert "maximum number of snapshots" in one.reported("snapshot_deferred")[0]
        assert [] == one.reported("snapshot_not_sent") + two.reported("peer_refused")


async def test_newer_snapshot_for_a_replica_replaces_the_older() -> None:
    """A new snapshot for a replica aborts the half-received one from an earlier leader."""
    receiver = Receiver()
    async with rig() as net:
        one, two = await one_and_receiver(net, receiver)
        old = await net.dial(two, manual_identity(3), purpose=ConnectionPurpose.SNAPSHOT)
        await old.read_kind(FrameType.HELLO_REPLY)
        old.write(FrameType.SNAPSHOT_BEGIN, SNAPSHOT_BEGIN.encode(SnapshotBegin(SHARD, offer(), size=100)))
        await receiver.until(lambda: len(receiver.sinks) == 1)
        assert await transfer(one, Source(b"abc"))
        assert [sink.aborts for sink in receiver.sinks] == [1, 0]
        assert b"a newer snapshot" in await old.read_kind(FrameType.SNAPSHOT_RESULT)


async def test_heartbeats_pass_while_a_snapshot_is_sent() -> None:
    """A heartbeat arrives while a large snapshot is still being sent, because the snapshot has its own connection."""
    receiver = Receiver(verdict=None)
    async with rig() as net:
        one, two = await one_and_receiver(net, receiver)
        one.network.send_snapshot(TWO, SHARD, offer(), Source(bytes(32 * MIB)), lambda ok: None)
        await receiver.until(lambda: bool(receiver.sinks))
        one.network.send(TWO, SHARD, heartbeat())
        one.network.flush()
        await two.until(lambda: bool(two.messages))
        assert receiver.sinks[0].finished is None


async def test_shutdown_ends_what_is_on_its_way() -> None:
    """Closing the network during a transfer fails it for the sender and aborts it at the receiver."""
    receiver = Receiver()
    async with rig() as net:
        one, _ = await one_and_receiver(net, receiver)
        results: list[bool] = []
        one.network.send_snapshot(TWO, SHARD, offer(), Source(bytes(64 * MIB)), results.append)
        await receiver.until(lambda: bool(receiver.sinks))
        await one.network.aclose()
        await receiver.until(lambda: receiver.sinks[0].aborts == 1)
        assert results == [False]


@pytest.mark.slow
@given(shards, install_snapshots, u64)
def test_beginning_survives_the_wire(shard: ShardId, message: InstallSnapshot, size: int) -> None:
    """The first frame of a snapshot round-trips, and is refused if truncated."""
    encoded = SNAPSHOT_BEGIN.encode(SnapshotBegin(shard, message, size=size))
    assert SNAPSHOT_BEGIN.decode(encoded) == SnapshotBegin(shard, message, size)
    for end in range(0, len(encoded), 7):
        with pytest.raises(ProtocolError):
            SNAPSHOT_BEGIN.decode(encoded[:end])


@given(st.binary(max_size=120))
def test_malformed_beginning_is_refused(noise: bytes) -> None:
    """Random bytes raise the declared errors and nothing else."""
    with pytest.raises((ProtocolError, UnsupportedVersion)):
        SNAPSHOT_BEGIN.decode(noise)


def test_beginning_with_another_message_is_refused() -> None:
    """Only an InstallSnapshot begins a snapshot."""
    begin = SnapshotBegin(SHARD, offer(), 0)
    begin.message = TimeoutNow(ReplicaId(1), ReplicaId(2), Term(3))
    with pytest.raises(ProtocolError, match="the beginning of a snapshot is malformed"):
        SNAPSHOT_BEGIN.decode(SNAPSHOT_BEGIN.encode(begin))


def test_beginning_with_an_impossible_configuration_is_refused() -> None:
    """A group cannot have only learners."""
    begin = SnapshotBegin(SHARD, offer(), 0)
    begin.message.meta = replace(begin.message.meta, configuration=Configuration(learners=(ReplicaId(1),)))
    with pytest.raises(ProtocolError, match="no voters"):
        SNAPSHOT_BEGIN.decode(SNAPSHOT_BEGIN.encode(begin))


def test_time_for_a_verification_grows_with_the_snapshot() -> None:
    """No size is too large for a receiver that verifies a megabyte per second, even if only the rest was sent now."""
    receiver = SnapshotReceiver(Mock(begin=lambda *_: Mock(whole_size=10**11)), TWO, Mock())
    receiver.on_frame(FrameType.SNAPSHOT_BEGIN, SNAPSHOT_BEGIN.encode(SnapshotBegin(SHARD, offer(), 1000)))
    receiver._verifying = True
    assert receiver.timeout_ms(Mock(snapshot_verify_ms=1)) > 10**8
