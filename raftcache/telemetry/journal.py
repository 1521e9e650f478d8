"""The recent events that a node remembers: its own, and copies from other nodes.

Rules of this file:
- Bursts are aggregated. Beyond `UNMERGED_MAX` events of one name in a round (one second), those with the same reason
  and subject become one event with a count.
- A full journal drops an event of the name that takes the most space: the oldest of its most frequent user's most
  frequent subject. So elections never displace the one report of damage, nor one user's drops that of another.
- Any thread may call. Nothing here waits for a disk or a network: the code that saves and replicates events fetches
  what it lacks.

Caveat: the age of an event depends on the wall clock of its node.
"""

import itertools
import threading
from bisect import bisect_left, insort
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence

from raftcache.telemetry.events import LINE_BYTES_MAX, EventFilter, JournalEvent, redact_keys
from raftcache.telemetry.names import EVENTS, EventLevel

BYTES_MAX = 1 << 20
"""The size limit of a journal's lines together, which is four to five thousand events."""
UNMERGED_MAX = 16
"""How many events of one name are kept individually in one second. It is enough to report the failover of a small
cluster shard by shard.
"""
AGGREGATES_MAX = 32
"""The most groups of merged events per second, one for each name, reason and subject. Further events are merged by name
alone.
"""
SHARDS_MAX = 2_048
"""The most shard ids that an aggregated event lists. That many take up to 12 KiB."""
FIELD_CHARACTERS_MAX = 500

UNJOURNALED_EVENTS = frozenset({"leader_changed", "replica_opened", "peer_disconnected", "library_log"})
"""The events that are logged but not journaled. `leader_elected`, `node_started` and `peer_unreachable` say the same in
fewer lines, and a library may log secrets.
"""
JOURNALED_EVENTS = {
    name: level for name, (level, _) in EVENTS.items() if level >= EventLevel.INFO and name not in UNJOURNALED_EVENTS
}
"""The level of each event that goes into the journal, by name."""


class _DropOrder:
    """Lines in nested groups. The next to drop is that of the largest group, and the oldest among equals."""

    def __init__(self) -> None:
        self._count = 0
        self._groups: dict[str, _DropOrder] = {}
        self._ranking: list[tuple[int, str, str]] = []
        """The sorted `_rank` of each group. An innermost group has its lines here instead."""

    def add(self, line: str, path: Sequence[str]) -> None:
        """Adds a line to the group whose keys, from the outermost, are `path`. All paths have the same length."""
        self._count += 1
        if not path:
            insort(self._ranking, (0, line, ""))
            return
        key = path[0]
        if key in self._groups:
            del self._ranking[bisect_left(self._ranking, self._rank(key))]
        self._groups.setdefault(key, _DropOrder()).add(line, path[1:])
        insort(self._ranking, self._rank(key))

    def pop(self) -> str:
        """Removes and returns the next line to drop."""
        self._count -= 1
        _, line, key = self._ranking.pop(0)
        if (group := self._groups.pop(key, None)) and group._count > 1:
            group.pop()
            self._groups[key] = group
            insort(self._ranking, self._rank(key))
        return line

    def _rank(self, key: str) -> tuple[int, str, str]:
        """Returns a group's negated size, its next line to drop, and its key."""
        group = self._groups[key]
        return -group._count, group._ranking[0][1], key


