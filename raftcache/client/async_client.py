"""`raftcache.AsyncClient`: how its methods (`methods.AsyncMethods`) are run on an event loop, or on one after the other."""

import asyncio
import os
from collections.abc import Iterable
from types import TracebackType
from typing import TYPE_CHECKING, Self

from raftcache.client.async_driver import AsyncDriver
from raftcache.client.methods import AsyncMethods
from raftcache.client.model.arguments import check_integer
from raftcache.client.model.errors import ClientClosed
from raftcache.client.model.expiry import Duration
from raftcache.client.model.options import DEFAULT_LEASE_TTL, DEFAULT_WINDOW, ConfiguredClient
from raftcache.client.model.results import EventKind

if TYPE_CHECKING:
    # As in `sync_client`.
    from raftcache.client.flows.leases import Lease, Lock
    from raftcache.client.lock_contexts import AsyncElection, AsyncLeaseContext
    from raftcache.client.pipelines import AsyncPipeline
    from raftcache.client.watch import AsyncWatch

_ABANDONED_DRIVERS: list[AsyncDriver] = []
"""Drivers of loops that have ended, and of a process that this one was forked from: never used again, and never let go of,
because to close their connections would need their loop, or would be done with the parent's sockets."""


class AsyncClient(AsyncMethods, ConfiguredClient):
    """A client of a raftcache cluster, for one event loop at a time: as `Client`, with methods to await.

        async with raftcache.AsyncClient("n1:7400,n2:7400,n3:7400") as rc:
            await rc.put("user:42", b"ada")
            print((await rc.get("user:42")).value)

    Safe with many tasks and after a fork. A write whose task is cancelled may have been applied.
    """

    _driver: AsyncDriver | None = None
    _closed = False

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
        """The changes of a key, a prefix or the range `[start, end)`, for use in an `async with` block: see `AsyncWatch`.

        It begins now, or after the `position` of an earlier watch. `previous` adds what was stored before; `kinds` selects events.
        `timeout` is how long it looks for a node that serves it, each time that it has to.
        """
        from raftcache.client.watch import AsyncWatch, watch_request

        create = watch_request(key, (prefix, start, end), position, previous, kinds)
        return AsyncWatch(self._current_driver(), create, self._options.resolve_timeout(timeout))

    def pipeline(self, *, window: int = DEFAULT_WINDOW, timeout: float | None = None) -> "AsyncPipeline":
        """A stream of operations, for use in an `async with` block: see `AsyncPipeline`. `timeout` is each operation's."""
        from raftcache.client.pipelines import AsyncPipeline

        return AsyncPipeline(
            self._current_driver(), self._options.resolve_timeout(timeout), check_integer("window", window, lo=1)
        )

    def lease(
        self, key: str | bytes, *, ttl: Duration = DEFAULT_LEASE_TTL
    ) -> "AsyncLeaseContext[Lease[asyncio.Event]]":
        """See `Client.lease`; for `async with`."""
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
        """See `Client.lock`; for `async with`."""
        from raftcache.client import lock_contexts
        from raftcache.client.flows import leases

        return lock_contexts.AsyncLeaseContext(
            self._current_driver, leases.lock_factory(name, ttl, wait, value), ensure=True
        )

    def election(self, name: str | bytes) -> "AsyncElection":
        """An election, to campaign in or to observe: see `Election`."""
        from raftcache.client.lock_contexts import AsyncElection

        return AsyncElection(self._current_driver, name)

    async def close(self) -> None:
        """Ends what is in flight and closes the connections. May be called again; everything else then raises `ClientClosed`."""
        self._closed = True
        driver = self._driver
        if driver is not None and driver.process_id == os.getpid() and driver.loop is asyncio.get_running_loop():
            await driver.close()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        await self.close()

    def _current_driver(self) -> AsyncDriver:
        driver, loop = self._driver, asyncio.get_running_loop()
        if driver is None or driver.loop is not loop or driver.process_id != os.getpid():
            driver = self._driver = self._replace_driver(driver, loop)
        return driver

    def _replace_driver(self, driver: AsyncDriver | None, loop: asyncio.AbstractEventLoop) -> AsyncDriver:
        if self._closed:
            raise ClientClosed("the client is closed")
        if driver is not None:
            if driver.process_id == os.getpid() and driver.loop.is_running():
                raise RuntimeError("this AsyncClient is in use on another event loop: make one for each loop")
            _ABANDONED_DRIVERS.append(driver)
        return AsyncDriver(self._options, loop, "" if driver is None else driver.core.routes.cluster)
