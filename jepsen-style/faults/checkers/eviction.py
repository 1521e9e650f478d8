"""Checks a cache that evicts: any key may vanish, but no value is wrong or comes back, and every missing key was
evicted.
"""

from collections.abc import Mapping, Sequence

from faults.checkers.linearizability.calls import by_key, judged_by_key
from faults.checkers.verdict import Budget, Verdict, ok, unknown, violation
from faults.history import Json, Op


def check_eviction(history: Sequence[Op], *, budget: Budget | None = None) -> Verdict:
    """Judges `write_cached` of unique values, the reads of their keys, and the `usage` at the end."""
    del budget
    verdict = judged_by_key("eviction", by_key(op for op in history if op.op != "usage"), _judge)
    if verdict is not None:
        return verdict
    usage = next((op for op in history if op.op == "usage" and op.ok), None)
    if usage is None or not isinstance(usage.result, Mapping):
        return unknown("eviction", "the namespace's usage was not read")
    keys, keys_max, evictions = (int(str(usage.result[name])) for name in ("keys", "keys_max", "evictions"))
    writes = [op for op in history if op.op == "write_cached"]
    created, unsure = sum(op.ok and op.result is True for op in writes), sum(op.status == "info" for op in writes)
    if not created <= keys + evictions <= created + unsure:
        return violation("eviction", f"{created} keys were created, {evictions} evicted, and {keys} are left", [usage])
    if keys > keys_max:
        return violation("eviction", f"{keys} keys stay beyond the limit of {keys_max}", [usage])
    if not evictions:
        return unknown("eviction", "nothing was evicted")
    # A shard evicts when its own share is full, even if the others have free space.
    if 2 * keys < keys_max <= evictions:
        return violation("eviction", f"keys were evicted without need: {keys} of {keys_max} are left", [usage])
    return ok("eviction", f"{evictions} keys were evicted, and none came back", evictions=evictions, keys=keys)


def _value_of(op: Op) -> Json:
    return op.result if op.op == "read" else op.argument


def _judge(ops: Sequence[Op]) -> tuple[str, list[Op]] | None:
    writes = {op.argument: op for op in ops if op.op == "write_cached" and op.status != "fail"}
    answered = sorted((op for op in ops if op.ok), key=lambda op: op.end)
    last_hits = {op.result: op for op in ops if op.ok and op.op == "read" and op.result is not None}
    for value, hit in last_hits.items():
        first = next(op for op in answered if _value_of(op) == value)
        if value not in writes or first.end < writes[value].start_ns:
            return "a value was read that nobody had written", [first]
        other = next((op for op in answered if op.start_ns > first.end and _value_of(op) != value), None)
        if other is not None and other.end < hit.start_ns:
            return f"an {'evicted' if _value_of(other) is None else 'overwritten'} value came back", [first, other, hit]
    return None
