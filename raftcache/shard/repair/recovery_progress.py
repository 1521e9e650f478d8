"""Tells operators what a node is still doing after its start or an upgrade, and how long that will take.

Each kind of work is measured for the whole node, because its replicas take turns: the time that is left for one of them
says little while others wait. The estimate assumes that the rate of the last half minute continues.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from enum import Enum

from raftcache.shard.env import Env
from raftcache.shard.raft_groups.registry import ReplicaRegistry
from raftcache.shard.replica.replica import Replica
from raftcache.telemetry.time_left import WorkHistory


class RecoveryWork(Enum):
    """A kind of work. The value describes it for a number of replicas."""

    VERIFICATION = "verifying the state of {} before serving from it"
    REPLAY = "applying the log of {}"
    BACKGROUND_VERIFICATION = "verifying the state of {} in the background"
    TREE_CONVERSION = "storing the Merkle tree of {}"
    EXPIRY_INDEX = "building the expiry index of {}"
    PAUSED_EXPIRY_INDEX = "waiting for disk space to build the expiry index of {}"

    @property
    def prevents_serving(self) -> bool:
        return self in (RecoveryWork.VERIFICATION, RecoveryWork.REPLAY)


@dataclass(slots=True)
class WorkProgress:
    """How far a node has got with one kind of work."""

    work: RecoveryWork
    replicas: list[Replica]
    """The replicas that have not finished it."""
    percent: int
    seconds_left: int | None
    """The estimated time until all of them have, or None if there was no progress recently."""

    def describe(self) -> str:
        """Returns a phrase such as "applying the log of 2 replicas: 40 % done, about 5 s left"."""
        subject = "1 replica" if len(self.replicas) == 1 else f"{len(self.replicas)} replicas"
        left = "" if self.seconds_left is None else f", about {_format_seconds(self.seconds_left)} left"
        return f"{self.work.value.format(subject)}: {self.percent} % done{left}"


@dataclass(slots=True)
class _History:
    """The recent past of one kind of work, in its own units, such as keys or log entries."""

    total: int
    """The most work that the unfinished replicas had at one time."""
    samples: WorkHistory


class RecoveryProgress:
    """Measures the unfinished work of this node's replicas. Call `sample` once a second."""

    def __init__(self, env: Env, registry: ReplicaRegistry) -> None:
        self._clock = env.clock
        self._registry = registry
        self._histories: dict[RecoveryWork, _History] = {}

    def sample(self) -> None:
        before, self._histories = self._histories, {}
        for work, (_, remaining, total) in self._measure().items():
            history = self._histories[work] = before.get(work) or _History(total, WorkHistory())
            history.total = max(history.total, total)
            history.samples.add(self._clock.monotonic_ns(), remaining)

    def current(self) -> list[WorkProgress]:
        """Returns the progress of each kind of work that is unfinished, with that which prevents serving first."""
        found = []
        for work, (replicas, remaining, total) in self._measure().items():
            seconds_left = None
            if (history := self._histories.get(work)) is not None:
                total = max(total, history.total)
                seconds_left = history.samples.seconds_left(self._clock.monotonic_ns(), remaining)
            found.append(WorkProgress(work, replicas, min(99, 100 - 100 * remaining // total), seconds_left))
        return found

    def holds_up_a_shard(self, progress: WorkProgress) -> bool:
        """Returns whether some shard serves no requests until this work is done, because no other node leads it."""
        return progress.work.prevents_serving and any(
            self._registry.remote_leader(replica.shard) is None for replica in progress.replicas
        )

    def _measure(self) -> dict[RecoveryWork, tuple[list[Replica], int, int]]:
        """Returns the replicas that have each kind of work, how much of it remains, and how much there is in all."""
        found: dict[RecoveryWork, tuple[list[Replica], int, int]] = {}
        for replica in self._registry.replicas.values():
            for work, done, total in () if replica.stopped else self._work_of(replica):
                replicas, remaining, all_work = found.get(work, ([], 0, 0))
                replicas.append(replica)
                found[work] = replicas, remaining + max(1, total - done), all_work + max(1, total)
        return {work: found[work] for work in RecoveryWork if work in found}

    def _work_of(self, replica: Replica) -> Iterator[tuple[RecoveryWork, int, int]]:
        """Yields each unfinished kind of work, with the amount that is done and the total amount."""
        state, machine = replica.state, replica.machine
        verification = state.verification.progress
        verified = 0 if verification is None else verification.record_count
        if replica.is_verifying:
            yield RecoveryWork.VERIFICATION, verified, state.files.checkpoint.record_count
        if machine is None or not state.database.is_open:
            return
        if replica.is_replaying and replica.staleness.caught_up_ns is None:
            yield RecoveryWork.REPLAY, 0, replica.raft.commit - replica.raft.applied
        if verification is not None and verification.follows_start:
            yield RecoveryWork.BACKGROUND_VERIFICATION, verified, state.files.checkpoint.record_count
        if state.verification.is_state_small:
            return  # The remaining work takes a moment, and every new shard has it.
        tree = machine.table.records.tree
        if not tree.is_stored:
            yield RecoveryWork.TREE_CONVERSION, tree.converted_records, tree.record_count
        index, records = machine.expiry_maintenance, state.files.checkpoint.record_count
        if (percent := index.percent) < 100:
            work = RecoveryWork.PAUSED_EXPIRY_INDEX if index.is_paused else RecoveryWork.EXPIRY_INDEX
            yield work, records * percent // 100, records


def _format_seconds(seconds: int) -> str:
    return f"{seconds} s" if seconds < 120 else f"{round(seconds / 60)} min"
