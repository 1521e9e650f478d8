"""Sends checkpoints to other replicas as Raft snapshots, receives them, and installs them as the state.

    InstallSnapshot from the Raft core ──read and verify the checkpoint──► a connection of its own
    a connection from a leader ──receive──► `IncomingSnapshot` ──verified──► the Raft core ──install──► live state

Rules of this file:
- a node sends at most `snapshots_out_max` snapshots at once, and one per follower. Raft retries one that was refused;
- sending takes no disk space, except for the writes meanwhile, which `WritePacer` bounds;
- an interrupted transfer is resumed (`interrupted_snapshots`);
- a received snapshot is verified before the Raft core sees it, so that damage never spreads;
- a replica that is killed at any step reopens as it was before that step or after it.
"""

from collections.abc import Callable
from functools import partial

from raftcache.errors import Corruption, Overloaded, RaftCacheError, StorageFull, Unavailable
from raftcache.model.ids import NO_REPLICA, Index, NodeId, ReplicaId, ShardId
from raftcache.raft.messages import InstallSnapshot, Message
from raftcache.raft.ready import Ready
from raftcache.shard.env import Env
from raftcache.shard.raft_groups.lifecycle import ReplicaLifecycle
from raftcache.shard.raft_groups.ready_queue import ReadyQueue
from raftcache.shard.raft_groups.registry import ReplicaRegistry
from raftcache.shard.replica.replica import Replica
from raftcache.shard.rpc.messages import RECEIVED_BYTES
from raftcache.shard.state.interrupted_snapshots import InterruptedSnapshots, OutgoingSnapshot
from raftcache.shard.state.snapshot_space import SnapshotSpace
from raftcache.shard.state.write_pacer import WritePacer
from raftcache.storage.state.commit_stream import SnapshotReader
from raftcache.storage.state.incoming_snapshot import IncomingSnapshotFile
from raftcache.storage.state.manifest import Checkpoint, SyncFailed
from raftcache.storage.state.snapshot_file import SnapshotFile

BYTES_PER_SECOND_MIN = 64 << 10
"""The lowest rate limit of a snapshot: one chunk every 4 s. A receiver gives up after 30 s of silence."""
FAILURE_TICKS = 300
"""For how many ticks (30 s) a failure is reported."""
RETRY_TICKS = 50
"""The ticks (5 s) before a follower is offered another snapshot, after one that was costly or could not be read."""
COSTLY_BYTES = 1 << 20
"""The size from which even a refused snapshot is costly, because a child process starts to read it."""


