"""Checkpoints on their way to other replicas: sent, received, and made the live state.

    InstallSnapshot from the core ──send──► the newest checkpoint, on a connection of its own
    a connection from a leader ──receive──► `IncomingSnapshot` ──verified──► the core ──install──► live state

Rules of this file:
- a node sends at most `snapshots_out_max` snapshots at once, and one per follower. Raft asks again for one that was refused;
- a received snapshot is verified before the core hears of it, so that damage never spreads.
"""

from collections.abc import Callable

from raftcache.errors import Corruption, RaftCacheError
from raftcache.ids import NO_REPLICA, Index, NodeId, ReplicaId, ShardId
from raftcache.raft.messages import InstallSnapshot, Message, Ready
from raftcache.shard.env import Env
from raftcache.shard.raft_groups.ready_queue import ReadyQueue
from raftcache.shard.raft_groups.registry import ReplicaRegistry
from raftcache.shard.replica.replica import Replica
from raftcache.statemachine.machine import StateMachine
from raftcache.storage.state.store import (
    CheckpointDamaged,
    CheckpointFailed,
    CheckpointResult,
    CheckpointVerified,
    IncomingCheckpoint,
    OutgoingCheckpoint,
)

BYTES_PER_SECOND_MIN = 64 << 10
"""Per second: a chunk every 8 s. A receiver gives up after 30 s of silence."""


