"""The `with` blocks of leases, locks and elections: a thread or a task runs `Lease.keeping` beside them. `leases` decides."""

import asyncio
import os
import threading
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import (
    AbstractAsyncContextManager,
    AbstractContextManager,
    asynccontextmanager,
    contextmanager,
    suppress,
)
from typing import Any, TypeVar

from raftcache.client.async_driver import AsyncDriver
from raftcache.client.calls import lock_holder
from raftcache.client.expiry import Duration
from raftcache.client.keys import encode_key
from raftcache.client.leases import Lease, Lock, next_holder
from raftcache.client.options import DEFAULT_LEASE_TTL
from raftcache.client.results import Holder
from raftcache.client.sync_driver import SyncDriver
from raftcache.errors import RaftCacheError

Held = TypeVar("Held", bound=Lease[Any])

LINGER_SECONDS = 1.0
"""Many times what a write takes, and all that an outage adds to a cancellation."""


@contextmanager
def hold(driver: SyncDriver, held: Held, *, ensure: bool = False) -> Iterator[Held]:
    """Acquires, keeps and releases. `ensure`: a block that ends well raises if it has lost what it held."""
    keeper = threading.Thread(target=lambda: driver.run(held.keeping()), name="raftcache-keep-alive", daemon=True)
    try:
        driver.run(held.asking())
        driver.run(held.acquiring())
        keeper.start()
        yield held
        if ensure:
            held.ensure()
    finally:
        # A forked child leaves the lease to its parent.
        if driver.process_id == os.getpid():
            driver.run(held.releasing())
            if keeper.is_alive():
                keeper.join()


@asynccontextmanager
async def hold_async(driver: AsyncDriver, held: Held, *, ensure: bool = False) -> AsyncIterator[Held]:
    """As `hold`."""
    try:
        await _ask(driver, held)
        await driver.run(held.acquiring())
        # A TaskGroup would wrap what the caller's block raises.
        keeper = driver.loop.create_task(driver.run(held.keeping()), name="raftcache-keep-alive")
        try:
            yield held
            if ensure:
                held.ensure()
        finally:
            keeper.cancel()
            await asyncio.wait([keeper])
    finally:
        await driver.run(held.releasing())


async def _ask(driver: AsyncDriver, held: Lease[Any]) -> None:
    """A cancelled task lingers for the answer: a claim that nobody knows of blocks its lock for a whole TTL."""
    asking = driver.loop.create_task(driver.run(held.asking()), name="raftcache-grant")
    try:
        await asyncio.wait([asking])
    except asyncio.CancelledError:
        with suppress(TimeoutError, RaftCacheError):
            await asyncio.wait_for(asking, LINGER_SECONDS)
        raise
    asking.result()


class Election:
    """Chooses one leader among candidates: what `Client.election` gives. It is the lock of the same name."""

    def __init__(self, here: Callable[[], SyncDriver], name: str | bytes) -> None:
        self._here = here
        self._name = encode_key(name)

    def campaign(
        self, value: str | bytes, *, ttl: Duration = DEFAULT_LEASE_TTL, wait: float | None = None
    ) -> AbstractContextManager[Lock[threading.Event]]:
        """Waits to be elected, and leads for a `with` block, or until `lost`. Leave the block to resign. Observers see `value`.

        Raises: `LockHeld` after `wait` seconds.
        """
        driver = self._here()
        return hold(driver, Lock(driver.core, threading.Event(), self._name, ttl, wait, value))

    def leader(self) -> Holder | None:
        """Who leads now."""
        driver = self._here()
        return driver.run(lock_holder(driver.core, self._name))

    def observe(self) -> Iterator[Holder | None]:
        """Who leads now, and after each change; None: nobody. A leader that comes and goes between two looks is left out.

        Raises: `DeadlineExceeded` if the cluster does not answer for the client's timeout.
        """
        driver, leader = self._here(), self.leader()
        while True:
            yield leader
            leader = driver.run(next_holder(driver.core, self._name, leader))


class AsyncElection:
    """As `Election`, for `async with`, `await` and `async for`."""

    def __init__(self, here: Callable[[], AsyncDriver], name: str | bytes) -> None:
        self._here = here
        self._name = encode_key(name)

    def campaign(
        self, value: str | bytes, *, ttl: Duration = DEFAULT_LEASE_TTL, wait: float | None = None
    ) -> AbstractAsyncContextManager[Lock[asyncio.Event]]:
        """See `Election.campaign`."""
        driver = self._here()
        return hold_async(driver, Lock(driver.core, asyncio.Event(), self._name, ttl, wait, value))

    async def leader(self) -> Holder | None:
        """See `Election.leader`."""
        driver = self._here()
        return await driver.run(lock_holder(driver.core, self._name))

    async def observe(self) -> AsyncIterator[Holder | None]:
        """See `Election.observe`."""
        driver, leader = self._here(), await self.leader()
        while True:
            yield leader
            leader = await driver.run(next_holder(driver.core, self._name, leader))
