"""HPACK and its Huffman code, beside the `hpack` package.

Where the two may differ, and why:
- integers: `hpack` reads up to nine bytes behind the prefix, we four, which is more than any length or index here can be
  (RFC 7541 §5.1 leaves the limit to the implementation). Ours refuses more blocks by that, and by nothing else;
- lists beyond the limit: `hpack` gives the connection up; we drop the fields that do not fit and keep the table in step.
  So `hpack` runs without a limit here, and the limit is checked apart;
- a table size that is set twice between two blocks: `hpack`'s encoder then forgets to announce it. It is set once here;
- never-indexed fields (§6.2.3): `hpack` marks them for a proxy that would pass them on. We are none, and keep no mark.
"""

import hpack as oracle
from hpack.huffman_table import decode_huffman

from raftcache.net.http2 import hpack as ours
from raftcache.net.http2 import huffman
from raftcache.net.http2.errors import HpackError
from raftcache.net.http2.hpack import ENTRY_OVERHEAD_BYTES, NEVER_INDEXED, TABLE_BYTES_DEFAULT, Fields, HeaderList
from tests.fuzz.program import Program

_NAMES = (b":path", b":method", b"te", b"content-type", b"grpc-timeout", b"authorization", b"x-a", b"x-b", b"")
_VALUES = (b"POST", b"trailers", b"", b"application/grpc", b"1S", b"v" * 1_000, b"w" * 4_064, bytes(256))
_UNLIMITED = 1 << 30


def run_hpack(data: bytes) -> None:
    """Runs the check of decoding or of encoding, as the input's first byte selects."""
    program = Program(data)
    if program.flag():
        _decode_any(program)
    else:
        _encode_lists(program)


def run_huffman(data: bytes) -> None:
    """Decodes and encodes the input with the Huffman code, and compares the results with the `hpack` package."""
    try:
        expected: bytes | None = bytes(decode_huffman(data))
    except oracle.HPACKDecodingError:
        expected = None
    for _ in range(2):  # The second result may come from the cache.
        try:
            found: bytes | None = huffman.decode(data)
        except HpackError:
            found = None
        assert expected == found, f"{data.hex()}: {found!r}, expected {expected!r}"
    if expected is not None:
        # The padding is all ones, and shorter than a byte: a string has one code and no other.
        assert data == huffman.encode(expected), data.hex()
    encoded = huffman.encode(data)
    assert data == huffman.decode(encoded), data.hex()
    assert data == decode_huffman(encoded), data.hex()


def _decode_any(program: Program) -> None:
    """Checks that arbitrary blocks give the same header lists and tables as in the `hpack` package, or that both refuse
    them.
    """
    table_bytes_max = program.choice((TABLE_BYTES_DEFAULT, 10_000))
    fields_bytes_max = program.choice((1 << 20, 300, 33))
    decoder = ours.HpackDecoder(fields_bytes_max, table_bytes_max)
    theirs = oracle.Decoder(max_header_list_size=_UNLIMITED)
    theirs.max_allowed_table_size = table_bytes_max
    blocks: list[bytes] = []
    while program.more:
        again = program.byte()
        blocks.append(program.take(program.size(2_000)))
        if not _is_decoded(blocks[-1], decoder, theirs, fields_bytes_max):
            return
        # Decode this block or an earlier one again: its cached result may be stale now.
        if again & 1 and not _is_decoded(blocks[(again >> 1) % len(blocks)], decoder, theirs, fields_bytes_max):
            return


def _is_decoded(block: bytes, decoder: ours.HpackDecoder, theirs: oracle.Decoder, fields_bytes_max: int) -> bool:
    """Returns whether both decoders accept the block, and asserts that they agree."""
    try:
        expected = _pairs(theirs.decode(block, raw=True))
    except oracle.HPACKError:
        try:
            decoder.decode(block)
        except HpackError:
            return False
        raise AssertionError(f"{block.hex()} is no header block, and was decoded") from None
    try:
        _expect(expected, decoder.decode(block), fields_bytes_max)
    except HpackError as error:
        assert "an integer is too long" in str(error), f"{block.hex()}: {error}; expected {expected}"
        return False
    _compare_tables(decoder._table, theirs)
    return True


def _encode_lists(program: Program) -> None:
    """Checks that header lists encoded by either implementation decode in the other, while table sizes change."""
    encoder, reader = ours.HpackEncoder(), oracle.Decoder(max_header_list_size=_UNLIMITED)
    decoder, writer = ours.HpackDecoder(_UNLIMITED), oracle.Encoder()
    mirror = ours.HpackDecoder(_UNLIMITED)
    kept: dict[Fields, tuple[int, bytes]] = {}
    while program.more:
        action = program.byte() % 8
        if action == 0:
            size = program.size(9_000)
            encoder.resize(size)
            reader.max_allowed_table_size = size
        elif action == 1:
            size = program.size(TABLE_BYTES_DEFAULT + 1)
            if size != writer.header_table_size:
                writer.header_table_size = size
        else:
            fields, before = _fields(program), encoder.table_version
            block = encoder.encode(fields)
            assert fields == _pairs(reader.decode(block, raw=True)), block.hex()
            assert fields == mirror.decode(block).fields, block.hex()
            _compare_tables(encoder._table, reader)
            assert not [entry.name for entry in encoder._table.entries if entry.name in NEVER_INDEXED], fields
            at, kept_block = kept.get(fields, (-1, b""))
            assert at != before or kept_block == block, f"{fields} is another block, and `changes` says it is not"
            if before == encoder.table_version:
                kept[fields] = (before, block)
            block = writer.encode(fields, huffman=program.flag())
            assert fields == decoder.decode(block).fields, block.hex()


def _fields(program: Program) -> Fields:
    fields = []
    for _ in range(program.byte() % 8):
        name = program.choice(_NAMES) or program.take(program.byte() % 16)
        value = program.choice(_VALUES) if program.flag() else program.take(program.byte())
        fields.append((name, value))
    return tuple(fields)


def _pairs(headers: object) -> Fields:
    return tuple((bytes(name), bytes(value)) for name, value in headers)  # type: ignore[attr-defined]


def _expect(expected: Fields, found: HeaderList, fields_bytes_max: int) -> None:
    """Asserts that `found` is the expected list, or as much of it as fits into the limit."""
    fitting, bytes_left = [], fields_bytes_max
    for name, value in expected:
        bytes_left -= len(name) + len(value) + ENTRY_OVERHEAD_BYTES
        if bytes_left < 0:
            break
        fitting.append((name, value))
    assert tuple(fitting) == found.fields, f"{found.fields}, expected {fitting}"
    assert found.too_large == (bytes_left < 0), f"{found.too_large} with {bytes_left} bytes left"


def _compare_tables(table: ours.DynamicTable, theirs: oracle.Decoder) -> None:
    expected = list(theirs.header_table.dynamic_entries)
    found = [(entry.name, entry.value) for entry in reversed(table.entries)]
    assert expected == found, f"{found}, expected {expected}"
    size = sum(len(name) + len(value) + ENTRY_OVERHEAD_BYTES for name, value in found)
    assert size == table._bytes <= table.bytes_max, f"{size} bytes, {table._bytes} counted, {table.bytes_max} allowed"
