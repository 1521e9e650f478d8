"""The simulated network. Messages are encoded to real bytes, and are delayed, lost, duplicated or cut off at random."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import partial
from typing import TYPE_CHECKING

from raftcache.clock import NS_PER_MS
from raftcache.errors import OutcomeUnknown, RaftCacheError, Unavailable
from raftcache.model.ids import CATALOG_SHARD, ClusterId, NodeId, ShardId
from raftcache.raft.messages import (
    AppendEntries,
    AppendEntriesReply,
    EntryKind,
    Heartbeat,
    InstallSnapshot,
    Message,
    RequestVote,
    VoteReply,
)
from raftcache.shard.state.snapshots import IncomingSnapshot
from raftcache.storage.boot_ids import BootHistory
from raftcache.storage.state.commit_stream import SnapshotReader
from raftcache.transport.requests import decode_error, encode_error
from tests.framework.network.raft_messages import section

if TYPE_CHECKING:
    from tests.simulation.world.nodes import SimulatedNode
    from tests.simulation.world.world import World

STALL_NS = 3_000 * NS_PER_MS
"""After this long without progress, either end of a snapshot transfer gives up."""


def _arrive(speaker: SimulatedNode, process: int, data: bytes, peer: SimulatedNode) -> None:
    if peer.hears(speaker, process):
        peer.on_bytes(speaker.node, data)


def _changes_membership(message: Message) -> bool:
    return isinstance(message, AppendEntries) and any(
        entry.kind == EntryKind.CONFIGURATION for entry in message.entries
    )


class SimulatedNetwork:
    """One process's end of the simulated network. It implements `Network`."""

    def __init__(self, world: World, owner: SimulatedNode) -> None:
        self._world = world
        self._owner = owner
        self._waiting: list[tuple[NodeId, ShardId, Message]] = []

    def send(self, node: NodeId, shard: ShardId, message: Message) -> None:
        kind = type(message)
        self._world.read_indexes.on_send(self._owner, shard, message)
        if kind is AppendEntriesReply or kind is VoteReply or kind is RequestVote:
            self._world.checker.promised(self._owner, message)
        elif kind is AppendEntries and self._world.isolates_on_change_ms and _changes_membership(message):
            self._world.change_left(self._owner.node)
        elif kind is Heartbeat and self._world.alone_with_learner_ms and self._is_learner(shard, message):
            self._world.learner_reached(self._owner, node)
        self._waiting.append((node, shard, message))

    def _is_learner(self, shard: ShardId, message: Message) -> bool:
        engine = self._owner.engine
        replica = engine.local(shard) if engine is not None else None
        return replica is not None and message.to in replica.raft.configuration.learners

    def flush(self) -> None:
        world, owner = self._world, self._owner
        waiting, self._waiting = self._waiting, []
        for node, shard, message in waiting:
            if shard == CATALOG_SHARD and world.now_ns < world.catalog_silent_until_ns:
                continue
            # Each message gets its own frame, so that it is lost or delayed independently.
            data = section((shard, message))
            for _ in range(world.copies(owner.node, node)):
                world.deliver(owner.node, node, data, partial(_arrive, owner, owner.generation, data))
            if owner.armed and type(message).__name__ == owner.armed:
                owner.message_left()

    def request(
        self,
        node: NodeId,
        kind: int,
        payload: bytes,
        on_reply: Callable[[bytes | RaftCacheError], None],
        deadline_ns: int,
    ) -> None:
        world, owner, generation = self._world, self._owner, self._owner.generation
        answered = False

        def answer(outcome: bytes | RaftCacheError) -> None:
            nonlocal answered
            if not answered and owner.generation == generation and owner.server is not None:
                answered = True
                on_reply(outcome)

        def arrive(peer: SimulatedNode) -> None:
            assert peer.server is not None
            if not peer.hears(owner, generation):
                return

            def respond(reply: bytes | RaftCacheError) -> None:
                # Responses can be lost like any message, after the request was carried out.
                if world.copies(peer.node, owner.node):
                    data = reply if isinstance(reply, bytes) else encode_error(reply)
                    outcome = reply if isinstance(reply, bytes) else decode_error(data)
                    world.deliver(peer.node, owner.node, data, lambda _: answer(outcome))

            peer.server.env.rpc.on_request(owner.node, kind, payload, respond)

        if node not in world.nodes or not self.connected(node):
            world.after(NS_PER_MS, lambda: answer(Unavailable(f"node {node} is not connected")), node=owner)
            return
        if world.copies(owner.node, node):
            world.deliver(owner.node, node, payload, arrive)
        wait_ns = max(0, min(deadline_ns - owner.clock.monotonic_ns(), 2_000 * NS_PER_MS))
        world.after(wait_ns, lambda: answer(OutcomeUnknown(f"node {node} did not answer")), node=owner)

    def request_address(
        self,
        address: tuple[str, int],
        kind: int,
        payload: bytes,
        on_reply: Callable[[bytes | RaftCacheError], None],
        deadline_ns: int,
    ) -> None:
        self.request(self._world.node_at(address[1]), kind, payload, on_reply, deadline_ns)

    def send_snapshot(
        self,
        node: NodeId,
        shard: ShardId,
        message: InstallSnapshot,
        reader: SnapshotReader,
        on_done: Callable[[bool], None],
        pace: Callable[[], int],
    ) -> None:
        _SnapshotTransfer(self._owner, self._world.nodes[node], shard, message, reader, on_done).begin()
        if self._owner.armed == "InstallSnapshot":
            self._owner.message_left()

    def connected(self, node: NodeId) -> bool:
        return self._world.connected(self._owner.node, node)

    def is_stopped(self, node: NodeId) -> bool:
        return not self.connected(node) and (self._owner.node, node) not in self._world.cuts

    def is_address_taken(self, node: NodeId) -> bool:
        del node
        return False

    def drops_connections(self, node: NodeId) -> bool:
        del node
        return False

    def is_backing_off(self, node: NodeId) -> bool:
        del node
        return False

    def enable_membership(
        self, boot_ids: BootHistory, durable: Callable[[], tuple[int, int]], feature_level: Callable[[], int]
    ) -> None:
        if self._owner.handshakes is not None:
            self._owner.handshakes.begin_boot(boot_ids, durable, feature_level)

    def connect_to(self, nodes: Iterable[NodeId]) -> None:
        world, owner, generation = self._world, self._owner, self._owner.generation
        if owner.handshakes is not None:
            for node in nodes:
                if world.copies(owner.node, node):
                    world.deliver(owner.node, node, b"hello", lambda peer: peer.hears(owner, generation) and None)

    def refusals(self) -> dict[NodeId, str]:
        return {}

    def response_bytes_waiting(self, node: NodeId) -> int:
        del node
        return 0

    def set_cluster(self, cluster: ClusterId) -> None:
        if self._owner.handshakes is not None:
            self._owner.handshakes.set_cluster(cluster)


