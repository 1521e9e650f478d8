"""`raftcache serve` with a meter for the turns of its event loop: `python -m tests.framework.costs.metered_node serve ...`.

A turn ends before each callback that was scheduled to run soon, and otherwise after a short timer. On SIGUSR1 the node writes the costliest turn since the last such signal
to `meter.json` beside its data directory. `python -m tests.framework.costs.counted_node` also counts function calls, which makes it much slower.
"""

import asyncio
import json
import signal
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from raftcache.cli.main import main
from raftcache.node.node import Node
from raftcache.server.process import NodeProcess

TIMER_SECONDS = 0.001
"""Turns that are shorter than this are measured together, unless one of them schedules a callback."""


class Meter:
    """Measures the iterations (turns) of the event loop, and keeps the largest CPU time, number of function calls and
    `KeyTable.work_bytes` since the last report.
    """

    def __init__(self, server: Node, report: Path, is_open: Callable[[], bool], *, counts_calls: bool) -> None:
        self._is_open = is_open
        self._server = server
        self._report = report
        self._loop = asyncio.get_running_loop()
        self._events = 0
        self._largest = dict.fromkeys(self._totals(), 0)
        self._before = self._totals()
        self._timer: asyncio.TimerHandle | None = None
        """The timer that ends the current turn, or None if the end is scheduled already or measuring has not begun."""
        self._loop_call_soon = self._loop.call_soon
        self._loop.call_soon = self._call_soon  # type: ignore[method-assign]
        self._loop.add_signal_handler(signal.SIGUSR1, self._write)
        self._loop.call_later(TIMER_SECONDS, self._begin)
        if counts_calls:
            sys.setprofile(self._count)

    def _count(self, frame: object, event: str, argument: object) -> None:
        self._events += 1

    def _totals(self) -> dict[str, int]:
        replicas = self._server.engine.replicas.values() if self._server.engine is not None else ()
        return {
            "cpu_ns": time.thread_time_ns(),
            "calls": self._events // 2,  # One event for the call, and one for the return.
            "record_bytes": sum(replica.machine.table.work_bytes for replica in replicas if replica.machine),
        }

    def _measure(self) -> None:
        totals = self._totals()
        self._largest = {name: max(most, totals[name] - self._before[name]) for name, most in self._largest.items()}
        self._before = totals

    def _begin(self) -> None:
        """Leaves out the turn in which the node opens its files, before it listens to clients. Replay comes after it."""
        self._before = self._totals()
        self._loop.call_later(TIMER_SECONDS, self._end_turn if self._is_open() else self._begin)

    def _call_soon(self, *arguments: Any, **options: Any) -> asyncio.Handle:
        """Schedules a callback on the loop, and the end of the current turn before it. The timer alone would not do,
        because a fast machine runs several full turns before it is due.
        """
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
            self._loop_call_soon(self._end_turn)
        return self._loop_call_soon(*arguments, **options)

    def _end_turn(self) -> None:
        self._measure()
        self._timer = self._loop.call_later(TIMER_SECONDS, self._end_turn)

    def _write(self) -> None:
        self._measure()
        unfinished = self._report.with_suffix(".tmp")
        unfinished.write_text(json.dumps(self._largest))
        unfinished.rename(self._report)
        self._largest = dict.fromkeys(self._largest, 0)


def serve(*, counts_calls: bool) -> None:
    """Runs the command line, with a meter in the node that it starts."""
    serve_cluster = NodeProcess._serve_cluster

    async def metered(process: NodeProcess, server: Node, *others: Any) -> None:
        Meter(
            server,
            Path(process._config.node.data_dir).parent / "meter.json",
            lambda: process._opened,
            counts_calls=counts_calls,
        )
        await serve_cluster(process, server, *others)

    NodeProcess._serve_cluster = metered  # type: ignore[method-assign, assignment]
    main()


if __name__ == "__main__":
    serve(counts_calls=False)
