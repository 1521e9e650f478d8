"""Reads all data of a server, and finds the differences between two runs of a program.

Times and random ids differ from run to run, so they are masked in keys, values and scores. Two keys may then have
the same name, which is why the data is a multiset.
"""

import hashlib
import json
import re
from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from fnmatch import fnmatchcase
from itertools import islice
from typing import NamedTuple

import redis

VARYING = re.compile(
    rb"""[0-9a-f]{8}(-?[0-9a-f]{4}){3}-?[0-9a-f]{12}     # a UUID
    | \d{4}-\d\d-\d\dT[\d:.]+Z                           # a date
    | \b[12]\d{9}(\d{3})?(\.\d+)?\b                      # seconds or milliseconds since 1970
    | (?<="id":")\w{32}                                  # the id of a job in Laravel
    """,
    re.VERBOSE,
)
TIME_MIN = 1e9
"""A larger score is a time, in whatever unit."""
PIPELINE_KEYS = 200
EXAMPLES_MAX = 3


class Key(NamedTuple):
    """A key, as far as two runs must agree on it."""

    name: str
    type: str
    expires: bool
    digest: str


@dataclass(frozen=True)
class Run:
    """What one run of a program did."""

    outcome: object
    """What the program has observed, or None if it did not finish."""
    seconds: float = 0.0
    """The time of its large step."""
    failure: str = ""
    """Why it did not finish."""
    errors: Counter[str] = field(default_factory=Counter)
    data: Counter[Key] = field(default_factory=Counter)


def read_data(port: int, ignored: Iterable[str] = ()) -> Counter[Key]:
    """Returns the keys of database 0. Those that match a pattern in `ignored` are left out."""
    data: Counter[Key] = Counter()
    with redis.Redis("127.0.0.1", port, protocol=2, socket_timeout=120, retry=None) as client:
        client.response_callbacks.clear()
        names = iter(_all_names(client))
        while part := list(islice(names, PIPELINE_KEYS)):
            types = [each.decode() for each in _replies(client, (("TYPE", name) for name in part))]
            ttls = _replies(client, (("TTL", name) for name in part))
            contents = _replies(client, map(_reading, part, types))
            for name, type_, ttl, content in zip(part, types, ttls, contents, strict=True):
                text = VARYING.sub(b"*", name).decode(errors="replace")
                if not any(fnmatchcase(text, pattern) for pattern in ignored):
                    data[Key(text, type_, ttl >= 0, _digest(type_, content))] += 1
    return data


def _all_names(client: redis.Redis) -> set[bytes]:
    names, cursor = set(), b""
    while cursor != b"0":
        cursor, found = client.execute_command("SCAN", cursor or 0, "COUNT", 1000)
        names.update(found)
    return names


def _replies(client: redis.Redis, commands: Iterable[tuple]) -> list:
    pipeline = client.pipeline(transaction=False)
    for command in commands:
        pipeline.execute_command(*command)
    return pipeline.execute()


def _reading(name: bytes, type_: str) -> tuple:
    return {
        "hash": ("HGETALL", name),
        "list": ("LRANGE", name, 0, -1),
        "set": ("SMEMBERS", name),
        "zset": ("ZRANGE", name, 0, -1, "WITHSCORES"),
        "stream": ("XRANGE", name, "-", "+"),
    }.get(type_, ("GET", name))


def _digest(type_: str, content: list | bytes | None) -> str:
    if type_ == "stream":
        content = [fields for _, fields in content]  # The ids are times.
    elif type_ == "zset":
        content[1::2] = [b"*" if float(score) > TIME_MIN else b"%r" % float(score) for score in content[1::2]]
    content = _masked(content)
    if type_ in ("hash", "zset"):
        content = sorted(zip(content[::2], content[1::2], strict=True))
    elif type_ == "set":
        content = sorted(content)
    return hashlib.sha256(repr(content).encode()).hexdigest()[:8]


def _masked(content: list | bytes | None) -> list | bytes:
    if isinstance(content, list):
        return [*map(_masked, content)]
    if content and content.startswith(b'{"'):
        # Lua leaves the order of a table's keys open, and with it that of the objects which a script encodes.
        with suppress(ValueError):
            content = json.dumps(json.loads(content), sort_keys=True, separators=(",", ":")).encode()
    return VARYING.sub(b"*", content or b"")


def unexpected(errors: Counter[str], expected: Counter[str]) -> Counter[str]:
    """Returns the errors of a kind that is not among the expected ones. Libraries provoke some, such as NOSCRIPT."""
    kinds = set(map(_kind, expected))
    return Counter({error: count for error, count in errors.items() if _kind(error) not in kinds})


def _kind(error: str) -> str:
    """Returns the code of an error. Where that says nothing, it returns the text up to the end of the first quote."""
    code = error.partition(" ")[0]
    return code if code.isupper() and code != "ERR" else "'".join(error.lower().split("'")[:2])


def differences(*, expected: Run, actual: Run) -> Iterator[str]:
    """Yields a line for each way in which the run against raftcache differs from that against Valkey."""
    for error, count in unexpected(actual.errors, expected.errors).most_common(EXAMPLES_MAX):
        yield f"{count} times, and never with Valkey: {error[:300]}"
    if actual.failure:
        yield actual.failure
        return
    if expected.outcome != actual.outcome:
        yield f"the program saw {str(actual.outcome)[:300]}, and with Valkey {str(expected.outcome)[:300]}"
    for server, keys in (("Valkey", expected.data - actual.data), ("raftcache", actual.data - expected.data)):
        if keys:
            yield f"{keys.total()} keys are like this only in {server}, such as {sorted(keys)[:EXAMPLES_MAX]}"
