"""Sends copies of checkpoints to other replicas as Raft snapshots, receives them, and installs them as the state.

    InstallSnapshot from the Raft core ──copy and verify the checkpoint──► temporary file ──► a connection of its own
    a connection from a leader ──receive──► `IncomingSnapshot` ──verified──► the Raft core ──install──► live state

Rules of this file:
- a node sends at most `snapshots_out_max` snapshots at once, and one per follower. Raft retries one that was refused;
- a follower never reads from the database itself, which could not reuse its pages for as long as the transfer takes;
- a copy is kept for a while after a failed transfer, because Raft retries at once and a busy receiver refuses often;
- a received snapshot is verified before the Raft core sees it, so that damage never spreads;
- a replica that is killed at any step reopens as it was before that step or after it.
"""

from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial

from raftcache.errors import Corruption, RaftCacheError
from raftcache.ids import NO_REPLICA, Index, NodeId, ReplicaId, ShardId
from raftcache.raft.messages import InstallSnapshot, Message
from raftcache.raft.ready import Ready
from raftcache.shard.env import Env
from raftcache.shard.raft_groups.lifecycle import ReplicaLifecycle
from raftcache.shard.raft_groups.ready_queue import ReadyQueue
from raftcache.shard.raft_groups.registry import ReplicaRegistry
from raftcache.shard.replica.replica import Replica
from raftcache.shard.state.snapshot_space import SnapshotSpace
from raftcache.statemachine.machine import StateMachine
from raftcache.storage.state.incoming_snapshot import IncomingSnapshotFile
from raftcache.storage.state.manifest import SyncFailed
from raftcache.storage.state.snapshot_file import SnapshotFile, SnapshotReader

BYTES_PER_SECOND_MIN = 64 << 10
"""The lowest rate limit of a snapshot: one chunk every 8 s. A receiver gives up after 30 s of silence."""
KEEP_TICKS = 300
"""For how many ticks (30 s) a snapshot is kept after its transfer has failed, so that a retry needs no new copy."""
RETRY_TICKS = 50
"""The ticks (5 s) before a replica whose checkpoint could not be copied, as on a full disk, tries again."""


@dataclass(slots=True, eq=False)
class _OutgoingSnapshot:
    """One replica's snapshot that is being made, is being sent, or is kept for a retry."""

    replica: Replica
    index: Index
    """The index of the last log entry that the snapshot includes."""
    file: SnapshotFile | None = None
    """The snapshot's finished file, or None while the checkpoint is still being copied."""
    receivers: dict[ReplicaId, InstallSnapshot] = field(default_factory=dict)
    """The followers that wait for the snapshot or are receiving it, each with the Raft message that asked for it."""
    used_tick: int = 0
    """The tick at which the last transfer of the snapshot to a follower ended."""


