"""What a storm of elections costs the journal of events: `python -m benchmarks.operations.events`, a few seconds of one core."""

import time
from collections.abc import Callable

from raftcache.clock import SystemClock
from raftcache.telemetry.events import EventFilter
from raftcache.telemetry.journal import EventJournal

ELECTIONS = 1_000
STORMS = 150
"""How often the elections are repeated, which is enough to fill the journal."""


def cpu_ms(work: Callable[[], object], times: int = 1) -> float:
    """Calls `work` several times, and returns the mean CPU time of one call in milliseconds."""
    began = time.process_time()
    for _ in range(times):
        work()
    return (time.process_time() - began) * 1000 / times


def main() -> None:
    journal, keeper = (EventJournal(1 << 61, name, SystemClock().wall_ms, run=name * 6) for name in ("n1", "n2"))

    def storm() -> None:
        for shard in range(ELECTIONS):
            journal.record("leader_elected", {"shard": shard, "term": 7, "reason": "the leader on n3 fell silent"})
        journal.end_round()

    storm()
    print(f"{ELECTIONS} elections in a second: {len(journal.lines())} lines, {sum(map(len, journal.lines()))} bytes")
    print(f"recording them: {cpu_ms(storm, STORMS):.1f} ms of CPU time")
    print(f"after {STORMS} such storms: {sum(map(len, journal.lines()))} bytes")
    print(f"loading that journal: {cpu_ms(lambda: keeper.merge(journal.lines())):.1f} ms")
    print(f"answering `raftcache events`: {cpu_ms(lambda: journal.select(EventFilter()), 20):.1f} ms")


if __name__ == "__main__":
    main()
