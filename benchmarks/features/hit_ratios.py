"""Hit ratios of the eviction policies: `python -m benchmarks.features.hit_ratios [FILE...]`.

Without files it plays generated traces, and compares each policy with its exact reference. Three nodes run in this
process, on simulated disks and clocks, so the figures are the same on every machine. They take the reads in turn, and in
the middle of each trace the leader crashes. It exits with 1 if a policy is more than `POINTS_MAX` below its reference.

With files it plays recorded traces on the exact orders alone, and on one state machine that evicts by sampling, beside
W-TinyLFU. A file has one key on each line, or with `--key-bytes` binary keys of that length. It may be compressed with
gzip or xz. `--sampled` makes the same comparison on generated traces, and with smaller sketches.

Public traces come with the simulators Caffeine (https://github.com/ben-manes/caffeine: orm-busy, orm-night, web07 and
web12 with `--key-bytes 4`, scarab-recs with `--key-bytes 8`) and libCacheSim (https://github.com/1a1a11a/libCacheSim:
cloudPhysicsIO.txt).
"""

import argparse
import gzip
import itertools
import lzma
import sys
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from benchmarks.run import say
from raftcache.statemachine.indexes.eviction_order import LruOrder, S3FifoOrder
from raftcache.statemachine.indexes.use_sketch import BYTES_PER_KEY
from tests.framework.eviction.cache import Cache
from tests.framework.eviction.reference_policies import REFERENCES, w_tiny_lfu
from tests.framework.eviction.sampled_shard import SampledShard
from tests.framework.eviction.traces import TRACES, trace
from tests.framework.nodes.cluster import InProcessCluster

KEYS = 4000
SAMPLED_KEYS = 40_000
"""A cache of a tenth of these keys is larger than a sample, and than the smallest sketch."""
REQUESTS_PER_KEY = 6
POINTS_MAX = 2.0


@dataclass(slots=True)
class Ratios:
    """The hit ratios of one policy on one trace, in per cent: raftcache's and that of the exact reference."""

    ours: float
    exact: float
    after_crash: float
    """Our hit ratio minus the exact one, over as many requests after the leader's crash as the trace has keys."""


def measure(policy: str, name: str, percent: int, keys: int = KEYS) -> Ratios:
    """Replays a trace on a cache that holds `percent` of its keys, crashes the leader halfway, and returns the hit
    ratios.
    """
    requests, capacity = trace(name, keys=keys, requests=REQUESTS_PER_KEY * keys), keys * percent // 100
    middle, at_once = len(requests) // 2, max(4, capacity // 25)
    cache = Cache(InProcessCluster(3), policy, keys_max=capacity)
    cache.readers = list(cache.nodes)
    before = cache.play(requests[:middle], at_once)
    leader = cache.nodes.lead()
    leader.crash()
    cache.readers.remove(leader)
    cache.nodes.lead()
    after = cache.play(requests[middle : middle + keys], at_once)
    hits = before + after + cache.play(requests[middle + keys :], at_once)
    exact = REFERENCES[policy](requests, capacity)
    gained = after - sum(exact[middle : middle + keys])
    return Ratios(100 * hits / len(requests), 100 * sum(exact) / len(requests), 100 * gained / keys)


def hits_of(name: str, requests: list[bytes], capacity: int) -> int:
    """Returns how many requests hit in a cache of `capacity` keys that raftcache's policy with this name manages, without
    a cluster around it.
    """
    policy, hits = {"lru": LruOrder, "s3fifo": S3FifoOrder}[name](), 0
    for key in requests:
        if policy.on_read(key):
            hits += 1
            continue
        policy.on_write(key)
        if policy.queues.count > capacity:
            policy.on_evicted(*policy.victims(1))
    return hits


def sampled_hits_of(
    name: str, requests: list[bytes], capacity: int, sketch_bytes_per_key: float = BYTES_PER_KEY
) -> int:
    """Does `hits_of` for a policy without an order, on a real state machine."""
    return SampledShard(name, capacity, sketch_bytes=int(sketch_bytes_per_key * capacity)).play(requests)


