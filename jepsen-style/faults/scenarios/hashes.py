"""Redis hashes of many pages. All fields of a *group* are written together, and lie scattered over the pages.

There are three kinds of hash, told by the first letter of their names:
- `f`: groups are set, deleted and incremented, so that pages split and merge.
- `w`: the whole hash is one group. HSET overwrites it. DEL, RENAME and COPY leave its pages to be deleted.
- `e`: the whole hash is one group. It is written once, and expires.

The name of a hash is its hash tag too, so the scenario runs in a sharded database as well as in a pinned one.
"""

from collections.abc import Sequence
from random import Random

from faults.checkers import Verdict
from faults.checkers.collections.hashes import check_hashes
from faults.checkers.collections.replies import check_replies
from faults.history import Json, Op
from faults.scenarios.exchange import Command, Exchange, Steps, UnexpectedReply, multi
from faults.scenarios.scenario import Scenario, decode_value, encode_value

REGISTERS = {"a": 1, "b": 1, "c": 4, "d": 12, "e": 40}
"""The groups of a hash of kind `f` that HSET writes, and their numbers of fields."""
COUNTERS = {"m": 1, "n": 3}
"""The groups of a hash of kind `f` that HINCRBY writes, and their numbers of fields."""
WHOLE = {"all": 24}
"""The only group of the other hashes, and its number of fields."""
OPS_PER_PHASE = 25
"""The clients use a hash of kind `f` for this many operations, then one of kind `w`, and so on. So they race."""
OPS_PER_ROUND = 300
"""After this many operations, new hashes replace those of the kinds `f` and `w`. This keeps the search short."""


class Hashes(Scenario):
    """Clients write, increment and read the fields of hashes, and delete, rename and expire whole hashes."""

    def __init__(self, random: Random) -> None:
        super().__init__(random)
        self._drawn = 0
        self._expiring = "e0"
        """The newest hash with a TTL."""

    def draw(self, client: int) -> Exchange:
        random, luck = self.random, self.random.random()
        self._drawn += 1
        if luck < 0.03:
            self._expiring = f"e{self._drawn}"
        kind = "fw"[self._drawn // OPS_PER_PHASE % 2]
        key = self._expiring if luck < 0.08 else f"{kind}{self._drawn // OPS_PER_ROUND}"
        self.keys[key] = None
        if luck < 0.03:
            return self._write_expiring(key)
        if key[0] == "e" or random.random() < (0.2 if kind == "f" else 0.4):
            return self.read(key)
        if key[0] == "w":
            return self._replace(key)
        group = random.choice([*REGISTERS, *COUNTERS])
        if random.random() < 0.1:
            return Exchange("hget", key, group, "pipeline", _read_behind_pipeline(key, group, self.fresh()))
        if random.random() < 0.25:
            return Exchange("hget", key, group, "HMGET", _read_group(key, group))
        if group in COUNTERS:
            by = random.randint(1, 5)
            return Exchange("hincrby", key, {"group": group, "by": by}, "HINCRBY", _increment(key, group, by))
        if random.random() < 0.3:
            return _write(key, group, None, "HDEL", [("HDEL", _tagged(key), *_fields(key, group))])
        value = self.fresh()
        return _write(key, group, value, "HSET", [_hset(key, group, value)])

    def read(self, key: str) -> Exchange:
        return Exchange("hget", key, None, "HGETALL", _read_all(key))

    def check(self, history: Sequence[Op]) -> list[Verdict]:
        return [check_replies(history), check_hashes(history)]

    def _write_expiring(self, key: str) -> Exchange:
        value, ttl_ms = self.fresh(), self.random.choice([1, 100, 1_000])
        steps = _run([_hset(key, "all", value), ("PEXPIRE", _tagged(key), ttl_ms)])
        return Exchange("hset", key, {"group": "all", "value": value, "expires": True}, "PEXPIRE", steps)

    def _replace(self, key: str) -> Exchange:
        """Returns an operation that deletes the hash, overwrites its fields, or replaces it with another."""
        name, value = _tagged(key), self.fresh()
        hset, draft = _hset(key, "all", value), f"{name}:{value}"
        way = self.random.choice(["DEL", "DEL", "HSET", "HSET", "DEL and HSET", "RENAME", "COPY"])
        if way == "DEL":
            return _write(key, "all", None, way, [("DEL", name)])
        if way == "HSET":
            return _write(key, "all", value, way, [hset])
        if way == "DEL and HSET":
            return _write(key, "all", value, way, [("DEL", name), hset])
        last: list[Command] = (
            [(way, draft, name)] if way == "RENAME" else [(way, draft, name, "REPLACE"), ("DEL", draft)]
        )
        return _write(key, "all", value, way, [("HSET", draft, *hset[2:])], last)


def _tagged(key: str) -> str:
    return f"{{{key}}}"


def _groups(key: str) -> dict[str, int]:
    return REGISTERS | COUNTERS if key[0] == "f" else WHOLE


def _fields(key: str, group: str) -> list[str]:
    return [f"{group}.{number}" for number in range(_groups(key)[group])]


def _hset(key: str, group: str, value: int) -> Command:
    return ("HSET", _tagged(key), *(word for name in _fields(key, group) for word in (name, encode_value(value, name))))


def _write(key: str, group: str, value: int | None, way: str, *transactions: list[Command]) -> Exchange:
    return Exchange("hset", key, {"group": group, "value": value}, way, _run(*transactions))


def _run(*transactions: list[Command]) -> Steps:
    """Runs lists of commands one after the other. A list of several commands is sent in MULTI."""
    for commands in transactions:
        if len(commands) == 1:
            yield commands
        else:
            yield from multi(*commands)
    return None


def _increment(key: str, group: str, by: int) -> Steps:
    commands: list[Command] = [("HINCRBY", _tagged(key), name, by) for name in _fields(key, group)]
    return {group: (yield commands) if len(commands) == 1 else (yield from multi(*commands))}


def _read_group(key: str, group: str) -> Steps:
    names = _fields(key, group)
    [values] = yield [("HMGET", _tagged(key), *names)]
    return {group: [_decode(group, name, value) for name, value in zip(names, values, strict=True)]}


def _read_behind_pipeline(key: str, group: str, number: int) -> Steps:
    """Checks on a list of its own that a pipeline takes effect in order and once, and then reads `group`."""
    name = f"{_tagged(key)}:{number}"
    first: list[Command] = [("MULTI",), ("RPUSH", name, 1), ("EXEC",), ("PUBLISH", name, 1), ("RPUSH", name, 2)]
    replies = yield [*first, ("MULTI",), ("RPUSH", name, 3), ("EXEC",), ("LPOP", name, 9)]
    if replies[-1] != [b"1", b"2", b"3"]:
        raise UnexpectedReply(f"a pipeline has pushed {replies[-1]}")
    return (yield from _read_group(key, group))


def _read_all(key: str) -> Steps:
    [words] = yield [("HGETALL", _tagged(key))]
    found = dict(zip(words[::2], words[1::2], strict=True))
    if 2 * len(found) != len(words):
        raise UnexpectedReply("HGETALL has a field twice")
    result = {
        group: [_decode(group, name, found.pop(name.encode(), None)) for name in _fields(key, group)]
        for group in _groups(key)
    }
    if found:
        raise UnexpectedReply(f"nobody has written the fields {sorted(found)}")
    return result


def _decode(group: str, name: str, value: bytes | None) -> Json:
    """Returns the number in the field `name`, or None if the field is absent. Raises: `UnexpectedReply`."""
    if group in COUNTERS and value is not None and value.isdigit():
        return int(value)
    return decode_value(value, name)
