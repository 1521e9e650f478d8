"""Pieces of RDB data, and small RESTORE payloads that expand to large values."""

from struct import pack

import lzf

from raftcache.rdb.encoding import encode_length, encode_string, seal_payload
from raftcache.rdb.packed import encode_listpack, encode_listpack_item


def compressed(data: bytes) -> bytes:
    """Returns `data`, which must be compressible, as an RDB string in LZF."""
    packed = lzf.compress(data)
    return b"\xc3" + encode_length(len(packed)) + encode_length(len(data)) + packed


def listpack(*items: bytes | int) -> bytes:
    """Returns `items` as an RDB string that holds a listpack."""
    return encode_string(encode_listpack(b"".join(map(encode_listpack_item, items)), len(items)))


def roaring_bitmap(length: int, containers: dict[int, list[int] | range]) -> bytes:
    """Returns a bitmap of Redis 8.12, given the offsets within each container. A range is written as a run."""
    count, runs = len(containers), sum(isinstance(x, range) << at for at, x in enumerate(containers.values()))
    data = pack("<HHB", 12347, count - 1, runs) if runs else pack("<II", 12346, count)
    data += b"".join(pack("<HH", number, len(offsets) - 1) for number, offsets in containers.items())
    data += bytes(0 if runs and count < 4 else 4 * count)
    for offsets in containers.values():
        if isinstance(offsets, range):
            data += pack("<HHH", 1, offsets.start, len(offsets) - 1)
        elif len(offsets) <= 4096:
            data += pack(f"<{len(offsets)}H", *offsets)
        else:
            data += sum(1 << offset for offset in offsets).to_bytes(8192, "little")
    return encode_length(length) + encode_string(pack("<QI", 1, 0) + data if containers else bytes(8))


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
