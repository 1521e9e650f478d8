"""What the costliest requests cost a node: the longest stall of its event loop, and its peak memory.

The loads are those of `tests/framework/costs`, at the full size that the limits allow. A stall is the CPU time of one event-loop iteration, so
other programs on the machine add little to it. `python -m benchmarks.cpu.request_costs WORD ...` runs the RPCs, paths and Redis commands
whose names contain one of the words. The names of the latter are like `redis mget:`, `redis combined:` and `redis collections:`.
"""

import sys
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory

from benchmarks.cpu import redis_costs
from raftcache.clock import NS_PER_SECOND
from tests.framework.costs import rpcs
from tests.framework.costs.measuring import Cost, bugs_of, cost_of, metered_cluster
from tests.framework.costs.rpcs import Caller, Load, Sizes

QUICK = Sizes(calls=100, large_keys=40, watchers=2_000)


@dataclass(frozen=True)
class RequestCost:
    """The worst stall and the peak memory of a node under one load."""

    stall_seconds: float
    """The CPU time of the longest event-loop iteration."""
    memory_bytes: int
    """The peak of the node's anonymous memory."""


def measure(
    root: Path, sizes: Sizes, say: Callable[[str], None], *, grpc_server: str = "http2", only: Sequence[str] = ("",)
) -> dict[str, RequestCost]:
    """Sends every load to a fresh node, and returns the costs by the loads' names.

    Raises: `RuntimeError` if a load misses its aim, or the node logs a bug.
    """
    costs: dict[str, RequestCost] = {}

    def is_wanted(name: str) -> bool:
        return any(word in name for word in only)

    def note(name: str, cost: Cost, responses: str) -> None:
        costs[name] = RequestCost(cost.cpu_ns / NS_PER_SECOND, cost.memory_bytes)
        say(f"  {name:72} {cost.cpu_ns / 1e6:5.0f} ms {cost.memory_bytes >> 20:4} MiB  {responses}")

    with metered_cluster(
        root, counts_calls=False, settings={"grpc.server": grpc_server, "console.key_browser": "local"}
    ) as cluster:
        caller = Caller(cluster.nodes[0], sizes)
        with caller.channel:
            caller.fill()
            for load in _loads(caller, is_wanted):
                statuses: Counter[str] = Counter()
                cost = cost_of(cluster, lambda: statuses.update(load.send()))  # noqa: B023 - called at once
                note(load.name, cost, ", ".join(f"{count} {status}" for status, count in statuses.most_common()))
                if load.expected and load.expected not in statuses:
                    raise RuntimeError(f"no response to the load {load.name!r} had the status {load.expected}")
        if bugs := bugs_of(cluster.nodes[0]):
            raise RuntimeError(f"the node has logged bugs: {bugs}")
    for name, cost, ending in redis_costs.measure(root / "redis", is_wanted, quick=sizes == QUICK):
        note(name, cost, ending)
    return costs


def _loads(caller: Caller, is_wanted: Callable[[str], bool]) -> Iterator[Load]:
    for method in filter(is_wanted, rpcs.METHODS):
        yield from rpcs.loads_of(caller, method)
    for path in filter(is_wanted, rpcs.ADMIN_PATHS):
        yield from rpcs.admin_loads(caller, path)
    if is_wanted("replay"):
        yield rpcs.replay(caller)


if __name__ == "__main__":
    with TemporaryDirectory(prefix="request-costs-") as scratch:
        measure(Path(scratch), Sizes(), lambda line: print(line, flush=True), only=sys.argv[1:] or ("",))
