"""A node and a copy of its data directory: which of them peers accept, and which one exits."""

from dataclasses import replace
from random import Random

import pytest

from raftcache.clock import NS_PER_MS
from raftcache.errors import Unavailable
from raftcache.model.ids import NodeId
from raftcache.storage.boot_ids import BootHistory
from raftcache.transport.frames import FrameType
from raftcache.transport.handshake import (
    HELLO_REPLY,
    PROTOCOL_VERSION_MAX,
    HelloRefusal,
    HelloRefusalReason,
    HelloReply,
    encode_refusal,
)
from tests.framework.fakes.clock import ManualClock
from tests.framework.fakes.disk import SimulatedDisk
from tests.framework.network.peers import FAST, ManualPeer, Node, Rig, listen_manually, manual_identity, rig

ONE, TWO = NodeId(1), NodeId(2)


async def meet(one: Node, two: Node) -> None:
    """Waits until the two nodes have links to each other."""
    await one.beat_until(two.number, lambda: one.network.connected(two.number) and bool(two.messages))
    await two.beat_until(one.number, lambda: two.network.connected(one.number) and bool(one.messages))


async def end(net: Rig, node: Node) -> None:
    await node.network.aclose(timeout_ms=200)
    net.nodes.remove(node)


async def test_restored_data_directory_ends_itself_before_it_says_anything() -> None:
    """A restored copy learns that it is one when it dials a peer, and exits before any of its Raft messages arrives."""
    async with rig() as net:
        one, two = await net.node(1), await net.node(2)
        copy = two.disk.survivor()
        await end(net, two)
        again = await net.node(2, disk=two.disk)
        await meet(one, again)
        await end(net, again)
        one.messages.clear()

        restored = await net.node(2, disk=copy)
        await restored.beat_until(1, lambda: bool(restored.copies))
        assert "this data directory is an old copy of node 2's" in restored.copies[0]
        await one.until(lambda: bool(one.reported("peer_refused")))
        assert "old copy" in one.reported("peer_refused")[0]
        assert "old copy" in one.network.refusals()[TWO]
        assert one.messages == []
        assert not restored.network.connected(NodeId(1))


async def test_restored_data_directory_is_left_by_those_who_dial_it() -> None:
    """A node that dials a restored copy refuses the link, and is not itself taken for a copy."""
    async with rig() as net:
        one, two = await net.node(1), await net.node(2)
        copy = two.disk.survivor()
        await end(net, two)
        again = await net.node(2, disk=two.disk)
        await meet(one, again)
        await end(net, again)
        restored = await net.node(2, disk=copy)
        restored.messages.clear()
        await one.beat_until(2, lambda: any("old copy" in why for why in one.reported("peer_unreachable")))
        assert one.copies == []
        assert restored.messages == []


@pytest.mark.parametrize(("log", "votes", "known"), [(499, 7, False), (500, 6, False), (500, 7, True), (900, 9, True)])
async def test_copy_of_the_boot_that_was_seen_is_known_by_its_log(log: int, votes: int, known: bool) -> None:
    """An image of a running disk has the current boot id, and is recognised as a copy by its older log position."""
    async with rig() as net:
        one, two = await net.node(1), await net.node(2)
        await meet(one, two)
        two.durable = (500, 7)
        await one.until(lambda: one.last_seen[TWO][1:] == (500, 7))
        await end(net, two)
        restored = await net.node(2, disk=two.disk, durable=(log, votes))
        await restored.beat_until(1, lambda: restored.network.connected(ONE) or bool(restored.copies))
        assert known == restored.network.connected(ONE) == (restored.copies == [])


async def test_log_position_arrives_no_later_than_the_messages_that_rely_on_it() -> None:
    """A peer learns a node's durable log position together with the next message, not at the next housekeeping
    round.
    """
    settings = replace(FAST, housekeeping_ms=60_000, idle_timeout_ms=180_000)
    async with rig() as net:
        one, two = await net.node(1, settings), await net.node(2, settings)
        await meet(one, two)
        two.durable = (500, 7)
        await two.beat_until(1, lambda: one.last_seen[TWO][1:] == (500, 7))


@pytest.mark.slow
async def test_second_process_of_a_node_is_kept_out_while_the_first_is_heard() -> None:
    """An up-to-date clone is refused while its original is connected, and exits."""
    settings = replace(FAST, idle_timeout_ms=200, housekeeping_ms=10, ping_interval_ms=20)
    async with rig() as net:
        one, two = await net.node(1, settings), await net.node(2, settings)
        await meet(one, two)
        clone = await net.node(2, settings, disk=two.disk.survivor())
        net.book[TWO] = two.address
        one.messages.clear()
        await clone.beat_until(1, lambda: bool(clone.copies))
        assert "is already running elsewhere" in clone.copies[0]
        assert one.messages == []
        assert one.network.connected(TWO)
        assert one.network.refusals() == {}, "node 2 is well: nobody need look after it"


async def test_node_is_let_in_again_when_its_last_process_ended_silently() -> None:
    """After a power cut, a node is accepted again once its old connection has missed its pings."""
    async with rig() as net:
        one = await net.node(1)
        old = await net.dial(one, manual_identity(2, boot_position=(7, 1, 1)))
        await old.read_kind(FrameType.HELLO_REPLY)
        await one.until(lambda: one.heard("connected", 2) == 1)
        disk = SimulatedDisk(Random(2))
        boot_ids = BootHistory(disk, ".", lambda: 7)
        boot_ids.begin(1, 1)
        again = await net.node(2, disk=disk)
        await again.beat_until(1, lambda: bool(one.messages))
        assert again.copies == []


