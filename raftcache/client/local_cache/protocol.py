"""The client's end of the `Cache` stream to one node, without I/O. The simulator runs this code too.

Its owner sends `hello` on each new stream, passes each response to `on_response`, and sends what `take_requests`
returns: after every event, and at the time `next_due`. All methods need the cache's lock.
"""

import math
from typing import Final

from raftcache.client.local_cache.store import CopyStore, HeldDelegation
from raftcache.client.model.ops import parse_entry
from raftcache.net.http2.grpc_wire import CACHE_LIST_KEYS_MAX
from raftcache.v1.cache_pb2 import CacheHello, CacheRequest, CacheResponse

FETCHES_MAX: Final = 4096
"""The most unanswered requests to cache a key that a client may have per shard."""
EXTENSIONS_PER_GRANT: Final = 3.2
"""How many times a client asks to extend a delegation within its granted duration. By default that is every 0.5 s, so
the delegation survives two lost requests.
"""
UNUSED_SECONDS_MAX: Final = 30.0
"""A client stops caching a shard's keys if it has read none for this long, so that the Raft group can quiesce."""
RECALLED_SECONDS: Final = 1.0
"""How long a recalled key is not fetched again. The leader would refuse it for that long."""


class CacheProtocol:
    """Decides what a caching client sends to one node, and applies that node's responses to the client's copies."""

    def __init__(self, store: CopyStore, namespace: str) -> None:
        self._store = store
        self._namespace = namespace
        self._token = self._previous_token = b""
        self._last_id = 0
        self._by_id: dict[int, HeldDelegation] = {}
        self._by_shard: dict[int, HeldDelegation] = {}
        self._refusals: dict[int, tuple[str, float]] = {}
        """Maps a shard to (why the node last forbade caching its keys, the earliest time to ask again)."""
        self._outbox: list[CacheRequest] = []

    def hello(self, token: bytes) -> CacheRequest:
        """Drops all copies that came from the node, and returns the first request of a new stream. That request tells
        the node that the copies are gone. `token` identifies the stream, and must be 16 new random bytes.
        """
        self.end_all("unavailable")
        self._outbox, self._token = [], token
        hello = CacheHello(token=token, previous_token=self._previous_token, namespace=self._namespace)
        return CacheRequest(hello=hello)

    def fetch(self, key: bytes, shard: int) -> None:
        """Queues a request to cache `key`, which lies in `shard`. It queues none if the key is cached or requested
        already, too many requests await a response, or the node has just refused the whole shard.
        """
        store, now = self._store, self._store.now()
        delegation = self._by_shard.get(shard)
        if delegation is None:
            reason, retry_at = self._refusals.get(shard, ("", now))
            if now < retry_at:
                store.note(key, reason, retry_at - now)
                return
            self._last_id += 1
            delegation = self._by_shard[shard] = self._by_id[self._last_id] = HeldDelegation(self._last_id, shard, now)
        delegation.used_at = now
        if store.is_expired(key):
            store.drop(key)
            store.note(key, "expired")
        if key not in delegation.keys and key not in delegation.fetching and len(delegation.fetching) < FETCHES_MAX:
            delegation.fetching[key] = now
            delegation.to_fetch.append(key)

    def on_response(self, response: CacheResponse) -> None:
        """Applies one message of the node to the cache, and queues the acknowledgement if it needs one."""
        # The node has seen this stream's hello, and so only this stream can have copies there.
        self._previous_token = self._token
        store, delegation = self._store, self._by_id.get(response.delegation)
        if delegation is None:
            return
        match response.WhichOneof("notice"):
            case "recall":
                for key in response.recall.keys:
                    store.remove(key, delegation)
                    store.note(key, "written", RECALLED_SECONDS)
                    store.recalls += 1
                self._outbox.append(CacheRequest(delegation=delegation.id, acknowledged=response.recall.number))
            case "copy":
                copy = response.copy
                entry = parse_entry(copy.entry) if copy.HasField("entry") else None
                store.add(copy.key, entry, delegation, copy.valid_ms)
            case "grant":
                grant, seconds = response.grant, response.grant.valid_ms / 1000
                delegation.until = max(delegation.until, grant.extend_at + seconds)
                delegation.extend_every, delegation.reports_reads = seconds / EXTENSIONS_PER_GRANT, grant.report_reads
            case "refused":
                del delegation.fetching[response.refused.key]
                store.note(response.refused.key, response.refused.reason, response.refused.retry_ms / 1000)
            case "ended":
                self._refusals[delegation.shard] = (response.ended.reason, store.now() + response.ended.retry_ms / 1000)
                self._end(delegation, response.ended.reason)
            case None:
                self._end(delegation, "unavailable")  # A newer node has said something that may concern the copies.

    def take_requests(self) -> list[CacheRequest]:
        """Removes and returns the requests to send now, in their order. It also ends unused delegations."""
        now = self._store.now()
        for delegation in list(self._by_id.values()):
            if delegation.read:
                delegation.used_at = now
            if now > delegation.used_at + UNUSED_SECONDS_MAX:
                self._end(delegation, "cold")
                continue
            if now >= delegation.extend_at:
                self._extend(delegation, now)
            # A key may be dropped and then fetched again, but not the other way round.
            for keys in _take_lists(delegation.dropped):
                self._outbox.append(CacheRequest(delegation=delegation.id, dropped=keys))
            for keys in _take_lists(delegation.to_fetch):
                self._outbox.append(CacheRequest(delegation=delegation.id, fetch=keys))
        requests, self._outbox = self._outbox, []
        return requests

    def next_due(self) -> float:
        """Returns when `take_requests` must be called again, or infinity if nothing of this node is cached."""
        return min([delegation.extend_at for delegation in self._by_id.values()], default=math.inf)

    def end_all(self, reason: str) -> None:
        """Ends all delegations that the node has granted. The statistics count the resulting misses under `reason`."""
        for delegation in list(self._by_id.values()):
            self._end(delegation, reason)

    def _extend(self, delegation: HeldDelegation, now: float) -> None:
        """Queues a request to extend `delegation`, with the oldest unreported reads if the leader wants them."""
        request = CacheRequest(delegation=delegation.id, shard=delegation.shard, extend_at=now)
        if delegation.reports_reads:
            request.read.extend(self._store.take_read(delegation, CACHE_LIST_KEYS_MAX))
        backlog_max = len(delegation.keys) if delegation.reports_reads else 0
        self._store.take_read(delegation, len(delegation.read) - backlog_max)
        self._store.drop_unread()
        # On a common grid, the extensions of all shards leave in one packet.
        delegation.extend_at = (now // delegation.extend_every + 1.01) * delegation.extend_every
        self._outbox.append(request)

    def _end(self, delegation: HeldDelegation, reason: str) -> None:
        """Drops the copies of `delegation`, and gives it back. The resulting misses are counted under `reason`."""
        delegation.until = -math.inf
        del self._by_id[delegation.id], self._by_shard[delegation.shard]
        for key in [*sorted(delegation.keys), *delegation.fetching]:
            self._store.remove(key, delegation)
            self._store.note(key, reason)
        self._outbox.append(CacheRequest(delegation=delegation.id, release=True))


def _take_lists(keys: list[bytes]) -> list[list[bytes]]:
    """Empties `keys`, and returns them in lists that each fit into one request."""
    lists = [keys[at : at + CACHE_LIST_KEYS_MAX] for at in range(0, len(keys), CACHE_LIST_KEYS_MAX)]
    keys.clear()
    return lists
