"""Registers in one database, and commands on the whole of it. Each command becomes an operation on every register.

- A `flush` or `drop` deletes each key at some moment while it runs.
- A `backup` reads each key at some moment while it is saved. Its result is what a restore has brought back.
- A `convert` changes nothing, whatever its outcome.
"""

from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Any

from faults.checkers.linearizability.calls import by_key
from faults.checkers.linearizability.objects import check_register
from faults.checkers.verdict import Verdict
from faults.history import Op

COMMANDS = ("flush", "drop", "backup", "convert")


def check_database(history: Sequence[Op]) -> Verdict:
    """Checks that each key is a linearizable register, across flushes, drops, conversions and backups."""
    commands = [op for op in history if op.op in COMMANDS]
    parts: list[Op] = []
    for key, ops in by_key(op for op in history if op.op in ("read", "write")).items():
        parts += [*ops, *_on_key(key, commands)]
    return replace(check_register(sorted(parts, key=lambda op: op.start_ns)), checker="database")


def _on_key(key: str, commands: Sequence[Op]) -> Iterator[Op]:
    for op in commands:
        part = replace(op, key=key, argument=None, result=None, extra={**op.extra, "asked": op.op})
        restored: Any = op.result
        if op.op == "backup" and op.ok:
            yield replace(part, op="read", result=restored.get(key))
        elif op.op in ("flush", "drop") and op.status != "fail":
            yield replace(part, op="write")
