"""Hit ratios of the eviction policies beside exact LRU and W-TinyLFU: `python -m benchmarks.features.hit_ratios [TRACE...]`.

Three nodes run in this process, on simulated disks and clocks, so the figures are the same on every machine. In the middle of each
trace the leader crashes. Exits with 1 if a policy is more than `POINTS_MAX` from its reference.
"""

import itertools
import sys
from dataclasses import dataclass

from benchmarks.run import say
from tests.framework.eviction.cache import Cache
from tests.framework.eviction.reference_policies import REFERENCES
from tests.framework.eviction.traces import TRACES, trace
from tests.framework.nodes.cluster import InProcessCluster

KEYS = 4000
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
    before = cache.play(requests[:middle], at_once)
    cache.nodes.lead().crash()
    after = cache.play(requests[middle : middle + keys], at_once)
    hits = before + after + cache.play(requests[middle + keys :], at_once)
    exact = REFERENCES[policy](requests, capacity)
    gained = after - sum(exact[middle : middle + keys])
    return Ratios(100 * hits / len(requests), 100 * sum(exact) / len(requests), 100 * gained / keys)


def main() -> int:
    say("| trace | cache | `lru` | exact LRU | after the crash | `lfu` | exact W-TinyLFU | after the crash |")
    say("|---|" + "--:|" * 7)
    worst = 0.0
    for name, percent in itertools.product(sys.argv[1:] or TRACES, (1, 10, 50)):
        both = [measure(policy, name, percent) for policy in REFERENCES]
        worst = max(worst, *(abs(each.ours - each.exact) for each in both))
        cells = " | ".join(f"{each.ours:.1f} | {each.exact:.1f} | {each.after_crash:+.1f}" for each in both)
        say(f"| {name} | {percent} % | {cells} |")
    say(f"\nThe largest difference is {worst:.1f} points.")
    return int(worst > POINTS_MAX)


if __name__ == "__main__":
    sys.exit(main())
