"""The tokens with which a client continues a `Scan` or a `DeleteRange`.

A token names shards by their slots, so it stays valid when they split. A client can forge one, so it grants nothing.
It begins with a tag that a changed class must not reuse: a token of another release is then refused as malformed.
"""

from typing import Annotated, Final

from msgspec import Meta

from raftcache.formats.struct_format import U32, Format, MalformedBytes, Packed, Unsigned
from raftcache.gateway.routes import SlotRange
from raftcache.model.ids import Revision
from raftcache.statemachine.model.long_keys import FOLDED_KEY_BYTES
from raftcache.statemachine.model.slots import SLOT_COUNT

_PER_SHARD: Final = Meta(min_length=1, max_length=SLOT_COUNT)


class ScanToken(Packed, tag=1):
    """Where the next page of a scan begins."""

    count_only: bool
    namespace: U32
    start_keys: Annotated[list[tuple[SlotRange, Annotated[bytes, Meta(max_length=0xFFFF)]]], _PER_SHARD]
    """Each range of slots, with the key at which its scan continues. Only a `count_only` scan has several."""


class DeleteRangeToken(Packed, tag=2):
    """The shards and keys that a range delete has yet to visit."""

    namespace: U32
    shards: Annotated[list[tuple[SlotRange, Unsigned[Revision]]], _PER_SHARD]
    """The slots of each unfinished shard, and its revision when the delete began."""
    start_key: Annotated[bytes, Meta(max_length=FOLDED_KEY_BYTES)]
    """The key at which the delete continues in the first of `shards`."""


SCAN_TOKEN: Final = Format("a token of Scan", ScanToken)
DELETE_RANGE_TOKEN: Final = Format("a token of DeleteRange", DeleteRangeToken)


def decode_scan_token(data: bytes) -> ScanToken:
    """Decodes and checks a client's token. Raises: `MalformedBytes`."""
    token = SCAN_TOKEN.decode(data)
    _check_ascending([slots for slots, _ in token.start_keys])
    if len(token.start_keys) > 1 and not token.count_only:
        raise MalformedBytes("a listing continues at one key")
    return token


def decode_delete_range_token(data: bytes) -> DeleteRangeToken:
    """Decodes and checks a client's token. Raises: `MalformedBytes`."""
    token = DELETE_RANGE_TOKEN.decode(data)
    _check_ascending([slots for slots, _ in token.shards])
    return token


def _check_ascending(ranges: list[SlotRange]) -> None:
    """Raises `MalformedBytes` if a range is empty, or begins before the end of the previous one."""
    end = 0
    for lo, hi in ranges:
        if not end <= lo < hi <= SLOT_COUNT:
            raise MalformedBytes(f"the slots [{lo}, {hi}) cannot follow slot {end}")
        end = hi
