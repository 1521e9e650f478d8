"""Runs the fuzz targets without the fuzzer: the committed inputs pass, and each target finds its deliberate bugs."""

import re
from collections import deque
from collections.abc import Callable
from typing import Any

import pytest
from h2.exceptions import H2Error
from hpack import HPACKError

from raftcache.formats import struct_format
from raftcache.gateway.grpc.server import http2_calls, http2_socket
from raftcache.gateway.listener import ClientLimiter
from raftcache.net.http2 import frames, grpc_timeout, grpc_wire, hpack, huffman, sender
from raftcache.net.http2.client import Http2ClientConnection
from raftcache.net.http2.errors import HpackError
from raftcache.net.http2.server import Http2ServerConnection
from raftcache.net.http2.stream import Http2Stream, StreamRefused
from raftcache.raft.messages import SECTION
from raftcache.rdb import streams
from raftcache.redis.protocol import parser
from raftcache.transport.codec import encode_head
from tests.fuzz import corpus
from tests.fuzz.on_formats import CALLERS, FORMAT_SEEDS, FORMATS, ROOT, is_accepted
from tests.fuzz.on_frames import mutate_frames, taken_apart
from tests.fuzz.targets import TARGETS


@pytest.mark.slow
@pytest.mark.interpreted
@pytest.mark.parametrize("target", TARGETS)
def test_the_corpus_finds_nothing(target: str) -> None:
    """Every committed input passes its target."""
    inputs = corpus.load(target)
    assert len(inputs) > 10, "a corpus is missing; `python -m tests.fuzz keep` makes it"
    for data in (*TARGETS[target].seeds, *inputs):
        TARGETS[target].run(data)


@pytest.mark.slow
def test_mutated_frames_stay_frames() -> None:
    """Most of what the mutator makes is whole frames, of all kinds; a fuzzer of raw bytes would hardly get beyond the first."""
    data, whole, kinds = b"\1\0\0", 0, set()
    for seed in range(2_000):
        data = mutate_frames(data, 1_000, seed, lambda data, size: (data + b"\xff")[:size])
        _, found, tail = taken_apart(data[3:])
        whole += bool(found) and not tail
        kinds |= {kind for kind, *_ in found}
        if tail or len(data) > 900:
            data = b"\1\0\0"
    assert set(range(10)) <= kinds
    assert whole > 1_000


def test_the_seeds_pass_every_format() -> None:
    """Each format accepts a seed, so the fuzzer gets beyond its first check."""
    reached = {seed[0] for seed in FORMAT_SEEDS if is_accepted(seed)}
    assert [] == [form.value_type for number, (form, _, _) in enumerate(FORMATS) if number not in reached]
    assert set(CALLERS) <= {form.what for form, _, _ in FORMATS}


def test_no_decoder_bypasses_the_formats() -> None:
    """A decoder of msgspec that is no `Format` would not be fuzzed."""
    decoder = re.compile(r"(msgpack|json)\.(Decoder|decode)\b|from msgspec\.(msgpack|json) ")
    found = {path.name for path in (ROOT / "raftcache").rglob("*.py") if decoder.search(path.read_text())}
    # The pages of collections are untyped arrays, which backups hold. `test_no_changed_byte_stops_a_replica` damages them.
    assert {"struct_format.py", "nodes.py", "validation.py"} == found


# --- Canaries ---------------------------------------------------------------------------------------------------------


def _raises(*arguments: object) -> Any:
    raise ValueError("a bug")


def _nothing(*arguments: object) -> None:
    """Does nothing. A canary puts it in place of a method."""


class _Hoarder(hpack.HpackDecoder):
    """A broken decoder that keeps its cache of decoded blocks when the table changes."""

    class Hoard(dict[bytes, tuple[hpack.HeaderList, int]]):
        clear = _nothing

    def __init__(self, *arguments: int) -> None:
        super().__init__(*arguments)
        self._cache = self.Hoard()


def _unpacks_everything(self: grpc_wire.MessageReader, message: bytes) -> bytes:
    unpacker = grpc_wire.zlib.decompressobj(wbits=31)
    try:
        return unpacker.decompress(message)
    except grpc_wire.zlib.error:
        raise grpc_wire.WireError(grpc_wire.INTERNAL, "") from None


def _takes_any_continuation(self: Http2ServerConnection, flags: int, stream_id: int, payload: bytes) -> None:
    assert self._block is not None
    self._block.data += payload
    self._block.continuations += 1


def _acknowledges_late(self: Http2ServerConnection, flags: int, stream_id: int, payload: bytes) -> None:
    before = len(self.sender.out)
    _ON_SETTINGS(self, flags, stream_id, payload)
    self.sender.out[before:] = self.sender.out[before:][::-1]


_ON_SETTINGS = Http2ServerConnection._on_settings


def _forgets_padding(self: Http2ServerConnection, flags: int, stream_id: int, payload: bytes) -> None:
    _ON_DATA(self, flags, stream_id, payload)
    self._window += bool(flags & frames.PADDED)


_ON_DATA = Http2ServerConnection._on_data


