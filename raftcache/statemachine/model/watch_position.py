"""How far a watcher has come: for each range of slots, the revision up to which it has seen every change.

    version u8 | cluster u64 | namespace u32 | spans: lo u16, hi u16, revision u64        big-endian, as URL-safe base64

It names no shard and no node. So it holds on every node, and for whichever shard continues a slot's revisions.
"""

import base64
import struct
from dataclasses import dataclass
from typing import Final

from raftcache.errors import InvalidRequest
from raftcache.statemachine.model.slots import SLOT_COUNT

SPANS_PER_RANGE_MAX: Final = 16
"""A range has one span, or one for each shard that was merged into it. Each costs memory, and time for every event."""

_VERSION: Final = 1
_HEAD: Final = struct.Struct(">BQI")
_SPAN: Final = struct.Struct(">HHQ")

RevisionSpan = tuple[int, int, int]
"""The slots `[lo, hi)`, and a revision."""
SlotRanges = tuple[tuple[int, int], ...]


@dataclass(slots=True)
class WatchPosition:
    """See the module."""

    cluster: int
    spans: list[RevisionSpan]
    """Invariant: they do not overlap."""
    namespace: int = 0
    """Its number: a watcher must notice that a namespace was dropped and created again while it was away."""

    def encode(self) -> str:
        """The token that clients keep."""
        spans = b"".join([_SPAN.pack(lo, hi, revision) for lo, hi, revision in self.spans])
        return base64.urlsafe_b64encode(_HEAD.pack(_VERSION, self.cluster, self.namespace) + spans).decode()

    @staticmethod
    def decode(token: str) -> "WatchPosition":
        """Raises: `InvalidRequest`."""
        try:
            data = base64.b64decode(token, b"-_", validate=True)
            version, cluster, namespace = _HEAD.unpack_from(data)
            if version != _VERSION or len(data) > _HEAD.size + SLOT_COUNT * _SPAN.size:
                raise bad_position_error("is not one that this release gives out")
            spans = sorted([(lo, hi, revision) for lo, hi, revision in _SPAN.iter_unpack(data[_HEAD.size :])])
        except (ValueError, struct.error) as error:
            raise bad_position_error("is damaged") from error
        end = 0
        for lo, hi, _ in spans:
            if not end <= lo < hi <= SLOT_COUNT:
                raise bad_position_error("is damaged")
            end = hi
        return WatchPosition(cluster, spans, namespace)

    def within(self, ranges: SlotRanges) -> list[RevisionSpan]:
        """The spans, cut to these slots. Raises: `InvalidRequest` unless they cover all of them."""
        cut = [
            (max(lo, first), min(hi, end), revision)
            for first, end in ranges
            for lo, hi, revision in self.spans
            if lo < end and first < hi
        ]
        if sum([hi - lo for lo, hi, _ in cut]) != sum([hi - lo for lo, hi in ranges]):
            raise bad_position_error("comes from a watch of other keys")
        if len(cut) > SPANS_PER_RANGE_MAX * len(ranges):
            raise bad_position_error("does not fit the shards of this cluster")
        return cut

    def advance(self, slot: int, revision: int) -> None:
        """The span of this slot has come to `revision`."""
        self.spans = [(lo, hi, revision if lo <= slot < hi else seen) for lo, hi, seen in self.spans]


def bad_position_error(why: str) -> InvalidRequest:
    """The refusal of a token."""
    return InvalidRequest(
        f"the position {why}: watch from now, and list the keys again", metadata={"field": "position"}
    )
