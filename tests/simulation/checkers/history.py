"""Records what clients saw, and checks that it is linearizable.

Every reply carries its shard's revision, and each write has a revision of its own. So the replies themselves *claim* an
order of the writes. The history is linearizable if that order agrees with real time and makes every read return what
was last written. Passing proves linearizability; failing is a bug even if another order would fit.

The child of a split continues its parent's revisions, so each shard is checked together with its ancestors.

A write with an unknown outcome may take effect at any time after its start, or never. It counts if somebody read its
value. Values are unique, so a value identifies its write.
"""

from bisect import bisect_right
from dataclasses import dataclass, field


@dataclass(slots=True)
class Event:
    """One operation of one client. Times are simulated nanoseconds; `end_ns` is None while the outcome is unknown."""

    client: int
    kind: str
    """`put` or `get`."""
    key: bytes
    value: bytes | None
    """The value that was written or read. None means that the key was absent."""
    start_ns: int
    end_ns: int | None = None
    status: str = "unknown"
    """`ok`, `fail` (definitely no effect) or `unknown`."""
    shard: int = -1
    revision: int = 0
    mod_revision: int = 0
    """For a read that found a value, the revision of the write that it saw."""


@dataclass(slots=True)
class History:
    """All events, in the order of their starts."""

    events: list[Event] = field(default_factory=list)
    parents: dict[int, int] = field(default_factory=dict)
    """The shard from which each shard was split, if any."""

    def acknowledged(self) -> list[Event]:
        return [event for event in self.events if event.status == "ok"]


def violations(history: History) -> list[str]:
    """Returns a message for each way in which the history is not linearizable in the order of its revisions."""
    found: list[str] = []
    ok = history.acknowledged()
    for shard in sorted({event.shard for event in ok}):
        line = [shard]
        while line[-1] in history.parents:
            line.append(history.parents[line[-1]])
        mine = [event for event in ok if event.shard in line]
        found += _real_time(mine)
        found += _reads(mine, history)
    return found


def _real_time(events: list[Event]) -> list[str]:
    """Returns the violations of real-time order: if A ended before B began, A's revision is at most B's, and less if B
    is a write.
    """
    found = []
    by_end = sorted(events, key=lambda event: event.end_ns or 0)
    by_start = sorted(events, key=lambda event: event.start_ns)
    newest: Event | None = None
    position = 0
    for event in by_start:
        while position < len(by_end) and (by_end[position].end_ns or 0) < event.start_ns:
            if newest is None or by_end[position].revision > newest.revision:
                newest = by_end[position]
            position += 1
        if newest is None:
            continue
        if event.revision < newest.revision or (event.kind == "put" and event.revision == newest.revision):
            found.append(f"real time: {newest} ended before {event} began")
    return found


def _reads(events: list[Event], history: History) -> list[str]:
    """Returns the violations of the rule that a read at revision r returns its key's latest write at or before r."""
    found = []
    order: dict[bytes, dict[int, bytes]] = {}
    seen: dict[int, Event] = {}
    for event in events:
        if event.kind == "put":
            if event.revision in seen:
                found.append(f"two writes at revision {event.revision}: {seen[event.revision]} and {event}")
            seen[event.revision] = event
            order.setdefault(event.key, {})[event.revision] = event.value or b""
    written = {event.value: event for event in history.events if event.kind == "put"}
    places = {event.value: event.revision for event in events if event.kind == "put"}
    for event in events:
        if event.kind != "get" or event.value is None:
            continue
        source = written.get(event.value)
        if source is None or source.key != event.key:
            found.append(f"never written: {event}")
        elif source.status == "fail":
            found.append(f"a refused write was read: {event}")
        else:
            writes = order.setdefault(event.key, {})
            if writes.get(event.mod_revision, event.value) != event.value:
                found.append(f"another value at that revision: {event}")
            writes[event.mod_revision] = event.value
            if places.setdefault(event.value, event.mod_revision) != event.mod_revision:
                found.append(f"written twice, at revision {places[event.value]} too: {event}")
    ascending = {key: sorted(writes) for key, writes in order.items()}
    for event in events:
        if event.kind != "get":
            continue
        revisions = ascending.get(event.key, [])
        before = bisect_right(revisions, event.revision)
        expected = order[event.key][revisions[before - 1]] if before else None
        if expected != event.value:
            found.append(f"stale or lost: {event} should have read {expected!r}")
    return found
