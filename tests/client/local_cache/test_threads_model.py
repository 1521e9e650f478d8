"""A model of the lock-free `CopyStore.lookup`, in all interleavings with the thread that receives from the leader.

The reader loads the copy, reads the clock, and compares that with the time of the copy's delegation. It may be
interrupted between any two of these steps. A read is stale if it returns less than was written when it began.
"""

import math
from collections.abc import Iterator
from itertools import combinations

import pytest

READER_STEPS = 4


class SharedMemory:
    """What a reading thread shares with the rest of the world. Each method but `read` is one atomic step of that rest."""

    def __init__(self) -> None:
        self.now = 0
        self.version = 0
        self.until: list[float] = [10]
        """The end of each delegation."""
        self.copy: tuple[int, int] | None = (0, 0)
        """The delegation and the version of the cached key."""

    def read(self) -> Iterator[str]:
        """Performs a lookup in `READER_STEPS` steps. The last one yields "hit", "miss" or "stale"."""
        written = self.version
        yield "begun"
        copy = self.copy
        yield "copy loaded"
        now = self.now
        yield "clock read"
        yield "miss" if copy is None or now >= self.until[copy[0]] else "hit" if copy[1] >= written else "stale"

    def drop(self) -> None:
        self.copy = None

    def write(self) -> None:
        """Commits a write, as the leader does after an acknowledgement, a release, or the end of the delegation."""
        self.version += 1

    def lapse(self) -> None:
        self.now = 20

    def end(self) -> None:
        self.until[-1] = -math.inf

    def begin(self) -> None:
        self.until.append(-math.inf)

    def grant(self) -> None:
        self.until[-1] = 30

    def fetch(self) -> None:
        self.copy = (len(self.until) - 1, self.version)


def outcomes(steps: str) -> set[str]:
    """Returns the outcomes of one read in all interleavings with `steps`, which names methods of `SharedMemory`."""
    found, turns = set(), range(READER_STEPS + len(steps.split()))
    for reader_turns in combinations(turns, READER_STEPS):
        memory, others = SharedMemory(), iter(steps.split())
        reader = memory.read()
        results = [next(reader) if turn in reader_turns else getattr(memory, next(others))() for turn in turns]
        found.add(results[reader_turns[-1]])
    return found


@pytest.mark.parametrize(
    "steps",
    [
        pytest.param("drop write fetch", id="recall"),
        pytest.param("lapse drop write grant fetch", id="recall, and a late grant"),
        pytest.param("end drop write begin fetch grant", id="release"),
        pytest.param("lapse write end drop begin fetch grant", id="delegation runs out"),
    ],
)
def test_an_interrupted_read_is_never_stale(steps: str) -> None:
    """Wherever the reader is interrupted, it returns a current value or misses."""
    assert {"hit", "miss"} == outcomes(steps)


@pytest.mark.parametrize(
    "steps",
    [
        pytest.param("write drop", id="acknowledged before dropped"),
        pytest.param("write end drop", id="released before ended"),
        pytest.param("lapse write grant drop", id="delegation reused before dropped"),
        pytest.param("lapse write end drop grant", id="delegation reused after dropped"),
    ],
)
def test_mistake_is_found(steps: str) -> None:
    """Each deliberate mistake of the receiving thread lets some interleaving return a stale value."""
    assert "stale" in outcomes(steps)
