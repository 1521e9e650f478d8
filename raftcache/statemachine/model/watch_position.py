"""The resume token of a watch: for each range of slots, the revision up to which the watcher has seen every change.

    version u8 | cluster u64 | namespace u32 | spans: lo u16, hi u16, revision u64        big-endian, as URL-safe base64

The token names no shard and no node. So it is valid on every node, and for whichever shard continues a slot's
revisions.
"""

import base64
import struct
from bisect import bisect_left
from dataclasses import dataclass
from typing import Final

from raftcache.errors import InvalidRequest
from raftcache.statemachine.model.slots import SLOT_COUNT, SlotRanges

SPANS_PER_RANGE_MAX: Final = 16
"""The most `RevisionSpan`s that a watch's resume token may have for one slot range of a shard.

A token has several if the node that issued it knew of splits that this node does not know yet. Each span costs time for
every event.
"""

_VERSION: Final = 1
_HEAD: Final = struct.Struct(">BQI")
_SPAN: Final = struct.Struct(">HHQ")

RevisionSpan = tuple[int, int, int]
"""The tuple `(lo, hi, revision)`: a watcher has seen all changes in the slots `[lo, hi)` up to that revision."""


@dataclass(slots=True)
class WatchPosition:
    """How far a watcher has read: the last revision that it has seen in each range of slots."""

    cluster: int
    spans: list[RevisionSpan]
    """The slot ranges with their last seen revisions. Invariant: the ranges do not overlap."""
    namespace: int = 0
    """The number of the watched namespace. It no longer matches if the namespace was dropped and created again."""

    def encode(self) -> str:
        """Returns the resume token."""
        spans = b"".join([_SPAN.pack(lo, hi, revision) for lo, hi, revision in self.spans])
        return base64.urlsafe_b64encode(_HEAD.pack(_VERSION, self.cluster, self.namespace) + spans).decode()

    @staticmethod
    def decode(token: str) -> "WatchPosition":
        """Parses a client's resume token. Raises: `InvalidRequest` if it is damaged or has an unknown version."""
        try:
            data = base64.b64decode(token, b"-_", validate=True)
            version, cluster, namespace = _HEAD.unpack_from(data)
            if version != _VERSION or len(data) > _HEAD.size + SLOT_COUNT * _SPAN.size:
                raise bad_position_error("was not issued by this release")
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
        """Returns the parts of `spans` that lie in one shard's slot `ranges`. `spans` must be sorted, as after
        `decode`.

        Raises: `InvalidRequest` if the spans do not cover all these slots, or are too fragmented.
        """
        spans = self.spans
        cut = [
            (max(lo, first), min(hi, end), revision)
            for first, end in ranges
            for lo, hi, revision in spans[max(0, bisect_left(spans, (first,)) - 1) : bisect_left(spans, (end,))]
            if first < hi
        ]
        if sum([hi - lo for lo, hi, _ in cut]) != sum([hi - lo for lo, hi in ranges]):
            raise bad_position_error("comes from a watch of other keys")
        if len(cut) > SPANS_PER_RANGE_MAX * len(ranges):
            raise bad_position_error("does not match the shards of this cluster")
        return cut

    def divide_like(self, later: "WatchPosition") -> None:
        """Divides the slot ranges as splits have in the watcher's `later` position, and keeps each slot's revision."""
        self.spans = self.within(tuple([(lo, hi) for lo, hi, _ in later.spans]))

    def advance(self, slot: int, revision: int) -> None:
        """Records that the watcher has seen all changes up to `revision` in the slot range that contains `slot`."""
        self.spans = [(lo, hi, revision if lo <= slot < hi else seen) for lo, hi, seen in self.spans]


def bad_position_error(why: str) -> InvalidRequest:
    """Returns the error for an unusable resume token. `why` completes the sentence "the position ..."."""
    return InvalidRequest(
        f"the position {why}: start a new watch without a position, and list the keys again",
        metadata={"field": "position"},
    )
