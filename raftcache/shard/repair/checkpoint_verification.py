"""Verifies the checkpoints of running replicas in the background, one at a time.

A replica with a stored Merkle tree serves before its keys are verified. The tree protects every read, but damage that no
client reads would stay unnoticed while the other replicas might lose their copies too. So each start is followed by one
pass at full speed, in a child process of low priority. The scrub repeats that pass later.

A pass normally retains no commit, and therefore costs no disk space (`storage/state/verification_pass.py`). But checkpoints
may follow each other faster than a child process starts. So after an attempt that has verified nothing, the next one
retains its checkpoint for one part. On a full disk the pass pauses instead. It also pauses at a damaged record, until
`RecordRepair` has dealt with that.
"""

from functools import partial
from typing import Final

from raftcache.clock import NS_PER_SECOND
from raftcache.errors import Corruption, RaftCacheError, Unavailable
from raftcache.shard.env import Env
from raftcache.shard.raft_groups.registry import ReplicaRegistry
from raftcache.shard.raft_groups.space_guard import usable_bytes
from raftcache.shard.repair.state_repair import StateRepair
from raftcache.shard.replica.replica import Replica
from raftcache.storage.state.tasks import OnDone
from raftcache.storage.state.verification_pass import CheckpointReplaced, VerificationPass

BEGIN_EVERY_TICKS: Final = 20
"""How often (2 s) an idle verifier looks for work. A node that has just started thus serves its first requests before it
starts a child process.
"""
RETRY_TICKS: Final = 100
"""The pause (10 s) after a verification that could not run, for example for lack of memory."""


class CheckpointVerifier:
    """Finishes each `StateVerification.progress` of this node's running replicas, and starts the repair of any damage."""

    def __init__(self, env: Env, registry: ReplicaRegistry, repair: StateRepair) -> None:
        self._env = env
        self._registry = registry
        self._repair = repair
        self._is_running = self._is_closed = False
        self._not_before = 0
        """The tick before which no verification begins, because the last one has failed."""
        self._last_replica = 0
        """The replica that was verified last. The next one follows it, so that one that fails holds up no other."""
        self._has_paused = False
        """Whether a pass may be waiting for a repair, and should continue as soon as that has ended."""
        self._waiting: dict[Replica, OnDone] = {}

    def verify(self, replica: Replica, on_done: OnDone) -> None:
        """Verifies the replica's checkpoint when its turn comes, or joins the pass that is unfinished.

        `on_done` receives None if it is intact, `Corruption` if it was damaged, and another error if the check could not
        run. There must be only one call at a time for each replica.
        """
        replica.state.verification.request()
        self._waiting[replica] = on_done
        self._begin_next()

    def tick(self) -> None:
        if self._has_paused or self._env.timers.is_due(BEGIN_EVERY_TICKS):
            self._begin_next()

    def close(self) -> None:
        """Begins no further verification."""
        self._is_closed = True

    def _is_due(self, replica: Replica) -> bool:
        return (
            replica.state.verification.progress is not None
            and self._registry.has_state(replica)
            and replica.state.database.is_open
        )

    def _begin_next(self) -> None:
        if self._is_running or self._is_closed:
            return
        for replica in [each for each in self._waiting if not self._is_due(each)]:
            self._waiting.pop(replica)(Unavailable(f"the state of shard {replica.shard} was closed or replaced"))
        due = [each for each in self._registry.replicas.values() if self._is_due(each)]
        ready = [each for each in due if not each.state.verification.awaits_repair()]
        self._has_paused = len(ready) < len(due)
        if ready and self._env.timers.now >= self._not_before:
            replica = min(ready, key=lambda each: (each.replica_id <= self._last_replica, each.replica_id))
            self._is_running, self._last_replica = True, replica.replica_id
            self._continue(replica, self._env.clock.monotonic_ns())

    def _continue(self, replica: Replica, began_ns: int, *, retains: bool = False) -> None:
        progress = replica.state.verification.progress
        assert progress is not None, f"replica {replica.replica_id} has no verification to continue"
        on_stopped = partial(self._on_stopped, replica, began_ns, progress, progress.part_count)
        replica.state.verification.resume(on_stopped, retains=retains)

    def _on_stopped(
        self,
        replica: Replica,
        began_ns: int,
        progress: VerificationPass,
        parts_before: int,
        error: RaftCacheError | None,
    ) -> None:
        """Continues a pass whose checkpoint was replaced, or else reports its outcome."""
        observer, is_running = self._env.observer, self._registry.has_state(replica) and not self._is_closed
        if isinstance(error, CheckpointReplaced) and is_running and self._is_due(replica):
            is_stalled = progress.part_count == parts_before
            if not is_stalled or usable_bytes(self._env):
                self._continue(replica, began_ns, retains=is_stalled)
                return
        if isinstance(error, Corruption) and replica.state.verification.progress is progress:
            self._is_running, self._has_paused = False, True
            return
        if isinstance(error, Corruption) and is_running:
            observer.event(
                "damage_found", shard=replica.shard, file=replica.state.files.data_path, reason=error.message
            )
            self._repair.replace_checkpoint(replica, partial(self._on_repaired, replica))
        elif error is None and progress.follows_start and not replica.state.known_damage.records:
            seconds = round((self._env.clock.monotonic_ns() - began_ns) / NS_PER_SECOND, 1)
            observer.event("state_verified", shard=replica.shard, seconds=seconds)
        elif error is not None and is_running and self._is_due(replica):
            observer.event("state_verification_failed", shard=replica.shard, error=error.message)
            self._not_before = self._env.timers.now + RETRY_TICKS
        self._end(replica, error)

    def _on_repaired(self, replica: Replica, error: RaftCacheError | None) -> None:
        if error is not None and not isinstance(error, Corruption) and self._registry.has_state(replica):
            # Nothing was repaired, so the damage must be found again.
            replica.state.verification.request()
            self._not_before = self._env.timers.now + RETRY_TICKS

    def _end(self, replica: Replica, outcome: RaftCacheError | None) -> None:
        self._is_running = False
        if (on_done := self._waiting.pop(replica, None)) is not None:
            on_done(outcome)
        self._env.scheduler.call_soon(self._begin_next)
