"""The events that a node remembers: its own, and the copies that other nodes gave it.

Rules of this file:
- a storm is folded: beyond `UNMERGED_MAX` events of one name in a round, those with the same reason become one, with their count;
- a full journal drops the oldest event of the name that takes most room. So elections never displace the one report of damage;
- any thread may call. Nothing here waits for a disk or a network: `server.journal_file` and `node.admin.event_replication` fetch what they lack.

Caveat: age is by the wall clocks of the nodes.
"""

import heapq
import itertools
import threading
from collections import Counter
from collections.abc import Callable, Iterable, Mapping

from raftcache.telemetry.events import LINE_BYTES_MAX, EventFilter, JournalEvent, redact_keys
from raftcache.telemetry.names import EVENTS, EventLevel

BYTES_MAX = 1 << 20
"""Of all lines: four to five thousand events."""
UNMERGED_MAX = 16
"""A small cluster's failover is told shard by shard."""
AGGREGATES_MAX = 32
"""In one round. Beyond it, events are folded whatever their reasons."""
SHARDS_MAX = 2_048
"""That a folded event lists: 12 KiB at most."""
FIELD_CHARACTERS_MAX = 500

UNJOURNALED_EVENTS = frozenset({"leader_changed", "replica_opened", "peer_disconnected", "library_log"})
"""Not kept: `leader_elected`, `node_started` and `peer_unreachable` say the same in fewer lines, and a library may log secrets."""
JOURNALED_EVENTS = {
    name: level for name, (level, _) in EVENTS.items() if level >= EventLevel.INFO and name not in UNJOURNALED_EVENTS
}


class EventJournal:
    """See the module."""

    def __init__(
        self, node: int, name: str, wall_ms: Callable[[], int], *, run: str, bytes_max: int = BYTES_MAX
    ) -> None:
        """`run`: a word that no other process has, of this node or another."""
        self.run = run
        self.version = 0
        """Grows with each event that is added."""
        self.on_added: Callable[[], None] = lambda: None
        self._node, self._name = node, _field_text(name)
        self._wall_ms = wall_ms
        self._bytes_max = bytes_max
        self._lock = threading.Lock()
        self._numbers = itertools.count()
        self._events: dict[str, JournalEvent] = {}
        """By their lines."""
        self._heaps: dict[str, list[str]] = {}
        """The lines by name, the oldest on top."""
        self._bytes: Counter[str] = Counter()
        self._round: Counter[str] = Counter()
        """Own events of this round, by name."""
        self._aggregates: dict[tuple[str, str], JournalEvent] = {}

    def record(self, name: str, fields: Mapping[str, object]) -> None:
        """Something happened at this node."""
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
        """Adds what was folded. Called once a second."""
        with self._lock:
            for event in self._aggregates.values():
                event.shards = sorted(set(event.shards))
                self._add(event.encode(), event)
            self._aggregates.clear()
            self._round.clear()

    def merge(self, lines: Iterable[str]) -> None:
        """Adds those that are new. Raises: `ValueError` at the first that is no event."""
        with self._lock:
            for line in lines:
                if line not in self._events:
                    self._add(line, JournalEvent.decode(line))

    def lines(self) -> set[str]:
        """All that it holds."""
        with self._lock:
            return set(self._events)

    def select(self, wanted: EventFilter) -> list[str]:
        """The lines of the wanted events, oldest first."""
        with self._lock:
            return sorted(line for line, event in self._events.items() if wanted.matches(event))[-wanted.limit :]

    def _aggregate(self, event: JournalEvent) -> None:
        key = event.name, event.fields.get("reason", "")
        if key not in self._aggregates and len(self._aggregates) >= AGGREGATES_MAX:
            key = event.name, ""
        fold = self._aggregates.setdefault(key, event)
        if fold is not event:
            fold.count += 1
            fold.shards += event.shards[: SHARDS_MAX - len(fold.shards)]
            fold.fields = {name: value for name, value in fold.fields.items() if event.fields.get(name) == value}

    def _add(self, line: str, event: JournalEvent) -> None:
        if len(line) > LINE_BYTES_MAX:
            event.fields = {}
            line = event.encode()
        self._events[line] = event
        heapq.heappush(self._heaps.setdefault(event.name, []), line)
        self._bytes[event.name] += len(line)
        while self._bytes.total() > self._bytes_max:
            self._drop_oldest(max(self._bytes, key=self._bytes.__getitem__))
        self.version += 1
        self.on_added()

    def _drop_oldest(self, name: str) -> None:
        line = heapq.heappop(self._heaps[name])
        del self._events[line]
        self._bytes[name] -= len(line)
        if not self._heaps[name]:
            del self._heaps[name], self._bytes[name]


def newest_lines(lines: Iterable[str], bytes_max: int) -> list[str]:
    """As many lines as fit, newest first."""
    found = []
    for line in sorted(lines, reverse=True):
        bytes_max -= len(line)
        if bytes_max < 0:
            break
        found.append(line)
    return found


def _field_text(value: object) -> str:
    text = f"{value:.3f}" if isinstance(value, float) else redact_keys(str(value))
    # A file's name may hold surrogates, which protobuf refuses.
    return text[:FIELD_CHARACTERS_MAX].encode(errors="replace").decode()
