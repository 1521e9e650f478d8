"""Runs the production `save_backup`, and the admin calls that serve it, in simulated time.

Rules of this file:
- the command blocks, so it has a thread. Either that thread runs or the world's, never both, so a seed replays;
- only what touches the outside is replaced: gRPC, asyncio, clocks and random ids.

Caveat: the command reads from one node after the other, and not in parallel.
"""

from collections.abc import Callable, Iterable
from concurrent.futures import CancelledError, ThreadPoolExecutor
from contextlib import nullcontext
from functools import partial
from queue import SimpleQueue
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

from google.protobuf.message import Message

from raftcache.admin.v1 import admin_pb2
from raftcache.backup import save
from raftcache.errors import DeadlineExpired
from raftcache.gateway.grpc.admin.backup import BackupService
from raftcache.gateway.grpc.admin.cluster import cluster_message
from raftcache.node.admin.cluster import ClusterAdmin
from raftcache.node.node import Node
from raftcache.storage.backup.archive import BackupArchive
from raftcache.toolkit.exits import CliError, ExitCode
from raftcache.toolkit.options import Target
from tests.framework.nodes.metadata import cluster_info
from tests.simulation.workloads.all_shards.sequential import SequentialWorkload, Step, Steps
from tests.simulation.world.nodes import SimulatedClock

TARGET = Target((), "the simulator", timeout=2.0)
ATTEMPTS_MAX = 3
ATTEMPT_MS = 1_000
METHODS = {
    "CopyShard": BackupService.copy_shard,
    "ReadCopy": BackupService.read_copy,
    "ReleaseCopy": BackupService.release_copy,
    "CopyAuthTable": BackupService.copy_auth_table,
}


class SimulatedSave:
    """Runs `save_backup` against a world. It is also that command's `AdminClient`."""

    def __init__(self, workload: SequentialWorkload) -> None:
        self._workload, self._world = workload, workload.world
        self._steps: SimpleQueue[Step | None] = SimpleQueue()
        """What the command waits for next, or None when it has ended."""
        self._outcomes: SimpleQueue[object] = SimpleQueue()
        progress = SimpleNamespace(run=_run_in_turn, pause=self._sleep, advance=_ignore, expect_more=_ignore)
        self._reporter: Any = SimpleNamespace(note=_ignore, progress=lambda *_, **__: progress)
        for name, replacement in {
            "backup.save.AdminClient": lambda *_: nullcontext(self),
            "backup.save.SystemClock": lambda: SimulatedClock(self._world, 0, 100),
            "backup.save.time": SimpleNamespace(sleep=self._sleep),
            "storage.backup.archive.secrets": SimpleNamespace(randbits=workload.random.getrandbits),
        }.items():
            self._world.cleanup.enter_context(patch(f"raftcache.{name}", replacement))
        self._thread = self._world.cleanup.enter_context(ThreadPoolExecutor(1, "backup save"))
        self._world.cleanup.callback(self._outcomes.put, CancelledError())

    def run(self, archive: BackupArchive) -> Steps:
        """Saves the cluster into `archive`, or resumes that. Raises: whatever `save_backup` raises."""
        command = self._thread.submit(save.save_backup, archive, TARGET, self._reporter, resume=archive.exists())
        command.add_done_callback(lambda _: self._steps.put(None))
        while (step := self._steps.get()) is not None:
            self._outcomes.put((yield step))
        command.result()

    # --- In the command's thread --------------------------------------------------------------------------------------

    def cluster(self) -> admin_pb2.GetClusterResponse:
        return self.call_with_retries(admin_pb2.GetClusterRequest())

    def call_with_retries(self, request: Any) -> Any:
        name = type(request).__name__.removesuffix("Request")
        # A backup reads the users as its first and as its last step.
        if name == "CopyAuthTable" and self._is_interrupted():
            raise CliError("the backup is interrupted", code=ExitCode.UNAVAILABLE)
        for _ in range(ATTEMPTS_MAX):
            self._sleep(0.02)
            outcome = self._wait(
                partial(self._workload.admin, partial(self._serve, name, request), timeout_ms=ATTEMPT_MS)
            )
            if isinstance(outcome, Message):
                return outcome
            if outcome.definite and not outcome.retryable and not isinstance(outcome, DeadlineExpired):
                raise outcome
        raise CliError("no node responds", code=ExitCode.UNAVAILABLE)

    def _is_interrupted(self) -> bool:
        return self._world.plan.interrupts_backups and not self._world.healed and self._workload.random.random() < 0.4

    def _sleep(self, seconds: float) -> None:
        self._wait(self._workload.pause(int(2_000 * seconds)))

    def _wait(self, step: Step) -> Any:
        """Lets the world run until `step` has an outcome, and returns that. Raises: `CancelledError` if the world ends."""
        self._steps.put(step)
        if isinstance(outcome := self._outcomes.get(), CancelledError):
            raise outcome
        return outcome

    # --- In the world's thread ----------------------------------------------------------------------------------------

    async def _serve(self, name: str, request: Any, node: Node) -> Any:
        if name == "GetCluster":
            peers = [each for each in self._world.nodes.values() if self._world.connected(node.node, each.node)]
            metadata = node.require_engine().metadata
            statuses = {
                each.node: each.server.status() for each in peers if each.engine and each.node in metadata.nodes
            }
            return cluster_message(cluster_info(metadata, statuses))
        service = BackupService(ClusterAdmin(node), SimpleNamespace(always_enabled=False))
        return await METHODS[name](service, request)


def _run_in_turn(tasks: Iterable[Callable[[], None]], *, threads: int) -> None:
    for task in tasks:
        task()


def _ignore(*_: object, **__: object) -> None:
    pass
