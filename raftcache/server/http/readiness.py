"""What readiness means: /readyz shows these checks, and gRPC's health service sums them up."""

from raftcache.controller.node_replacement import is_replacing_in_place
from raftcache.node.node import Node
from raftcache.server.http.server import ReadinessCheck
from raftcache.telemetry.events import redact_keys


def readiness_checks(host: Node, *, draining: bool) -> list[ReadinessCheck]:
    """A node is ready when it is in a cluster and not draining, and every replica here works, knows a leader and has caught up."""
    engine, outside = host.engine, host.not_member_reason()
    found = [
        ReadinessCheck("cluster", not outside, outside),
        ReadinessCheck("draining", not draining, "shutting down" if draining else ""),
    ]
    if engine is None:
        return found
    stopped = [f"shard {shard}: {redact_keys(reason)}" for shard, reason in engine.lifecycle.not_serving()]
    leaderless = ", ".join(map(str, engine.lifecycle.leaderless()))
    found.append(ReadinessCheck("replicas", not stopped, "; ".join(stopped)))
    found.append(ReadinessCheck("leaders", not leaderless, f"no leader known: {leaderless}" if leaderless else ""))
    # Orchestrators stop the next node as soon as this one is ready.
    behind = ", ".join(map(str, engine.lifecycle.catching_up()))
    found.append(ReadinessCheck("caught_up", not behind, f"catching up: {behind}" if behind else ""))
    if is_replacing_in_place(engine.metadata, host.node):
        found.append(ReadinessCheck("refilled", False, "its lost replicas are being rebuilt: see `raftcache ops list`"))
    # Replicas hold the same data, so disks, memories and shards fill up on all nodes at once. A full node stays ready: it serves
    # reads and the deletes that make room, and forwards writes to leaders that have room.
    found.append(ReadinessCheck("disk", True, engine.space_guard.write_refusal))
    found.append(ReadinessCheck("space", True, "; ".join(r.full for r in engine.replicas.values() if r.full)))
    return found
