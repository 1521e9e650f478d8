"""Enforces the timeouts of the calls on an event loop, with one timer for all of them."""

from __future__ import annotations

import asyncio
from typing import Final

from raftcache.client.flows.failure import attempt_timed_out
from raftcache.client.transport.exchange import Exchange
from raftcache.clock import NS_PER_MS, NS_PER_SECOND, Clock

BUCKET_NS: Final = 8 * NS_PER_MS
"""The width of one bucket of deadlines. A call may time out this much late."""


class DeadlineTimer:
    """Times out the calls of one client with a single event-loop timer, by grouping their deadlines into buckets."""

    def __init__(self, loop: asyncio.AbstractEventLoop, clock: Clock) -> None:
        self._loop = loop
        self._clock = clock
        self._buckets: dict[int, set[Exchange]] = {}
        """The calls by deadline, in units of `BUCKET_NS`. Invariant: the timer is set for the earliest, if any."""
        self._timer: asyncio.TimerHandle | None = None
        self._first = 0

    def add(self, call: Exchange) -> None:
        """Starts a call's timeout, counted from now. A call without a timeout is ignored."""
        if call.timeout is None:
            return
        now_ns = self._clock.monotonic_ns()
        call.deadline_bucket = index = int(now_ns + call.timeout * NS_PER_SECOND) // BUCKET_NS + 1
        bucket = self._buckets.get(index)
        if bucket is not None:
            bucket.add(call)
            return
        self._buckets[index] = {call}
        if self._timer is None or index < self._first:
            self._set_timer(index, now_ns)

    def discard(self, call: Exchange) -> None:
        """Cancels the timeout of a call that has ended."""
        bucket = self._buckets.get(call.deadline_bucket)
        if bucket is not None:
            bucket.discard(call)

    def stop(self) -> None:
        """Cancels the timer and the timeouts of all calls."""
        self._buckets.clear()
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _set_timer(self, index: int, now_ns: int) -> None:
        """Sets the timer to fire when the calls in bucket `index` time out."""
        if self._timer is not None:
            self._timer.cancel()
        self._first = index
        self._timer = self._loop.call_later(max(index * BUCKET_NS - now_ns, 0) / NS_PER_SECOND, self._on_timer)

    def _on_timer(self) -> None:
        """Fails the calls whose deadlines have passed, and sets the timer for the next bucket."""
        self._timer = None
        now_ns = self._clock.monotonic_ns()
        for index in sorted(index for index in self._buckets if index * BUCKET_NS <= now_ns):
            for call in self._buckets.pop(index):
                if not call.done:
                    _expire(call)
        if self._buckets and self._timer is None:
            self._set_timer(min(self._buckets), now_ns)


def _expire(call: Exchange) -> None:
    # A call that has a connection counts as sent, even if it still waits to be written. It will be written, followed by
    # its reset, and the node may execute it before it sees the reset.
    call.give_up(attempt_timed_out(call.endpoint, sent=call.connection is not None))
