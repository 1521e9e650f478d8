"""Divides a node's budget for idempotency keys among users. The leader puts the outcome into each token, as its limit.

The table's rule holds for the sum of all shards too: a user may take only as many bytes as are still free. Writes that
may return values get three quarters of each limit, so that large results leave room for small ones.
"""

from typing import Final

from raftcache.statemachine.idempotency.index import IdempotencyIndex, UsageByUser
from raftcache.statemachine.idempotency.records import LIMITS, LIMITS_AT, IdempotencyToken
from raftcache.statemachine.model.layout import u32_at

RESERVE_DIVISOR: Final = 8
"""The users get equal parts of this fraction of the budget, even if the copies of splits have overfilled it."""


class IdempotencyBudget(UsageByUser):
    """The bytes that the idempotency keys of all shards take on one node, and their limit."""

    def __init__(self) -> None:
        super().__init__()
        self.bytes_max = 1 << 60
        self._indexes: set[IdempotencyIndex] = set()

    def track(self, indexes: set[IdempotencyIndex]) -> None:
        """Counts exactly these indexes from now on."""
        for index in indexes ^ self._indexes:
            index.parent = self if index in indexes else None
            for user, size in index.bytes_by_user.items():
                self.add_bytes(user, size if index in indexes else -size)
        self._indexes = indexes

    def with_limit(self, token: IdempotencyToken, index: IdempotencyIndex, *, returns_values: bool) -> IdempotencyToken:
        """Returns `token` with its size limit lowered, so that the shard refuses a new key if the user is over budget."""
        user, free = u32_at(token, 0), self.bytes_max - self.used_bytes - (self.bytes_max // 4 if returns_values else 0)
        if not returns_values or self.used_bytes < 2 * self.bytes_max:  # One large result may exceed a user's reserve.
            free = max(free, self.bytes_max // RESERVE_DIVISOR // (len(self.bytes_by_user) + 1))
        left = free - self.bytes_by_user.get(user, 0)
        if left > 0 and not returns_values:
            return token
        limit = index.used_bytes + index.bytes_by_user.get(user, 0) + left if left > 0 else 0
        ttl_ms, bytes_max, result_bytes_max = LIMITS.unpack_from(token, LIMITS_AT)
        return token[:LIMITS_AT] + LIMITS.pack(ttl_ms, min(limit, 3 * bytes_max // 4), result_bytes_max)
