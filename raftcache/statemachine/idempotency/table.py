"""The idempotency keys of one shard, with the results of their writes.

Rules of this file:
- A key belongs to its user, and is never removed before its TTL is over. A full table refuses new keys instead.
- A user may take only as many bytes as are still free (Choudhury and Hahne, "Dynamic queue length thresholds"). So one
  user fills half of the table, plus one result, and leaves the rest to others.
- Keys belong to the shard and not to a slot. Both children of a split get all of them.
"""

from bisect import bisect_left
from collections.abc import Callable
from typing import Final

from raftcache.errors import Corruption, IdempotencyKeyReused, Overloaded, ResultDropped
from raftcache.statemachine.idempotency.index import IdempotencyIndex
from raftcache.statemachine.idempotency.records import (
    EMPTY_SEGMENT,
    HEAD_BYTES,
    KEY_ID_BYTES,
    LIMITS,
    LIMITS_AT,
    NO_PREVIOUS,
    PREVIOUS_AT,
    REQUEST_HASH_BYTES,
    SEGMENT_BYTES,
    USER_BYTES,
    IdempotencyToken,
    body_of,
    segment_hash,
    segment_key,
    with_results,
    write_count,
)
from raftcache.statemachine.indexes.memtable import Memtable
from raftcache.statemachine.model.layout import TABLE_IDEMPOTENCY, is_sealed, u32_at
from raftcache.statemachine.model.result_codec import decode_cached_result, encode_revisions
from raftcache.statemachine.model.results import Failure, Result

PUT_BYTES: Final[int] = HEAD_BYTES + REQUEST_HASH_BYTES + len(encode_revisions(0, 1)[0])
"""The bytes that the table stores for a plain put."""
EXPIRED_PER_ENTRY: Final = 128
"""The most segments that one log entry removes. That takes about a millisecond."""
TTL_SLACK_DIVISOR: Final = 32
"""A segment outlives its first key by this fraction of the TTL, and takes further keys for as long."""

_KEY_REUSED: Final = Failure(
    IdempotencyKeyReused.reason,
    "this idempotency-key was used for another request: send a new key with each new request",
)
_FULL: Final = Failure(
    Overloaded.reason,
    "the results of this user's recent writes with an idempotency-key have used up the user's share of the shard or "
    "the node: retry when older results have expired, raise limits.idempotency_bytes_max, or give the nodes more disk "
    "space and memory",
)
_OUT_OF_ORDER: Final = Failure(Overloaded.reason, "an earlier write of the batch is not applied yet")
"""The router would retry `Unavailable` in vain, and hold up other requests. Only the whole batch can be repeated."""
_RESULT_DROPPED: Final = Failure(
    ResultDropped.reason, "the first attempt was carried out, but its result was too large to keep: read the keys"
)


