"""The consumer groups of a stream. For each group, the stream is a queue of three lists (`queues`):

    push ─► waiting ─► move ─► working ─► ack ─► done
    (XADD)       (XREADGROUP with `>`)   (XACK)

`working` holds the group's pending entries, in no order. A `reread` shows some of them, and a `lag` says how many entries
wait in each group. The key of an operation is `stream/group`, or `stream` if it concerns all groups.
"""

from collections.abc import Iterator, Sequence
from typing import Any

from faults.checkers.collections.queues import DONE, WAITING, WORKING, Finding, QueueEvidence, without_findings
from faults.checkers.linearizability.calls import by_key, judged_by_key
from faults.checkers.verdict import Verdict
from faults.history import Op

POLLS_MAX = 50
"""A consumer has missed its wake-up if it stays blocked while this many `lag` operations find entries for it. Clients
send those only when all faults have ended, at most ten a second. So the count outlasts the timeout of a request that the
last fault has dropped, and a slow machine gets more time.
"""


def check_consumer_groups(history: Sequence[Op]) -> Verdict:
    """Checks that each group gets each added entry as a new one exactly once and in order, that the entry is pending from
    then until its XACK and never again, and that no consumer stays blocked while its group has entries.
    """
    keys = by_key(history)
    groups = {key: [*keys.get(key.partition("/")[0], ()), *ops] for key, ops in keys.items() if "/" in key}
    verdict = judged_by_key("groups", groups, lambda ops: next(_GroupEvidence(ops).findings(), None))
    return verdict or without_findings("groups", history, "no group has lost or repeated an entry of {} additions")


class _GroupEvidence(QueueEvidence):
    """The operations on one consumer group, and those on its stream."""

    operations = ("push", "move", "ack", "reread", "lag", "snapshot")
    unordered = (WORKING, DONE)

    def findings(self) -> Iterator[Finding]:
        yield from self._invented()
        yield from self._acknowledged_by_nobody()
        yield from super().findings()
        yield from self._missed_wake_ups()

    def _read_hops(self, op: Op) -> None:
        elements: Any = op.argument if op.op == "ack" else op.result
        if op.op == "reread":
            for element in elements:
                self._saw(element, WORKING, op)
        elif op.op == "ack":
            counts: Any = op.result
            for element, was_pending in zip(elements, counts, strict=True):
                if was_pending:
                    self._read_hop(op, WORKING, DONE, element)
                else:
                    self._saw(element, DONE, op)
        else:
            super()._read_hops(op)

    def _acknowledged_by_nobody(self) -> Iterator[Finding]:
        """Yields the entries that are done without an XACK. If one with an unknown outcome names an entry, it becomes the
        entry's arrival.
        """
        acks: list[Any] = [op for op in self.ops if op.op == "ack" and op.status == "info"]
        for element, places in self.stays.items():
            done = places.get(DONE)
            if done is not None and done.arrival is None:
                done.arrival = next(
                    (op for op in acks if element in op.argument and op.start_ns < done.first.end), None
                )
                if done.arrival is None:
                    yield f"element {element} is neither new nor pending, and nobody has acknowledged it", [done.first]

    def _missed_wake_ups(self) -> Iterator[Finding]:
        polls: list[Any] = [op for op in self.ops if op.op == "lag" and op.ok]
        for op in self.ops:
            if op.extra.get("blocks") and op.end_ns is not None:
                group = op.key.partition("/")[2]
                found = [each for each in polls if op.start_ns < each.start_ns < op.end_ns and each.result[group]]
                if len(found) >= POLLS_MAX:
                    yield f"a consumer missed its wake-up while entries were {WAITING}", [op, found[0], found[-1]]
