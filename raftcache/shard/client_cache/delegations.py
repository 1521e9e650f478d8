"""A caching client as its node sees it: its delegations, and the notices that wait to be sent to it.

The notices of one client leave in the order in which they were made. So a recall never overtakes its copy.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from raftcache.clock import NS_PER_MS
from raftcache.flow_control.shares import allowance
from raftcache.model.ids import ShardId, UserId
from raftcache.statemachine.operations import KeyEntry

RETRY_MS: Final = {
    "written": 1_000,
    "uncacheable": 10_000,
    "expired": 500,
    "limit": 1_000,
    "slow": 10_000,
    "lapsed": 0,
    "denied": 1_000,
    "disabled": 5_000,
    "unavailable": 200,
}
"""Maps each reason for refusing to let a client cache a key to the default delay before the client may ask again."""
CLIENT_UNSENT_BYTES_MAX: Final = 256 << 10
NODE_UNSENT_BYTES_MAX: Final = 32 << 20
"""Requests to cache a key are refused while this many bytes in all wait to be sent to the node's caching clients."""
SLOW_ACKNOWLEDGEMENT_NS: Final[int] = 50 * NS_PER_MS
"""A client that takes longer to acknowledge a recall is slow. This is the duration of some tens of writes."""
SLOW_RECALLS_MAX: Final = 2
"""A client must stop caching after this many slow recalls in a row. One may be due to a garbage collection."""
SLOW_PENALTY_NS: Final[int] = 60_000 * NS_PER_MS
"""How long a client may cache nothing from this node after it was repeatedly slow to drop keys."""


@dataclass(slots=True)
class GrantNotice:
    """Lets a client serve its copies for `valid_ms` from `extend_at`, the time on its clock at which it asked."""

    extend_at: float
    valid_ms: int
    report_reads: bool
    """Whether the client should report which keys it reads, because the namespace evicts keys by their use."""


@dataclass(slots=True)
class CopyNotice:
    """Gives a client the entry of `key` to keep in its cache. An `entry` of None means that the key is absent."""

    key: bytes
    entry: KeyEntry | None
    valid_ms: int
    """How long the client may use the copy, counted from when it asked for it. It is 0 if the key has no TTL."""


@dataclass(slots=True)
class RecallNotice:
    """Tells a client to remove `keys` from its cache, and then to acknowledge `number`."""

    number: int
    keys: list[bytes]
    sent_ns: int


@dataclass(slots=True)
class RefusalNotice:
    """Tells a client that it may not cache `key` or, if that is None, any key of the shard."""

    key: bytes | None
    reason: str
    """Why the client is refused, such as "written" or "limit". `RETRY_MS` lists all reasons."""
    retry_ms: int


CacheNotice = GrantNotice | CopyNotice | RecallNotice | RefusalNotice
"""A message from a shard's leader to a caching client."""


class CacheUsage:
    """The node's resources that caching clients use. It is counted per client, per user, and for the whole node."""

    def __init__(self) -> None:
        self.clients = 0
        self.copies = 0
        """The number of keys that clients may still cache or have requested. A key counts once for each client."""
        self.fetches = 0
        """The number of requests to cache a key that wait in the leaders' queues."""
        self.unsent_bytes = 0
        """The bytes of the values and messages that wait to be sent."""


class CacheTotals(CacheUsage):
    """The counts that all caching clients and leaders of one node share, for its limits and its metrics."""

    def __init__(self) -> None:
        super().__init__()
        self.by_user: dict[UserId, CacheUsage] = {}
        self.cooldowns = 0
        """The number of keys that no client may cache for now, because they were just recalled."""
        self.recalls = 0
        self.recalls_in_tick = 0
        self.revocations = 0
        """The number of delegations that have run out while they still had copies."""
        self.refusals: dict[str, int] = dict.fromkeys(RETRY_MS, 0)


