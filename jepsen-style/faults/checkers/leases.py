"""Checks that a lease never ends early or for only some of its keys, that a lock has one holder, and that no guarded
update is lost.

Nodes and clients share one monotonic clock, so times compare directly. The ids of the leases that claim one lock rise
with their tokens.
"""

from collections.abc import Mapping, Sequence
from itertools import pairwise

from faults.checkers.expiry import LATE_NS_MAX, ROUNDING_NS
from faults.checkers.linearizability.calls import NEVER, by_key, judged_by_key
from faults.checkers.verdict import Verdict, ok, unknown
from faults.history import Json, Op
from raftcache.clock import NS_PER_MS

Finding = tuple[str, list[Op]] | None


def check_leases(history: Sequence[Op]) -> Verdict:
    """Judges `grant`, `attach`, `keep_alive`, `revoke`, and each `read` of which keys are there. One lease for each key."""
    if (verdict := judged_by_key("leases", by_key(history), _judge_lease)) is not None:
        return verdict
    ended = {op.key for op in history if False in _there(op)} & {op.key for op in history if True in _there(op)}
    if not ended:
        return unknown("leases", "no lease was seen both before and after its end")
    return ok("leases", f"{len(ended)} leases were seen to end, none early or by halves", ended=len(ended))


def check_locks(history: Sequence[Op]) -> Verdict:
    """Judges `lock`, `keep_alive`, `revoke` and `read` of locks, and `guarded_read` and `guarded_write` of counters."""
    verdict = judged_by_key("locks", by_key(history), lambda ops: _judge_lock(ops) or _judge_counter(ops))
    if verdict is not None:
        return verdict
    writes = sum(op.ok and op.op == "guarded_write" for op in history)
    fenced = sum(op.extra.get("reason") == "FENCED" for op in history)
    if writes < 2:
        return unknown("locks", "no lock has passed on")
    return ok("locks", f"{writes} holders wrote in turn, {fenced} late ones were fenced", writes=writes, fenced=fenced)


def _number(facts: Json, name: str) -> int:
    return int(str(facts[name])) if isinstance(facts, Mapping) else 0


def _promised(ops: Sequence[Op]) -> float:
    """Returns the time in nanoseconds until which the lease of these operations is certainly alive."""
    renewals = [op for op in ops if op.ok and op.op in ("grant", "lock", "keep_alive")]
    until = max(
        (op.start_ns + _number(op.argument, "ttl_ms") * NS_PER_MS - ROUNDING_NS for op in renewals), default=-NEVER
    )
    return min([until, *(op.start_ns for op in ops if op.op == "revoke" and op.status != "fail")])


def _there(op: Op) -> set[bool]:
    """Returns what a response says about whether the lease is alive: True, False, both if its keys disagree, or
    nothing.
    """
    if op.extra.get("reason") == "LEASE_EXPIRED":
        return {False}
    if op.ok and isinstance(op.result, list):
        return set(op.result)
    return {op.op != "revoke"} if op.ok else set()


def _judge_lease(ops: Sequence[Op]) -> Finding:
    if torn := [op for op in ops if len(_there(op)) > 1]:
        return "a lease has lost one of its keys, and not the other", torn[:1]
    hit = max((op for op in ops if True in _there(op)), key=lambda op: op.start_ns, default=None)
    miss = min((op for op in ops if False in _there(op)), key=lambda op: op.end, default=None)
    if hit is None:
        return None
    renewals = [op for op in ops if op.op in ("grant", "keep_alive") and op.status != "fail"]
    if miss is not None and miss.end < hit.start_ns:
        return "a lease came back", [miss, hit]
    if miss is not None and miss.end < _promised(ops):
        return "a lease ended early", [*renewals, miss]
    if all(hit.start_ns > op.end + _number(op.argument, "ttl_ms") * NS_PER_MS + LATE_NS_MAX for op in renewals):
        return "a lease has long outlived its TTL", [*renewals, hit]
    return None


def _judge_lock(ops: Sequence[Op]) -> Finding:
    claims: dict[int, list[Op]] = {}
    for op in ops:
        if op.op in ("lock", "keep_alive", "revoke"):
            claims.setdefault(_number(op.result if op.op == "lock" else op.argument, "lease"), []).append(op)
    sightings = [(_number(op.result, "holder"), op) for op in sorted(ops, key=lambda op: op.end) if op.ok]
    for lease, own in claims.items():
        later = next((op for holder, op in sightings if holder > lease), None)
        if not lease or later is None:
            continue
        if later.end < _promised(own):
            return "a lock passed over a claim that still lived", [*own, later]
        if back := [op for holder, op in sightings if holder == lease and op.start_ns > later.end]:
            return "a lock went back to a lower token", [later, back[0]]
    return None


def _judge_counter(ops: Sequence[Op]) -> Finding:
    guarded = sorted(
        (op for op in ops if op.ok and op.op.startswith("guarded")), key=lambda op: op.log_position or (0, 0)
    )
    for before, after in pairwise(guarded):
        if before.log_position != after.log_position and _number(after.argument, "token") < _number(
            before.argument, "token"
        ):
            return "a lower token passed the fence", [before, after]
    for before, after in pairwise(op for op in guarded if op.op == "guarded_write"):
        if _number(after.argument, "count") <= _number(before.argument, "count"):
            return "an update under a lock was lost", [before, after]
    return None
