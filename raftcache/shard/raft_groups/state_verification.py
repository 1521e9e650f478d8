"""Checks the checkpoints of the replicas that have just been opened, a few at a time.

A checkpoint with a stored Merkle tree needs only a *quick check* of its metadata, which takes milliseconds. Any other, and
one that may be damaged, needs a *full verification*, which takes seconds per gigabyte. Meanwhile its replica runs without a
state machine: it votes and acknowledges entries, and its node forwards the shard's requests. `ReplicaLifecycle` then opens
the replica again, with its state if that is intact, and otherwise to fetch a snapshot.

A verification that meets a damaged record waits for its repair, and then continues. A replica that was stopped by such a
record waits here too.
"""

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import Final

from raftcache.clock import NS_PER_SECOND
from raftcache.errors import Corruption, RaftCacheError
from raftcache.shard.env import Env
from raftcache.shard.raft_groups.registry import ReplicaRegistry
from raftcache.shard.replica.replica import Replica

VERIFICATIONS_MAX: Final = 4
"""The most checkpoints that a node verifies at a time. Each takes a core, and reads from the same disk."""
WORKER_BYTES: Final = 128 << 20
"""The free memory that each concurrent verification needs, for its process, a shard's sessions and its reads."""
RETRY_TICKS: Final = 20
"""The ticks (2 s) before a verification that could not run, for example for lack of memory, is tried again."""


@dataclass(slots=True)
class _Checks:
    """The replicas that wait for one kind of check, and the number of such checks that are running."""

    waiting: deque[Replica] = field(default_factory=deque)
    running: int = 0


class VerificationQueue:
    """The replicas of this node that wait for their checkpoint to be verified before they may use their state."""

    def __init__(self, env: Env, registry: ReplicaRegistry, on_verdict: Callable[[Replica], None]) -> None:
        """`on_verdict` is called with each replica whose checkpoint was found intact or damaged."""
        self._env = env
        self._registry = registry
        self._on_verdict = on_verdict
        self._quick, self._full = _Checks(), _Checks()
        """Quick checks have a queue of their own, so that one damaged replica does not delay the start of all others."""
        self._failed: list[Replica] = []
        """The replicas whose verification could not run. They are queued again after `RETRY_TICKS`."""
        self._repairing: list[Replica] = []
        """The replicas whose verification waits for the repair of a record."""

    def add(self, replica: Replica) -> None:
        """Queues the check of the replica's checkpoint, and starts it if few others are running."""
        if not replica.state.verification.opens_unverified:
            self._env.observer.event("state_verifying", shard=replica.shard)
        if replica.state.known_damage.delays_start:
            self._repairing.append(replica)
        else:
            self._enqueue(replica)
            self._start_next()

    def tick(self) -> None:
        """Requeues, every `RETRY_TICKS`, the verifications that could not run, and at once those that were repaired."""
        if self._repairing:
            paused, self._repairing = filter(self._is_waiting, self._repairing), []
            for replica in paused:
                if replica.state.known_damage.delays_start or replica.state.verification.awaits_repair():
                    self._repairing.append(replica)
                else:
                    self._enqueue(replica)
            self._start_next()
        if self._failed and self._env.timers.is_due(RETRY_TICKS):
            for replica in filter(self._is_waiting, self._failed):
                self._enqueue(replica)
            self._failed.clear()
            self._start_next()

    def close(self) -> None:
        """Forgets the waiting replicas, so that no further verification starts."""
        self._quick.waiting.clear()
        self._full.waiting.clear()
        self._failed.clear()
        self._repairing.clear()

    def _enqueue(self, replica: Replica) -> None:
        (self._quick if replica.state.verification.opens_unverified else self._full).waiting.append(replica)

    def _start_next(self) -> None:
        """Starts the checks that have waited longest, up to the limit on concurrent ones of each kind."""
        free_bytes = self._env.memory_free()
        workers = max(1, min(VERIFICATIONS_MAX, self._env.cores - 1, free_bytes // WORKER_BYTES))
        # A file is loaded in advance only if it stays cached beside its indexes, which can take twice its size.
        cache_bytes = free_bytes // workers // 4
        for queue in (self._quick, self._full):
            while queue.running < workers and queue.waiting:
                replica = queue.waiting.popleft()
                if self._is_waiting(replica):
                    queue.running += 1
                    on_ended = partial(self._on_ended, queue, replica, self._env.clock.monotonic_ns())
                    replica.state.verification.begin(on_ended, cache_bytes)

    def _on_ended(self, queue: _Checks, replica: Replica, began_ns: int, error: RaftCacheError | None) -> None:
        """Reports how the check of a replica's checkpoint, which began at `began_ns`, has ended."""
        queue.running -= 1
        if self._is_waiting(replica):
            if error is None and queue is self._full:
                seconds = round((self._env.clock.monotonic_ns() - began_ns) / NS_PER_SECOND, 1)
                self._env.observer.event("state_verified", shard=replica.shard, seconds=seconds)
            if (
                isinstance(error, Corruption)
                and queue is self._full
                and replica.state.verification.progress is not None
            ):
                self._repairing.append(replica)
            elif error is None or isinstance(error, Corruption):
                self._on_verdict(replica)
            else:
                self._env.observer.event("state_verification_failed", shard=replica.shard, error=error.message)
                self._failed.append(replica)
        self._start_next()

    def _is_waiting(self, replica: Replica) -> bool:
        """Returns whether `replica` still runs here, and no snapshot has replaced its unverified state."""
        return self._registry.is_running(replica) and replica.is_verifying
