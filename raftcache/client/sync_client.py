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
from raftcache.client.transport.blocking_transport import BlockingTransport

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
    """A synchronous client for a raftcache cluster.

        with raftcache.Client("n1:7400,n2:7400,n3:7400") as rc:
            rc.put("user:42", b"ada")
            print(rc.get("user:42").value)

    Create one client and share it across your application. It is thread-safe, works with gevent, and remains usable in
    both processes after a fork. For asyncio, use `AsyncClient`.

    A key can be `bytes` or a `str`, which is encoded as UTF-8. Values are always `bytes`. Durations are in seconds.

    The client retries temporary failures until the call's `timeout` has passed, which is 5 seconds by default. A failed
    request raises a `RaftCacheError`. If a write raises `AmbiguousResult`, it may or may not have been applied. After
    any other error, the write had no effect.
    """

    def get(
        self,
        key: str | bytes,
        *,
        max_age: Duration | None = None,
        consistency: Consistency | None = None,
        timeout: float | None = None,
    ) -> Entry | None:
        """Reads a key and returns its `Entry`, or None if the key does not exist.

        If a slightly outdated value is acceptable, set `max_age` to a number of seconds or a `timedelta`. The nearest
        replica then serves the read. If that replica's data may be more than `max_age` out of date, the shard's leader
        serves the read instead.

        If the client has a `Cache`, it serves frequently read keys from its own memory.

        `consistency` overrides the client's default for this call. A `"linearizable"` read sees every write that was
        acknowledged before it began, and a `"stale"` read may return outdated data. `timeout` overrides the client's
        time limit for this call. It is in seconds and includes retries.

        Raises: `WrongType` if the key holds a Redis collection, such as a hash or list.
        """
        cache = self._driver.core.cache
        # This is a shortcut: the general path below also uses the cache, once it has checked the arguments.
        if cache is not None and max_age is None and consistency is None:
            entry = cache.lookup(key)
            if entry is not False:
                return entry
        return self._current_driver().run_operation(ops.get(key, max_age=max_age), timeout, consistency)

    def cache_stats(self) -> CacheStats:
        """Returns the hit and miss counts and the current size of the client's `Cache` in this process.

        All numbers are 0 if the client was created without a cache. This method does not send a request.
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
        """Returns a `Watch` that reports changes to keys. Use it in a `with` block, and iterate over it to receive
        events.

        Select the keys with `key`, with `prefix`, or with `start` (inclusive) and `end` (exclusive). Without these
        arguments, the watch covers the whole namespace.

        - `position`: the `position` of an earlier watch, from which this watch resumes. By default, the watch reports
          the changes that happen after you enter the block.
        - `previous`: if True, each event also contains the key's entry from before the change.
        - `kinds`: the kinds of events to report, chosen from `"put"`, `"delete"`, `"expired"` and `"evicted"`. By
          default, all kinds are reported.
        - `timeout`: how many seconds to keep looking for a node that can serve the watch, before raising `Unavailable`.
          It does not limit the wait for events. By default, the client's timeout applies to entering the block and to
          `get`, and iterating keeps trying until the cluster is back.
        """
        from raftcache.client.watch import Watch, watch_request

        create = watch_request(key, (prefix, start, end), position, previous, kinds)
        return Watch(self._current_driver(), create, timeout)

    def pipeline(self, *, window: int = DEFAULT_WINDOW, timeout: float | None = None) -> "Pipeline":
        """Returns a `Pipeline`, which sends operations without waiting for each response. Use it in a `with` block.

        - `window`: the maximum number of unfinished operations, 1,000 by default. When the limit is reached, adding
          another operation waits until an earlier one has completed.
        - `timeout`: the number of seconds allowed for each operation, not counting the time that it spends queued in
          the client. It defaults to the client's timeout.
        """
        from raftcache.client.pipelines import Pipeline

        return Pipeline(
            self._current_driver(), self._options.resolve_timeout(timeout), check_integer("window", window, lo=1)
        )

    def lease(self, key: str | bytes, *, ttl: Duration = DEFAULT_LEASE_TTL) -> "LeaseContext[Lease[threading.Event]]":
        """Returns a context manager that holds a lease for the duration of a `with` block.

        Entering the block creates a `Lease`, which the client renews in the background and revokes when the block ends.
        Keys that you write with `lease=lease` are deleted when the lease ends.

        - `key`: a key name that determines which hash slot the lease belongs to. You can attach up to 256 keys to the
          lease. They must all be in the same slot as `key`, so give them and `key` a common hash tag such as
          `{worker1}`.
        - `ttl`: how long the lease lasts without a renewal, for example after your process has died. It is a number of
          seconds or a `timedelta`, and defaults to 15 seconds.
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
        """Returns a context manager that holds a distributed lock during a `with` block. It can also decorate a
        function.

        Entering the block waits for the lock and gives you a `Lock`, which the client renews in the background and
        releases when the block ends. Locks are not reentrant.

        Waiting clients join a queue and acquire the lock in arrival order. The queue holds up to 1,024 clients. While
        it is full, additional clients try to join it every second, in no particular order.

        - `name`: the name of the lock. Lock names are separate from keys.
        - `ttl`: how long the lock stays held without a renewal, for example after your process has died. It is a number
          of seconds or a `timedelta`, and defaults to 15 seconds.
        - `wait`: the maximum number of seconds to wait for the lock. With 0, the client does not wait. By default, it
          waits indefinitely.
        - `value`: a description of the holder, up to 1,024 bytes long, which other clients can read with `lock_holder`.

        Raises: `LockHeld` on entering the block, if the lock is not acquired within `wait` or this thread already holds
        it; `DeadlineExceeded` or `AmbiguousResult` if the cluster is not responding when `wait` ends; `LockLost` if the
        block ends normally but the lock was lost while it ran.
        """
        from raftcache.client import lock_contexts
        from raftcache.client.flows import leases

        return lock_contexts.LeaseContext(
            self._current_driver, leases.lock_factory(name, ttl, wait, value), ensure=True
        )

    def election(self, name: str | bytes) -> "Election":
        """Returns the `Election` with the given name, which you can use to become its leader or to find the current
        leader.
        """
        from raftcache.client.lock_contexts import Election

        return Election(self._current_driver, name)

    def close(self) -> None:
        """Closes the client's connections and aborts any calls that are in progress.

        A write that is in progress when you close the client may still be applied. Requests that you make after closing
        the client raise `ClientClosed`. It is safe to close a client more than once.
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