class SnapshotTransfers:
    """Sends snapshots to the followers that need one, and receives, verifies and installs those from leaders."""

    def __init__(
        self,
        env: Env,
        registry: ReplicaRegistry,
        ready_queue: ReadyQueue,
        lifecycle: ReplicaLifecycle,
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
        self._outgoing: dict[ReplicaId, _OutgoingSnapshot] = {}
        """The snapshot that each replica here has made, or is making, for its followers."""
        self._not_before: dict[ReplicaId, int] = {}
        """The tick before which a replica whose checkpoint could not be copied does not try again."""
        self._failures: dict[ShardId, tuple[str, type[RaftCacheError], int]] = {}
        """The `(message, error type, tick of the last failure)` of each shard whose last snapshot has failed here."""
        self._closed = False
        self.sent = 0
        self.received = 0
        self.space = SnapshotSpace(env, registry, lifecycle)
        self._incoming: dict[ReplicaId, IncomingSnapshot] = {}
        """The snapshot that each replica is receiving."""

    def indexes_being_sent(self, replica: Replica) -> list[Index]:
        """Returns the log index of the snapshot that the replica is sending or has ready, as a list of at most one."""
        outgoing = self._outgoing.get(replica.replica_id)
        return [] if outgoing is None else [outgoing.index]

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

    def drop_unused(self) -> None:
        """Deletes the snapshots that were unused for `KEEP_TICKS`, and forgets failures that are at least as old."""
        oldest_tick = self._env.timers.now - KEEP_TICKS
        self._failures = {shard: failure for shard, failure in self._failures.items() if failure[2] > oldest_tick}
        self._not_before = {key: tick for key, tick in self._not_before.items() if tick > self._env.timers.now}
        for outgoing in list(self._outgoing.values()):
            if not outgoing.receivers and outgoing.used_tick <= oldest_tick:
                self._drop(outgoing)

    def close(self) -> None:
        """Prevents further transfers. Leftover snapshots are deleted when the node starts again."""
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
            self._lifecycle.restart(replica, "it builds the indexes of its snapshot")
            return
        machine = StateMachine(records, self._env.settings.limits, replica.state.take_indexes())
        assert machine.applied_index == snapshot.index, (
            f"snapshot {snapshot.index} holds the state at {machine.applied_index}"
        )
        replica.replace_machine(machine)
        replica.clock.reset(machine.clock_ms, self._env.clock.monotonic_ns())
        replica.log.set_snapshot(snapshot)

    # --- Out -----------------------------------------------------------------------------------------------------------

    def send(self, replica: Replica, message: InstallSnapshot) -> None:
        """Sends a snapshot to the follower that `message` names, after making one if there is none, and reports success
        or failure to the Raft core.

        Raises: `StateLost`.
        """
        key, checkpoint = replica.replica_id, replica.log.snapshot()
        outgoing = self._outgoing.get(key)
        if outgoing is not None and message.to in outgoing.receivers:
            # Already on its way, perhaps for an earlier term. `_report` tells the present core how that ends.
            outgoing.receivers[message.to] = message
            return
        if outgoing is not None and not outgoing.receivers and not self._is_usable(outgoing):
            self._drop(outgoing)
            outgoing = None
        busy = sum(len(each.receivers) for each in self._outgoing.values()) >= self._env.settings.raft.snapshots_out_max
        waits = self._env.timers.now < self._not_before.get(key, 0)
        if checkpoint is None or busy or waits or self._registry.node_of(message.to) is None:
            replica.raft.report_snapshot(message.to, False)
            return
        if outgoing is None:
            outgoing = _OutgoingSnapshot(replica, checkpoint.index)
            replica.state.begin_snapshot(partial(self._on_copied, outgoing))
            self._outgoing[key] = outgoing
        outgoing.receivers[message.to] = message
        if outgoing.file is not None:
            self._transfer(outgoing, outgoing.file, message)

    def _is_usable(self, outgoing: _OutgoingSnapshot) -> bool:
        """Returns whether a kept snapshot can still be sent: it is intact, its replica was not replaced or removed, and
        the log has the entries that follow it.
        """
        replica = outgoing.replica
        current = self._registry.replicas.get(replica.replica_id) is replica
        intact = outgoing.file is not None and not outgoing.file.damage
        return current and intact and outgoing.index >= replica.log.start_index

    def _on_copied(self, outgoing: _OutgoingSnapshot, result: SnapshotFile | RaftCacheError) -> None:
        """Sends a finished snapshot to the followers that wait for it, or tells Raft that making it has failed. If the
        cause is damaged data, the local replica is rebuilt. That rebuild verifies its checkpoint.
        """
        if self._closed:
            return
        replica = outgoing.replica
        if isinstance(result, SnapshotFile):
            outgoing.file = result
            self._failures.pop(replica.shard, None)
            for message in list(outgoing.receivers.values()):
                self._transfer(outgoing, result, message)
            return
        self._drop(outgoing)
        self._not_before[replica.replica_id] = self._env.timers.now + RETRY_TICKS
        self._note_failure(replica.shard, "make", result)
        self._observer.event("snapshot_unreadable", shard=replica.shard, error=result.message)
        current = self._registry.replicas.get(replica.replica_id) is replica
        if isinstance(result, SyncFailed) or (current and isinstance(result, Corruption)):
            self._lifecycle.on_error(replica, result)
        for to in list(outgoing.receivers):
            self._report(outgoing, to, ok=False)

    def _transfer(self, outgoing: _OutgoingSnapshot, file: SnapshotFile, message: InstallSnapshot) -> None:
        """Starts to stream `file` to the follower that `message` names."""
        shard, node = outgoing.replica.shard, self._registry.node_of(message.to)
        try:
            if node is None:
                raise RaftCacheError(f"replica {message.to} has left the cluster")
            reader = file.reader()
        except RaftCacheError as error:
            file.damage = error.message
            self._observer.event("snapshot_unreadable", shard=shard, error=error.message)
            self._report(outgoing, message.to, ok=False)
            return
        self._env.network.send_snapshot(
            node,
            shard,
            InstallSnapshot(message.to, message.from_, message.term, file.meta),
            reader,
            partial(self._on_sent, outgoing, message.to, reader),
            partial(self._rate_limit, shard, node),
        )

    def _rate_limit(self, shard: ShardId, node: NodeId) -> int:
        """Returns the bytes per second allowed for a snapshot of `shard` to `node`, or 0 for no limit. All new replicas
        in the cluster share `jobs.bytes-per-second` equally. An existing member that has fallen behind is not limited.
        """
        metadata = self._registry.metadata
        limit, listed = metadata.settings.jobs_bytes_per_second, metadata.shards.get(shard)
        if not limit or listed is None or node not in listed.receiving_nodes():
            return 0
        return max(BYTES_PER_SECOND_MIN, limit // sum(len(each.receiving_nodes()) for each in metadata.shards.values()))

    def _on_sent(self, outgoing: _OutgoingSnapshot, to: ReplicaId, reader: SnapshotReader, ok: bool) -> None:
        """Reports the end of a transfer. A snapshot that has arrived is deleted, unless another follower needs it."""
        reader.close()
        self.sent += ok
        self._observer.event("snapshot_sent", shard=outgoing.replica.shard, to=to, index=outgoing.index, ok=ok)
        self._report(outgoing, to, ok=ok)
        if ok and not outgoing.receivers:
            self._drop(outgoing)

    def _report(self, outgoing: _OutgoingSnapshot, to: ReplicaId, *, ok: bool) -> None:
        """Ends the transfer of a snapshot to the follower `to`, and tells the Raft core whether it arrived (`ok`)."""
        del outgoing.receivers[to]
        outgoing.used_tick = self._env.timers.now
        # The replica may have been rebuilt meanwhile, and its new core may wait for this transfer (see `send`).
        current = self._registry.replicas.get(outgoing.replica.replica_id)
        if current is not None and not current.stopped:
            current.raft.report_snapshot(to, ok)
            self._ready_queue.add(current)

    def _drop(self, outgoing: _OutgoingSnapshot) -> None:
        """Forgets a snapshot, and deletes its file in the background."""
        del self._outgoing[outgoing.replica.replica_id]
        if outgoing.file is not None and not self._closed:
            outgoing.file.discard()

    # --- In -------------------------------------------------------------------------------------------------------------

    def receive(
        self, from_node: NodeId, shard: ShardId, message: InstallSnapshot, *, size: int, digest: bytes
    ) -> "IncomingSnapshot":
        """Begins to receive a snapshot, and returns the sink for its chunks.

        Raises: `RaftCacheError` if the replica is not here or the snapshot is outdated; `StorageFull`.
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
        if (earlier := self._incoming.get(message.to)) is not None:
            earlier.abort()
        promised = sum(each.missing_bytes for each in self._incoming.values())
        try:
            self.space.admit(replica, message.meta, size=size, promised=promised)
            file = replica.state.state_copies.begin_incoming(message.meta, size=size, digest=digest)
        except RaftCacheError as error:
            self._note_failure(shard, "receive", error)
            raise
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
            if message.term < raft.term and raft.leader != NO_REPLICA:
                # Its content is committed, whoever leads by now. The new leader need not send it again.
                message = InstallSnapshot(message.to, raft.leader, raft.term, message.meta)
            self._on_messages(self._registry.node_of(message.from_) or self._registry.node, [(replica.shard, message)])
        if not raft.log.restoring:
            replica.state.state_copies.discard_received(result)
        done(True)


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
        self._incoming.finish(lambda result: self._owner._on_received(self._replica, self._message, result, done))

    def abort(self) -> None:
        """Discards the partly received snapshot, because its transfer has failed."""
        self._end()
        self._incoming.abandon()

    def _end(self) -> None:
        if self._owner._incoming.get(self._message.to) is self:
            del self._owner._incoming[self._message.to]