class IdempotencyTable:
    """Recognizes repeated writes by their tokens. In all methods, `now_ms` is the shard time."""

    def __init__(
        self, records: Memtable, index: IdempotencyIndex, on_written: Callable[[bytes, int, bool], None]
    ) -> None:
        """`on_written` gets the record key of each changed segment, its size, and whether it is new."""
        self.index = index
        self.new_segments = 0
        """The number of segments that were added since the memtable was last frozen."""
        self._records = records
        self._on_written = on_written
        self._read_bytes = 0

    def take_read_bytes(self) -> int:
        """Returns the bytes of the segments that were read since the last call."""
        read_bytes, self._read_bytes = self._read_bytes, 0
        return read_bytes

    def admit(self, token: IdempotencyToken, now_ms: int) -> Result | None:
        """Returns None if the write is to be executed, and otherwise its stored result or a refusal. Raises: `Corruption`."""
        result = self.stored_result(token, now_ms)
        return self._refusal(token, now_ms, 0) if result is None else result

    def admit_run(self, tokens: list[IdempotencyToken], now_ms: int) -> bool:
        """Returns whether `admit` would accept each of these plain puts in turn. Their tokens must pass `can_share_run`."""
        key_ids, user = [token[:KEY_ID_BYTES] for token in tokens], -1
        if tokens[0][PREVIOUS_AT:LIMITS_AT] != NO_PREVIOUS or len(set(key_ids)) < len(key_ids):
            return False
        for position, key_id in enumerate(key_ids):
            if self._find(key_id, now_ms) is not None:
                return False
            if u32_at(key_id, 0) != user:
                user = u32_at(key_id, 0)
                if self._refusal(tokens[position], now_ms, len(tokens) * PUT_BYTES) is not None:
                    return False
        return True

    def _refusal(self, token: IdempotencyToken, now_ms: int, added_bytes: int) -> Failure | None:
        """Returns why a new key is refused after its user has stored `added_bytes` more, or None."""
        index, previous = self.index, token[PREVIOUS_AT:LIMITS_AT]
        bytes_max: int = LIMITS.unpack_from(token, LIMITS_AT)[1]
        if index.bytes_by_user.get(u32_at(token, 0), 0) + added_bytes >= bytes_max - index.used_bytes - added_bytes:
            return _FULL
        if previous == NO_PREVIOUS:
            return None
        body = self._find(token[:USER_BYTES] + previous, now_ms)
        if body is None:
            return _OUT_OF_ORDER
        return None if body.startswith(token[KEY_ID_BYTES:PREVIOUS_AT]) else _KEY_REUSED

    def stored_result(self, token: IdempotencyToken, now_ms: int) -> Result | None:
        """Returns the reply to a write whose key is known, or None if it is new. Raises: `Corruption`."""
        body = self._find(token[:KEY_ID_BYTES], now_ms)
        if body is None:
            return None
        if body[:REQUEST_HASH_BYTES] != token[KEY_ID_BYTES:PREVIOUS_AT]:
            return _KEY_REUSED
        return decode_cached_result(body[REQUEST_HASH_BYTES:]) if len(body) > REQUEST_HASH_BYTES else _RESULT_DROPPED

    def store_results(self, tokens: list[IdempotencyToken], results: list[bytes], now_ms: int) -> int:
        """Stores the encoded results of admitted writes, and returns when their TTL ends. Raises: `Corruption`."""
        limits: tuple[int, int, int] = LIMITS.unpack_from(tokens[0], LIMITS_AT)
        (ttl_ms, _, result_bytes_max), index, stored = limits, self.index, 0
        encoded = [each if len(each) <= result_bytes_max else b"" for each in results]
        while stored < len(tokens):
            key = index.order[-1] if index.order else b""
            last_expiry_ms = index.segments[key].expiry_ms if key else 0
            segment = self._read(key) if last_expiry_ms >= now_ms + max(1, ttl_ms) else None
            if segment is None or len(segment) >= SEGMENT_BYTES:
                expiry_ms = max(last_expiry_ms + 1, now_ms + ttl_ms + ttl_ms // TTL_SLACK_DIVISOR)
                key, segment = segment_key(expiry_ms), EMPTY_SEGMENT
            grown = with_results(key, segment, tokens, encoded, stored)
            self.write_segment(key, grown)
            stored += write_count(grown) - write_count(segment)
        return now_ms + ttl_ms

    def lookups(self, tokens: list[IdempotencyToken]) -> list[bytes]:
        """Returns the keys of the records that admitting these writes and storing their results may read."""
        if not tokens:
            return []
        key_ids = [token[:KEY_ID_BYTES] for token in tokens] + [
            tokens[0][:USER_BYTES] + tokens[0][PREVIOUS_AT:LIMITS_AT]
        ]
        return [segment.key for key_id in key_ids for segment in self.index.candidates(key_id)] + self.index.order[-1:]

    def remove_expired(self, now_ms: int) -> None:
        index = self.index
        for key in index.order[:EXPIRED_PER_ENTRY]:
            if index.segments[key].expiry_ms > now_ms:
                return
            self.write_segment(key, None)

    def write_segment(self, key: bytes, record: bytes | None) -> None:
        """Stores and indexes a segment, or removes it if `record` is None."""
        is_new, size = key not in self.index.segments, 0 if record is None else len(record)
        if record is not None:
            self.index.update(key, record)
            self.new_segments += is_new
        elif not is_new:
            self.index.remove(key)
        self._records.set(key, record)
        self._on_written(key, size, is_new)

    def check_range(self, lo: bytes, hi: bytes, found: list[tuple[bytes, bytes]]) -> None:
        """Raises `Corruption` unless `found`, a scan of `[lo, hi)`, has exactly the current segments of that range."""
        index = self.index
        keys = index.order[bisect_left(index.order, lo) : bisect_left(index.order, hi)]
        stored = [
            (key, segment_hash(record))
            for key, record in found
            if key.startswith(TABLE_IDEMPOTENCY) and is_sealed(key, record)
        ]
        if stored != [(key, index.segments[key].hash) for key in keys]:
            raise Corruption("a segment of idempotency keys is missing, surplus, damaged or outdated")

    def _find(self, key_id: bytes, now_ms: int) -> bytes | None:
        """Returns the body that is stored for `key_id`, or None if there is none or it has expired."""
        for segment in self.index.candidates(key_id):
            if segment.expiry_ms > now_ms:
                if (body := body_of(self._read(segment.key), key_id)) is not None:
                    return body
        return None

    def _read(self, key: bytes) -> bytes:
        """Returns an indexed segment. Raises: `Corruption` if it is missing, damaged or outdated."""
        record = self._records.active.get(key)
        if record is None:
            record = self._records.get(key) or b""
            self.check_range(key, key + b"\0", [(key, record)])
        self._read_bytes += len(record)
        return record
