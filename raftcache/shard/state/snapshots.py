"""Sends checkpoints to other replicas as Raft snapshots, receives them, and installs them as the live state.

    InstallSnapshot from the Raft core ──send──► the newest checkpoint, on a connection of its own
    a connection from a leader ──receive──► `IncomingSnapshot` ──verified──► the Raft core ──install──► live state

Rules of this file:
- a node sends at most `snapshots_out_max` snapshots at once, and one per follower. Raft retries one that was refused;
- a received snapshot is verified before the Raft core sees it, so that damage never spreads;
- a replica that is killed at any step reopens as it was before that step or after it.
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
"""The lowest rate limit of a snapshot: one chunk every 8 s. A receiver gives up after 30 s of silence."""


class SnapshotTransfers:
    """Sends this node's checkpoints to followers that need a snapshot, and receives, verifies and installs snapshots
    from leaders.
    """

    def __init__(
        self,
        env: Env,
        registry: ReplicaRegistry,
        ready_queue: ReadyQueue,
        *,
        on_messages: Callable[[NodeId, list[tuple[ShardId, Message]]], None],
    ) -> None:
        """Creates the node's sender and receiver of Raft snapshots. `on_messages` delivers Raft messages to their
        replicas; the `InstallSnapshot` of a received snapshot goes through it once its file is verified.
        """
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
        """Returns the log indexes of the snapshots that the replica is sending."""
        return [index for (own, _), index in self._sending.items() if own == replica.replica_id]

    def install(self, replica: Replica, ready: Ready) -> None:
        """Makes the received snapshot in `ready` the replica's live state. Its file is already durable, and the next
        sync records it in the log.
        """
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
        """Streams the replica's newest stored snapshot to the follower that `message` names, and reports success or
        failure to the Raft core.
        """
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
        """Returns the bytes per second allowed for a snapshot of `shard` to `node`, or 0 for no limit. All new replicas
        in the cluster share `jobs.bytes-per-second` equally. An existing member that has fallen behind is not limited.
        """
        metadata = self._registry.metadata
        limit, listed = metadata.settings.jobs_bytes_per_second, metadata.shards.get(shard)
        if not limit or listed is None or listed.receiving_node() != node:
            return 0
        return max(
            BYTES_PER_SECOND_MIN, limit // sum(each.receiving_node() is not None for each in metadata.shards.values())
        )

    def _on_sent(self, replica: Replica, to: ReplicaId, reader: OutgoingCheckpoint, ok: bool) -> None:
        """Handles the end of sending a snapshot to the follower `to`: closes its file, emits `snapshot_sent`, and tells
        the Raft core whether it arrived (`ok`).
        """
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
        """Begins to receive a snapshot, and returns the sink for its chunks.

        Raises: `RaftCacheError` if the replica is not here or the snapshot is outdated; `StorageFull`; `Corruption`.
        """
        replica = self._registry.replicas.get(message.to)
        if replica is None or replica.shard != shard or replica.stopped:
            self._observer.event("non_member_refused", from_node=from_node, shard=shard, replica=message.to)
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
        """Passes a received snapshot to the Raft core if it was verified, and calls `done` with whether it was."""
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
    """One snapshot that is being received. It implements the transport's `SnapshotSink`."""

    def __init__(
        self, owner: SnapshotTransfers, replica: Replica, message: InstallSnapshot, incoming: IncomingCheckpoint
    ) -> None:
        self._owner = owner
        self._replica = replica
        self._message = message
        self._incoming = incoming

    def add(self, chunk: bytes) -> None:
        """Writes the next chunk of the snapshot. Raises: `StorageFull` or `Corruption`; the transport then aborts the
        transfer.
        """
        self._incoming.add(chunk)

    def is_behind(self, resume: Callable[[], None]) -> bool:
        """Returns whether the transfer should pause because too many received bytes of the snapshot are not on disk
        yet. If so, `resume` is called when it may go on.
        """
        return self._incoming.is_behind(resume)

    def finish(self, done: Callable[[bool], None]) -> None:
        """Verifies the complete snapshot and passes it to the Raft core. `done` gets whether it was verified."""
        self._incoming.finish(lambda result: self._owner._on_received(self._replica, self._message, result, done))

    def abort(self) -> None:
        """Discards the partly received snapshot, because its transfer has failed."""
        self._incoming.abandon()