async def test_node_that_starts_lets_no_member_in() -> None:
    """A starting node accepts no member until its log is open, because it cannot yet tell whether it is a copy."""
    async with rig() as net:
        one, two = await net.node(1), await net.node(2)
        boot_ids, one.network._local.membership.boot_ids = one.network._local.membership.boot_ids, None
        await two.beat_until(1, lambda: "node 1 is starting" in two.reported("peer_unreachable"))
        one.network._local.membership.boot_ids = boot_ids
        await two.beat_until(1, lambda: bool(one.messages))


async def test_node_at_a_new_address_waits_while_its_original_may_be_starting() -> None:
    """A node at a new address waits while its original may still start at the old one, and is then recognised as a
    copy.
    """
    async with rig() as net:
        one, two = await net.node(1), await net.node(2)
        await meet(one, two)
        await end(net, two)
        copy = await net.node(2, disk=two.disk.survivor())
        one.early.add(copy.address)
        one.messages.clear()
        await copy.beat_until(1, lambda: any("has just started" in why for why in copy.reported("peer_unreachable")))
        assert one.messages == copy.copies == []
        original = await net.node(2, disk=two.disk)
        await original.beat_until(1, lambda: bool(one.messages))
        one.early.clear()
        await copy.beat_until(1, lambda: bool(copy.copies))
        assert original.copies == []


async def test_copies_in_another_realm_are_another_cluster() -> None:
    """Nodes in another realm talk to each other, and are refused by the original cluster as another cluster."""
    async with rig() as net:
        one = await net.node(1)
        two, three = await net.node(2, realm="staging"), await net.node(3, realm="staging")
        await two.beat_until(1, lambda: any("to cluster" in why for why in two.reported("peer_unreachable")))
        await two.beat_until(3, lambda: bool(three.messages))
        assert one.messages == two.copies == []


async def test_copy_of_an_earlier_start_hears_what_it_is() -> None:
    """A copy with an older incarnation is told that it is a copy and exits, instead of waiting to be accepted."""
    async with rig() as net:
        one, two = await net.node(1), await net.node(2, incarnation=1)
        copy = two.disk.survivor()
        await end(net, two)
        again = await net.node(2, incarnation=2, disk=two.disk)
        await meet(one, again)
        await end(net, again)
        restored = await net.node(2, incarnation=1, disk=copy)
        await restored.beat_until(1, lambda: bool(restored.copies))


async def test_machine_that_was_set_back_with_its_memory_is_known() -> None:
    """A virtual machine that was rolled back with its memory is recognised as a copy, although it has the same boot
    id.
    """
    async with rig() as net:
        one, two = await net.node(1), await net.node(2)
        await meet(one, two)
        two.durable = (500, 7)
        await one.until(lambda: one.last_seen[TWO][1:] == (500, 7))
        two.durable = (400, 7)
        link = two.network._links[ONE].connection
        assert link is not None
        link.abort(Unavailable("the machine was away"))
        await two.beat_until(1, lambda: bool(two.copies))


async def test_duplicate_that_is_dialed_is_dropped_while_the_node_is_connected() -> None:
    """A dialer drops its link to a second process of a node while the first process is connected."""
    async with rig() as net:
        one, two = await net.node(1), await net.node(2)
        await two.beat_until(1, lambda: two.network.connected(ONE))
        clone = await net.node(2, disk=two.disk.survivor())
        await one.beat_until(2, lambda: any("running elsewhere" in why for why in one.reported("peer_unreachable")))
        assert clone.messages == []


async def test_node_is_known_before_it_has_anything_to_say() -> None:
    """A node that has sent no message yet is already known to its peers, so a copy of it is not accepted in its
    place.
    """
    async with rig() as net:
        one, two = await net.node(1), await net.node(2)
        two.network.connect_to([ONE])
        await one.until(lambda: one.last_seen.get(TWO) == (two.boot_ids.boot_id, *two.durable))


async def test_reported_log_position_never_goes_back() -> None:
    """An older log position that arrives late over the other link does not replace the newer one."""
    async with rig() as net:
        one = await net.node(1)
        for boot_id in ((7, 500, 9), (7, 499, 8), (7, 400, 10)):
            one.network._local.record_position(TWO, boot_id)
        assert one.last_seen == {TWO: (7, 500, 10)}
        one.network._local.record_position(TWO, (8, 1, 1))
        assert one.last_seen == {TWO: (8, 1, 1)}, "another life has another log"


async def test_node_is_taken_for_a_duplicate_only_if_it_is_kept_out_all_the_time() -> None:
    """Brief, occasional refusals as a duplicate do not make a node exit; only continuous ones do."""
    refuses = [True, False, True, True]

    async def play(peer: ManualPeer) -> None:
        await peer.read_kind(FrameType.HELLO)
        if refuses.pop(0):
            peer.write(
                FrameType.REFUSE,
                encode_refusal(HelloRefusal(HelloRefusalReason.DUPLICATE_NODE, "node 1 is already running elsewhere")),
            )
            peer.finish()
        else:
            peer.write(FrameType.HELLO_REPLY, HELLO_REPLY.encode(HelloReply(manual_identity(2), PROTOCOL_VERSION_MAX)))
            await peer.read_messages()
            peer.cut()
        clock.advance_ns(2 * FAST.idle_timeout_ms * NS_PER_MS)

    clock = ManualClock(monotonic_ns=1)
    async with listen_manually(play) as address, rig() as net:
        one = await net.node(1)
        one.network._local.clock = clock
        net.book[TWO] = address
        await one.beat_until(2, lambda: len(refuses) == 0)
        assert one.copies == []