def read_trace(path: Path, *, key_bytes: int, most: int) -> list[bytes]:
    """Returns the first `most` keys of a trace file. They are `key_bytes` long, or with 0 one on each line."""
    opener = gzip.open if path.suffix == ".gz" else lzma.open if path.suffix == ".xz" else open
    with opener(path, "rb") as file:
        keys = iter(partial(file.read, key_bytes), b"") if key_bytes else filter(None, map(bytes.strip, file))
        return list(itertools.islice(keys, most))


def play_files(paths: list[Path], *, key_bytes: int, most: int) -> None:
    """Prints the hit ratios on the first `most` requests of each trace file, for caches of 2 and 20 % of its keys."""
    say("| trace | requests | cache, keys | `s3fifo` | sampled | `lru` | sampled | W-TinyLFU |")
    say("|---|" + "--:|" * 7)
    for path in paths:
        requests = read_trace(path, key_bytes=key_bytes, most=most)
        for percent in (2, 20):
            capacity = max(2, len(set(requests)) * percent // 100)
            hits = [of(name, requests, capacity) for name in ("s3fifo", "lru") for of in (hits_of, sampled_hits_of)]
            hits.append(sum(w_tiny_lfu(requests, capacity)))
            cells = " | ".join(f"{100 * each / len(requests):.1f}" for each in hits)
            say(f"| {path.name.partition('.')[0]} | {len(requests):,} | {capacity:,} | {cells} |")


def play_sampled() -> None:
    """Prints the hit ratios of orders and of sampling on the generated traces, for a cache of a tenth of their keys."""
    say("| trace | `s3fifo` | sampled | with 1 byte a key | with 1/4 byte | `lru` | sampled |")
    say("|---|" + "--:|" * 6)
    for name in TRACES:
        requests, capacity = (
            trace(name, keys=SAMPLED_KEYS, requests=REQUESTS_PER_KEY * SAMPLED_KEYS),
            SAMPLED_KEYS // 10,
        )
        hits = [hits_of("s3fifo", requests, capacity)]
        hits += [sampled_hits_of("s3fifo", requests, capacity, size) for size in (BYTES_PER_KEY, 1, 0.25)]
        hits += [hits_of("lru", requests, capacity), sampled_hits_of("lru", requests, capacity)]
        say(f"| {name} | {' | '.join(f'{100 * each / len(requests):.1f}' for each in hits)} |")


def play_generated() -> float:
    """Prints the hit ratios of a cluster on the generated traces, and returns by how many percentage points one is
    below that of the exact policy at worst.
    """
    say("| trace | cache | `s3fifo` | exact | after the crash | `lru` | exact | after the crash | W-TinyLFU |")
    say("|---|" + "--:|" * 8)
    worst = 0.0
    for name, percent in itertools.product(TRACES, (1, 10, 50)):
        both = [measure(policy, name, percent) for policy in ("s3fifo", "lru")]
        worst = max(worst, *(each.exact - each.ours for each in both))
        cells = " | ".join(f"{each.ours:.1f} | {each.exact:.1f} | {each.after_crash:+.1f}" for each in both)
        hits = w_tiny_lfu(trace(name, keys=KEYS, requests=REQUESTS_PER_KEY * KEYS), KEYS * percent // 100)
        say(f"| {name} | {percent} % | {cells} | {100 * sum(hits) / len(hits):.1f} |")
    say(f"\nAt worst, a policy is {worst:.1f} points below its reference.")
    return worst


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("files", nargs="*", type=Path, metavar="FILE", help="a recorded trace")
    parser.add_argument("--key-bytes", type=int, default=0, help="length of the keys in binary files")
    parser.add_argument("--requests", type=int, default=150_000, help="most requests of each file (default 150,000)")
    parser.add_argument("--sampled", action="store_true", help="compare sampling with the orders on generated traces")
    options = parser.parse_args()
    if options.sampled:
        play_sampled()
        return 0
    if not options.files:
        return int(play_generated() > POINTS_MAX)
    play_files(options.files, key_bytes=options.key_bytes, most=options.requests)
    return 0


if __name__ == "__main__":
    sys.exit(main())
