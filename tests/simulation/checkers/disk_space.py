"""Checks that a node with a small disk can always take a checkpoint, which is the only step that releases old pages.

checkpoint space    a commit fails for lack of space, or a replica on a full disk takes no checkpoint of what it applied
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftcache.clock import NS_PER_MS
from raftcache.statemachine.machine import StateMachine

if TYPE_CHECKING:
    from tests.simulation.world.nodes import SimulatedNode

CHECKPOINT_MS = 15_000
"""Three times the interval at which replicas take checkpoints on a full disk."""


class DiskSpaceChecker:
    """Watches one node. It applies only to small disks, which nothing but the node itself fills."""

    def __init__(self, node: SimulatedNode) -> None:
        self._node = node
        self._awaited: dict[StateMachine, tuple[int, int]] = {}
        """For each state, an index that it had applied while the disk was full, and when."""

    def on_commit_without_space(self) -> None:
        """Is called when a commit of a database has failed with ENOSPC."""
        if self._node.world.plan.disk_bytes:
            self._fail("a commit has run out of space")

    def on_tick(self) -> None:
        """Checks that no replica has waited too long for a checkpoint."""
        node, world = self._node, self._node.world
        before, self._awaited = self._awaited, {}
        if not world.plan.disk_bytes or node.free_bytes() >= world.settings.storage.disk_free_bytes_min:
            return
        for replica in node.engine.replicas.values():
            if (machine := replica.machine) is None or (checkpoint := replica.state.newest()) is None:
                continue
            index, since_ns = before.get(machine, (machine.applied_index, world.now_ns))
            if checkpoint.index < index:
                self._awaited[machine] = index, since_ns
                if world.now_ns - since_ns > CHECKPOINT_MS * NS_PER_MS:
                    self._fail(f"shard {replica.shard} has had no checkpoint of entry {index} for {CHECKPOINT_MS} ms")

    def _fail(self, text: str) -> None:
        self._node.checkpoints.fail("checkpoint space", f"{text}; {self._node.free_bytes()} bytes are free")
