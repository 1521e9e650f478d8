"""Encodes the most frequent responses without the protobuf library: those of a Get, and of a Put that returns no entry,
alone or in a batch.

The library would take a fifth of a get's CPU time, for up to three objects and ten fields. The bytes are the same, and
a test compares them: fields are in the order of their numbers, and zero or empty fields are left out.

Source: https://protobuf.dev/programming-guides/encoding, proto/raftcache/v1/kv.proto and types.proto.
"""

from functools import lru_cache
from typing import Final

from raftcache.gateway.routes import LeaderHint, LeaderHints
from raftcache.model.ids import Index, Revision, ShardId
from raftcache.shard.request import Reply
from raftcache.statemachine.operations import Get, GetResult, KeyEntry, Operation, Put, WriteResult

_VARINT_FINAL: Final = tuple(bytes([number]) for number in range(0x80))
_VARINT_CONTINUED: Final = tuple(bytes([number | 0x80]) for number in range(0x80))


def fast_encode_response(operation: Operation, reply: Reply, hints: LeaderHints) -> bytes | None:
    """Returns the encoded response to a Get, or to a Put whose result holds no key entry. Otherwise returns None."""
    result = reply.result
    if type(result) is GetResult and type(operation) is Get:
        header = _cached_header(reply.shard, reply.index, result.revision, reply.age_ms, hints(reply.shard))
        return header if result.entry is None else header + _bytes_field(b"\x12", _entry(result.entry))
    if type(result) is WriteResult and type(operation) is Put and result.previous is None and result.current is None:
        header = _header(reply.shard, reply.index, result.revision, reply.age_ms, hints(reply.shard))
        return header + b"\x10\x01" if result.succeeded else header
    return None


def encode_put_results(reply: Reply, revisions: range, hint: LeaderHint | None) -> list[bytes]:
    """Returns a serialised `BatchResponse` result for each of `revisions`, from the puts' shared `reply`."""
    before = _number_field(b"\x08", reply.shard) + _number_field(b"\x10", reply.index) + b"\x18"
    behind = _number_field(b"\x20", reply.age_ms) + _hint(hint)
    results: list[bytes] = []
    revision, end = revisions.start, revisions.stop
    while revision < end:
        # Revisions that share their higher bits differ in only one byte of the encoding.
        higher = revision >> 7
        stretch = range(revision, min(end, (higher + 1) << 7))
        rest = varint(higher) if higher else b""
        tail = rest + behind + b"\x10\x01"
        head = b"\x0a" + varint(len(before) + 1 + len(rest) + len(behind)) + before
        head = b"\x12" + varint(len(head) + 1 + len(tail)) + head
        head = b"\x0a" + varint(len(head) + 1 + len(tail)) + head
        own = _VARINT_CONTINUED if higher else _VARINT_FINAL
        results += [head + own[number & 0x7F] + tail for number in stretch]
        revision = stretch.stop
    return results


def varint(number: int) -> bytes:
    """Encodes a non-negative number as a protobuf varint: seven bits per byte, the lowest first."""
    assert number >= 0, f"{number} is negative: no field of these is"
    return _VARINT_FINAL[number] if number < 0x80 else _VARINT_CONTINUED[number & 0x7F] + varint(number >> 7)


def _header(shard: ShardId, index: Index, revision: Revision, age_ms: int, hint: LeaderHint | None) -> bytes:
    """Returns the serialised `header` field of a `GetResponse` or `PutResponse`."""
    fields = (
        _number_field(b"\x08", shard)
        + _number_field(b"\x10", index)
        + _number_field(b"\x18", revision)
        + _number_field(b"\x20", age_ms)
    )
    return _bytes_field(b"\x0a", fields + _hint(hint))


def _hint(hint: LeaderHint | None) -> bytes:
    """Returns the serialised header fields `leader_address` and `epoch`, or nothing if `hint` is None."""
    if hint is None:
        return b""
    address, epoch = hint
    return (_bytes_field(b"\x2a", address.encode()) if address else b"") + _number_field(b"\x30", epoch)


_cached_header = lru_cache(maxsize=64)(_header)
"""A cached `_header` for reads. The reads of one ReadIndex round share an index and a revision, and so a header."""


def _entry(entry: KeyEntry) -> bytes:
    """Returns `entry` serialised as a protobuf `KeyEntry`."""
    fields = _bytes_field(b"\x0a", entry.key)
    if entry.value:
        fields += _bytes_field(b"\x12", entry.value)
    fields += (
        _number_field(b"\x18", entry.version)
        + _number_field(b"\x20", entry.create_revision)
        + _number_field(b"\x28", entry.mod_revision)
    )
    fields += _number_field(b"\x30", entry.lease)
    if entry.expiry_ms:
        fields += (
            _number_field(b"\x38", entry.expiry_ms)
            + _number_field(b"\x40", entry.ttl_ms)
            + _number_field(b"\x48", entry.sliding_ms)
        )
    return fields


def _number_field(tag: bytes, number: int) -> bytes:
    """Returns a serialised protobuf varint field, or nothing if `number` is 0."""
    return tag + varint(number) if number else b""


def _bytes_field(tag: bytes, data: bytes) -> bytes:
    """Returns a serialised length-delimited protobuf field."""
    return tag + varint(len(data)) + data
