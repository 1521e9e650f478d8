"""Fuzzes what reads the bytes of Redis clients.

- The protocol parser's result must not depend on how the bytes are split into reads, and must agree with hiredis on arrays.
- RDB data is refused with `RdbError`, or is stored, dumped and read again without a change.
"""

from collections.abc import Iterator
from contextlib import suppress
from io import BytesIO

import hiredis

from raftcache.config.settings import LimitsSection
from raftcache.rdb.encoding import VALKEY_VERSION, RdbError, RdbReader, open_payload
from raftcache.rdb.files import read_file
from raftcache.rdb.parts import CollectionPart
from raftcache.rdb.stored import fill, fill_hash, parts_of
from raftcache.rdb.values import dump_collection, read_value
from raftcache.redis.protocol.parser import ARGUMENT_OVERHEAD_BYTES, RespParser
from raftcache.redis.protocol.replies import CommandError, encode
from raftcache.statemachine.collections.hash import Hash
from raftcache.statemachine.model.results import ValueType
from tests.framework.statemachine.collections import StoredCollection

_LIMITS = LimitsSection()
_CHARGES_PER_BYTE_MAX = 100
"""An item takes at least two bytes and two charges, and LZF expands 88-fold."""
RESP_SEEDS = (
    b"\3*2\r\n$3\r\nGET\r\n$10\r\n0123456789\r\n*0\r\n*-1\r\n*1\r\n$0\r\n\r\n",
    b"\0SET \"a\\x41\\n\" 'b\\''\r\n\nGET / HTTP/1.1\r\n",
    b"\0*1\r\n$1xxa\r\n",
    b"\0*200002\r\n",
    b"\0*1\r\n$67108865\r\n",
)


def parsed(data: bytes, read_bytes: int) -> list[list[bytes] | bytes]:
    """Parses `data` in reads of `read_bytes`, and returns the commands, followed by the encoded error if there is
    one.
    """
    parser, found = RespParser(64 << 20), list[list[bytes] | bytes]()
    try:
        for at in range(0, len(data), read_bytes):
            parser.feed(data[at : at + read_bytes])
            while (command := parser.next()) is not None:
                found.append(command)
            assert 0 <= parser.held_bytes() <= (2 + ARGUMENT_OVERHEAD_BYTES) * (at + read_bytes)
    except CommandError as error:
        found.append(encode(error, 2))
        assert 1 == found[-1].count(b"\r") == found[-1].count(b"\n"), "an error of two lines is two replies"
    return found


def run_resp(data: bytes) -> None:
    """Checks the parser on one input, whose first byte sets the size of the reads."""
    read_bytes, data = 1 + int.from_bytes(data[:1]), data[1:]
    found = parsed(data, len(data) + 1)
    assert found == parsed(data, read_bytes)
    commands = [each for each in found if isinstance(each, list)]
    if commands and commands[0] and data.startswith(b"*"):
        reader = hiredis.Reader()
        reader.feed(data)
        assert reader.gets() == commands[0]
    commands = [*filter(None, commands), [data]]
    assert commands == parsed(b"".join(hiredis.pack_command(tuple(each)) for each in commands), read_bytes)


def run_rdb(data: bytes) -> None:
    """Reads the input as the body of a file, and as the data of a payload, both of Redis and of Valkey."""
    _read_rdb(data, b"REDIS0017", 17)
    _read_rdb(data, b"VALKEY080", VALKEY_VERSION)


def _read_rdb(data: bytes, header: bytes, version: int) -> None:
    with suppress(RdbError):
        for _ in read_file(BytesIO(header + data), lambda code: None):
            pass
    charges: list[int] = []
    reader = RdbReader(data, charges.append)
    reader.version = version
    try:
        stored = _stored(reader)
    except RdbError:
        stored = []
    assert len(charges) <= _CHARGES_PER_BYTE_MAX * len(data)
    if stored:
        again = _stored(open_payload(dump_collection(stored[0].type, stored, has_ttls=stored[0].type == "hash")))
        assert _content(stored) == _content(again), data.hex()


def _stored(reader: RdbReader) -> list[CollectionPart]:
    """Stores the collection that `reader` is at, and returns its parts."""
    value = read_value(reader, reader.byte(), b"k")
    if not isinstance(value, Iterator) or not (parts := list(value)):
        return []
    collection = StoredCollection(ValueType[parts[0].type.upper()], 64).open()
    if collection.value_type is ValueType.HASH:
        fill_hash(Hash(collection, 0), parts, _LIMITS, 1000)
    else:
        fill(collection, parts, _LIMITS)
    return list(parts_of(b"k", collection, None))


def _content(parts: list[CollectionPart]) -> object:
    elements = [element for part in parts for element in part.elements]
    return sorted(elements) if parts[0].type in ("hash", "set") else elements, parts[-1].stream
