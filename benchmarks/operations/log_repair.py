"""What clients notice of a damaged log: `python -m benchmarks.operations.log_repair [KEYS]`, about a minute.

Python clients write all the time. A bit flips in a segment of the running leader, which the scrub finds; then in one of a killed
leader; then in all three logs, at different entries.
"""

import itertools
import sys
import time

from benchmarks.measure.systems import Raftcache, raftcache_cluster
from benchmarks.run import TOP, say, scratch_directory
from benchmarks.suite.failures import HEAL_SECONDS, writing
from benchmarks.suite.throughput import fill, keys_of
from raftcache.client import Client
from tests.framework.processes.cluster import Node, wait_until

KEYS = 20_000
"""The number of keys. It is small enough that a pass of the scrub takes its minimum, half a minute."""
_marks = (b"<mark %d>" % number for number in itertools.count())


def flip(node: Node, mark: bytes) -> None:
    """Flips one bit in the node's log, in the entry that contains `mark`."""
    for path in sorted(node.data.glob("log/*.wal")):
        with path.open("r+b") as file:
            if (offset := file.read().find(mark)) >= 0:
                file.seek(offset)
                file.write(bytes([mark[0] ^ 1]))
                return
    raise LookupError(f"{mark!r} is not in the log of {node.name}")


def measure(system: Raftcache, what: str, victims: list[Node], *, killed: bool) -> None:
    """Damages the logs of the victims under load, and prints the time to repair, the failed requests and the lost
    writes.
    """
    cluster = system.cluster
    marks = [next(_marks) for _ in victims]
    repaired = [len(node.events("log_repaired")) for node in victims]

    def is_repaired() -> bool:
        now = [len(node.events("log_repaired")) for node in victims]
        return all(after > before for before, after in zip(repaired, now, strict=True)) and cluster.info().healthy

    with Client(cluster.endpoints) as client:
        for mark in marks:
            client.put(mark, mark)
            wait_until(cluster.caught_up, "every node to have the entry in a batch of its own")
        with writing(system) as seen:
            wait_until(lambda: len(seen.acknowledged) > 500, "the load")
            began = time.monotonic()
            for node, mark in zip(victims, marks, strict=True):
                if killed:
                    node.kill()
                flip(node, mark)
            if killed:
                cluster.restart(*victims)
            wait_until(is_repaired, "the repair", HEAL_SECONDS)
            seconds = time.monotonic() - began
        lost = sum(client.get(mark) is None for mark in marks)
    failed = seen.failures.total()
    say(
        f"{what:16} healthy after {seconds:5.1f} s; {failed} of {seen.requests} requests failed, "
        f"longest pause {seen.longest_gap():.2f} s; {lost} of {len(marks)} damaged writes lost"
    )


def main() -> None:
    with scratch_directory(TOP / "build") as scratch, raftcache_cluster(scratch / "log_repair") as system:
        fill(system, keys_of(int(sys.argv[1]) if sys.argv[1:] else KEYS))
        measure(system, "running leader", [system.leader_node()], killed=False)
        measure(system, "killed leader", [system.leader_node()], killed=True)
        measure(system, "all three killed", system.cluster.nodes, killed=True)


if __name__ == "__main__":
    main()
