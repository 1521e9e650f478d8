"""What readiness means: /readyz shows these checks, and gRPC's health service sums them up."""

from raftcache.controller.node_replacement import being_refilled
from raftcache.node.node import Host
from raftcache.server.http.server import Check
from raftcache.telemetry.events import without_keys


def checks(host: Host, *, draining: bool) -> list[Check]:
    """A node is ready when it is in a cluster and not draining, and every replica here works, knows a leader and has caught up."""
    engine, outside = host.engine, host.outside()
    found = [
        Check("cluster", not outside, outside),
        Check("draining", not draining, "shutting down" if draining else ""),
    ]
    if engine is None:
        return found
    stopped = [f"shard {shard}: {without_keys(reason)}" for shard, reason in engine.lifecycle.not_serving()]
    leaderless = ", ".join(map(str, engine.lifecycle.leaderless()))
    found.append(Check("replicas", not stopped, "; ".join(stopped)))
    found.append(Check("leaders", not leaderless, f"no leader known: {leaderless}" if leaderless else ""))
    # Orchestrators stop the next node as soon as this one is ready.
    behind = ", ".join(map(str, engine.lifecycle.catching_up()))
    found.append(Check("caught_up", not behind, f"catching up: {behind}" if behind else ""))
    if being_refilled(engine.directory, host.node):
        found.append(Check("refilled", False, "its lost replicas are being rebuilt: see `raftcache ops list`"))
    # Replicas hold the same data, so disks, memories and shards fill up on all nodes at once. A full node stays ready: it serves
    # reads and the deletes that make room, and forwards writes to leaders that have room.
    found.append(Check("disk", True, engine.room.refusing))
    found.append(Check("space", True, "; ".join(r.full for r in engine.replicas.values() if r.full)))
    return found
