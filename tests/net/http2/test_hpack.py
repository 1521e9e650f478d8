"""HPACK, against RFC 7541's examples, against itself, and against the `hpack` package as an oracle."""

import random

import hpack as oracle
import pytest
from hpack.huffman_table import decode_huffman
from hpack.table import HeaderTable
from hypothesis import given, settings
from hypothesis import strategies as st

from raftcache.net.http2 import huffman
from raftcache.net.http2.errors import HpackError
from raftcache.net.http2.hpack import Fields, HeaderList, HpackDecoder, HpackEncoder
from raftcache.net.http2.hpack_static import STATIC_TABLE
from tests.framework.properties import scaled

names = st.sampled_from([b":path", b":method", b"te", b"user-agent", b"authorization", b"x-a", b"grpc-timeout"])
values = st.one_of(st.sampled_from([b"POST", b"trailers", b"", b"1S"]), st.binary(max_size=40), st.just(b"v" * 1_500))
header_lists = st.lists(st.tuples(names, values), max_size=12).map(tuple)


def decoder() -> HpackDecoder:
    return HpackDecoder(1 << 20)


def pairs(headers: object) -> Fields:
    """The oracle's header tuples as ours."""
    return tuple((bytes(name), bytes(value)) for name, value in headers)  # type: ignore[attr-defined]


def test_the_static_table_is_the_rfcs() -> None:
    """The static table equals the 61 entries of the `hpack` package's table."""
    assert tuple(HeaderTable.STATIC_TABLE) == STATIC_TABLE


def test_the_examples_of_the_rfc() -> None:
    """RFC 7541, appendix C.4: three requests with Huffman codes on one connection."""
    blocks = (
        "828684418cf1e3c2e5f23a6ba0ab90f4ff",
        "828684be5886a8eb10649cbf",
        "828785bf408825a849e95ba97d7f8925a849e95bb8e8b4bf",
    )
    ours = decoder()
    first, second, third = (ours.decode(bytes.fromhex(block)).fields for block in blocks)
    assert (b":authority", b"www.example.com") == first[3]
    assert (b"cache-control", b"no-cache") == second[4]
    assert ((b":path", b"/index.html"), (b"custom-key", b"custom-value")) == (third[2], third[4])


@given(st.binary(max_size=200))
def test_huffman_strings_are_the_oracles(data: bytes) -> None:
    """A Huffman string from this encoder is decoded correctly by this decoder and by the `hpack` package."""
    encoded = huffman.encode(data)
    assert data == huffman.decode(encoded)
    assert data == decode_huffman(encoded)


def test_a_huffman_string_with_eos_is_refused() -> None:
    """RFC 7541 §5.2: EOS, which is 30 one-bits, is an error even before valid padding."""
    with pytest.raises(HpackError, match="contains EOS"):
        huffman.decode(b"\xff" * 4)


@given(st.binary(max_size=40))
def test_huffman_accepts_what_the_oracle_accepts(data: bytes) -> None:
    """Any bytes are Huffman-decoded to the same string as by the `hpack` package, or refused by both."""
    try:
        expected: bytes | None = bytes(decode_huffman(data))
    except oracle.HPACKDecodingError:
        expected = None
    try:
        found: bytes | None = huffman.decode(data)
    except HpackError:
        found = None
    assert expected == found


@pytest.mark.slow
@given(st.lists(header_lists, max_size=8), st.lists(st.integers(0, 8192), max_size=8))
def test_the_oracle_decodes_what_we_encode(lists: list[Fields], sizes: list[int]) -> None:
    """The `hpack` package decodes any sequence of header lists from this encoder, also when the table size changes."""
    ours, theirs = HpackEncoder(), oracle.Decoder(max_header_list_size=1 << 20)
    own = decoder()
    for number, fields in enumerate(lists):
        if number < len(sizes):
            ours.resize(sizes[number])
            theirs.max_allowed_table_size = 8192
        block = ours.encode(fields)
        assert fields == pairs(theirs.decode(block, raw=True))
        assert fields == own.decode(block).fields


@pytest.mark.slow
@given(st.lists(header_lists, max_size=8), st.booleans())
def test_we_decode_what_the_oracle_encodes(lists: list[Fields], is_huffman: bool) -> None:
    """This decoder decodes any header list from the `hpack` package, the second time from its cache."""
    ours, theirs = decoder(), oracle.Encoder()
    for fields in [each for each in lists for _ in range(2)]:
        assert fields == ours.decode(theirs.encode(fields, huffman=is_huffman)).fields


@pytest.mark.slow
@settings(max_examples=scaled(300))
@given(st.lists(st.binary(min_size=1, max_size=60), max_size=4))
def test_any_bytes_are_decoded_alike_or_refused_by_both(blocks: list[bytes]) -> None:
    """Any bytes are decoded as by the `hpack` package or refused by both, except that overlong integers are refused
    here.
    """
    ours, theirs = decoder(), oracle.Decoder(max_header_list_size=1 << 20)
    for block in blocks:
        try:
            expected = pairs(theirs.decode(block, raw=True))
        except oracle.HPACKError:
            with pytest.raises(HpackError):
                ours.decode(block)
            return
        try:
            assert expected == ours.decode(block).fields
        except HpackError as error:
            assert "too long" in str(error) or "table size" in str(error) or "are allowed" in str(error)
            return


