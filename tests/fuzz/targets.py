"""The fuzz targets, by name."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from raftcache.net.http2.frames import CONTINUATION, HEADERS, frame
from tests.fuzz.on_formats import FORMAT_SEEDS, run_formats
from tests.fuzz.on_frames import mutate_frames, run_frames
from tests.fuzz.on_grpc import run_grpc
from tests.fuzz.on_hpack import run_hpack, run_huffman
from tests.fuzz.on_peer import run_peer
from tests.fuzz.on_redis import RESP_SEEDS, run_rdb, run_resp
from tests.fuzz.on_responses import SEEDS, mutate_responses, run_responses
from tests.fuzz.on_server import run_server

Mutate = Callable[[bytes, int, int, Callable[[bytes, int], bytes]], bytes]


@dataclass(frozen=True, slots=True)
class Target:
    """One fuzz target: a function of bytes that raises when something is wrong, and the settings for fuzzing it."""

    run: Callable[[bytes], None]
    bytes_max: int
    """The size of the largest input. Larger ones reach nothing new, and take longer."""
    seeds: tuple[bytes, ...] = ()
    """Hand-written inputs that test a case without adding coverage, so that minimising the corpus would drop them."""
    mutate: Mutate | None = None
    """A structure-aware mutator. It takes the input, the largest size, a random seed, and libFuzzer's own byte
    mutator.
    """


TARGETS: Final = {
    "frames": Target(
        run_frames,
        4_096,
        # A header block that outgrows its limit, and one of too many pieces.
        (
            b"\1\xff\0" + frame(HEADERS, 0, 1, bytes(1_000)) + frame(CONTINUATION, 0, 1, bytes(1_500)),
            b"\1\xff\0" + frame(HEADERS, 0, 1, b"") + frame(CONTINUATION, 0, 1, b"") * 20,
        ),
        mutate_frames,
    ),
    "responses": Target(run_responses, 4_096, SEEDS, mutate_responses),
    "hpack": Target(
        run_hpack,
        1_024,
        # The same block twice, with another newest entry in the table.
        (bytes.fromhex("010000 0005 4001610162 0001 be 0005 4001610163 0001 be"),),
    ),
    "huffman": Target(run_huffman, 128),
    "grpc": Target(run_grpc, 1_024),
    "peer": Target(run_peer, 402),
    "server": Target(run_server, 600),
    "resp": Target(run_resp, 200, RESP_SEEDS),
    "rdb": Target(run_rdb, 1_024),
    "formats": Target(run_formats, 400, FORMAT_SEEDS),
}
