"""The stored form of an event, and the filter with which operators select events.

On disk and between nodes an event is one line of ASCII: time, id and JSON. Lines sort by time, and copies of an event
are equal, so journals are merged without parsing them. Readers ignore JSON keys that they do not know.
"""

import itertools
import json
import re
from array import array
from collections import defaultdict
from collections.abc import Callable, Hashable, Iterator, Mapping
from dataclasses import dataclass

from raftcache.errors import InvalidRequest
from raftcache.telemetry.names import EventLevel

LIMIT_DEFAULT = 100
LIMIT_MAX = 5_000
"""The most events that one request may ask for, which is about what a journal holds."""
NAMES_MAX = 100
SEARCH_CHARACTERS_MAX = 200
LINE_BYTES_MAX = 32 << 10
REPEATS_DEFAULT = 5
"""How many events of one name and subject an overview shows. A few such names still fit on one screen."""

# A bytes literal, which may be cut off. Inside another literal its quotes are escaped, and its end is uncertain.
# So is the end of one in which another seems to begin: the first may be a name, as in '/mnt/b'.
_BYTES = re.compile(r"""(?<!\w-)\bb(?:(['"])(?:\bb\\*['"].*|\\.|(?!\1)[^\\])*\1?|\\+['"].*)""", re.DOTALL)


def redact_keys(text: str) -> str:
    """Returns an error message with every bytes literal, which may be a user's key or value, replaced by `<hidden>`.
    Only the node's own log shows them.
    """
    return _BYTES.sub("<hidden>", text)


@dataclass(slots=True)
class JournalEvent:
    """An event in a journal. It may stand for `count` events of the same name that happened within a second."""

    id: str
    time_ms: int
    """When the event happened, in milliseconds since 1970 by its node's clock."""
    level: EventLevel
    name: str
    node: int
    node_name: str
    count: int
    shards: list[int]
    fields: dict[str, str]
    """The event's details as text. An aggregate of several events has only the fields that they all share."""

    @property
    def subject(self) -> tuple[str, ...]:
        """The peer, namespace and user that the event is about. Events of one name *repeat* each other if it is equal."""
        return self.fields.get("peer", ""), self.fields.get("namespace", ""), self.fields.get("user", "")

    def encode(self) -> str:
        """Returns the event as one line of ASCII, which sorts by time."""
        body = {
            "level": self.level,
            "name": self.name,
            "node": [self.node, self.node_name],
            "count": self.count,
            "shards": self.shards,
            "fields": self.fields,
        }
        return f"{self.time_ms:014d} {self.id} {json.dumps(body, separators=(',', ':'))}"

    @staticmethod
    def decode(line: str) -> "JournalEvent":
        """Parses a line that `encode` has written. Raises: `ValueError`."""
        try:
            if len(line) > LINE_BYTES_MAX or not line.isascii() or "\n" in line:
                raise ValueError("an event is one short line of ASCII")
            time_ms, id_, text = line.split(" ", 2)
            body = json.loads(text)
            node, node_name = body["node"]
            return JournalEvent(
                id=id_,
                time_ms=_check_unsigned(int(time_ms), bits=47),
                level=EventLevel(body["level"]),
                name=str(body["name"]),
                node=_check_unsigned(node, bits=64),
                node_name=str(node_name),
                count=_check_unsigned(body["count"], bits=32),
                shards=array("I", body["shards"]).tolist(),
                fields={name: str(value) for name, value in body["fields"].items()},
            )
        except (KeyError, TypeError, AttributeError, OverflowError) as error:
            raise ValueError(f"no event: {error!r}") from error


def _check_unsigned(number: int, *, bits: int) -> int:
    """Returns `number` if it is an unsigned integer of at most `bits` bits. Raises: `ValueError`."""
    if number >> bits:
        raise ValueError(f"{number} does not fit into {bits} bits")
    return number


@dataclass(slots=True, frozen=True, kw_only=True)
class EventFilter:
    """A query for journal events: the newest `limit` events that meet all conditions."""

    since_ms: int = 0
    level: int = EventLevel.INFO
    names: tuple[str, ...] = ()
    excluded_names: tuple[str, ...] = ()
    node: tuple[str, ...] = ()
    """The name and id, as far as known, of the node that reported the events or is their `peer`. Empty means any node."""
    shard: int | None = None
    search: str = ""
    """Text that the name or a field's value must contain, in any case."""
    search_peers: tuple[str, ...] = ()
    """The ids of the nodes whose names contain `search`. A `peer` field may store the id, and is shown as the name."""
    limit: int = LIMIT_DEFAULT
    repeats_max: int = 0
    """If not 0, the most events of one name and subject. `limit` then leaves out the most frequent names first."""

    def check(self) -> None:
        """Raises: `InvalidRequest` if the query would cost too much."""
        for field, size, size_max in (
            ("limit", self.limit, LIMIT_MAX),
            ("names", len(self.names), NAMES_MAX),
            ("excluded_names", len(self.excluded_names), NAMES_MAX),
            ("search", len(self.search), SEARCH_CHARACTERS_MAX),
        ):
            if size > size_max:
                what = "the limit" if field == "limit" else f"the length of `{field}`"
                raise InvalidRequest(f"{what} must be at most {size_max}", metadata={"field": field})

    def matches(self, event: JournalEvent) -> bool:
        """Returns whether `event` meets all conditions."""
        return (
            event.time_ms >= self.since_ms
            and event.level >= self.level
            and (not self.names or event.name in self.names)
            and event.name not in self.excluded_names
            and (
                not self.node or not {event.node_name, str(event.node), event.fields.get("peer")}.isdisjoint(self.node)
            )
            and (self.shard is None or self.shard in event.shards)
            and (
                not self.search
                or self.search.lower() in " ".join([event.name, *event.fields.values()]).lower()
                or event.fields.get("peer") in self.search_peers
            )
        )

    def apply_limits(self, events: Mapping[str, JournalEvent]) -> list[str]:
        """Returns the lines that `limit` and `repeats_max` keep, oldest first. `events` maps lines to their events."""
        lines = sorted(events, reverse=True)
        if self.repeats_max:
            repeats = _ranks(lines, lambda line: (events[line].name, events[line].subject))
            lines = sorted((line for line in lines if repeats[line] < self.repeats_max), key=repeats.__getitem__)
            lines.sort(key=_ranks(lines, lambda line: events[line].name).__getitem__)
        return sorted(lines[: self.limit])


def _ranks(lines: list[str], group_of: Callable[[str], Hashable]) -> dict[str, int]:
    """Returns for each line how many of its group come before it."""
    counters = defaultdict[Hashable, Iterator[int]](itertools.count)
    return {line: next(counters[group_of(line)]) for line in lines}


def parse_level(name: str) -> int:
    """Returns the level of a filter, for which "" means `info`. Raises: `InvalidRequest`."""
    if name not in ("", "info", "warning", "error"):
        raise InvalidRequest("the level must be info, warning or error", metadata={"field": "level"})
    return EventLevel[name.upper() or "INFO"].value
