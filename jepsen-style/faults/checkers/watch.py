"""The six guarantees of a watch, as etcd's robustness tests name them.

    ordered        revisions never fall
    unique         no event comes twice
    atomic         the events of a revision come in one response
    reliable       no write is left out before a later event, and no event is made up
    resumable      a watch goes on exactly after the position that it was given; without one, from now
    bookmarkable   a position covers every event before it, and none after it

A `write_pair` gives both halves of an object a unique value, in one transaction. A write is known to have happened if it was
acknowledged, or if any watcher saw it.
"""

from bisect import bisect_right
from collections import defaultdict
from collections.abc import Sequence
from typing import Any

from faults.checkers.verdict import Verdict, ok, unknown, violation
from faults.history import Op

HALVES = ["a", "b"]


def check_watch(history: Sequence[Op]) -> Verdict:
    """Checks that each watch in the history is ordered, unique, atomic, reliable, resumable and bookmarkable."""
    writes = {op.argument: op for op in history if op.op == "write_pair" and op.status != "fail"}
    watches: list[Any] = [op for op in history if op.op == "watch" and op.ok]
    revisions = {value: op.revision for value, op in writes.items() if op.revision is not None}
    events = [(watch, event) for watch in watches for response in watch.result for event in response["events"]]
    for watch, (key, _, revision, value) in events:
        if value not in writes or writes[value].key != key or revisions.setdefault(value, revision) != revision:
            return violation("watch", f"reliable: nobody wrote {value} to {key} at revision {revision}", [watch])
    known: dict[str, dict[int, Op]] = defaultdict(dict)
    for value, revision in sorted(revisions.items(), key=lambda item: item[1]):
        known[writes[value].key][revision] = writes[value]
    for key, by_revision in known.items():
        ascending = list(by_revision)
        for watch in watches:
            if flaw := _flaw_of_start(watch, key, by_revision) or _flaw_of_responses(watch, key, ascending):
                return violation("watch", f"{flaw} ({key})", [watch])
    resumed = sum(watch.argument is not None for watch in watches)
    if not events or not resumed:
        return unknown("watch", "no event was seen, or no watch resumed")
    return ok("watch", f"{len(events):,} events and {resumed} resumptions keep all six guarantees", events=len(events))


def _flaw_of_start(watch: Any, key: str, writes: dict[int, Op]) -> str:
    start = watch.result[0]["position"][key]
    if watch.argument is not None:
        return "" if start == watch.argument[key] else f"resumable: it begins at {start}, not {watch.argument[key]}"
    for revision, write in writes.items():
        if write.end < watch.start_ns if revision > start else write.start_ns > watch.result[0]["at_ns"]:
            return f"resumable: now is not revision {start}, by the write at {revision}"
    return ""


def _flaw_of_responses(watch: Any, key: str, written: list[int]) -> str:
    reached, newest = watch.result[0]["position"][key], 0
    seen: set[tuple[int, str]] = set()
    for response in watch.result:
        halves: dict[int, list[str]] = defaultdict(list)
        position = response["position"][key]
        for _, half, revision, _ in (event for event in response["events"] if event[0] == key):
            if (revision, half) in seen:
                return f"unique: revision {revision} comes twice"
            if revision < newest:
                return f"ordered: revision {revision} comes after {newest}"
            if not reached < revision <= position:
                return f"bookmarkable: revision {revision} comes between the positions {reached} and {position}"
            seen.add((revision, half))
            halves[revision].append(half)
            newest = revision
        if any(found != HALVES for found in halves.values()):
            return f"atomic: a response has {dict(halves)}"
        for revision in written[bisect_right(written, reached) : bisect_right(written, position)]:
            if revision not in halves:
                return f"{'reliable' if revision < newest else 'bookmarkable'}: revision {revision} is left out"
        if position < reached:
            return f"bookmarkable: the position falls from {reached} to {position}"
        reached = position
    return ""
