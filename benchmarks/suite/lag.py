"""How late the event loop of each node is under load, while checkpoints are being taken."""

from collections.abc import Mapping
from dataclasses import dataclass

from benchmarks.measure import idle_loop, prometheus
from benchmarks.measure.systems import Raftcache
from benchmarks.suite.throughput import KEYS, Plan, fill, keys_of, random_requests, unary

OUTSTANDING = 256
SHARE = 0.999
LAG = "raftcache_eventloop_lag_seconds"
CHECKPOINTS = 'raftcache_checkpoints_total{outcome="ok"}'


@dataclass(frozen=True)
class NodeLag:
    """The event loop lag of one node, which probes it 20 times a second. The p99.9 lies between `above` and `below`, in
    seconds.
    """

    probes: int
    above: float
    """The lower bound of the histogram bucket that holds the percentile `SHARE`."""
    below: float
    checkpoints: int


def under_load(system: Raftcache, plan: Plan) -> tuple[dict[str, NodeLag], dict[str, float]]:
    """Runs puts on 100,000 keys. Returns the event loop lag of each node, and that of an idle loop at the same time."""
    keys = keys_of(KEYS)
    fill(system, keys)
    addresses, requests = random_requests(system, "put", keys)
    unary(system, plan, "", system.put_path, requests, OUTSTANDING, seconds=plan.warm_up_seconds, addresses=addresses)
    before = scrape(system)
    load = "put, event loop's lag"
    idle = idle_loop.start(plan.seconds)
    unary(system, plan, load, system.put_path, requests, OUTSTANDING, writes=True, addresses=addresses)
    after = scrape(system)
    beside = idle_loop.finish(idle, plan.seconds)
    return {name: lag_between(before[name], after[name]) for name in after}, beside


def scrape(system: Raftcache) -> dict[str, dict[str, float]]:
    """The metrics of each node, by its name."""
    return {node.name: prometheus.fetch(node) for node in system.cluster.nodes}


def lag_between(before: Mapping[str, float], after: Mapping[str, float]) -> NodeLag:
    """Returns a node's event loop lag and checkpoint count between two scrapes of its metrics."""
    above, below = prometheus.percentile_between(before, after, LAG, SHARE)
    return NodeLag(
        probes=int(after[f"{LAG}_count"] - before[f"{LAG}_count"]),
        above=above,
        below=below,
        checkpoints=int(after[CHECKPOINTS] - before[CHECKPOINTS]),
    )