class SnapshotTransfers:
    """See the module. One per node; everything runs on the loop."""

    def __init__(
        self,
        env: Env,
        registry: ReplicaRegistry,
        ready_queue: ReadyQueue,
        *,
        on_messages: Callable[[NodeId, list[tuple[ShardId, Message]]], None],
    ) -> None:
        """`on_messages` steps the message of a snapshot like any other."""
        self._env = env
        self._observer = env.observer
        self._registry = registry
        self._ready_queue = ready_queue
        self._on_messages = on_messages
        self._sending: dict[tuple[ReplicaId, ReplicaId], Index] = {}
        """The indexes of the snapshots that are being sent, by sending and receiving replica."""
        self.sent = 0
        self.received = 0

    def indexes_being_sent(self, replica: Replica) -> list[Index]:
        """The indexes of the snapshots that the replica is sending."""
        return [index for (own, _), index in self._sending.items() if own == replica.replica_id]

    def install(self, replica: Replica, ready: Ready) -> None:
        """Makes a received snapshot the live state. Its file is durable already; the next sync records it in the log."""
        snapshot = ready.snapshot
        assert snapshot is not None, "only called with a snapshot"
        replica.writes.fail_proposals(snapshot.index, "a snapshot replaced the log")
        machine = StateMachine(replica.state.install(snapshot), self._env.limits)
        assert machine.applied_index == snapshot.index, (
            f"snapshot {snapshot.index} holds the state at {machine.applied_index}"
        )
        replica.replace_machine(machine)
        replica.clock.reset(machine.clock_ms, self._env.clock.monotonic_ns())
        replica.log.set_snapshot(snapshot)
        self._observer.event("snapshot_installed", shard=replica.shard, index=snapshot.index)

    # --- Out -----------------------------------------------------------------------------------------------------------

    def send(self, replica: Replica, message: InstallSnapshot) -> None:
        """Streams the newest checkpoint to a follower; tells the core how it ended."""
        pair = (replica.replica_id, message.to)
        node = self._registry.node_of(message.to)
        meta = replica.log.snapshot()
        if pair in self._sending:
            # Already being sent, perhaps for an earlier term. `_on_sent` reports to the present core.
            return
        if node is None or meta is None or len(self._sending) >= self._env.settings.snapshots_out_max:
            replica.raft.report_snapshot(message.to, False)
            return
        try:
            reader = replica.state.open_checkpoint_for_read(meta)
        except Corruption as error:
            self._observer.event("snapshot_unreadable", shard=replica.shard, error=str(error))
            replica.raft.report_snapshot(message.to, False)
            return
        self._sending[pair] = meta.index
        outgoing = InstallSnapshot(message.to, message.from_, message.term, meta)
        self._env.network.send_snapshot(
            node,
            replica.shard,
            outgoing,
            reader,
            lambda ok: self._on_sent(replica, message.to, reader, ok),
            lambda: self._rate_limit(replica.shard, node),
        )

    def _rate_limit(self, shard: ShardId, node: NodeId) -> int:
        """All new replicas share `ops.bytes-per-second` equally. A member that has fallen behind is not held up."""
        directory = self._registry.metadata
        limit, listed = directory.settings.ops_bytes_per_second, directory.shards.get(shard)
        if not limit or listed is None or listed.receiving_node() != node:
            return 0
        return max(
            BYTES_PER_SECOND_MIN, limit // sum(each.receiving_node() is not None for each in directory.shards.values())
        )

    def _on_sent(self, replica: Replica, to: ReplicaId, reader: OutgoingCheckpoint, ok: bool) -> None:
        self._sending.pop((replica.replica_id, to), None)
        reader.close()
        if ok:
            self.sent += 1
        self._observer.event("snapshot_sent", shard=replica.shard, to=to, index=reader.meta.index, ok=ok)
        # The replica may have been rebuilt meanwhile, and its new core may wait for this transfer (see `send`).
        current = self._registry.replicas.get(replica.replica_id)
        if current is not None and not current.stopped:
            current.raft.report_snapshot(to, ok)
            self._ready_queue.add(current)

    # --- In -------------------------------------------------------------------------------------------------------------

    def receive(
        self, from_node: NodeId, shard: ShardId, message: InstallSnapshot, *, size: int, digest: bytes
    ) -> "IncomingSnapshot":
        """Begins to receive. Raises: `Corruption`, `StorageFull`, `RaftCacheError` if the snapshot is not wanted here."""
        replica = self._registry.replicas.get(message.to)
        if replica is None or replica.shard != shard or replica.stopped:
            self._observer.event("stranger_refused", from_node=from_node, shard=shard, replica=message.to)
            raise RaftCacheError(f"there is no replica {message.to} of shard {shard} here")
        known = message.meta.index <= replica.raft.commit and not replica.raft.snapshot_wanted
        if message.term < replica.raft.term or known:
            # Let the core answer with its index or term: a leader that missed the acknowledgement of this snapshot would
            # otherwise offer it for ever.
            self._on_messages(from_node, [(shard, message)])
            raise RaftCacheError(
                f"snapshot {message.meta.index} of term {message.term} is old: this replica is at {replica.raft.commit}"
            )
        return IncomingSnapshot(
            self, replica, message, replica.state.begin_incoming(message.meta, size=size, digest=digest)
        )

    def _on_received(
        self, replica: Replica, message: InstallSnapshot, result: CheckpointResult, done: Callable[[bool], None]
    ) -> None:
        good = isinstance(result, CheckpointVerified)
        if isinstance(result, CheckpointFailed) and result.fatal:
            self._env.fatal(f"snapshot of shard {replica.shard}: {result.error}")
        if not isinstance(result, CheckpointVerified):
            found = result.found if isinstance(result, CheckpointDamaged) else str(result.error)
            self._observer.event("snapshot_refused", shard=replica.shard, index=result.meta.index, error=found)
        current = self._registry.replicas.get(replica.replica_id)
        if good and current is replica and not replica.stopped:
            self.received += 1
            if message.term < current.raft.term and current.raft.leader != NO_REPLICA:
                # Its content is committed, whoever leads by now. The new leader need not send it again.
                message = InstallSnapshot(message.to, current.raft.leader, current.raft.term, message.meta)
            self._on_messages(self._registry.node_of(message.from_) or self._registry.node, [(replica.shard, message)])
        done(good)


class IncomingSnapshot:
    """One snapshot that is being received; the transport feeds it."""

    def __init__(
        self, owner: SnapshotTransfers, replica: Replica, message: InstallSnapshot, incoming: IncomingCheckpoint
    ) -> None:
        self._owner = owner
        self._replica = replica
        self._message = message
        self._incoming = incoming

    def add(self, chunk: bytes) -> None:
        """Raises: `StorageFull`, `Corruption`; the transport then aborts."""
        self._incoming.add(chunk)

    def is_behind(self, resume: Callable[[], None]) -> bool:
        return self._incoming.is_behind(resume)

    def finish(self, done: Callable[[bool], None]) -> None:
        """All chunks are there. `done` says whether the snapshot was verified and handed to the core."""
        self._incoming.finish(lambda result: self._owner._on_received(self._replica, self._message, result, done))

    def abort(self) -> None:
        self._incoming.abandon()
