"""The base class of scenarios, and the values that they store."""

from abc import ABC, abstractmethod
from collections.abc import Iterator, Sequence
from random import Random
from typing import TypeAlias

from faults.checkers import Verdict
from faults.history import Op
from faults.scenarios.exchange import Exchange, UnexpectedReply

PADDING_BYTES = (10, 60, 150, 300, 300, 600, 1_500)
"""The sizes of values. A page of a collection holds about 1 KiB, so a few values split a page, and some fill one
alone.
"""
SCRIPT_PAUSE_MS = 100

ClientScript: TypeAlias = Iterator[Exchange | None]
"""The operations of one client, which waits for each without a timeout. It pauses for `SCRIPT_PAUSE_MS` at a None, and
after an operation that has not succeeded.
"""


class Scenario(ABC):
    """Draws the operations of Redis clients on some objects, and judges their history. Each run has one instance."""

    def __init__(self, random: Random) -> None:
        self.random = random
        self.keys: dict[str, None] = {}
        """The names of all objects that were ever used, oldest first."""
        self.have_faults_ended = False
        """Set once the cluster is healthy again, and only `scripts` still run."""
        self._values = 0

    @abstractmethod
    def draw(self, client: int) -> Exchange:
        """Returns the next operation of a client. A client takes a new number after each unknown outcome."""

    @abstractmethod
    def read(self, key: str) -> Exchange:
        """Returns an operation that reads the whole object atomically."""

    @abstractmethod
    def check(self, history: Sequence[Op]) -> list[Verdict]:
        """Returns the verdicts of all checkers that apply to this scenario."""

    def scripts(self) -> list[ClientScript]:
        """Returns the scripts of further clients, which outlast the faults. When the first script ends, the other clients
        hang up, and the final reads begin.
        """
        return []

    def count(self, history: Sequence[Op]) -> dict[str, int]:
        """Returns the figures that the scenario measures, by name."""
        return {}

    def fresh(self) -> int:
        """Returns a number that no write has had before."""
        self._values += 1
        return self._values


def encode_value(number: int, salt: str = "") -> bytes:
    """Returns the bytes to store for `number`. All of them depend on it and on `salt`, so that damage shows."""
    word = f"{number}:{salt};".encode()
    return word * (1 + PADDING_BYTES[number % len(PADDING_BYTES)] // len(word))


def decode_value(value: bytes | None, salt: str = "") -> int | None:
    """Returns the number that `encode_value` has encoded, or None for None. Raises: `UnexpectedReply`."""
    if value is None:
        return None
    digits = value.partition(b":")[0]
    if not digits.isdigit() or value != encode_value(int(digits), salt):
        raise UnexpectedReply(f"nobody has written {value[:60]!r} there")
    return int(digits)
