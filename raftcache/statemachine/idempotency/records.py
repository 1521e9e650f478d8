"""The formats of idempotency keys: the *token* that a write carries, and the *segments* that store the results.

A segment is one record with the results of about a hundred consecutive writes, which expire together. A record for each
write would double the cost of a put.

    record key    W | the shard time at which the segment expires, u64
    record        version u8 | count u8 | one head for each write | one body for each write | checksum
    head          key id (user u32, hash of the key) | size of head and body u32
    body          hash of the request | encoded result
"""

from struct import Struct
from typing import Final

from raftcache.config.settings import LimitsSection
from raftcache.model.ids import UserId
from raftcache.statemachine.model.layout import HASH_BYTES, TABLE_IDEMPOTENCY, seal, u32_at

IdempotencyToken = bytes
"""A write's idempotency key as it travels to the log: `key id | request hash | previous key hash | LIMITS`."""

USER_BYTES: Final = 4
KEY_HASH_BYTES: Final = 10
"""The length of a key's hash. Two keys with the same hash have different request hashes, so the later one is refused.
At 50,000 writes a second to one shard, that happens once in 50,000 years.
"""
REQUEST_HASH_BYTES: Final = 16
KEY_ID_BYTES: Final = USER_BYTES + KEY_HASH_BYTES
HEAD_BYTES: Final = KEY_ID_BYTES + 4
HEADS_AT: Final = 2
PREVIOUS_AT: Final = KEY_ID_BYTES + REQUEST_HASH_BYTES
LIMITS_AT: Final = PREVIOUS_AT + KEY_HASH_BYTES
LIMITS: Final = Struct(">IQI")
"""The key's TTL in ms, and the size limits of the table and of a result. They decide state, so the log has them."""
TOKEN_BYTES: Final[int] = LIMITS_AT + LIMITS.size
NO_PREVIOUS: Final = bytes(KEY_HASH_BYTES)

EMPTY_SEGMENT: Final = b"\1\0" + bytes(HASH_BYTES)
SEGMENT_BYTES: Final = 4_000
"""The size from which a segment takes no more results. With small ones, it then fills one page of the store."""
RESULT_BYTES_MAX: Final = 4 << 20
"""The largest result that is kept. A few larger ones would use up a user's share of the space."""

_pack_token: Final = Struct(f">I{KEY_HASH_BYTES}s{REQUEST_HASH_BYTES}s{KEY_HASH_BYTES}s{LIMITS.format[1:]}").pack
_pack_beginning: Final = Struct("BB").pack
_pack_head: Final = Struct(f">{KEY_ID_BYTES}sI").pack


def make_token(
    user: UserId, key_hash: bytes, request_hash: bytes, limits: LimitsSection, previous: bytes = NO_PREVIOUS
) -> IdempotencyToken:
    """Returns a write's token. `previous` is the key hash of a write that must be applied before it."""
    # A split sends a segment in one frame, which has room for a result of `batch_bytes_max`.
    result_bytes_max = min(RESULT_BYTES_MAX, limits.batch_bytes_max)
    ttl_ms, bytes_max = limits.idempotency_ttl_ms, limits.idempotency_bytes_max
    return _pack_token(user, key_hash, request_hash, previous, ttl_ms, bytes_max, result_bytes_max)


def can_share_run(first: IdempotencyToken, other: IdempotencyToken) -> bool:
    """Returns whether two tokens have the same limits and the same previous write, so that the log stores those once."""
    return first[PREVIOUS_AT:] == other[PREVIOUS_AT:]


def pack_run_tokens(tokens: list[IdempotencyToken]) -> bytes:
    """Returns the key ids and request hashes of all tokens of a run but the first."""
    return b"".join([each[:PREVIOUS_AT] for each in tokens[1:]])


def unpack_run_tokens(first: IdempotencyToken, packed: bytes) -> list[IdempotencyToken]:
    """Returns all tokens of a run, or none if `packed` is cut short."""
    shared = first[PREVIOUS_AT:]
    later = [packed[at : at + PREVIOUS_AT] + shared for at in range(0, len(packed), PREVIOUS_AT)]
    return [] if len(packed) % PREVIOUS_AT else [first, *later]


def write_count(segment: bytes) -> int:
    """Returns the number of writes in a segment's record."""
    return segment[1]


def segment_key(expiry_ms: int) -> bytes:
    """Returns the record key of the segment that expires at this shard time."""
    return TABLE_IDEMPOTENCY + expiry_ms.to_bytes(8)


def with_results(key: bytes, segment: bytes, tokens: list[IdempotencyToken], results: list[bytes], lo: int) -> bytes:
    """Returns the record `segment`, which is stored under `key`, with as many of the writes from `lo` on as it takes."""
    count, size = write_count(segment), len(segment)
    bodies_at = HEADS_AT + count * HEAD_BYTES
    heads, bodies = [b"", segment[HEADS_AT:bodies_at]], [segment[bodies_at:-HASH_BYTES]]
    while lo < len(tokens) and size < SEGMENT_BYTES:
        write_bytes = HEAD_BYTES + REQUEST_HASH_BYTES + len(results[lo])
        heads.append(_pack_head(tokens[lo], write_bytes))
        bodies.append(tokens[lo][KEY_ID_BYTES:PREVIOUS_AT])
        bodies.append(results[lo])
        lo, count, size = lo + 1, count + 1, size + write_bytes
    heads[0] = _pack_beginning(segment[0], count)
    return seal(key, b"".join(heads + bodies))


def body_of(segment: bytes, key_id: bytes) -> bytes | None:
    """Returns the body that the record `segment` has for `key_id`, or None."""
    begin = heads_end = HEADS_AT + write_count(segment) * HEAD_BYTES
    for at in range(HEADS_AT, heads_end, HEAD_BYTES):
        end = begin + u32_at(segment, at + KEY_ID_BYTES) - HEAD_BYTES
        if segment[at : at + KEY_ID_BYTES] == key_id:
            return segment[begin:end]
        begin = end
    return None


def without_bodies(segment: bytes) -> bytes:
    """Returns a segment's record cut down to its heads and its checksum."""
    return segment[: HEADS_AT + write_count(segment) * HEAD_BYTES] + segment[-HASH_BYTES:]


def segment_hash(segment: bytes) -> int:
    """Returns 60 bits of a segment's checksum. The hash of a table is their XOR over all its segments."""
    return u32_at(segment, len(segment) - 8) << 28 ^ u32_at(segment, len(segment) - 4)