class EventJournal:
    """A bounded, thread-safe store of recent events from this node and others. `raftcache events` reads it.

    An *aggregate* is one event with a count, into which the surplus events of a round are merged.
    """

    def __init__(
        self, node: int, name: str, wall_ms: Callable[[], int], *, run: str, bytes_max: int = BYTES_MAX
    ) -> None:
        """`node` and `name` identify this node. `run` is the prefix of its event ids, and must be unique to this
        process across the cluster.
        """
        self.run = run
        self.version = 0
        """A counter that grows with each added event, so that readers can tell whether anything is new."""
        self.on_added: Callable[[], None] = lambda: None
        self._node, self._name = node, _field_text(name)
        self._wall_ms = wall_ms
        self._bytes_max = bytes_max
        self._lock = threading.Lock()
        self._numbers = itertools.count()
        self._events: dict[str, JournalEvent] = {}
        """All stored events, by their encoded lines."""
        self._drop_orders = defaultdict[str, _DropOrder](_DropOrder)
        """The encoded lines of each event name, grouped by user and then by subject."""
        self._bytes: Counter[str] = Counter()
        self._round: Counter[str] = Counter()
        """The number of this node's events of each name since the last `end_round`."""
        self._aggregates: dict[tuple[str, ...], JournalEvent] = {}

    def record(self, name: str, fields: Mapping[str, object]) -> None:
        """Stores or aggregates an event of this node, if it is one of `JOURNALED_EVENTS`."""
        if name not in JOURNALED_EVENTS:
            return
        shard = fields.get("shard")
        event = JournalEvent(
            id=f"{self.run}-{next(self._numbers):06x}",
            time_ms=self._wall_ms(),
            level=JOURNALED_EVENTS[name],
            name=name,
            node=self._node,
            node_name=self._name,
            count=1,
            shards=[shard] if isinstance(shard, int) and shard >= 0 else [],
            fields={key: _field_text(value) for key, value in fields.items() if key != "shard"},
        )
        with self._lock:
            self._round[name] += 1
            if self._round[name] <= UNMERGED_MAX:
                self._add(event.encode(), event)
            else:
                self._aggregate(event)

    def end_round(self) -> None:
        """Stores the aggregates and begins a new round. Call it once a second."""
        with self._lock:
            for event in self._aggregates.values():
                event.shards = sorted(set(event.shards))
                self._add(event.encode(), event)
            self._aggregates.clear()
            self._round.clear()

    def merge(self, lines: Iterable[str]) -> None:
        """Adds the encoded events that the journal lacks. Raises: `ValueError` at the first malformed line."""
        with self._lock:
            for line in lines:
                if line not in self._events:
                    self._add(line, JournalEvent.decode(line))

    def lines(self) -> set[str]:
        """Returns the encoded lines of all stored events."""
        with self._lock:
            return set(self._events)

    def select(self, wanted: EventFilter) -> tuple[list[str], dict[str, int]]:
        """Returns the encoded events that `wanted` asks for, oldest first, and how many of each name match without its limits."""
        with self._lock:
            matching = {line: event for line, event in self._events.items() if wanted.matches(event)}
        return wanted.apply_limits(matching), dict(Counter(event.name for event in matching.values()))

    def _aggregate(self, event: JournalEvent) -> None:
        """Merges `event` into this round's aggregate with the same name, reason and subject, or starts one."""
        key = event.name, event.fields.get("reason", ""), *event.subject
        if key not in self._aggregates and len(self._aggregates) >= AGGREGATES_MAX:
            key = event.name, ""
        aggregate = self._aggregates.setdefault(key, event)
        if aggregate is not event:
            aggregate.count += 1
            aggregate.shards += event.shards[: SHARDS_MAX - len(aggregate.shards)]
            aggregate.fields = {
                name: value
                for name, value in aggregate.fields.items()
                if event.fields.get(name) == value or name == "restore_before"  # The first such time holds for all.
            }

    def _add(self, line: str, event: JournalEvent) -> None:
        """Stores an event, and drops old ones while the journal is too large. The caller holds the lock."""
        if len(line) > LINE_BYTES_MAX:
            event.fields = {}
            line = event.encode()
        self._events[line] = event
        self._drop_orders[event.name].add(line, (event.fields.get("user", ""), " ".join(event.subject)))
        self._bytes[event.name] += len(line)
        while self._bytes.total() > self._bytes_max:
            self._drop(max(self._bytes, key=self._bytes.__getitem__))
        self.version += 1
        self.on_added()

    def _drop(self, name: str) -> None:
        """Removes one event with this `name`, to make space."""
        line = self._drop_orders[name].pop()
        del self._events[line]
        self._bytes[name] -= len(line)
        if not self._bytes[name]:
            del self._drop_orders[name], self._bytes[name]


def newest_lines(lines: Iterable[str], bytes_max: int) -> list[str]:
    """Returns the newest encoded events that fit into `bytes_max` together, newest first."""
    found = []
    for line in sorted(lines, reverse=True):
        bytes_max -= len(line)
        if bytes_max < 0:
            break
        found.append(line)
    return found


def _field_text(value: object) -> str:
    """Returns an event field as text of bounded length, with users' keys and values hidden."""
    text = f"{value:.3f}" if isinstance(value, float) else redact_keys(str(value))
    # A file's name may hold surrogates, which protobuf refuses.
    return text[:FIELD_CHARACTERS_MAX].encode(errors="replace").decode()
