"""Writes plain values into a namespace in batches, for an import."""

from collections.abc import Callable
from datetime import datetime

from raftcache.client.model.ops import Operation, put
from raftcache.client.sync_client import Client
from raftcache.errors import RaftCacheError

BATCH_KEYS_MAX = 500
"""The most values in one batch, which is half of what a node accepts."""
BATCH_BYTES_MAX = 1 << 20
"""The most bytes in a batch of several values."""


class ValueWriter:
    """Buffers writes of plain values, and sends them in batches of bounded size. It calls `on_failure` with the key and
    the error of each write that fails. Its methods raise `RaftCacheError` if a whole batch fails.
    """

    def __init__(self, client: Client, on_failure: Callable[[bytes, RaftCacheError], None]) -> None:
        self.written = 0
        """The number of values that the cluster has acknowledged."""
        self._client = client
        self._on_failure = on_failure
        self._batch: list[tuple[bytes, Operation[object]]] = []
        self._batch_bytes = 0

    def write(self, key: bytes, value: bytes, *, ttl: float | datetime | None, sliding: bool = False) -> None:
        """Buffers a write, after sending the buffer if that is full. The arguments are those of `Client.put`."""
        size = len(key) + len(value)
        if len(self._batch) >= BATCH_KEYS_MAX or self._batch_bytes + size > BATCH_BYTES_MAX:
            self.flush()
        self._batch.append((key, put(key, value, ttl=ttl, sliding=sliding)))
        self._batch_bytes += size

    def flush(self) -> None:
        """Sends the buffered writes, and waits for their outcomes."""
        batch, self._batch, self._batch_bytes = self._batch, [], 0
        outcomes = self._client.batch([operation for _, operation in batch], return_exceptions=True)
        for (key, _), outcome in zip(batch, outcomes, strict=True):
            if isinstance(outcome, RaftCacheError):
                self._on_failure(key, outcome)
            else:
                self.written += 1
