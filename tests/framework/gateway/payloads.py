"""Small RESTORE payloads that expand to large values."""

import lzf

from raftcache.rdb.encoding import encode_length, encode_string, seal_payload
from raftcache.rdb.packed import encode_listpack, encode_listpack_item


def compressed(data: bytes) -> bytes:
    """Returns `data`, which must be compressible, as an RDB string in LZF."""
    packed = lzf.compress(data)
    return b"\xc3" + encode_length(len(packed)) + encode_length(len(data)) + packed


def list_of_large_elements(count: int, size: int) -> bytes:
    """Returns the payload of a list with `count` elements of `size` bytes."""
    return seal_payload(b"\x01" + encode_length(count) + compressed(bytes(size)) * count, 9)


def list_of_empty_elements(*, nodes: int, per_node: int) -> bytes:
    """Returns the payload of a list that consists of `nodes` listpacks."""
    node = b"\x02" + compressed(encode_listpack(encode_listpack_item(b"") * per_node, per_node))
    return seal_payload(b"\x12" + encode_length(nodes) + node * nodes, 10)


def stream_of_one_entry(fields: int) -> bytes:
    """Returns the payload of a stream whose only entry has so many empty fields, with empty values."""
    head = b"".join(map(encode_listpack_item, [1, 0, 0, 0, 0, 0, 0, fields]))
    items = head + encode_listpack_item(b"") * 2 * fields + encode_listpack_item(2 * fields + 4)
    node = encode_string((1).to_bytes(16, "big")) + compressed(encode_listpack(items, 2 * fields + 9))
    return seal_payload(b"\x0f\x01" + node + bytes([1, 0, 1, 0]), 9)