@pytest.mark.slow
def test_mutated_traffic_is_decoded_alike() -> None:
    """Realistic header blocks with single changed bytes are decoded as by the `hpack` package."""
    for seed in range(1_000):
        chance = random.Random(seed)
        theirs, ours = oracle.Decoder(max_header_list_size=1 << 20), decoder()
        encoder = oracle.Encoder()
        for number in range(4):
            block = bytearray(
                encoder.encode([(":path", f"/a/{number % 2}"), ("grpc-timeout", f"{seed}m"), ("te", "trailers")])
            )
            if chance.random() < 0.5:
                block[chance.randrange(len(block))] = chance.randrange(256)
            try:
                expected = pairs(theirs.decode(bytes(block), raw=True))
            except oracle.HPACKError:
                with pytest.raises(HpackError):
                    ours.decode(bytes(block))
                break
            try:
                found = ours.decode(bytes(block)).fields
            except HpackError:
                break
            assert expected == found, f"seed {seed}"


def test_a_repeated_block_is_decoded_once() -> None:
    """A repeated header block is served from the cache until the dynamic table changes."""
    ours, encoder = decoder(), HpackEncoder()
    fields: Fields = ((b":path", b"/a"), (b"x-a", b"1"))
    ours.decode(encoder.encode(fields))
    block = encoder.encode(fields)
    first = ours.decode(block)
    assert first is ours.decode(block)
    ours.decode(encoder.encode(((b"x-b", b"2"),)))
    assert fields != ours.decode(block).fields


def test_a_list_beyond_the_limit_keeps_the_tables_in_step() -> None:
    """A header list beyond the size limit is dropped, and still updates the dynamic table."""
    ours, encoder = HpackDecoder(200), HpackEncoder()
    large = ours.decode(encoder.encode(tuple((b"x-%d" % number, b"v" * 20) for number in range(20))))
    assert (True, 3) == (large.too_large, len(large.fields))
    assert ((b"x-19", b"v" * 20),) == ours.decode(encoder.encode(((b"x-19", b"v" * 20),))).fields


def test_secrets_never_enter_a_table() -> None:
    """The `authorization` header is encoded as never indexed (RFC 7541 §6.2.3)."""
    block = HpackEncoder().encode(((b"authorization", b"Bearer x"),))
    assert 0x10 == block[0] & 0xF0
    decoded: HeaderList = decoder().decode(block)
    assert ((b"authorization", b"Bearer x"),) == decoded.fields


def test_a_list_beyond_the_limit_is_not_taken_for_its_beginning() -> None:
    """A list that was cut at the size limit is not mistaken for an earlier or later list of just the headers kept."""
    ours, encoder = HpackDecoder(100), HpackEncoder()
    short: Fields = ((b"x-a", b"1"),)
    lists = [short, (*short, (b"x-b", b"v" * 100)), short]
    assert [False, True, False] == [ours.decode(encoder.encode(fields)).too_large for fields in lists]


def test_the_cache_of_lists_is_bounded() -> None:
    """Neither many header lists nor large ones stay in a decoder."""
    ours, encoder = decoder(), HpackEncoder()
    for number in range(100):
        ours.decode(encoder.encode(((b"x-a", b"%d" % number),)))
    ours.decode(encoder.encode(((b"x-a", b"v" * 3_000),)))
    assert 0 < len(ours._lists) <= 8
    assert 2 == max(len(recent.entries[0].value) for recent in ours._lists)


@pytest.mark.parametrize("never_indexed", [True, False])
def test_repeated_credentials_are_decoded_once(never_indexed: bool) -> None:
    """Calls that differ only in their timeout share one header list, and one with other credentials never does."""
    theirs, ours = oracle.Encoder(), HpackDecoder(1 << 20, for_requests=True)
    kind = oracle.NeverIndexedHeaderTuple if never_indexed else oracle.HeaderTuple

    def decoded(number: int, token: bytes) -> HeaderList:
        fields = [(b":path", b"/a"), (b"grpc-timeout", b"%du" % number), kind(b"authorization", token)]
        headers = ours.decode(theirs.encode(fields))
        assert (number * 1000, token) == (ours.timeout_ns, dict(headers.fields)[b"authorization"])
        return headers

    first = decoded(1, b"Bearer abc")
    assert all(decoded(number, b"Bearer abc") is first for number in range(2, 200))
    for other in (b"Bearer abd", b"Bearer abcd", b"Bearer ab", b""):
        assert decoded(5, other) is not first
        assert decoded(6, b"Bearer abc") is first


@pytest.mark.interpreted
def test_never_indexed_credentials_are_not_huffman_decoded_again(monkeypatch: pytest.MonkeyPatch) -> None:
    """A client such as grpc-js repeats its token in every block, and only the first one pays for decoding it."""
    theirs, ours, decoded, decode = oracle.Encoder(), HpackDecoder(1 << 20, for_requests=True), [], huffman.decode
    monkeypatch.setattr(huffman, "decode", lambda data: decoded.append(decode(data)) or decoded[-1])
    secret = oracle.NeverIndexedHeaderTuple(b"authorization", b"Bearer abc")
    for number in range(1, 50):
        ours.decode(theirs.encode([(b"grpc-timeout", b"%dm" % number), secret]))
    assert 1 == decoded.count(b"Bearer abc")
