"""The stored form of an event, and the filter with which operators select events.

On disk and between nodes an event is one line of ASCII: time, id and JSON. Lines sort by time, and copies of an event
are equal, so journals are merged without parsing them. Readers ignore JSON keys that they do not know.
"""

import json
import re
from array import array
from dataclasses import dataclass

from raftcache.telemetry.names import EventLevel

LIMIT_DEFAULT = 100
LIMIT_MAX = 5_000
"""The most events that one request may ask for, which is about what a journal holds."""
LINE_BYTES_MAX = 32 << 10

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
    node: str = ""
    """The name or id of the node that reported the events, which may have left the cluster. Empty means any node."""
    shard: int | None = None
    limit: int = LIMIT_DEFAULT

    def matches(self, event: JournalEvent) -> bool:
        """Returns whether `event` meets all of the filter's conditions on time, level, name, node and shard."""
        return (
            event.time_ms >= self.since_ms
            and event.level >= self.level
            and (not self.names or event.name in self.names)
            and (not self.node or self.node in (event.node_name, str(event.node)))
            and (self.shard is None or self.shard in event.shards)
        )
