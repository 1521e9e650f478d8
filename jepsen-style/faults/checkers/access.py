"""Access control. A *guest* is a user who is given the right to read one namespace once, and then loses it for good."""

from collections.abc import Sequence
from typing import Any

from faults.checkers.verdict import Verdict, ok, violation
from faults.history import Op

REVOCATION_NS = 2_000_000_000
"""How long a revocation may take to hold (docs/reference/guarantees.md)."""
DENIALS = ("PERMISSION_DENIED", "UNAUTHENTICATED", "NoPermissionError", "AuthenticationError")
"""The reasons with which gRPC and redis-py report that access was refused."""


def check_access(history: Sequence[Op]) -> Verdict:
    """Checks that guests read only the namespace that they were allowed to, and only until the revocation, and that no
    other client is denied anything. Nodes that a revocation has reported as lagging may decide by the old rights.
    """
    allowed = {(op.argument, op.key) for op in history if op.op == "allow"}
    revocations = {op.argument: op for op in history if op.op == "disallow" and op.ok}
    for op in history:
        if op.op != "guest_read" and op.extra.get("reason") in DENIALS:
            return violation("access", f"a client with all rights on keys got {op.extra['reason']}", [op])
        if op.op != "guest_read" or not op.ok:
            continue
        if (op.argument, op.key) not in allowed:
            return violation("access", f"{op.argument or 'a stranger'} has read {op.key} without the right", [op])
        if (revocation := revocations.get(op.argument)) and op.start_ns > revocation.end + REVOCATION_NS:
            lagging: Any = revocation.result
            if op.node not in lagging:
                return violation("access", f"{op.argument} has read {op.key} after the revocation", [revocation, op])
    denied = sum(op.extra.get("reason") in DENIALS for op in history)
    return ok("access", f"all clients got what their roles allow, and {denied} requests were denied", denied=denied)
