"""Times each large call on three fresh nodes and on a fresh Valkey, and checks that both give the same results.

The time runs from the first byte to the last reply. The name of a call gives its size:

- `value-`: A value, element or message of 16 MiB.
- `keys-`: 200,000 keys in MSET, MULTI, DEL or a script.
- `arguments-`: One million arguments.
- `bytes-`: 64 MiB of changes.
- `store-`: A result of 200,000 members or 64 MiB.
- `unread-`: DEL, EXISTS or EXPIREAT of 256 values of 1 MiB.
- `evalsha-multi`: 5,000 calls of a 26 kB script in one MULTI.
- `setbit-`: The median of 100 SETBITs on bitmaps of 1 KiB and 16 MiB.
"""

import argparse
import sys
import time
from collections.abc import Sequence
from contextlib import closing
from dataclasses import dataclass, field
from pathlib import Path
from statistics import median

from benchmarks.heavy.calls import CALLS, Call, Sizes
from benchmarks.heavy.connection import Command, Connection, encoded, errors_in
from benchmarks.heavy.nodes import TURN_MS_MAX, NodeCosts, metered_nodes, observed
from benchmarks.heavy.program import parser_of, run_program
from benchmarks.measure.programs import VALKEY_SERVER
from benchmarks.measure.systems import Raftcache
from benchmarks.measure.valkey import valkey_servers
from benchmarks.run import EXIT_SKIPPED, say

MEMORY_MIB = 2048


@dataclass(frozen=True)
class Run:
    """What one server made of a call."""

    seconds: float
    replies: list[object]
    checked: list[object]
    """The replies to the call's checks."""


@dataclass
class CallResult:
    """The figures of one call. A call that raftcache did not perform has no time."""

    valkey_seconds: float
    seconds: float | None = None
    outcome: str = "ok"
    costs: NodeCosts = field(default_factory=NodeCosts)
    replay: NodeCosts | None = None
    problems: list[str] = field(default_factory=list)

    def fail(self, outcome: str, reason: str) -> None:
        self.seconds, self.outcome = None, outcome
        self.problems.append(f"{outcome}: {reason[:300]}")

    def row(self) -> dict[str, str]:
        cells = {
            "result": self.outcome,
            "ms": "-" if self.seconds is None else f"{self.seconds * 1000:,.1f}",
            "Valkey, ms": f"{self.valkey_seconds * 1000:,.1f}",
            "ratio": "-" if self.seconds is None else f"{self.seconds / self.valkey_seconds:,.1f}",
            "longest turn, ms": _turn(self.costs),
            "elections": str(self.costs.elections),
            "peak MiB": str(self.costs.memory_mib),
        }
        if self.replay:
            cells |= {"turn in replay, ms": _turn(self.replay), "MiB in replay": str(self.replay.memory_mib)}
        return cells


def _turn(costs: NodeCosts) -> str:
    return f"{costs.turn_ms} (too long)" if costs.turn_ms > TURN_MS_MAX else str(costs.turn_ms)


def _in_turn(port: int, commands: Sequence[Command]) -> list[object]:
    """Sends each command after the reply to the one before, and returns the replies."""
    with closing(Connection(port)) as connection:
        return [connection.call(*command) for command in commands]


def _timed(port: int, call: Call) -> tuple[float, list[object]]:
    """Returns the seconds from the call's first byte to its last reply, and the replies."""
    parts = [[command] for command in call.commands] if call.is_repeated else [call.commands]
    seconds, replies = [], []
    with closing(Connection(port)) as connection, closing(Connection(port)) as subscriber:
        if call.channel:
            subscriber.call("SUBSCRIBE", call.channel)
        for part in parts:
            request, began = encoded(part), time.perf_counter()
            replies += connection.exchange(request, len(part))
            if call.channel and replies == [1]:
                replies += subscriber.read(1)
            seconds.append(time.perf_counter() - began)
    return median(seconds), replies


def run_on_valkey(call: Call, directory: Path) -> Run:
    with valkey_servers(directory, replicas=0) as valkey:
        filled = _in_turn(valkey.port, [["FLUSHALL"], *call.filling])
        run = Run(*_timed(valkey.port, call), _in_turn(valkey.port, call.checks))
    errors = [*errors_in([filled, run.replies, run.checked])]
    assert not errors, f"Valkey refuses the call: {errors[0]}"
    return run


def judge(result: CallResult, *, run: Run, expected: Run, checked_before: list[object]) -> None:
    """Records the time of `run` if it did what Valkey did, and otherwise what went wrong."""
    if error := next(errors_in(run.replies), ""):
        is_definite = not error.startswith("UNCERTAIN") and not isinstance(run.replies[-1], OSError)
        if run.checked == checked_before:
            result.fail("refused" if is_definite else "no result", error)
        elif run.checked == expected.checked and not is_definite:
            result.fail("no result", f"{error}; the call took effect")
        else:
            result.fail("WRONG", f"the data has changed in spite of: {error}")
    elif run.replies != expected.replies:
        result.fail("WRONG", "the replies are not Valkey's")
    elif run.checked != expected.checked:
        result.fail("WRONG", next(errors_in(run.checked), "the data is not Valkey's"))
    else:
        result.seconds = run.seconds


def _replay(system: Raftcache, call: Call, result: CallResult, checked: list[object]) -> None:
    """Kills and restarts all nodes, and records what it costs them to apply their logs again."""
    cluster = system.cluster
    with observed(cluster) as result.replay:
        for node in cluster.nodes:
            node.kill()
        cluster.restart(*cluster.nodes)
        _in_turn(system.redis_endpoint().port, [["DBSIZE"]])
    result.replay.elections = 0  # A restart needs them.
    result.problems += result.replay.problems(MEMORY_MIB)
    if checked != _in_turn(system.redis_endpoint().port, call.checks):
        result.fail("WRONG", "a restart has changed the data")


def measure(name: str, scratch: Path, options: argparse.Namespace) -> CallResult:
    call = CALLS[name](Sizes().scaled(options.scale))
    expected = run_on_valkey(call, scratch / "valkey")
    result = CallResult(expected.seconds, replay=NodeCosts() if options.replay else None)
    with metered_nodes(scratch / "raftcache", memory_mib=MEMORY_MIB, tree=options.tree) as system:
        port = system.redis_endpoint().port
        # The first write of a database creates it, which is not part of the call.
        if error := next(errors_in(_in_turn(port, [["SET", "key", ""], ["DEL", "key"], *call.filling])), ""):
            result.fail("not filled", error)
            return result
        checked_before = _in_turn(port, call.checks)
        with observed(system.cluster) as result.costs:
            seconds, replies = _timed(port, call)
        result.problems += result.costs.problems(MEMORY_MIB)
        if not all(node.running for node in system.cluster.nodes):
            result.fail("node ended", "the data was not checked")
            return result
        run = Run(seconds, replies, _in_turn(port, call.checks))
        judge(result, run=run, expected=expected, checked_before=checked_before)
        if options.replay:
            _replay(system, call, result, run.checked)
    return result


def main() -> int:
    parser = parser_of(__doc__, CALLS)
    parser.add_argument("--scale", type=float, default=1.0, help="a factor for all sizes")
    parser.add_argument("--replay", action="store_true", help="also kill and restart all nodes after each call")
    options = parser.parse_args()
    if problem := VALKEY_SERVER.problem():
        say(problem)
        return EXIT_SKIPPED
    return run_program(options, measure)


if __name__ == "__main__":
    sys.exit(main())
