"""The format of a client session's stored record. Replicas hash these bytes, so a test checks them."""

from typing import Final

from raftcache.formats.struct_format import U32, U64, Packed, Unsigned, Unsigned32, VersionedFormat
from raftcache.model.ids import Index, UserId

SESSION_VERSION: Final = 3


class SessionRecord(Packed):
    """The fields of a `ShardSession` that are stored. Its id is in the record's key."""

    owner: Unsigned32[UserId]
    first_unacked: U64
    used_index: Unsigned[Index]
    used_position: U32
    replies: dict[U64, bytes | U64]
    """Maps sequence numbers to cached replies: encoded results, or just revisions. Decoding keeps their log order."""


SESSION_RECORD: Final = VersionedFormat("a session record", SessionRecord, version=SESSION_VERSION)
