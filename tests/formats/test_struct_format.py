"""Private formats refuse whatever is not a value of their type, with one clear error."""

from typing import Any

import pytest
from msgspec import msgpack

from raftcache.errors import ProtocolError, UnsupportedVersion
from raftcache.formats.struct_format import (
    I64,
    U8,
    U16,
    U32,
    U64,
    Format,
    JsonFormat,
    MalformedBytes,
    Packed,
    Unsigned,
    Unsigned32,
    VersionedFormat,
)
from raftcache.model.ids import Index, ShardId


class Tree(Packed):
    name: str
    children: "list[Tree]"

    def __post_init__(self) -> None:
        if not self.name:
            raise ValueError("it has no name")


@pytest.mark.parametrize(
    ("number", "lo", "hi"),
    [
        (U8, 0, 1 << 8),
        (U16, 0, 1 << 16),
        (U32, 0, 1 << 32),
        (U64, 0, 1 << 64),
        (I64, -(1 << 63), 1 << 63),
        (Unsigned[Index], 0, 1 << 64),
        (Unsigned32[ShardId], 0, 1 << 32),
    ],
)
def test_numbers_keep_to_their_range(number: Any, lo: int, hi: int) -> None:
    """A number outside `[lo, hi)` is refused, unless MessagePack cannot even express it."""
    form: Format[int] = Format("a number", number)
    assert [lo, hi - 1] == [form.decode(form.encode(value)) for value in (lo, hi - 1)]
    for value in (lo - 1, hi):
        with pytest.raises((MalformedBytes, OverflowError)):
            form.decode(form.encode(value))


@pytest.mark.parametrize(
    "data",
    [
        pytest.param(b"", id="empty"),
        pytest.param(b"\x92\xa1a\x90\0", id="a byte more"),
        pytest.param(b"\x92\xa1\xff\x90", id="no UTF-8"),
        pytest.param(b"\x92\xa1a\xdd\xff\xff\xff\xff", id="billions of items"),
        pytest.param(b"\x92\xa1a\x91" * 200_000, id="endless nesting"),
        pytest.param(msgpack.encode(["a", [], 0]), id="a field more"),
        pytest.param(msgpack.encode([1, []]), id="another type"),
        pytest.param(msgpack.encode(["", []]), id="refused by the class"),
    ],
)
def test_every_failure_is_the_error_of_the_format(data: bytes) -> None:
    """No exception of msgspec or of the interpreter reaches the caller."""
    with pytest.raises(ProtocolError, match="a tree is malformed: "):
        Format("a tree", Tree, ProtocolError).decode(data)


def test_endless_nesting_in_json_is_malformed() -> None:
    """JSON fails in the same way as MessagePack."""
    with pytest.raises(MalformedBytes, match="nested too deeply"):
        JsonFormat("a tree", Tree).decode(b'["a",[' * 200_000)


def test_a_newer_version_is_not_taken_for_damage() -> None:
    """The version is read before anything else, and only a higher one asks for an upgrade."""
    form = VersionedFormat("a tree", Tree, version=2)
    data = form.encode(Tree("a", []))
    assert Tree("a", []) == form.decode(data)
    with pytest.raises(UnsupportedVersion, match="version 3"):
        form.decode(b"\3anything")
    for damaged in (b"", b"\1" + data[1:]):
        with pytest.raises(MalformedBytes):
            form.decode(damaged)
