"""Verifies every page and record of a running replica's state, in the background.

The state is flushed and verified, but does not become the checkpoint. So if it is damaged, the replica can still be
rebuilt from its own older checkpoint and its log.

Caveat: the database reuses no pages while the check runs, which takes about as long as the copy for a snapshot.
"""

from raftcache.errors import Corruption, RaftCacheError, Unavailable
from raftcache.shard.raft_groups.lifecycle import ReplicaLifecycle
from raftcache.shard.replica.replica import Replica
from raftcache.shard.state.flusher import Flusher
from raftcache.storage.state.store import OnDone


def verify_live_state(replica: Replica, flusher: Flusher, lifecycle: ReplicaLifecycle, on_done: OnDone) -> None:
    """Flushes the replica's state machine and verifies all of it, and rebuilds the replica if it is damaged.

    `on_done` then receives None if the state is intact, `Corruption` if it is damaged, and another error if the check
    could not run. The flush waits while the disk is nearly full.
    """
    machine = replica.machine

    def verified(error: RaftCacheError | None) -> None:
        if isinstance(error, Corruption):
            lifecycle.on_error(replica, error)
        on_done(error)

    def flushed() -> None:
        replaced = replica.stopped or machine is not replica.machine or not replica.state.is_open
        if replaced or machine is None or machine.flushed is None:
            on_done(Unavailable(f"the state of shard {replica.shard} was closed or replaced"))
            return
        try:
            replica.state.begin_live_verification(verified)
        except Exception as error:  # noqa: BLE001 - the supervisor of replicas
            lifecycle.on_error(replica, error)
            on_done(error if isinstance(error, Corruption) else Unavailable(str(error)))

    flusher.flush(replica, flushed)