def _forgets_what_it_refuses(self: Http2ClientConnection, last_stream_id: int, code: int, reason: bytes) -> None:
    for stream in [stream for stream in self.streams.values() if stream.id > last_stream_id]:
        del self.streams[stream.id]
        self.sender.discard(stream)


def _believes_any_refusal(self: Http2ClientConnection, stream: Http2Stream, code: int) -> None:
    self._events.append(StreamRefused(stream))


def _counts_no_whole_answers(self: Http2ClientConnection, data: bytes, position: int, pattern: Any) -> int:
    before = self._window
    position = _ON_ALIKE(self, data, position, pattern)
    self._window = before
    return position


_ON_ALIKE = Http2ClientConnection._on_matching_responses


def _learns_any_answer(self: Http2ClientConnection, head: hpack.HeaderList, trailers: hpack.HeaderList) -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(self._decoder, "cached", lambda block: head if block is self._blocks[0] else trailers)
        _LEARN(self, head, trailers)


_LEARN = Http2ClientConnection._learn_pattern


def _discards_and_still_counts(self: sender.Http2Sender, stream: Http2Stream) -> None:
    stream.queue = deque()
    stream.local_ended = True


CANARIES: dict[str, tuple[str, object, str, Callable[..., Any] | object]] = {
    "an exception for a client's fault": ("frames", frames, "settings_of", _raises),
    "a reset of an idle stream": ("frames", Http2ServerConnection, "_is_idle", lambda self, stream_id: False),
    "queues that are over stay counted": ("frames", sender.Http2Sender, "discard", _discards_and_still_counts),
    "CONTINUATIONs without a limit": ("frames", Http2ServerConnection, "_on_continuation", _takes_any_continuation),
    "calls that a goodbye forgets": ("responses", Http2ClientConnection, "_on_peer_goaway", _forgets_what_it_refuses),
    "a refusal of what was answered in part": ("responses", Http2ClientConnection, "_on_reset", _believes_any_refusal),
    "whole answers that no window counts": (
        "responses",
        Http2ClientConnection,
        "_on_matching_responses",
        _counts_no_whole_answers,
    ),
    "a pattern of what changes the table": ("responses", Http2ClientConnection, "_learn_pattern", _learns_any_answer),
    "a table that never evicts": ("hpack", hpack.DynamicTable, "_evict", _nothing),
    "a secret in the table": ("hpack", hpack, "NEVER_INDEXED", frozenset()),
    "a block that means what it meant before": ("hpack", hpack, "HpackDecoder", _Hoarder),
    "any padding": ("huffman", huffman, "_PADDING_NODES", frozenset(range(256))),
    "another code": ("huffman", huffman, "_CODES", [*huffman._CODES[:97], huffman._CODES[98], *huffman._CODES[98:]]),
    "a bomb that is unpacked": ("grpc", grpc_wire.MessageReader, "_decompressed", _unpacks_everything),
    "messages of statuses as they are": (
        "grpc",
        grpc_wire,
        "_PERCENT_ENCODED",
        tuple(bytes((byte,)) for byte in range(256)),
    ),
    "timeouts that nobody reads": ("grpc", grpc_timeout, "_DIGITS_MAX", 0),
    "data before the acknowledgement that allows it": (
        "peer",
        Http2ServerConnection,
        "_on_settings",
        _acknowledges_late,
    ),
    "padding that does not count": ("peer", Http2ServerConnection, "_on_data", _forgets_padding),
    "windows that settings do not move": ("peer", sender.Http2Sender, "on_initial_window", _nothing),
    "reserved bytes that are never given back": ("server", http2_socket.Http2Socket, "release_reservation", _nothing),
    "a gRPC server that does not evict": ("server", ClientLimiter, "_evict", _nothing),
    "requests that are over stay counted": ("server", http2_calls.Http2Call, "release", _nothing),
    "any two bytes end a line": ("resp", parser, "_ends_line", lambda buffer, at: True),
    "any item is a number": ("rdb", streams, "parse_number", int),
    "errors of msgspec as they are": ("formats", struct_format, "_DECODE_ERRORS", ()),
    "an encoder that drops the messages": ("formats", SECTION, "encode", lambda messages: encode_head(0)),
}
"""The deliberate bugs by description. Each has the target that must find it, and the object, attribute and value to
patch.
"""


@pytest.mark.slow
@pytest.mark.interpreted
@pytest.mark.parametrize("what", CANARIES)
def test_a_target_notices(what: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """A broken product fails on some input of the corpus, by an assertion, an exception of its own, or one of the oracle's."""
    target, where, name, broken = CANARIES[what]
    monkeypatch.setattr(where, name, broken)
    with pytest.raises((AssertionError, LookupError, ValueError, HpackError, HPACKError, H2Error)):
        for data in (*TARGETS[target].seeds, *corpus.load(target)):
            TARGETS[target].run(data)


def test_every_target_has_a_canary() -> None:
    """A target that nothing can fail would say that all is well."""
    assert set(TARGETS) == {target for target, *_ in CANARIES.values()}
