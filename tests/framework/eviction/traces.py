"""Seeded traces of a cache's requests. Each yields key numbers in `[0, keys)`, without end."""

import itertools
import random
from collections.abc import Callable, Iterator

SEED = 2026
SKEW = 0.9


def zipf(keys: int, rng: random.Random) -> Iterator[int]:
    """Yields key numbers with a Zipf distribution: a few keys get most requests."""
    order = rng.sample(range(keys), keys)
    weights = list(itertools.accumulate(rank**-SKEW for rank in range(1, keys + 1)))
    while True:
        yield from rng.choices(order, cum_weights=weights, k=1024)


def scan(keys: int, rng: random.Random) -> Iterator[int]:
    """Yields key numbers of which a tenth are hot, interrupted by scans that read all other keys once."""
    hot = zipf(keys // 10, rng)
    while True:
        yield from itertools.islice(hot, keys)
        for cold in range(keys // 10, keys):
            yield cold
            if cold % 4 == 0:
                yield next(hot)


def shifting(keys: int, rng: random.Random) -> Iterator[int]:
    """Yields key numbers with a Zipf distribution whose popular keys change after every `2 * keys` requests."""
    while True:
        yield from itertools.islice(zipf(keys, rng), 2 * keys)


def loops(keys: int, rng: random.Random) -> Iterator[int]:
    """Yields the key numbers of four programs that each loop over their own keys: 0.5, 4.5, 25 and 70 % of all."""
    borders = [0, keys // 200, keys // 20, 3 * keys // 10, keys]
    circles = [itertools.cycle(range(lo, hi)) for lo, hi in itertools.pairwise(borders)]
    while True:
        yield next(rng.choice(circles))


TRACES: dict[str, Callable[[int, random.Random], Iterator[int]]] = {
    each.__name__: each for each in (zipf, scan, shifting, loops)
}


def trace(name: str, *, keys: int, requests: int) -> list[bytes]:
    """Returns the first `requests` keys of the named trace. Every call returns the same keys."""
    return [b"key:%d" % number for number in itertools.islice(TRACES[name](keys, random.Random(SEED)), requests)]
