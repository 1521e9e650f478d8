"""Runs all checkers that apply to a history. The type of the object at a key is inferred from the operations on it."""

from collections.abc import Callable, Sequence
from typing import Literal, TypeAlias

from faults.checkers.access import check_access
from faults.checkers.bank import check_bank
from faults.checkers.client_cache import check_cache_use
from faults.checkers.collections.consumer_groups import check_consumer_groups
from faults.checkers.collections.hashes import check_hashes
from faults.checkers.collections.queues import check_queues
from faults.checkers.collections.replies import check_replies
from faults.checkers.counter import check_counter
from faults.checkers.databases import COMMANDS, check_database
from faults.checkers.eviction import check_eviction
from faults.checkers.expiry import check_expiry
from faults.checkers.form import check_form
from faults.checkers.leases import check_leases, check_locks
from faults.checkers.linearizability.calls import by_key
from faults.checkers.linearizability.objects import check_list, check_register
from faults.checkers.linearizability.witness import check_index_order, check_witness
from faults.checkers.sessions import check_sessions
from faults.checkers.sets import check_set
from faults.checkers.stale import check_stale_reads
from faults.checkers.verdict import Budget, Verdict
from faults.checkers.watch import check_watch
from faults.history import Op

ObjectType: TypeAlias = Literal["register", "list", "counter", "set", "bank"]

MARKS: dict[str, ObjectType] = {"add": "set", "append": "list", "list": "list", "increment": "counter", "txn": "bank"}
"""The operations that only one type of object has, and that type."""

CHECKS: dict[ObjectType, Callable[..., Verdict]] = {
    "register": check_register,
    "list": check_list,
    "counter": check_counter,
    "set": check_set,
    "bank": check_bank,
}


def judge(history: Sequence[Op], *, budget: Budget | None = None) -> list[Verdict]:  # noqa: C901 - a flat list of the checks that apply to a run
    """Returns the verdict of each checker that applies to the history. `combine` reduces them to one."""
    verdicts = [check_form(history)]
    if any(op.op in (*COMMANDS, "guest_read") for op in history):
        return [*verdicts, check_database(history), check_access(history)]
    if any(op.ok and op.index is not None for op in history):
        verdicts.append(check_index_order(history))
    if any(op.op == "write_cached" for op in history):
        return [*verdicts, check_eviction(history)]
    if any(op.op == "write_ttl" for op in history):
        return [*verdicts, check_expiry(history)]
    if any(op.op == "write_pair" for op in history):
        return [*verdicts, check_watch(history)]
    if any(op.op == "grant" for op in history):
        return [*verdicts, check_leases(history)]
    if any(op.op == "lock" for op in history):
        return [*verdicts, check_locks(history)]
    if any(op.op == "snapshot" and "/" in op.key for op in history):
        return [*verdicts, check_replies(history), check_consumer_groups(history)]
    if any(op.op == "push" for op in history):
        return [*verdicts, check_replies(history), check_queues(history)]
    if any(op.op in ("hset", "hincrby") for op in history):
        return [*verdicts, check_replies(history), check_hashes(history)]
    claimed = any(op.ok and (op.index is not None or op.revision is not None) for op in history)
    types = object_types(history)
    if claimed and set(types.values()) - {"set"}:
        verdicts.append(check_witness([op for op in history if types[op.key] != "set"]))
    for object_type, check in CHECKS.items():
        mine = [op for op in history if types[op.key] == object_type]
        if any(op.op != "stale_read" for op in mine):
            verdicts.append(check(mine, budget=budget))
    if any(op.op == "stale_read" for op in history):
        verdicts.append(check_stale_reads(history))
    if any(op.extra.get("seq") is not None for op in history):
        verdicts.append(check_sessions(history))
    if any("cache" in op.extra for op in history):
        verdicts.append(check_cache_use(history))
    return verdicts


def object_types(history: Sequence[Op]) -> dict[str, ObjectType]:
    """Returns the type of object at each key. A key that was only read gets the type of all the others."""
    marked: dict[str, set[ObjectType]] = {
        key: {MARKS[op.op] for op in ops if op.op in MARKS} for key, ops in by_key(history).items()
    }
    everywhere = set().union(*marked.values())
    only = next(iter(everywhere)) if len(everywhere) == 1 else None
    types: dict[str, ObjectType] = {}
    for key, ops in by_key(history).items():
        alone = all(op.op in ("read", "stale_read") for op in ops)
        opened = only == "bank" and any(op.op == "write" and isinstance(op.argument, dict) for op in ops)
        found = marked[key]
        types[key] = next(iter(found)) if len(found) == 1 else only if only and (alone or opened) else "register"
    return types
