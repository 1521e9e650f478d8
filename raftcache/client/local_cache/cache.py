"""`LocalCache`, the cache of one client in one process. A forked child gets a new driver, and with it an empty cache."""

import atexit
import os
import threading
import weakref
from collections.abc import Callable
from typing import Literal

from raftcache.client.flows.retry import ClientCore
from raftcache.client.local_cache.connection import CacheConnection
from raftcache.client.local_cache.store import COPY_OVERHEAD_BYTES, CopyStore
from raftcache.client.model.results import CacheStats, Entry
from raftcache.clock import boot_seconds
from raftcache.statemachine.model.long_keys import PLAIN_KEY_BYTES_MAX
from raftcache.statemachine.model.slots import slot_of

_OPEN_CACHES: "weakref.WeakSet[LocalCache]" = weakref.WeakSet()


class LocalCache:
    """A thread-safe `ReadCache`: one client's copies, and the threads that keep them current."""

    def __init__(self, core: ClientCore, bytes_max: int) -> None:
        self._core = core
        self._store = CopyStore(bytes_max, boot_seconds)
        self.lookup: Callable[[str | bytes], Entry | Literal[False] | None] = self._store.lookup
        self._lock = threading.Lock()
        self._connections: dict[str, CacheConnection] = {}
        self._process_id = os.getpid()
        self._is_closed = False
        _OPEN_CACHES.add(self)

    def on_miss(self, key: bytes) -> None:
        """Counts a miss, and fetches a copy in the background if the key is read often."""
        store, routes = self._store, self._core.routes
        if self._is_closed or store.copy_bytes_max < COPY_OVERHEAD_BYTES:
            store.misses["disabled"] += 1
        elif not routes.is_direct:
            store.misses["gateway"] += 1
        elif not 0 < len(key) <= PLAIN_KEY_BYTES_MAX:
            store.misses["uncacheable"] += 1
        elif store.on_miss(key):
            shard = routes.shard_of(slot_of(key))
            if endpoint := routes.leader_endpoint(shard):
                self._connection_to(endpoint).fetch(key, shard)
            else:
                store.note(key, "unreachable")

    def _connection_to(self, endpoint: str) -> CacheConnection:
        """Returns the object that fetches copies from the node at `endpoint`, and creates it at first use."""
        return self._connections.get(endpoint) or self._connections.setdefault(
            endpoint, CacheConnection(self._core, endpoint, self._store, self._lock)
        )

    def stats(self) -> CacheStats:
        return self._store.stats()

    def close(self) -> None:
        """Stops answering reads, and tells the nodes that nothing is cached here, so that no write waits for this
        client. It blocks for at most half a second, and may be called again.
        """
        self._is_closed = True
        self._store.disable()
        connections = list(self._connections.values()) if self._process_id == os.getpid() else []
        for connection in connections:
            connection.begin_close()
        for connection in connections:
            connection.wait_closed()


@atexit.register
def _close_all() -> None:
    """Closes all open caches. It runs at exit, so that no write waits for a client that is gone. It also runs in a
    forked child, whose inherited copies would go stale because only the parent receives recalls.
    """
    for cache in list(_OPEN_CACHES):
        cache.close()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_close_all)
