"""Runs one user's deliveries to this node's subscribers in order. The queues of different users take turns."""

from collections import deque
from collections.abc import Callable
from typing import Final

from raftcache.flow_control.shares import NO_OWNER, Share
from raftcache.gateway.redis.state.env import RedisEnv
from raftcache.redis.runtime.pacing import Steps

DELIVERY_BYTES: Final = 1024
"""The memory of one entry in the queue, without its messages."""


class DeliveryQueue:
    """The pending deliveries of one publisher. Their bytes count in `share`, and in the node's memory for requests."""

    def __init__(self, env: RedisEnv, share: Share) -> None:
        self._env = env
        self._share = share
        self._queue: deque[tuple[Steps, int, Callable[[object], None]]] = deque()
        """Each delivery with its size in bytes and its callback. The first one is running."""
        self._draining = False

    def add(self, delivery: Steps, size: int, done: Callable[[object], None]) -> None:
        """Queues a `delivery` whose messages take `size` bytes. `done` gets its result or error."""
        self._queue.append((delivery, size + DELIVERY_BYTES, done))
        count_bytes(self._env, self._share, size + DELIVERY_BYTES)
        self._maybe_drain()

    def _maybe_drain(self) -> None:
        if self._queue and not self._draining:
            self._draining = True
            self._env.pacer.run(self._drain(), self._on_drained)

    def _drain(self) -> Steps:
        while self._queue:
            result = yield from self._queue[0][0]
            self._end_delivery(result)
        return None

    def _on_drained(self, error: object) -> None:
        """Fails the current delivery if it has raised `error`, and continues with the rest of the queue."""
        if error is not None and self._queue:
            self._end_delivery(error)
        self._draining = False
        self._maybe_drain()

    def _end_delivery(self, result: object) -> None:
        _, size, done = self._queue.popleft()
        count_bytes(self._env, self._share, -size)
        done(result)


def count_bytes(env: RedisEnv, share: Share, size: int) -> None:
    """Adds `size` bytes of messages, which may be negative, to `share` and to the node's memory for requests."""
    share.add(size)
    env.in_flight.share_of(NO_OWNER).add(size)
