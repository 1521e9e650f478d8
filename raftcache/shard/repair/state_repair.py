"""Verifies the state of a running replica, and repairs it from the best copy that the node still has.

    what is damaged                                 repaired from
    single records or their pages                   another replica, by `RecordRepair`
    the disk, below intact pages in the page cache  a copy of the database, which reads those pages
    only pages of the checkpoint                    the live state, by a new checkpoint
    the live state                                  checkpoint and log, or else a snapshot from the leader

The live state is verified without becoming the checkpoint. So if it is damaged, the replica can still be rebuilt from
its own older checkpoint.

Caveat: the database reuses no pages while its live state is verified, which takes about as long as the copy for a
snapshot. So that is done only for a reason, never as a routine.
"""

from raftcache.errors import Corruption, RaftCacheError, Unavailable
from raftcache.shard.raft_groups.lifecycle import ReplicaLifecycle
from raftcache.shard.replica.replica import Replica
from raftcache.shard.state.checkpoints import Checkpointer
from raftcache.shard.state.compaction import StateCompactor
from raftcache.shard.state.flusher import Flusher
from raftcache.storage.state.tasks import OnDone


class StateRepair:
    """Verifies the states of this node's running replicas on demand, and starts the repair of damaged ones."""

    def __init__(
        self, lifecycle: ReplicaLifecycle, flusher: Flusher, checkpointer: Checkpointer, compactor: StateCompactor
    ) -> None:
        self._lifecycle = lifecycle
        self._flusher = flusher
        self._checkpointer = checkpointer
        self._compactor = compactor

    def verify(self, replica: Replica, on_done: OnDone) -> None:
        """Flushes the replica's state machine, verifies all its pages and records, and has any damage repaired.

        `on_done` then receives None if the state is intact, `Corruption` if it is damaged, and another error if the
        check could not run. The flush waits while the disk is nearly full.
        """
        machine = replica.machine

        def verified(error: RaftCacheError | None) -> None:
            if isinstance(error, Corruption):
                self._lifecycle.on_read_error(replica, error)
            on_done(error)

        def flushed() -> None:
            replaced = replica.stopped or machine is not replica.machine or not replica.state.database.is_open
            if replaced or machine is None or machine.write_back.flushed is None:
                on_done(Unavailable(f"the state of shard {replica.shard} was closed or replaced"))
                return
            try:
                replica.state.verification.begin_live(verified)
            except Exception as error:  # noqa: BLE001 - the supervisor of replicas
                self._lifecycle.on_error(replica, error)
                on_done(error if isinstance(error, Corruption) else Unavailable(str(error)))

        self._flusher.flush(replica, flushed)

    def replace_checkpoint(self, replica: Replica, on_done: OnDone) -> None:
        """Repairs a running replica whose checkpoint is damaged, and passes `on_done` the outcome of `verify`.

        If the live state is intact, it soon becomes the checkpoint. Otherwise `verify` has it repaired.
        """

        def verified(error: RaftCacheError | None) -> None:
            if error is None:
                self._checkpointer.request(replica)
            on_done(error)

        self.verify(replica, verified)

    def replace_file(self, replica: Replica) -> None:
        """Requests that the replica's database file be replaced by a verified, compacted copy. One attempt is made
        later, in the background; a leader first transfers its leadership if there are other voters.
        """
        self._compactor.request(replica)
