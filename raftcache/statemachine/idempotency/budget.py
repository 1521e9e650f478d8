"""Divides a node's budget for idempotency keys among users. The leader puts the outcome into each token, as its limit.

The table's rule holds for the sum of all shards too: a user may take only as many bytes as are still free. Writes that
may return values get three quarters of each limit, so that large results leave room for small ones.
"""

from typing import Final

from raftcache.statemachine.idempotency.index import IdempotencyIndex
from raftcache.statemachine.idempotency.records import LIMITS, LIMITS_AT, IdempotencyToken, u32_at

RESERVE_DIVISOR: Final = 8
"""The users always get equal parts of this fraction of the budget, even if the copies of splits have overfilled it."""


class IdempotencyBudget:
    """One shard's view of the budget, at the last count. `node_bytes` are each user's bytes in all `shards` of the node."""

    def __init__(self, index: IdempotencyIndex, node_bytes: dict[int, int], total_bytes: int, shards: int) -> None:
        self._used_bytes, self._bytes_by_user = index.used_bytes, index.bytes_by_user.copy()
        self._node_bytes, self._total_bytes, self._shards = node_bytes, total_bytes, shards
        self._free_bytes = total_bytes - sum(node_bytes.values())
        self._reserve_bytes = total_bytes // RESERVE_DIVISOR // (len(node_bytes) + 1)

    def with_limit(self, token: IdempotencyToken, *, returns_values: bool) -> IdempotencyToken:
        """Returns `token` with the size limit under which the table accepts no more than the user's part."""
        user, free = u32_at(token, 0), self._free_bytes - (self._total_bytes // 4 if returns_values else 0)
        left = max(free, self._reserve_bytes) - self._node_bytes.get(user, 0)
        if left > 0 and not returns_values:
            return token
        # Large results could fill the budget before the next count, so each shard gets only its part of what is left.
        limit = self._used_bytes + self._bytes_by_user.get(user, 0) + left // self._shards if left > 0 else 0
        ttl_ms, bytes_max, result_bytes_max = LIMITS.unpack_from(token, LIMITS_AT)
        return token[:LIMITS_AT] + LIMITS.pack(ttl_ms, min(limit, 3 * bytes_max // 4), result_bytes_max)
