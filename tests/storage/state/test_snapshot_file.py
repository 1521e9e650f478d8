"""Headers of snapshots: what was written is read back, and nothing else."""

from itertools import pairwise

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftcache.errors import Corruption
from raftcache.model.ids import Index, Term
from raftcache.storage.fs.mirrored import seal
from raftcache.storage.state.manifest import Checkpoint
from raftcache.storage.state.snapshot_file import HEADER_BYTES_MAX, HEADER_LENGTH, SnapshotStreamParser
from tests.framework.properties import scaled

HEADER = Checkpoint("f", b"root", Index(7), Term(2), b"members", 5, "63")


def stream_of(data: bytes) -> bytes:
    return HEADER_LENGTH.pack(len(seal(HEADER))) + seal(HEADER) + data


@pytest.mark.slow
def test_header_with_any_flipped_bit_is_refused() -> None:
    """No single bit of a snapshot's header can change without notice."""
    for place in range(8 * HEADER_LENGTH.size, 8 * len(stream_of(b""))):
        stream = bytearray(stream_of(b"abc"))
        stream[place // 8] ^= 1 << place % 8
        parser = SnapshotStreamParser(len(stream))
        with pytest.raises(Corruption):
            parser.feed(bytes(stream))
            parser.complete()


@settings(max_examples=scaled(50))
@given(data=st.binary(max_size=600), cuts=st.lists(st.floats(0, 1), max_size=8))
def test_stream_parser_separates_header_and_state_at_any_chunking(data: bytes, cuts: list[float]) -> None:
    """The stream parser separates header and state wherever the chunks end, also inside the header."""
    stream = stream_of(data)
    parser = SnapshotStreamParser(len(stream))
    bounds = sorted({0, len(stream), *(int(cut * len(stream)) for cut in cuts)})
    state = b"".join(parser.feed(stream[lo:hi]) for lo, hi in pairwise(bounds))

    assert state == data
    assert parser.complete() == HEADER


def test_stream_with_an_oversized_header_is_refused_before_it_is_buffered() -> None:
    """A stream that announces a header above `HEADER_BYTES_MAX` is refused before anything is buffered."""
    with pytest.raises(Corruption, match="header of"):
        SnapshotStreamParser(1 << 40).feed(HEADER_LENGTH.pack(HEADER_BYTES_MAX + 1))


def test_stream_that_goes_on_behind_its_end_is_refused_at_once() -> None:
    """A stream that is longer than announced is refused at once, because only the announced size was checked against
    free space.
    """
    stream = stream_of(b"abc")
    parser = SnapshotStreamParser(len(stream))
    assert b"abc" == parser.feed(stream)
    with pytest.raises(Corruption, match="has at least"):
        parser.feed(b"d")


def test_header_is_stable() -> None:
    """The encoding of the header matches a golden value, so the format on disk cannot change by accident."""
    golden = (
        b'{"format": "f", "root": "cm9vdA==", "index": 7, "term": 2, "configuration": "bWVtYmVycw==", '
        b'"record_count": 5, "state_hash": "63", "crc32c": '
    )
    assert seal(HEADER).startswith(golden)
