"""`raftcache.Client`, the client for threads. Most of its methods are generated, in `methods.SyncMethods`."""

import os
import threading
from collections.abc import Iterable, Iterator
from types import TracebackType
from typing import TYPE_CHECKING, Self

from raftcache.client.methods import SyncMethods
from raftcache.client.model import ops
from raftcache.client.model.arguments import check_integer
from raftcache.client.model.errors import ClientClosed
from raftcache.client.model.expiry import Duration
from raftcache.client.model.options import DEFAULT_LEASE_TTL, DEFAULT_WINDOW, ConfiguredClient, Consistency
from raftcache.client.model.results import CacheStats, Entry, EventKind
from raftcache.client.sync_driver import SyncDriver
from raftcache.client.transport.http2.blocking_transport import BlockingTransport

if TYPE_CHECKING:
    # Imported on first use, so that a short command does not pay for them.
    from raftcache.client.flows.leases import Lease, Lock
    from raftcache.client.lock_contexts import Election, LeaseContext
    from raftcache.client.pipelines import Pipeline
    from raftcache.client.watch import Watch


_INHERITED_DRIVERS: list[SyncDriver] = []
"""The drivers inherited through a fork. This list keeps them from being garbage collected, which would close
connections that the parent process still uses.
"""


class Client(SyncMethods, ConfiguredClient):
    """A client of a raftcache cluster. It is safe with threads, with gevent and after a fork, so one is enough for a
    program.

        with raftcache.Client("n1:7400,n2:7400,n3:7400") as rc:
            rc.put("user:42", b"ada")
            print(rc.get("user:42").value)

    Times are in seconds. `timeout` limits a whole call, including its retries. Every error is a `RaftCacheError`. A
    write raises `AmbiguousResult` if its outcome is unknown, and any other error only if it certainly had no effect.
    """

    def get(
        self,
        key: str | bytes,
        *,
        max_age: Duration | None = None,
        consistency: Consistency | None = None,
        timeout: float | None = None,
    ) -> Entry | None:
        """Reads a key. The result is its entry, or None if the key does not exist.

        With `max_age`, the nearest replica serves the read if it is at most that many seconds behind. Otherwise the leader
        does. A client with a `Cache` answers reads of hot keys from its own memory.
        """
        cache = self._driver.core.cache
        # This is a shortcut: the general path below also uses the cache, once it has checked the arguments.
        if cache is not None and max_age is None and consistency is None:
            entry = cache.lookup(key)
            if entry is not False:
                return entry
        return self._current_driver().run_operation(ops.get(key, max_age=max_age), timeout, consistency)

    def cache_stats(self) -> CacheStats:
        """Returns the hits, the misses by reason and the size of the client's `Cache` in this process. All counts are 0
        if it has none.
        """
        driver = self._driver
        if driver.core.cache is None or driver.process_id != os.getpid():
            return CacheStats()
        return driver.core.cache.stats()

    def watch(
        self,
        key: str | bytes | None = None,
        *,
        prefix: str | bytes | None = None,
        start: str | bytes | None = None,
        end: str | bytes | None = None,
        position: str | None = None,
        previous: bool = False,
        kinds: Iterable[EventKind] = (),
        timeout: float | None = None,
    ) -> "Watch":
        """Returns a `Watch` of the changes of a key, a prefix or the range `[start, end)`, for a `with` block.

        It begins now, or after the `position` of an earlier watch. `previous` adds the previous entry to each event,
        and `kinds` selects types of events. `timeout` limits each search for a node that serves the watch.
        """
        from raftcache.client.watch import Watch, watch_request

        create = watch_request(key, (prefix, start, end), position, previous, kinds)
        return Watch(self._current_driver(), create, self._options.resolve_timeout(timeout))

    def pipeline(self, *, window: int = DEFAULT_WINDOW, timeout: float | None = None) -> "Pipeline":
        """Returns a `Pipeline`, which keeps up to `window` operations in flight, for a `with` block. `timeout` applies
        to each operation, and begins when its turn comes.
        """
        from raftcache.client.pipelines import Pipeline

        return Pipeline(
            self._current_driver(), self._options.resolve_timeout(timeout), check_integer("window", window, lo=1)
        )

    def lease(self, key: str | bytes, *, ttl: Duration = DEFAULT_LEASE_TTL) -> "LeaseContext[Lease[threading.Event]]":
        """Returns a context manager that grants a lease for keys in the slot of `key`, keeps it alive during the `with`
        block, and revokes it at the end. See `Lease`.
        """
        from raftcache.client import lock_contexts
        from raftcache.client.flows import leases

        return lock_contexts.LeaseContext(self._current_driver, leases.lease_factory(key, ttl))

    def lock(
        self,
        name: str | bytes,
        *,
        ttl: Duration = DEFAULT_LEASE_TTL,
        wait: float | None = None,
        value: str | bytes = b"",
    ) -> "LeaseContext[Lock[threading.Event]]":
        """Returns a context manager and decorator that holds a distributed lock during a `with` block or a call. See
        `Lock` and `LeaseContext`.

        Waiters get the lock in the order of their arrival. It passes on `ttl` seconds after its holder has died. Others
        see `value` in `lock_holder`.

        Raises: `LockHeld` after `wait` seconds (0: at once; None: never), and at once if this thread holds the lock
        already; `LockLost` at the end of a block that lost it.
        """
        from raftcache.client import lock_contexts
        from raftcache.client.flows import leases

        return lock_contexts.LeaseContext(
            self._current_driver, leases.lock_factory(name, ttl, wait, value), ensure=True
        )

    def election(self, name: str | bytes) -> "Election":
        """Returns the leader election of this name, to campaign in or to observe. See `Election`."""
        from raftcache.client.lock_contexts import Election

        return Election(self._current_driver, name)

    def close(self) -> None:
        """Ends the calls in flight and closes the connections. It may be called again; all other methods then raise
        `ClientClosed`.
        """
        with self._lock:
            self._closed = True
            driver = self._driver
        if driver.process_id == os.getpid():
            driver.close()

    def __enter__(self) -> Self:
        """Returns the client itself, which is closed at the end of the `with` block."""
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        """Closes the client and its connections."""
        self.close()

    def _scan_pages(self, prefix: bytes | None) -> Iterator[list[Entry]]:
        """Yields the entries of `scan` one fetched page at a time. `raftcache export` needs this to know when each
        entry was read.
        """
        from raftcache.client.flows import calls

        driver = self._current_driver()
        return map(driver.run, calls.scan(driver.core, prefix=prefix))

    def _init_state(self) -> None:
        self._driver = self._new_driver()
        self._lock = threading.Lock()
        self._closed = False

    def _current_driver(self) -> SyncDriver:
        """Returns the driver of this process. After a fork it creates a new one."""
        driver = self._driver
        return driver if driver.process_id == os.getpid() else self._after_fork()

    def _after_fork(self) -> SyncDriver:
        """Returns a new driver for a forked child, which must not use the parent's connections and sessions."""
        with self._lock:
            if self._closed:
                raise ClientClosed("the client is closed")
            if self._driver.process_id != os.getpid():
                _INHERITED_DRIVERS.append(self._driver)
                self._driver = self._new_driver(self._driver.core.routes.cluster)
            return self._driver

    def _new_driver(self, cluster: str = "") -> SyncDriver:
        """Returns a new driver. `cluster` is the cluster's id, or empty if that is not known yet."""
        return SyncDriver(self._options, cluster, BlockingTransport(self._options))
