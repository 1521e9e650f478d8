"""The keys and values of a run. A value follows from its key, so every reply can be checked, and does not compress."""

import hashlib
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from itertools import islice

from benchmarks.cold.clients import Exchange

VALUE_BYTES = 900
FIELDS_PER_HASH, FIELD_BYTES = 100, 200
KEYS_PER_EXCHANGE = 100
STRIDE = 2_654_435_761
"""A prime above any number of keys, so that its multiples visit each key once, in scattered order."""


def key_of(number: int) -> bytes:
    return b"key:%09d" % number


def value_of(number: int, *, overwritten: bool = False, value_bytes: int = VALUE_BYTES) -> bytes:
    return hashlib.shake_128(b"%d %d" % (number, overwritten)).digest(value_bytes)


def hash_of(number: int) -> bytes:
    return b"hash:%09d" % number


def field_value_of(number: int, name: int) -> bytes:
    return hashlib.shake_128(b"%d.%d" % (number, name)).digest(FIELD_BYTES)


def keys_in(data_bytes: int, *, value_bytes: int = VALUE_BYTES) -> int:
    """Returns how many keys, with their values, have this size."""
    return data_bytes // (len(key_of(0)) + value_bytes)


def _groups(numbers: Iterable[int]) -> Iterator[list[int]]:
    rest = iter(numbers)
    return iter(lambda: list(islice(rest, KEYS_PER_EXCHANGE)), [])


def setting(numbers: Iterable[int], *, value_bytes: int = VALUE_BYTES) -> Exchange:
    """Returns a pipeline that gives these keys their first values."""
    return Exchange([("SET", key_of(number), value_of(number, value_bytes=value_bytes)) for number in numbers])


def filling_strings(keys: int, *, value_bytes: int = VALUE_BYTES) -> Iterator[Exchange]:
    for group in _groups(range(keys)):
        words = (word for number in group for word in (key_of(number), value_of(number, value_bytes=value_bytes)))
        yield Exchange([("MSET", *words)])


def filling_hashes(hashes: int) -> Iterator[Exchange]:
    for number in range(hashes):
        words = (word for name in range(FIELDS_PER_HASH) for word in (name, field_value_of(number, name)))
        yield Exchange([("HSET", hash_of(number), *words)])


@dataclass
class Overwrites:
    """The writes that follow the filling. Each key gets at most one, so that no later one hides its loss."""

    keys: int
    """The number of keys that were filled. Once all are overwritten, the writes go to new keys."""
    value_bytes: int = VALUE_BYTES
    sent: set[int] = field(default_factory=set)
    acknowledged: set[int] = field(default_factory=set)

    def write(self) -> Exchange:
        """Returns the next write."""
        count = len(self.sent)
        number = count * STRIDE % self.keys if count < self.keys else count
        self.sent.add(number)

        def acknowledge(_: list[object]) -> list[bytes]:
            self.acknowledged.add(number)
            return []

        return Exchange(
            [("SET", key_of(number), value_of(number, overwritten=True, value_bytes=self.value_bytes))], acknowledge
        )

    def read(self, numbers: list[int]) -> Exchange:
        """Returns a pipeline that reads these keys, and must see every write that is acknowledged by now."""
        required = self.acknowledged.intersection(numbers)

        def is_right(number: int, found: object) -> bool:
            if number in self.sent and found == value_of(number, overwritten=True, value_bytes=self.value_bytes):
                return True
            first = value_of(number, value_bytes=self.value_bytes) if number < self.keys else None
            return number not in required and found == first

        return Exchange(
            [("GET", key_of(number)) for number in numbers],
            lambda replies: [key_of(pair[0]) for pair in zip(numbers, replies, strict=True) if not is_right(*pair)],
        )

    def read_all(self) -> Iterator[Exchange]:
        return map(self.read, _groups(range(max(self.keys, len(self.sent)))))

    def read_overwritten(self) -> Iterator[Exchange]:
        return map(self.read, _groups(sorted(self.sent)))