class SnapshotTransfers:
    """Sends snapshots to the followers that need one, and receives, verifies and installs those from leaders."""

    def __init__(
        self,
        env: Env,
        registry: ReplicaRegistry,
        ready_queue: ReadyQueue,
        lifecycle: ReplicaLifecycle,
        pacer: WritePacer,
        *,
        on_messages: Callable[[NodeId, list[tuple[ShardId, Message]]], None],
    ) -> None:
        """`on_messages` delivers the `InstallSnapshot` of a received snapshot to its replica."""
        self._env = env
        self._observer = env.observer
        self._registry = registry
        self._ready_queue = ready_queue
        self._on_messages = on_messages
        self._lifecycle = lifecycle
        self._pacer = pacer
        self._outgoing: dict[ReplicaId, OutgoingSnapshot] = {}
        """The snapshot of each follower that is receiving one."""
        self._interrupted = InterruptedSnapshots(env, registry, pacer)
        self._not_before: dict[ReplicaId, int] = {}
        """The tick before which a follower is not offered another snapshot."""
        self._failures: dict[ShardId, tuple[str, type[RaftCacheError], int]] = {}
        """The `(message, error type, tick of the last failure)` of each shard whose last snapshot has failed here."""
        self._closed = False
        self.sent = 0
        self.received = 0
        self.space = SnapshotSpace(env, registry, lifecycle)
        self._incoming: dict[ReplicaId, IncomingSnapshot] = {}
        self._verifying: set[ReplicaId] = set()
        """The replicas whose snapshot has arrived completely, and is being verified."""

    def indexes_being_sent(self, replica: Replica) -> list[Index]:
        return [reader.meta.index for reader in _readers_of(replica, self._outgoing)]

    def indexes_interrupted(self, replica: Replica) -> list[Index]:
        return [reader.meta.index for reader in _readers_of(replica, self._interrupted.outgoing)]

    def is_sending(self, replica: Replica) -> bool:
        """Returns whether the replica has sent so much of a snapshot, which may be interrupted, that starting over would
        be costly.
        """
        readers = _readers_of(replica, self._outgoing | self._interrupted.outgoing)
        return any(max(each.read_bytes, each.offset) > COSTLY_BYTES for each in readers)

    @property
    def lacks_space(self) -> bool:
        """Whether a snapshot has lately not fitted on this node's disk."""
        return any(kind is StorageFull for _, kind, _ in self._failures.values())

    def incoming(self) -> "dict[ReplicaId, IncomingSnapshot]":
        """Returns the snapshot that each replica on this node is receiving."""
        return dict(self._incoming)

    def failures(self) -> dict[ShardId, str]:
        """Returns a message for each shard whose snapshot this node has lately been unable to make or to receive."""
        return {shard: message for shard, (message, _, _) in self._failures.items()}

    def _note_failure(self, shard: ShardId, action: str, error: RaftCacheError) -> None:
        """Records that a snapshot has failed on this node. `action` is "make" or "receive".

        A repeated failure keeps its first message. Jobs store the message in the cluster metadata, so each new wording
        would cause a write.
        """
        message = f"node {self._registry.node_entry.name} cannot {action} a snapshot of shard {shard}: {error.message}"
        if (known := self._failures.get(shard)) is not None and known[1] is type(error):
            message = known[0]
        self._failures[shard] = message, type(error), self._env.timers.now

    def expire(self) -> None:
        """Forgets old failures, and gives up the interrupted snapshots that will not be resumed."""
        self._interrupted.expire()
        oldest_tick = self._env.timers.now - FAILURE_TICKS
        self._failures = {shard: failure for shard, failure in self._failures.items() if failure[2] > oldest_tick}
        self._not_before = {key: tick for key, tick in self._not_before.items() if tick > self._env.timers.now}

    def close(self) -> None:
        """Ignores the end of the transfers that are still running."""
        self._closed = True

    def install(self, replica: Replica, ready: Ready) -> None:
        """Makes the received snapshot in `ready` the replica's live state. It is durable when this returns, and the
        next sync records it in the log. A replica that had no memory for the snapshot's indexes is restarted instead.
        """
        snapshot = ready.snapshot
        assert snapshot is not None, "only called with a snapshot"
        replica.writes.fail_proposals(snapshot.index, "a snapshot replaced the log")
        records = replica.state.install(snapshot)
        self._observer.event("snapshot_installed", shard=replica.shard, index=snapshot.index)
        if records is None:
            self._lifecycle.restart(replica, "it is building the indexes of its snapshot")
            return
        machine = self._env.load_machine(replica.state, records)
        assert machine.applied_index == snapshot.index, (
            f"snapshot {snapshot.index} holds the state at {machine.applied_index}"
        )
        if machine.mid_entry:
            replica.writes.fail_proposals(Index(snapshot.index + 1), "a snapshot replaced the log")
        replica.replace_machine(machine)
        replica.clock.reset(machine.clock_ms, self._env.clock.monotonic_ns())
        replica.log.set_snapshot(snapshot)

    # --- Out -----------------------------------------------------------------------------------------------------------

    def send(self, replica: Replica, message: InstallSnapshot) -> None:
        """Streams the checkpoint to the follower of `message`, and tells Raft the outcome. Raises: `StateLost`."""
        to, node = message.to, self._registry.node_of(message.to)
        if to in self._outgoing:
            return  # It is on its way, perhaps for an earlier term. `_on_sent` tells the present core how that ends.
        busy = len(self._outgoing) >= self._env.settings.raft.snapshots_out_max
        waits = self._env.timers.now < self._not_before.get(to, 0) or self._interrupted.awaits_repair(to)
        if replica.log.snapshot() is None or busy or waits or node is None:
            replica.raft.report_snapshot(to, False)
            return
        if (snapshot := self._interrupted.take(to)) is not None:
            self._outgoing[to] = snapshot
            request = to, snapshot.reader.checkpoint
            self._env.rpc.call(node, RECEIVED_BYTES, request, partial(self._resume, node, message))
            return
        reader = replica.state.state_copies.open_snapshot()
        self._pacer.add_snapshot(replica, reader)
        self._outgoing[to] = OutgoingSnapshot(replica, reader)
        self._transmit(node, message)

    def _resume(self, node: NodeId, message: InstallSnapshot, received: int | RaftCacheError) -> None:
        """Continues an interrupted snapshot after the bytes that the follower has `received`."""
        snapshot = self._outgoing[message.to]
        if isinstance(received, RaftCacheError) or self._closed:
            self._on_sent(message.to, False)
            return
        if received > snapshot.received_bytes:
            snapshot.received_bytes, snapshot.end_tick = received, 0
        if snapshot.reader.seek(received):
            shard, offset = snapshot.replica.shard, snapshot.reader.offset
            self._observer.event("snapshot_resumed", shard=shard, to=message.to, offset=offset)
            self._transmit(node, message)
        else:
            self._interrupted.close(self._outgoing.pop(message.to))
            self._report(snapshot.replica, message.to, False)

    def _transmit(self, node: NodeId, message: InstallSnapshot) -> None:
        """Connects to the follower and sends its snapshot, as soon as the reader has reached its offset."""
        snapshot = self._outgoing[message.to]
        shard, reader = snapshot.replica.shard, snapshot.reader
        if self._closed or reader.error is not None:
            self._on_sent(message.to, False)
        elif reader.is_skipping:
            # The receiver would take the silence for a broken connection.
            self._env.scheduler.run_blocking(reader.skip_some, partial(self._transmit, node, message))
        else:
            self._env.network.send_snapshot(
                node,
                shard,
                InstallSnapshot(message.to, message.from_, message.term, reader.meta),
                reader,
                partial(self._on_sent, message.to),
                partial(self._rate_limit, shard, node, reader),
            )

    def _rate_limit(self, shard: ShardId, node: NodeId, reader: SnapshotReader) -> int:
        """Returns the bytes per second allowed for a snapshot of `shard` to `node`, or 0 for no limit. All new replicas
        in the cluster share `jobs.bytes-per-second` equally. An existing member that has fallen behind is not limited,
        and neither is a snapshot that writes wait for.
        """
        metadata = self._registry.metadata
        limit, listed = metadata.settings.jobs_bytes_per_second, metadata.shards.get(shard)
        if not limit or listed is None or node not in listed.receiving_nodes() or self._pacer.is_short(reader):
            return 0
        return max(BYTES_PER_SECOND_MIN, limit // sum(len(each.receiving_nodes()) for each in metadata.shards.values()))

    def _on_sent(self, to: ReplicaId, ok: bool) -> None:
        """Handles the end of an attempt to send a snapshot. If that was damaged here, the local replica is repaired."""
        snapshot = self._outgoing.pop(to)
        replica, reader = snapshot.replica, snapshot.reader
        error = reader.error
        if ok or self._closed:
            self._interrupted.close(snapshot)
        else:
            self._interrupted.keep_or_close(to, snapshot)
        if self._closed:
            return
        self.sent += ok
        self._observer.event("snapshot_sent", shard=replica.shard, to=to, index=reader.meta.index, ok=ok)
        if ok:
            self._failures.pop(replica.shard, None)
        elif error is not None or (reader.read_bytes and reader.size > COSTLY_BYTES):
            self._not_before[to] = self._env.timers.now + RETRY_TICKS
        if error is not None and self._registry.has_state(replica):
            self._note_failure(replica.shard, "make", error)
            self._observer.event("snapshot_unreadable", shard=replica.shard, error=error.message)
            if isinstance(error, Corruption):
                self._lifecycle.on_read_error(replica, error)
        self._report(replica, to, ok)

    def _report(self, replica: Replica, to: ReplicaId, ok: bool) -> None:
        """Tells the Raft core whether its snapshot has arrived."""
        # The replica may have been rebuilt meanwhile, and its new core may wait for this transfer (see `send`).
        current = self._registry.replicas.get(replica.replica_id)
        if current is not None and not current.stopped:
            current.raft.report_snapshot(to, ok)
            self._ready_queue.add(current)

    # --- In -------------------------------------------------------------------------------------------------------------

    def received_bytes(self, request: tuple[ReplicaId, Checkpoint]) -> int:
        """Serves `RECEIVED_BYTES`. Raises: `RaftCacheError` if the sender should ask again later."""
        replica_id, checkpoint = request
        replica = self._registry.replicas.get(replica_id)
        if replica is None:
            raise Unavailable(f"there is no replica {replica_id} here")
        if replica_id in self._verifying:
            raise Overloaded("a complete snapshot is being verified")
        if (incoming := self._incoming.get(replica_id)) is not None and incoming.meta != checkpoint.meta:
            return 0  # The caller may be a deposed leader, which must not end its successor's transfer.
        self._abort_incoming(replica_id)
        found = replica.state.state_copies.partial
        return found.received_bytes if found is not None and found.checkpoint == checkpoint else 0

    def _abort_incoming(self, replica_id: ReplicaId) -> None:
        """Ends a transfer that its sender has given up, although this end has not noticed that yet."""
        if (incoming := self._incoming.get(replica_id)) is not None:
            incoming.abort()

    def receive(self, from_node: NodeId, shard: ShardId, message: InstallSnapshot, *, size: int) -> "IncomingSnapshot":
        """Begins to receive a snapshot, and returns the sink for its chunks.

        Raises: `RaftCacheError` if the replica is not here or the snapshot is outdated; `StorageFull`.
        """
        replica = self._registry.replicas.get(message.to)
        if replica is None or replica.shard != shard or replica.stopped:
            self._observer.event("non_member_refused", from_node=from_node, shard=shard, replica=message.to)
            raise RaftCacheError(f"there is no replica {message.to} of shard {shard} here")
        if message.term >= replica.raft.term:
            self.space.drop_unwritten_entries(replica, message.meta)
        known = message.meta.index <= replica.raft.commit and not replica.raft.snapshot_wanted
        if message.term < replica.raft.term or known:
            # Let the core answer with its index or term: a leader that missed the acknowledgement of this snapshot would
            # otherwise offer it for ever.
            self._on_messages(from_node, [(shard, message)])
            raise RaftCacheError(
                f"snapshot {message.meta.index} of term {message.term} is old: this replica is at {replica.raft.commit}"
            )
        self._abort_incoming(message.to)
        promised, copies = sum(each.missing_bytes for each in self._incoming.values()), replica.state.state_copies
        try:
            if copies.partial is not None and not copies.resumes(message.meta, size=size):
                copies.discard_partial()
                self.space.require(size + promised)  # Nothing else is discarded until that space is free.
            self.space.admit(replica, message.meta, size=size, promised=promised)
            file = copies.begin_incoming(message.meta, size=size)
        except RaftCacheError as error:
            self._note_failure(shard, "receive", error)
            raise
        if replica.has_lost_state:
            self._failures.pop(shard, None)  # It may have made room since.
        incoming = self._incoming[message.to] = IncomingSnapshot(self, replica, message, file, size)
        return incoming

    def _on_received(
        self,
        replica: Replica,
        message: InstallSnapshot,
        result: SnapshotFile | RaftCacheError,
        done: Callable[[bool], None],
    ) -> None:
        """Passes a received snapshot to the Raft core if it was verified, and calls `done` with whether it was. Its
        file is deleted unless the core wants to install it.
        """
        self._verifying.discard(replica.replica_id)
        if isinstance(result, RaftCacheError):
            if isinstance(result, SyncFailed):
                self._lifecycle.on_error(replica, result)
            self._observer.event("snapshot_refused", shard=replica.shard, index=message.meta.index, error=str(result))
            self._note_failure(replica.shard, "receive", result)
            done(False)
            return
        self._failures.pop(replica.shard, None)
        raft = replica.raft
        if self._registry.is_running(replica):
            self.received += 1
            if message.term < raft.term and raft.leader not in (NO_REPLICA, raft.id):
                # Its content is committed, whichever other replica leads by now. That one need not send it again.
                message = InstallSnapshot(message.to, raft.leader, raft.term, message.meta)
            self._on_messages(self._registry.node_of(message.from_) or self._registry.node, [(replica.shard, message)])
        if not raft.log.has_unwritten_snapshot:  # Otherwise the installation deletes every file that it does not use.
            replica.state.state_copies.discard_received(result)
        done(True)


def _readers_of(replica: Replica, snapshots: dict[ReplicaId, OutgoingSnapshot]) -> list[SnapshotReader]:
    return [each.reader for each in snapshots.values() if each.replica.replica_id == replica.replica_id]


class IncomingSnapshot:
    """One snapshot that is being received. It implements the transport's `SnapshotSink`."""

    def __init__(
        self,
        owner: SnapshotTransfers,
        replica: Replica,
        message: InstallSnapshot,
        incoming: IncomingSnapshotFile,
        size: int,
    ) -> None:
        self.missing_bytes = size
        self.whole_size = incoming.whole_size
        self.meta = message.meta
        self._owner = owner
        self._replica = replica
        self._message = message
        self._incoming = incoming

    def add(self, chunk: bytes) -> None:
        """Writes the next chunk. Raises: `RaftCacheError` if that fails; the transport then aborts the transfer."""
        try:
            self._owner.space.require(len(chunk))
            self._incoming.add(chunk)
            self.missing_bytes -= len(chunk)
        except RaftCacheError as error:
            self._owner._note_failure(self._replica.shard, "receive", error)
            raise

    def is_behind(self, resume: Callable[[], None]) -> bool:
        """Returns whether the transfer should pause for the disk. If so, `resume` is called when it may go on."""
        return self._incoming.is_behind(resume)

    def finish(self, done: Callable[[bool], None]) -> None:
        """Verifies the complete snapshot and passes it to the Raft core. `done` gets whether it was verified."""
        self._end()
        self._owner._verifying.add(self._replica.replica_id)
        self._incoming.finish(lambda result: self._owner._on_received(self._replica, self._message, result, done))

    def abort(self) -> None:
        """Ends a transfer that has failed, and keeps what has arrived for the next one."""
        self._end()
        self._incoming.suspend()

    def _end(self) -> None:
        if self._owner._incoming.get(self._message.to) is self:
            del self._owner._incoming[self._message.to]
