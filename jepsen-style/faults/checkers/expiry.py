"""Keys that are written once, with a TTL: none is gone early, none comes back, none stays for good.

All nodes share this machine's monotonic clock, and so do the clients: times compare without an allowance for drift.
"""

from collections.abc import Mapping, Sequence

from faults.checkers.linearizability.calls import by_key, judged_by_key
from faults.checkers.verdict import Budget, Verdict, ok, unknown
from faults.history import Op
from raftcache.clock import NS_PER_MS

ROUNDING_NS = 2 * NS_PER_MS
LATE_NS_MAX = 30_000 * NS_PER_MS
"""How late a key may expire. A shard's clock may lose the time without a majority, and no fault lasts this long."""


def check_expiry(history: Sequence[Op], *, budget: Budget | None = None) -> Verdict:
    """Judges `write_ttl`, whose argument has `ttl_ms` and `sliding`, and the reads of its key."""
    del budget
    verdict = judged_by_key("expiry", by_key(history), _judge)
    if verdict is not None:
        return verdict
    reads = [op for op in history if op.ok and op.op == "read"]
    ended = {op.key for op in reads if op.result is None} & {op.key for op in reads if op.result is not None}
    if not ended:
        return unknown("expiry", "no key was read both before and after its end")
    return ok("expiry", f"{len(ended)} keys were seen to expire, none early", expired=len(ended), reads=len(reads))


def _judge(ops: Sequence[Op]) -> tuple[str, list[Op]] | None:
    write = next((op for op in ops if op.op == "write_ttl" and op.ok), None)
    if write is None:
        return None
    assert isinstance(write.argument, Mapping), write
    ttl_ns, sliding = int(str(write.argument["ttl_ms"])) * NS_PER_MS, write.argument["sliding"]
    reads = [op for op in ops if op.op == "read" and op.ok and op.start_ns > write.end]
    hit = max((op for op in reads if op.result is not None), key=lambda op: op.start_ns, default=None)
    miss = min((op for op in reads if op.result is None), key=lambda op: op.end, default=None)
    if miss is not None and miss.end + ROUNDING_NS < write.start_ns + ttl_ns:
        return "a key expired early", [write, miss]
    if hit is None:
        return None
    if miss is not None and miss.end < hit.start_ns:
        return "an expired key came back", [write, miss, hit]
    if sliding and miss is not None and miss.end + ROUNDING_NS < hit.start_ns + 0.9 * ttl_ns:
        return "a sliding key expired early after a read", [write, hit, miss]
    if not sliding and hit.start_ns > write.end + ttl_ns + LATE_NS_MAX:
        return "a key has long outlived its TTL", [write, hit]
    return None
