"""The entrance to the components that write, copy and shrink the databases of a node's replicas."""

from collections.abc import Callable

from raftcache.model.ids import NodeId, ShardId
from raftcache.raft.messages import Message
from raftcache.shard.core import NodeCore
from raftcache.shard.rpc import messages as rpcs
from raftcache.shard.state.backups import BackupCopies
from raftcache.shard.state.checkpoint_space import CheckpointSpace
from raftcache.shard.state.checkpoints import Checkpointer
from raftcache.shard.state.commit_space import CommitSpace
from raftcache.shard.state.compaction import StateCompactor
from raftcache.shard.state.flusher import Flusher
from raftcache.shard.state.index_maintenance import IndexMaintainer
from raftcache.shard.state.repacking import Repacker
from raftcache.shard.state.snapshots import SnapshotTransfers
from raftcache.shard.state.write_pacer import WritePacer
from raftcache.shard.timers import HOUSEKEEPING_TICKS


class StorageSubsystem:
    """Builds the components of this package, serves their RPCs, registers their timers and closes them."""

    def __init__(self, core: NodeCore, on_messages: Callable[[NodeId, list[tuple[ShardId, Message]]], None]) -> None:
        """`on_messages` gets the Raft message of each snapshot that has arrived."""
        env, registry, ready_queue, lifecycle = core.env, core.registry, core.ready_queue, core.lifecycle
        self._env = env
        self.flusher = flusher = Flusher(env, registry, lifecycle, ready_queue)
        self.write_pacer = pacer = WritePacer(env, registry, ready_queue, core.log.wal)
        self.backups = BackupCopies(env, registry, lifecycle, flusher, pacer)
        self.snapshots = SnapshotTransfers(env, registry, ready_queue, lifecycle, pacer, on_messages=on_messages)
        core.leader_transfers.is_sending = self.snapshots.is_sending
        self.compactor = StateCompactor(env, registry, lifecycle, core.leader_transfers)
        self.checkpoint_space = space = CheckpointSpace(env, registry, lifecycle, ready_queue, pacer)
        self.checkpointer = checkpointer = Checkpointer(
            env, registry, core.log, lifecycle, self.snapshots, self.compactor, flusher, space
        )
        self.repacker = Repacker(env, registry, core.background, core.space_guard, space, checkpointer)
        self.index_maintainer = IndexMaintainer(
            env, registry, core.background, core.space_guard, flusher, space, checkpointer
        )
        self.commit_space = CommitSpace(env, registry, core.leader_transfers.health_monitor)

    def start(self) -> None:
        """Begins to serve the RPCs and to run the timers."""
        rpc, every = self._env.rpc, self._env.timers.every
        rpc.serve(rpcs.STORED_DATA, self.snapshots.space.stored_data)
        rpc.serve(rpcs.RECEIVED_BYTES, self.snapshots.received_bytes)
        rpc.serve(rpcs.MAKE_BACKUP_COPY, self.backups.on_make)
        rpc.serve(rpcs.READ_BACKUP_COPY, self.backups.on_read)
        rpc.serve(rpcs.RELEASE_BACKUP_COPY, self.backups.on_release)
        rpc.serve(rpcs.LIMIT_WRITES, self.write_pacer.on_limit)
        every(1, self.flusher.tick)
        every(1, self.index_maintainer.tick)
        every(1, self.checkpoint_space.tick)  # It sets the allowances by which the checkpointer decides.
        every(1, self.checkpointer.tick)
        every(1, self.compactor.tick)
        every(1, self.repacker.tick)
        every(HOUSEKEEPING_TICKS, self.snapshots.expire)
        every(1, self.backups.tick)
        every(1, self.write_pacer.tick)

    def close(self) -> None:
        """Ends the work in progress, and then takes a last checkpoint of each replica."""
        self.flusher.close()
        self.backups.close()
        self.snapshots.close()
        self.checkpointer.close()
