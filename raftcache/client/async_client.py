"""`raftcache.AsyncClient`, the client for asyncio. Most of its methods are generated, in `methods.AsyncMethods`."""

import asyncio
import os
from collections.abc import Iterable
from types import TracebackType
from typing import TYPE_CHECKING, Self

from raftcache.client.async_driver import AsyncDriver
from raftcache.client.methods import AsyncMethods
from raftcache.client.model import ops
from raftcache.client.model.arguments import check_integer
from raftcache.client.model.errors import ClientClosed
from raftcache.client.model.expiry import Duration
from raftcache.client.model.options import DEFAULT_LEASE_TTL, DEFAULT_WINDOW, ConfiguredClient, Consistency
from raftcache.client.model.results import CacheStats, Entry, EventKind

if TYPE_CHECKING:
    # Imported on first use, so that a short command does not pay for them.
    from raftcache.client.flows.leases import Lease, Lock
    from raftcache.client.lock_contexts import AsyncElection, AsyncLeaseContext
    from raftcache.client.pipelines import AsyncPipeline
    from raftcache.client.watch import AsyncWatch

_ABANDONED_DRIVERS: list[AsyncDriver] = []
"""Drivers that must never be garbage collected: those whose event loop has ended, and those inherited through a fork.
Collecting one closes its connections, which would need the ended loop or touch the parent's sockets.
"""


class AsyncClient(AsyncMethods, ConfiguredClient):
    """An asyncio client for a raftcache cluster. It has the same parameters, methods and errors as `Client`.

        async with raftcache.AsyncClient("n1:7400,n2:7400,n3:7400") as rc:
            await rc.put("user:42", b"ada")
            print((await rc.get("user:42")).value)

    Any number of tasks can share the client, but it can be used on only one event loop at a time. It remains usable in
    both processes after a fork. If you cancel a task during a write, the write may or may not be applied.
    """

    _driver: AsyncDriver | None = None
    _closed = False

    async def get(
        self,
        key: str | bytes,
        *,
        max_age: Duration | None = None,
        consistency: Consistency | None = None,
        timeout: float | None = None,  # noqa: ASYNC109 - as in all methods of the client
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
        cache = (self._driver or self._current_driver()).core.cache
        # This is a shortcut: the general path below also uses the cache, once it has checked the arguments.
        if cache is not None and max_age is None and consistency is None:
            entry = cache.lookup(key)
            if entry is not False:
                return entry
        return await self._current_driver().run_operation(ops.get(key, max_age=max_age), timeout, consistency)

    def cache_stats(self) -> CacheStats:
        """Returns the hit and miss counts and the current size of the client's `Cache` in this process.

        All numbers are 0 if the client was created without a cache. This method does not send a request.
        """
        driver = self._driver
        if driver is None or driver.core.cache is None or driver.process_id != os.getpid():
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
    ) -> "AsyncWatch":
        """Returns an `AsyncWatch` that reports changes to keys. Use it in an `async with` block, and iterate over it
        with `async for` to receive events.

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
        from raftcache.client.watch import AsyncWatch, watch_request

        create = watch_request(key, (prefix, start, end), position, previous, kinds)
        return AsyncWatch(self._current_driver(), create, timeout)

    def pipeline(self, *, window: int = DEFAULT_WINDOW, timeout: float | None = None) -> "AsyncPipeline":
        """Returns an `AsyncPipeline`, which sends operations without waiting for each response. Use it with
        `async with`.

        - `window`: the maximum number of unfinished operations, 1,000 by default. When the limit is reached, adding
          another operation waits until an earlier one has completed.
        - `timeout`: the number of seconds allowed for each operation, not counting the time that it spends queued in
          the client. It defaults to the client's timeout.
        """
        from raftcache.client.pipelines import AsyncPipeline

        return AsyncPipeline(
            self._current_driver(), self._options.resolve_timeout(timeout), check_integer("window", window, lo=1)
        )

    def lease(
        self, key: str | bytes, *, ttl: Duration = DEFAULT_LEASE_TTL
    ) -> "AsyncLeaseContext[Lease[asyncio.Event]]":
        """Returns a context manager that holds a lease for the duration of an `async with` block.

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

        return lock_contexts.AsyncLeaseContext(self._current_driver, leases.lease_factory(key, ttl))

    def lock(
        self,
        name: str | bytes,
        *,
        ttl: Duration = DEFAULT_LEASE_TTL,
        wait: float | None = None,
        value: str | bytes = b"",
    ) -> "AsyncLeaseContext[Lock[asyncio.Event]]":
        """Returns a context manager that holds a distributed lock during an `async with` block. It can also decorate an
        `async def` function.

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

        Raises: `LockHeld` on entering the block, if the lock is not acquired within `wait` or this task already holds
        it; `DeadlineExceeded` or `AmbiguousResult` if the cluster is not responding when `wait` ends; `LockLost` if the
        block ends normally but the lock was lost while it ran.
        """
        from raftcache.client import lock_contexts
        from raftcache.client.flows import leases

        return lock_contexts.AsyncLeaseContext(
            self._current_driver, leases.lock_factory(name, ttl, wait, value), ensure=True
        )

    def election(self, name: str | bytes) -> "AsyncElection":
        """Returns the `AsyncElection` with the given name, which you can use to become its leader or to find the
        current leader.
        """
        from raftcache.client.lock_contexts import AsyncElection

        return AsyncElection(self._current_driver, name)

    async def close(self) -> None:
        """Closes the client's connections and aborts any calls that are in progress.

        A write that is in progress when you close the client may still be applied. Requests that you make after closing
        the client raise `ClientClosed`. It is safe to close a client more than once.
        """
        self._closed = True
        driver = self._driver
        if driver is not None and driver.process_id == os.getpid() and driver.loop is asyncio.get_running_loop():
            await driver.close()
        elif driver is not None and driver.core.cache is not None:
            await asyncio.shield(asyncio.to_thread(driver.core.cache.close))

    async def __aenter__(self) -> Self:
        """Returns the client itself, which is closed at the end of the `async with` block."""
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        """Closes the client and its connections."""
        await self.close()

    def _current_driver(self) -> AsyncDriver:
        """Returns the driver for the running event loop and this process, and creates it if necessary."""
        driver, loop = self._driver, asyncio.get_running_loop()
        if driver is None or driver.loop is not loop or driver.process_id != os.getpid():
            driver = self._driver = self._replace_driver(driver, loop)
        return driver

    def _replace_driver(self, driver: AsyncDriver | None, loop: asyncio.AbstractEventLoop) -> AsyncDriver:
        """Returns a new driver for `loop`, and abandons the old `driver`, if there is one.

        Raises: `ClientClosed`; `RuntimeError` if the old driver's loop is still running.
        """
        if self._closed:
            raise ClientClosed("the client is closed")
        if driver is not None:
            if driver.process_id == os.getpid() and driver.loop.is_running():
                raise RuntimeError(
                    "this AsyncClient is in use on another event loop: create a separate client for each loop"
                )
            if driver.core.cache is not None:
                driver.core.cache.close()
            _ABANDONED_DRIVERS.append(driver)
        return AsyncDriver(self._options, loop, "" if driver is None else driver.core.routes.cluster)
