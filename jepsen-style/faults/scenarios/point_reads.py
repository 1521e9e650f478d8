"""Registers that are mostly read, by the commands that take a Redis server's direct path.

A register whose name begins with `s` is a string, and one that begins with `h` is a hash with one field. Most clients never
write, so they keep their connection to a node that is cut off, and would get its outdated values.
"""

from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Any

from faults.checkers import Verdict
from faults.checkers.collections.replies import check_replies
from faults.checkers.linearizability.objects import check_register
from faults.history import Json, Op
from faults.scenarios.exchange import Command, Exchange, Steps
from faults.scenarios.scenario import Scenario, decode_value, encode_value

FIELD = "value"
CLIENTS_PER_WRITER = 3
OPS_PER_ROUND = 400
"""After this many operations, new registers replace the old ones. This keeps the search short."""


class PointReads(Scenario):
    """Some clients set and delete registers. All read them, alone and in pipelines."""

    _drawn = 0

    def draw(self, client: int) -> Exchange:
        random = self.random
        self._drawn += 1
        keys = [f"{name}{self._drawn // OPS_PER_ROUND}" for name in ("sa", "sb", "sc", "h")]
        self.keys |= dict.fromkeys(keys)
        if client % CLIENTS_PER_WRITER == 0 and random.random() < 0.8:
            key, value = random.choice(keys), None if random.random() < 0.1 else self.fresh()
            return Exchange("write", key, value, "SET, HSET or DEL", _write(key, value))
        commands = [self._draw_read(keys) for _ in range(random.choice([1, 1, 2, 12]))]
        return Exchange("reads", keys[0], None, " ".join(str(each[0]) for each in commands), _read(commands))

    def _draw_read(self, keys: list[str]) -> Command:
        *strings, hash_key = keys
        random = self.random
        commands: list[Command] = [
            ("GET", random.choice(strings)),
            ("MGET", *random.sample(strings, len(strings))),
            ("HGET", hash_key, FIELD),
            ("HMGET", hash_key, FIELD),
            (random.choice(["EXISTS", "TTL"]), random.choice(keys)),
        ]
        return random.choice(commands)

    def read(self, key: str) -> Exchange:
        command: Command = ("HGET", key, FIELD) if key.startswith("h") else ("GET", key)
        return Exchange("reads", key, None, str(command[0]), _read([command]))

    def check(self, history: Sequence[Op]) -> list[Verdict]:
        return [check_replies(history), check_register([part for op in history for part in _by_register(op)])]


def _write(key: str, value: int | None) -> Steps:
    if value is None:
        yield [("DEL", key)]
    else:
        stored = encode_value(value, key)
        yield [("HSET", key, FIELD, stored) if key.startswith("h") else ("SET", key, stored)]
    return None


def _read(commands: list[Command]) -> Steps:
    """Sends a pipeline of reads, and returns the key and the value of each register that they have seen."""
    replies = yield commands
    seen: list[Json] = []
    for (name, *arguments), reply in zip(commands, replies, strict=True):
        if name in ("EXISTS", "TTL"):
            values = [None] if reply in (0, -2) else []  # They show the value only if the key is absent.
        else:
            values = reply if isinstance(reply, list) else [reply]
        seen += [[str(key), decode_value(value, str(key))] for key, value in zip(arguments, values, strict=False)]
    return seen


def _by_register(op: Op) -> Iterator[Op]:
    """Yields `op` as operations on single registers."""
    if op.op == "write":
        yield op
    elif op.ok:
        seen: Any = op.result
        for key, value in dict.fromkeys(map(tuple, seen)):
            yield replace(op, key=key, op="read", result=value)
