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
    """A client of a raftcache cluster for asyncio. It has the methods of `Client`, to be awaited, and serves one event
    loop at a time.

        async with raftcache.AsyncClient("n1:7400,n2:7400,n3:7400") as rc:
            await rc.put("user:42", b"ada")
            print((await rc.get("user:42")).value)

    It is safe with many tasks and after a fork. A write whose task is cancelled may have been applied.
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
        """Reads a key. The result is its entry, or None if the key does not exist.

        With `max_age`, the nearest replica serves the read if it is at most that many seconds behind. Otherwise the leader
        does. A client with a `Cache` answers reads of hot keys from its own memory.
        """
        cache = (self._driver or self._current_driver()).core.cache
        # This is a shortcut: the general path below also uses the cache, once it has checked the arguments.
        if cache is not None and max_age is None and consistency is None:
            entry = cache.lookup(key)
            if entry is not False:
                return entry
        return await self._current_driver().run_operation(ops.get(key, max_age=max_age), timeout, consistency)

    def cache_stats(self) -> CacheStats:
        """Returns the hits, the misses by reason and the size of the client's `Cache` in this process. All counts are 0
        if it has none.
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
        """Returns an `AsyncWatch` of the changes of a key, a prefix or the range `[start, end)`, for an `async with`
        block.

        It begins now, or after the `position` of an earlier watch. `previous` adds the previous entry to each event,
        and `kinds` selects types of events. `timeout` limits each search for a node that serves the watch.
        """
        from raftcache.client.watch import AsyncWatch, watch_request

        create = watch_request(key, (prefix, start, end), position, previous, kinds)
        return AsyncWatch(self._current_driver(), create, self._options.resolve_timeout(timeout))

    def pipeline(self, *, window: int = DEFAULT_WINDOW, timeout: float | None = None) -> "AsyncPipeline":
        """Returns an `AsyncPipeline`, which keeps up to `window` operations in flight, for an `async with` block.
        `timeout` applies to each operation, and begins when its turn comes.
        """
        from raftcache.client.pipelines import AsyncPipeline

        return AsyncPipeline(
            self._current_driver(), self._options.resolve_timeout(timeout), check_integer("window", window, lo=1)
        )

    def lease(
        self, key: str | bytes, *, ttl: Duration = DEFAULT_LEASE_TTL
    ) -> "AsyncLeaseContext[Lease[asyncio.Event]]":
        """Returns a context manager for `async with` that grants a lease in the slot of `key`, keeps it alive, and
        revokes it at the end. See `Client.lease`.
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
        """Returns a context manager and decorator that holds a distributed lock during an `async with` block or a
        coroutine. See `Client.lock`.
        """
        from raftcache.client import lock_contexts
        from raftcache.client.flows import leases

        return lock_contexts.AsyncLeaseContext(
            self._current_driver, leases.lock_factory(name, ttl, wait, value), ensure=True
        )

    def election(self, name: str | bytes) -> "AsyncElection":
        """Returns the leader election of this name, to campaign in or to observe. See `Election`."""
        from raftcache.client.lock_contexts import AsyncElection

        return AsyncElection(self._current_driver, name)

    async def close(self) -> None:
        """Ends the calls in flight and closes the connections. It may be called again; all other methods then raise
        `ClientClosed`.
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
                raise RuntimeError("this AsyncClient is in use on another event loop: make one for each loop")
            if driver.core.cache is not None:
                driver.core.cache.close()
            _ABANDONED_DRIVERS.append(driver)
        return AsyncDriver(self._options, loop, "" if driver is None else driver.core.routes.cluster)
