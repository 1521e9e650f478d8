"""Protection against floods: rate limits for frames that are free for the peer to send and cost this side CPU time.

HTTP/2 lets a peer open and reset streams, change settings, ping and send empty frames at almost no cost. Normal clients
do all of that too, so each group of frames has a token bucket. It starts full, each such frame takes a token, and
finished calls and time refill it. A peer whose bucket is empty gets ENHANCE_YOUR_CALM, and its connection ends.

    attack                                              bucket, or other limit
    rapid reset (CVE-2023-44487, CVE-2019-9514)         RESETS; streams_max
    made-you-reset (CVE-2025-8671)                      RESETS, which also counts resets for the peer's mistakes
    PING, SETTINGS floods (CVE-2019-9512, -9515)        CONTROL, SETTINGS
    empty frames (CVE-2019-9518), PRIORITY (-9513)      CONTROL
    data dribble, window games (CVE-2019-9511, -9517)   WINDOWS; the gRPC server's limits on unsent bytes
    CONTINUATION flood (CVE-2024-27316)                 header_list_bytes_max, CONTINUATIONS_MAX
    HPACK bomb (CVE-2016-6581), empty names (-9516)     header_list_bytes_max, and 32 bytes for each field
"""

from dataclasses import dataclass
from typing import Final

from raftcache.flow_control.token_bucket import TokenBucket
from raftcache.net.http2.errors import ENHANCE_YOUR_CALM, ConnectionViolation
from raftcache.net.http2.frames import FRAME_BYTES_DEFAULT
from raftcache.net.http2.sender import Http2Sender


@dataclass(frozen=True, slots=True)
class FloodLimit:
    """The parameters of the token bucket for one group of frames. `what` names the group in error messages."""

    what: str
    burst: int
    """The capacity of the token bucket, in frames."""
    per_second: int
    per_finished: int
    """The tokens that each completed call adds to the bucket."""


RESETS: Final = FloodLimit("cancelled or faulty streams", burst=2_000, per_second=100, per_finished=1)
"""The limit on stream resets. The burst lets a departing client cancel all its streams, at most `streams_max`. Each
completed call earns a token, because some clients cancel every second call.
"""
CONTROL: Final = FloodLimit("PING, PRIORITY, empty and unknown frames", burst=1_000, per_second=50, per_finished=2)
"""The rate limit on PING, PRIORITY, empty and unknown frames. It must allow for grpc-core and grpc-go, which measure
the bandwidth by sending a PING with every second burst of data.
"""
SETTINGS: Final = FloodLimit("SETTINGS", burst=100, per_second=1, per_finished=0)
"""The limit on SETTINGS frames, each of which may change the windows of all streams. Clients send one at the start, and
some send more as their window grows.
"""
WINDOWS: Final = FloodLimit("WINDOW_UPDATE", burst=10_000, per_second=1_000, per_finished=8)
"""The rate limit on a client's WINDOW_UPDATE frames. Node.js, the most eager client, sends two for each frame that it
receives. To allow for that, the client also earns `per_finished` tokens for every 16 KiB sent to it.
"""


class FloodGuard:
    """Counts the frames that one connection receives against the flood limits. The calls that `sender` has completed
    earn tokens. Each method raises `ConnectionViolation` if the peer has exceeded the limit.
    """

    def __init__(self, sender: Http2Sender, now_ns: int) -> None:
        self.now_ns = now_ns
        """The time at which the frames arrived that are being counted. The connection sets it."""
        self._sender = sender
        self._resets = _FrameBucket(RESETS)
        self._control = _FrameBucket(CONTROL)
        self._settings = _FrameBucket(SETTINGS)
        self._windows = _FrameBucket(WINDOWS)

    def count_reset(self) -> None:
        self._resets.spend(self.now_ns, self._sender.finished)

    def count_control_frame(self) -> None:
        self._control.spend(self.now_ns, self._sender.finished)

    def count_settings(self) -> None:
        self._settings.spend(self.now_ns, self._sender.finished)

    def count_window_update(self) -> None:
        # A stream may be endless and a message large, so each full DATA frame sent earns as much as a finished call.
        self._windows.spend(self.now_ns, self._sender.finished + self._sender.framed_bytes // FRAME_BYTES_DEFAULT)


class _FrameBucket:
    """The token bucket that enforces one `FloodLimit` on one connection."""

    def __init__(self, limit: FloodLimit) -> None:
        self._limit = limit
        self._bucket = TokenBucket(burst=limit.burst, per_second=limit.per_second)
        self._finished = 0

    def spend(self, now_ns: int, finished: int) -> None:
        """Takes a token for a received frame. `finished` is the connection's total of completed calls, which earn
        tokens.

        Raises: `ConnectionViolation` if no token is left.
        """
        self._bucket.refill(now_ns, (finished - self._finished) * self._limit.per_finished)
        self._finished = finished
        if self._bucket.tokens < 1:
            raise ConnectionViolation(ENHANCE_YOUR_CALM, f"too many {self._limit.what}")
        self._bucket.tokens -= 1