class _SnapshotTransfer:
    """Sends a snapshot with a round trip for each chunk, so that writes and faults of both ends come in between."""

    def __init__(
        self,
        sender: SimulatedNode,
        receiver: SimulatedNode,
        shard: ShardId,
        message: InstallSnapshot,
        reader: SnapshotReader,
        on_done: Callable[[bool], None],
    ) -> None:
        self._world, self._sender, self._receiver = sender.world, sender, receiver
        self._shard, self._message, self._reader, self._on_done = shard, message, reader, on_done
        self._sender_generation, self._receiver_generation = sender.generation, 0
        self._incoming: IncomingSnapshot | None = None
        self._sent = self._received = 0
        self._over = False

    def begin(self) -> None:
        if self._world.copies(self._sender.node, self._receiver.node):
            self._send(self._reader.chunk())
        else:
            self._world.after(500 * NS_PER_MS, lambda: self._end(False), node=self._sender)

    def _is_sending(self) -> bool:
        return not self._over and self._sender.generation == self._sender_generation and self._sender.server is not None

    def _end(self, ok: bool) -> None:
        if self._is_sending():
            self._over = True
            self._on_done(ok)

    def _send(self, header: bytes = b"") -> None:
        if not self._is_sending():
            return
        try:
            chunk = header + self._reader.chunk()
        except RaftCacheError:
            self._world.after(0, lambda: self._end(False), node=self._sender)
            return
        last = self._reader.is_complete and self._reader.offset == self._reader.state_bytes
        self._sent = sent = self._sent + 1
        self._world.after(STALL_NS, lambda: self._end(False) if sent == self._sent else None, node=self._sender)
        self._world.deliver(self._sender.node, self._receiver.node, chunk, lambda _: self._receive(chunk, last))

    def _receive(self, chunk: bytes, last: bool) -> None:
        peer = self._receiver
        assert peer.server is not None
        restarted = self._incoming is not None and peer.generation != self._receiver_generation
        if restarted or peer.server.engine is None or not peer.hears(self._sender, self._sender_generation):
            self._reply(b"refused", lambda: self._end(False))
            return
        self._received = received = self._received + 1
        try:
            if self._incoming is None:
                self._receiver_generation = peer.generation
                with peer.offered(self._shard, self._reader.size):
                    self._incoming = peer.server.engine.storage.snapshots.receive(
                        self._sender.node, self._shard, self._message, size=self._reader.size
                    )
            self._incoming.add(chunk)
        except RaftCacheError:
            self._abort(received)
            self._reply(b"refused", lambda: self._end(False))
            return
        if last:
            self._incoming.finish(lambda ok: self._reply(b"done", lambda: self._end(ok)))
        else:
            self._world.after(STALL_NS, lambda: self._abort(received), node=peer)
            # Some transfers last for several checkpoints of their sender.
            slow = peer.node not in self._world.healed and self._world.random.random() < 0.5
            pause_ns = self._world.random.randrange(STALL_NS // 3) if slow else 0
            self._world.after(pause_ns, lambda: self._reply(b"more", self._send), node=peer)

    def _abort(self, received: int) -> None:
        """Aborts the transfer at the receiver, unless more than `received` chunks have arrived."""
        if self._incoming is not None and received == self._received:
            self._incoming.abort()

    def _reply(self, data: bytes, then: Callable[[], None]) -> None:
        self._world.deliver(self._receiver.node, self._sender.node, data, lambda _: then())
