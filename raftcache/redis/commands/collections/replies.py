"""Builds the long replies of commands on collections a page at a time, so that encoding them never stalls the event
loop.
"""

from io import BytesIO
from typing import Any, Final

from raftcache.redis.protocol.replies import EncodedReply, encode, encoded_bytes
from raftcache.redis.runtime.limits import ELEMENT_WORK_BYTES, check_reply_bytes
from raftcache.redis.runtime.slot_view import SlotView
from raftcache.statemachine.collections.nodes import interleave

ARRAY: Final = b"*"
MAP: Final = b"%"
SET: Final = b"~"
"""The first byte of a set in RESP3. RESP2 sends sets and maps as arrays."""


class ReplyBuilder:
    """Builds the array, map or set that a Redis command returns, and encodes each element as it is added.

    The reply's memory is charged to `view.meter`. Over the limit, the methods raise `BatchTooLarge` or `MemoryShort`.
    """

    def __init__(self, view: SlotView, kind: bytes = ARRAY) -> None:
        """Starts an empty reply. `kind` is `ARRAY`, `MAP` or `SET`. A map's elements alternate: key, value, key, ..."""
        self.count = 0
        """The number of elements that were added."""
        self._view = view
        self._kind = kind if view.protocol == 3 else ARRAY
        self._data = BytesIO()

    def add(self, elements: list[Any]) -> None:
        """Appends `elements`, each of which may be any reply, such as a byte string, a float or a list. It may pause."""
        protocol = self._view.protocol
        self._view.meter.count_read(size := encoded_bytes(elements))
        data = b"".join([encode(element, protocol) for element in elements])
        self._view.meter.release_read(size - len(data))
        self._data.write(data)
        self.count += len(elements)
        check_reply_bytes(self._data.tell(), self._view.limits.batch_reply_bytes_max)
        self._view.meter.pace(len(data) + ELEMENT_WORK_BYTES * len(elements))

    def has_room(self, strings: list[bytes], sharers: int = 1) -> bool:
        """Returns whether a command that may stop early should add `strings`. The first element always has room. So many
        `sharers` of one reply get half its limit together, which a session can still keep for a retry.
        """
        size: int = self._data.tell() + sum(map(len, strings))
        return not self.count or 2 * sharers * size <= self._view.limits.batch_reply_bytes_max

    def add_pairs(self, firsts: list[Any], seconds: list[Any]) -> None:
        """Appends pairs, such as members with their scores. They are nested in a RESP3 array, and otherwise flattened."""
        if self._view.protocol == 3 and self._kind == ARRAY:
            self.add([[first, seconds[at]] for at, first in enumerate(firsts)])
        else:
            self.add(interleave(firsts, seconds))

    def finish(self) -> EncodedReply:
        """Returns the reply with all elements. Nothing may be added afterwards."""
        body = self._data.getvalue()
        self._view.meter.release_read(len(body))
        return EncodedReply(b"%b%d\r\n" % (self._kind, self.count // 2 if self._kind == MAP else self.count) + body)
