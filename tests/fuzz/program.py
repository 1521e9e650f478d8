"""Reads a fuzzer's input as a sequence of choices. Each takes a few bytes, and after the input's end each is the first
option.
"""

from collections.abc import Sequence
from typing import TypeVar

Choice = TypeVar("Choice")


class Program:
    """A fuzzer's input, which is consumed from its start, one choice at a time."""

    def __init__(self, data: bytes) -> None:
        self._data = data
        self._at = 0

    @property
    def more(self) -> bool:
        """Whether any bytes are left."""
        return self._at < len(self._data)

    def byte(self) -> int:
        """Returns the next byte, or 0 after the end."""
        if not self.more:
            return 0
        self._at += 1
        return self._data[self._at - 1]

    def flag(self) -> bool:
        """Consumes one byte, and returns its lowest bit."""
        return bool(self.byte() & 1)

    def choice(self, among: Sequence[Choice]) -> Choice:
        """Consumes one byte, and returns the element of `among` that it selects."""
        return among[self.byte() % len(among)]

    def size(self, limit: int) -> int:
        """Returns a number below `limit`. Small numbers and those just below the limit are the most likely."""
        first = self.byte()
        if first < 0xC0:
            return min(first, limit - 1)
        if first >= 0xF0:
            return max(limit - 1 - (first - 0xF0), 0)
        return (self.byte() << 16 | self.byte() << 8 | self.byte()) % limit

    def take(self, count: int) -> bytes:
        """Returns the next `count` bytes, or fewer at the end."""
        found = self._data[self._at : self._at + count]
        self._at += len(found)
        return found

    def rest(self) -> bytes:
        """Returns all remaining bytes."""
        return self.take(len(self._data) - self._at)