class CachingClient:
    """One gRPC stream of a client that caches keys. It outlives the stream while the client may still serve copies."""

    def __init__(
        self,
        user: UserId,
        totals: CacheTotals,
        send: Callable[[list[tuple[int, CacheNotice]]], None],
        on_notice: Callable[[CachingClient], None],
    ) -> None:
        """`on_notice` is called when a notice is queued. It must schedule `flush`, which passes the notices to `send`."""
        self.delegations: dict[int, Delegation] = {}
        self.is_connected = True
        self.usage = CacheUsage()
        self._user_usage = totals.by_user.setdefault(user, CacheUsage())
        self._user = user
        self.penalty_until_ns = 0
        """Until this time the client may cache nothing, because it was repeatedly slow to drop keys when asked."""
        self._slow_recalls = 0
        self._judged_ns = 0
        self._totals = totals
        self._send = send
        self._on_notice = on_notice
        self._notices: list[tuple[int, CacheNotice]] = []
        self._value_bytes = 0

    def notify(self, delegation_id: int, notice: CacheNotice) -> None:
        """Queues a message for the client, unless its stream has ended."""
        if self.is_connected:
            self._notices.append((delegation_id, notice))
            if isinstance(notice, CopyNotice) and notice.entry is not None:
                self._value_bytes += len(notice.entry.value)
                self.count_unsent(len(notice.entry.value))
            self._on_notice(self)

    def refuse(self, delegation_id: int, key: bytes | None, reason: str, retry_ms: int = 0) -> None:
        """Tells the client that it may not cache `key` or, if that is None, any key of the delegation's shard. Without
        `retry_ms`, it may ask again after the time that is usual for `reason`.
        """
        self._totals.refusals[reason] += 1
        self.notify(delegation_id, RefusalNotice(key, reason, retry_ms or RETRY_MS[reason]))

    def flush(self) -> None:
        """Passes the queued messages to the client's stream, in order."""
        notices, self._notices = self._notices, []
        self.count_unsent(-self._value_bytes)
        self._value_bytes = 0
        if self.is_connected:
            self._send(notices)

    def count_unsent(self, size: int) -> None:
        """Adds `size`, which may be negative, to the counts of unsent bytes, unless the client has disconnected."""
        if self.is_connected:
            self.count(unsent_bytes=size)

    def count(self, *, clients: int = 0, copies: int = 0, fetches: int = 0, unsent_bytes: int = 0) -> None:
        """Adds the given amounts, which may be negative, to the usage of this client, of its user, and of the node."""
        for usage in (self.usage, self._user_usage, self._totals):
            usage.clients += clients
            usage.copies += copies
            usage.fetches += fetches
            usage.unsent_bytes += unsent_bytes

    def may_connect(self, clients_max: int) -> bool:
        """Returns whether the client fits into `clients_max`, and into its user's share of that."""
        return self._has_share(by_user=self._user_usage.clients, total=self._totals.clients, limit=clients_max)

    def may_fetch(self, copies_max: int) -> bool:
        """Returns whether the client has less than a quarter of `copies_max`, and its user less than its share."""
        own, by_user, total = [max(of.copies, of.fetches) for of in (self.usage, self._user_usage, self._totals)]
        return 4 * own < copies_max and self._has_share(by_user=by_user, total=total, limit=copies_max)

    def accepts_values(self) -> bool:
        """Returns whether another value may be queued: the client and its user are below their limits on unsent bytes."""
        return self.usage.unsent_bytes < CLIENT_UNSENT_BYTES_MAX and self._has_share(
            by_user=self._user_usage.unsent_bytes, total=self._totals.unsent_bytes, limit=NODE_UNSENT_BYTES_MAX
        )

    def _has_share(self, *, by_user: int, total: int, limit: int) -> bool:
        """Returns whether the client's user, who holds `by_user` of the `total`, may take more of a resource."""
        return by_user < allowance(limit, total - by_user, self._user)

    def on_disconnected(self) -> None:
        """Notes the end of the stream. Writes to its keys still wait, because the client may not have noticed."""
        self.count_unsent(-self.usage.unsent_bytes)
        self.is_connected = False
        self._send = lambda notices: None  # The stream refers to this client, and must be freed.

    def record_recall_latency(self, *, sent_ns: int, now_ns: int) -> None:
        """Records how long a recall took to be acknowledged. A client that is slow `SLOW_RECALLS_MAX` times in a row
        may cache nothing for `SLOW_PENALTY_NS`. Recalls that overlap count once.
        """
        if sent_ns >= self._judged_ns:
            self._judged_ns = now_ns
            self._slow_recalls = self._slow_recalls + 1 if now_ns - sent_ns > SLOW_ACKNOWLEDGEMENT_NS else 0
            if self._slow_recalls >= SLOW_RECALLS_MAX:
                self.penalty_until_ns = now_ns + SLOW_PENALTY_NS


class Delegation:
    """The leader's record of one delegation."""

    def __init__(self, client: CachingClient, number: int, shard: ShardId, namespace: int, namespace_name: str) -> None:
        self.client = client
        self.id = number
        self.shard = shard
        self.namespace = namespace
        self.namespace_name = namespace_name
        self.expires_ns = 0
        """From this time on, the client certainly answers no reads of the shard from its cache."""
        self.is_ending = False
        """Whether the client was told to drop all copies, or has done so. The delegation is then no longer extended,
        and gets no new copies.
        """
        self.keys: dict[bytes, int] = {}
        """The keys that the client has requested, with the number of the request, or 0 once they are cached."""
        self.recalls: deque[RecallNotice] = deque()
        """The unacknowledged recalls, oldest first."""
        self.recalls_sent = 0
