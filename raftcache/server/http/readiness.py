"""The conditions under which a node is ready. /readyz lists them, and the gRPC health service reports their result."""

from dataclasses import dataclass

from raftcache.auth.authorizer import TableState
from raftcache.catalog.changes.node_replacement import is_replacing_in_place
from raftcache.node.node import Node
from raftcache.telemetry.events import redact_keys


@dataclass(frozen=True, slots=True)
class ReadinessCheck:
    """One condition of a node's readiness. `detail` says what is missing, or gives the current state."""

    name: str
    ok: bool
    detail: str = ""


def readiness_report(checks: list[ReadinessCheck], *, reasons: bool, verbose: bool) -> tuple[int, str]:
    """Returns the status and body of /readyz: 200 if all checks pass, otherwise 503. With `reasons` it lists the failed
    checks, or all if `verbose` is set too, in the format of the Kubernetes API server.
    """
    ok = all(check.ok for check in checks)
    lines = [
        f"[{'+' if check.ok else '-'}] {check.name}{': ' if check.detail else ''}{check.detail}"
        for check in checks
        if reasons and (verbose or not check.ok)
    ]
    lines.append("ready" if ok else "not ready")
    return 200 if ok else 503, "\n".join(lines) + "\n"


def is_serving(checks: list[ReadinessCheck]) -> bool:
    """Returns whether the gRPC health check passes. It asks less than readiness, because a node can forward."""
    return all(check.ok for check in checks if check.name in ("cluster", "draining", "peers", "users"))


def readiness_checks(node: Node, *, draining: bool, users: TableState = TableState.CURRENT) -> list[ReadinessCheck]:
    """Returns the readiness checks of a node. A ready node belongs to a cluster, and is neither draining nor cut off.
    Its table of users, whose state is `users`, is current. Each of its replicas works, has a state machine, knows a
    leader and has caught up.
    """
    engine, outside = node.engine, node.not_member_reason()
    found = [
        ReadinessCheck("cluster", not outside, outside),
        ReadinessCheck("draining", not draining, "shutting down" if draining else ""),
    ]
    if engine is None:
        return found
    cut_off = engine.registry.is_cut_off()
    found.append(ReadinessCheck("peers", not cut_off, "cut off from the other nodes" if cut_off else ""))
    if users is not TableState.CURRENT:
        found.append(ReadinessCheck("users", False, "the catalog (shard 0) has not confirmed its users and roles"))
    stopped = [f"shard {shard}: {redact_keys(reason)}" for shard, reason in engine.lifecycle.not_serving()]
    leaderless = ", ".join(map(str, engine.lifecycle.leaderless()))
    found.append(ReadinessCheck("replicas", not stopped, "; ".join(stopped)))
    found.append(ReadinessCheck("leaders", not leaderless, f"no leader known: {leaderless}" if leaderless else ""))
    # Orchestrators stop the next node as soon as this one is ready.
    behind = ", ".join(map(str, engine.lifecycle.catching_up()))
    found.append(ReadinessCheck("caught_up", not behind, f"catching up: {behind}" if behind else ""))
    if stateless := [f"shard {shard}: {doing}" for shard, doing in engine.lifecycle.without_state()]:
        found.append(ReadinessCheck("states", False, "; ".join(stateless)))
    if is_replacing_in_place(engine.metadata, node.node):
        found.append(
            ReadinessCheck("refilled", False, "its lost replicas are being rebuilt: see `raftcache jobs list`")
        )
    # Replicas hold the same data, so disks, memory and shards fill up on all nodes at once. A full node stays ready: it
    # serves reads and the deletes that free space, and forwards writes to leaders that have space.
    found.append(ReadinessCheck("disk", True, engine.core.space_guard.write_refusal))
    found.append(
        ReadinessCheck(
            "space", True, "; ".join(r.space.local_refusal for r in engine.replicas.values() if r.space.local_refusal)
        )
    )
    return found
