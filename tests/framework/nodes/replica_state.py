"""Reads the state of one replica in an in-process cluster, and takes its checkpoints."""

from __future__ import annotations

from raftcache.statemachine.machine import StateMachine
from raftcache.statemachine.operations import GetResult
from tests.framework.nodes.cluster import TIMEOUT_NS, InProcessCluster, InProcessNode

KEY = b"k"


def machine_of(node: InProcessNode) -> StateMachine:
    machine = node.replica().machine
    assert machine is not None
    return machine


def checkpoint(nodes: InProcessCluster, node: InProcessNode) -> None:
    taken = node.engine.checkpointer.checkpoints
    node.engine.checkpointer.begin(node.replica())
    nodes.until(lambda: node.engine.checkpointer.checkpoints > taken, "a checkpoint")


def value(nodes: InProcessCluster, node: InProcessNode) -> bytes:
    asked = nodes.get(node, KEY, timeout_ns=4 * TIMEOUT_NS)
    nodes.until(lambda: bool(asked.replies), "the read")
    assert isinstance(asked.result, GetResult), asked.result
    assert asked.result.entry is not None
    return asked.result.entry.value
