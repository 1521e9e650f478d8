"""Seeded traces of a cache's requests. Each yields key numbers in `[0, keys)`, without end."""

import itertools
import random
from collections.abc import Callable, Iterator

SEED = 2026
SKEW = 0.9


def zipf(keys: int, rng: random.Random) -> Iterator[int]:
    """A few keys get most requests."""
    order = rng.sample(range(keys), keys)
    weights = list(itertools.accumulate(rank**-SKEW for rank in range(1, keys + 1)))
    while True:
        yield from rng.choices(order, cum_weights=weights, k=1024)


def scan(keys: int, rng: random.Random) -> Iterator[int]:
    """A tenth of the keys is hot. Now and then a scan reads all others once."""
    hot = zipf(keys // 10, rng)
    while True:
        yield from itertools.islice(hot, keys)
        for cold in range(keys // 10, keys):
            yield cold
            if cold % 4 == 0:
                yield next(hot)


def shifting(keys: int, rng: random.Random) -> Iterator[int]:
    """As `zipf`, but other keys become the popular ones, again and again."""
    while True:
        yield from itertools.islice(zipf(keys, rng), 2 * keys)


def loops(keys: int, rng: random.Random) -> Iterator[int]:
    """Four programs each read their own keys in a circle: 0.5, 4.5, 25 and 70 % of them."""
    borders = [0, keys // 200, keys // 20, 3 * keys // 10, keys]
    circles = [itertools.cycle(range(lo, hi)) for lo, hi in itertools.pairwise(borders)]
    while True:
        yield next(rng.choice(circles))


TRACES: dict[str, Callable[[int, random.Random], Iterator[int]]] = {
    each.__name__: each for each in (zipf, scan, shifting, loops)
}


def trace(name: str, *, keys: int, requests: int) -> list[bytes]:
    """The same keys at every call."""
    return [b"key:%d" % number for number in itertools.islice(TRACES[name](keys, random.Random(SEED)), requests)]
