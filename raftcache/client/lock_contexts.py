"""The `with` blocks and decorators of leases, locks and elections. `flows.leases` has the logic; a thread or task here
runs the renewals.

`Client.lock` and its relatives return a `LeaseContext`, which only describes what to acquire. Each `with` block and
each call of a decorated function makes a `Lease` of its own, so one context may be used any number of times, by any
threads or tasks at once.
"""

import asyncio
import functools
import inspect
import os
import sys
import threading
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator
from contextlib import (
    AbstractAsyncContextManager,
    AbstractContextManager,
    asynccontextmanager,
    contextmanager,
)
from contextvars import ContextVar
from dataclasses import dataclass
from types import FrameType, TracebackType
from typing import TYPE_CHECKING, Any, Generic, ParamSpec, TypeVar

from raftcache.client.async_driver import AsyncDriver
from raftcache.client.flows.calls import lock_holder
from raftcache.client.flows.leases import Lease, Lock, lock_factory, wait_for_new_holder
from raftcache.client.flows.retry import ClientCore
from raftcache.client.model.expiry import Duration
from raftcache.client.model.keys import encode_key
from raftcache.client.model.options import DEFAULT_LEASE_TTL
from raftcache.client.model.results import Holder
from raftcache.client.sync_driver import SyncDriver

P = ParamSpec("P")
T = TypeVar("T")
Held = TypeVar("Held", bound=Lease[Any])

_HELD_LOCKS: ContextVar[tuple[tuple[object, Lock[Any]], ...]] = ContextVar("raftcache_held_locks", default=())
"""The locks that were acquired in this context, each with its thread or task. Some may have been released since."""


class _MisuseGuard:
    """Gives a helpful error to a user who mistakes a context manager for the lock or lease that it yields."""

    _STATEMENT = "with"

    def __repr__(self) -> str:
        return f"<{type(self).__name__}: write `{self._STATEMENT} ... as held:`, and use `held`>"

    if not TYPE_CHECKING:  # Type checkers would otherwise accept every attribute.

        def __getattr__(self, name: str) -> Any:
            raise AttributeError(
                f"{type(self).__name__} has no attribute {name!r}, because it is only a context manager. Write "
                f"`{self._STATEMENT} ... as held:` to acquire the lock or lease, and use the attributes of `held`"
            )


class LeaseContext(_MisuseGuard, Generic[Held]):
    """A context manager and decorator that holds a lease or lock while your code runs.

    `Client.lease`, `Client.lock` and `Election.campaign` return this object. It does not hold anything itself. Each
    `with` block and each call of a decorated function acquires the lease or lock separately, so you can reuse the
    object and share it between threads.

    To notice a lost lock or lease while your code is still running, use a `with` block and check the `lost` event of
    the `Lock` or `Lease` that it gives you. A decorated function does not receive that object, so it keeps running
    after a loss. When the function returns, the call raises `LockLost` for a lock or `LeaseExpired` for a lease.
    """

    def __init__(
        self,
        get_driver: Callable[[], SyncDriver],
        new: Callable[[ClientCore, threading.Event], Held],
        *,
        ensure: bool = False,
    ) -> None:
        self._get_driver = get_driver
        self._new_lease = new
        self._ensure = ensure
        self._blocks: _OpenBlocks[AbstractContextManager[Held]] = _OpenBlocks()

    def __enter__(self) -> Held:
        """Acquires a new lease or lock, waiting if necessary, and returns it. A background thread renews it until the
        block ends.
        """
        manager = self._hold(ensure=self._ensure)
        held = manager.__enter__()
        self._blocks.add(manager, sys._getframe(1), threading.get_ident())
        return held

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        """Releases the lease or lock that this `with` block acquired.

        Raises: `LockLost` if a `Client.lock` block ends normally but the lock was lost while it ran.
        """
        self._blocks.take(sys._getframe(1), threading.get_ident()).__exit__(kind, error, traceback)

    def __call__(self, function: Callable[P, T]) -> Callable[P, T]:
        """Decorates `function` so that each call holds the lease or lock while it runs.

        Raises: `TypeError` if `function` is a generator or an `async def` function.
        """
        _check_decorated(function, is_async=False)

        @functools.wraps(function)
        def call(*args: P.args, **kwargs: P.kwargs) -> T:
            with self._hold(ensure=True):
                result = function(*args, **kwargs)
                if inspect.iscoroutine(result):
                    result.close()
                    raise TypeError(
                        f"{function!r} returns a coroutine, which would run after the release: use `async with`"
                    )
                return result

        return call

    @contextmanager
    def _hold(self, *, ensure: bool) -> Iterator[Held]:
        """Acquires a new lease or lock, renews it during a `with` block, and releases it afterwards.

        With `ensure`, a block that ends normally raises `LockLost` or `LeaseExpired` if the lease was lost meanwhile.
        """
        driver = self._get_driver()
        held = self._new_lease(driver.core, threading.Event())
        renewer = threading.Thread(
            target=lambda: driver.run(held.keep_alive_flow()), name="raftcache-keep-alive", daemon=True
        )
        try:
            with _forbid_reentry(held, threading.get_ident()):
                driver.run(held.grant_flow())
                driver.run(held.acquire_flow())
            renewer.start()
            yield held
            if ensure:
                held.ensure()
        finally:
            # A forked child leaves the lease to its parent.
            if driver.process_id == os.getpid():
                driver.run(held.release_flow())
                if renewer.is_alive():
                    renewer.join()


class AsyncLeaseContext(_MisuseGuard, Generic[Held]):
    """An asynchronous context manager and decorator that holds a lease or lock while your code runs.

    `AsyncClient.lease`, `AsyncClient.lock` and `AsyncElection.campaign` return this object. Use it with `async with`,
    or to decorate an `async def` function. You can reuse it and share it between tasks. In all other respects, it
    behaves like `LeaseContext`.
    """

    _STATEMENT = "async with"

    def __init__(
        self,
        get_driver: Callable[[], AsyncDriver],
        new: Callable[[ClientCore, asyncio.Event], Held],
        *,
        ensure: bool = False,
    ) -> None:
        self._get_driver = get_driver
        self._new_lease = new
        self._ensure = ensure
        self._blocks: _OpenBlocks[AbstractAsyncContextManager[Held]] = _OpenBlocks()

    async def __aenter__(self) -> Held:
        """Acquires a new lease or lock, waiting if necessary, and returns it. A background task renews it until the
        block ends.
        """
        manager, frame = self._hold(ensure=self._ensure), sys._getframe(1)
        held = await manager.__aenter__()
        self._blocks.add(manager, frame, asyncio.current_task())
        return held

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        """Releases the lease or lock that this `async with` block acquired.

        Raises: `LockLost` if an `AsyncClient.lock` block ends normally but the lock was lost while it ran.
        """
        await self._blocks.take(sys._getframe(1), asyncio.current_task()).__aexit__(kind, error, traceback)

    def __call__(self, function: Callable[P, Coroutine[Any, Any, T]]) -> Callable[P, Coroutine[Any, Any, T]]:
        """Decorates an `async def` function so that each call holds the lease or lock while it runs.

        Raises: `TypeError` if `function` is a generator or is not an `async def` function.
        """
        _check_decorated(function, is_async=True)

        @functools.wraps(function)
        async def call(*args: P.args, **kwargs: P.kwargs) -> T:
            async with self._hold(ensure=True):
                return await function(*args, **kwargs)

        return call

    @asynccontextmanager
    async def _hold(self, *, ensure: bool) -> AsyncIterator[Held]:
        """Holds a new lease or lock during an `async with` block. See `LeaseContext._hold`."""
        driver = self._get_driver()
        held = self._new_lease(driver.core, asyncio.Event())
        try:
            with _forbid_reentry(held, asyncio.current_task()):
                await driver.run(held.grant_flow())
                await driver.run(held.acquire_flow())
            # A TaskGroup would wrap what the caller's block raises.
            renewer = driver.loop.create_task(driver.run(held.keep_alive_flow()), name="raftcache-keep-alive")
            try:
                yield held
                if ensure:
                    held.ensure()
            finally:
                renewer.cancel()
                await asyncio.wait([renewer])
        finally:
            await driver.run(held.release_flow())


@dataclass(slots=True, eq=False)
class _WithBlock(Generic[T]):
    """An open `with` block: the context manager that ends it, and the frame and thread or task that entered it."""

    manager: T
    frame: FrameType
    owner: object


class _OpenBlocks(Generic[T]):
    """The open `with` blocks of a context manager that several threads or tasks may use at once. Python does not tell
    `__exit__` which `__enter__` it belongs to, so this class pairs them up.

    A `with` statement calls both from one stack frame, even in a generator that moves between threads. `ExitStack`
    calls them from different frames, but in one thread or task.
    """

    def __init__(self) -> None:
        self._blocks: list[_WithBlock[T]] = []

    def add(self, manager: T, frame: FrameType, owner: object) -> None:
        self._blocks.append(_WithBlock(manager, frame, owner))

    def take(self, frame: FrameType, owner: object) -> T:
        """Removes the block that is being exited, and returns its context manager. That is the latest block of `frame`,
        or else the latest of the thread or task `owner`, or else the only open block.

        Raises: `RuntimeError` if there is no such block.
        """
        blocks = self._blocks.copy()
        own = [each for each in blocks if each.frame is frame] or [each for each in blocks if each.owner == owner]
        if not own and len(blocks) != 1:
            raise RuntimeError(
                "the `with` block of a shared lock or lease must end in the thread or task that entered it"
            )
        block = (own or blocks)[-1]
        self._blocks.remove(block)
        return block.manager


@contextmanager
def _forbid_reentry(wanted: Lease[Any], owner: object) -> Iterator[None]:
    """Keeps the thread or task `owner` from acquiring a lock twice. The `with` block acquires `wanted`, which is then
    recorded as held.

    Raises: `LockHeld` if `owner` holds that lock already, because it would wait for itself.
    """
    # A task inherits the context of its creator, and may wait for the creator's lock.
    held = [(owner, lock) for holder, lock in _HELD_LOCKS.get() if holder == owner and not lock.lost.is_set()]
    for _, lock in held:
        lock.check_not_reentered(wanted)
    yield
    if isinstance(wanted, Lock):
        _HELD_LOCKS.set((*held, (owner, wanted)))


def _check_decorated(function: Callable[..., Any], *, is_async: bool) -> None:
    """Checks that the whole body of `function` would run while the lease is held.

    Raises: `TypeError` for a generator, for a plain function with `is_async`, or for a coroutine function without it.
    """
    for layer in (function, inspect.unwrap(function)):
        if inspect.isgeneratorfunction(layer) or inspect.isasyncgenfunction(layer):
            raise TypeError(
                f"{function!r} is a generator, so it would run after the release: use `with` inside the generator"
            )
    if inspect.iscoroutinefunction(function) != is_async:
        raise TypeError(f"{function!r}: use a Client to decorate a `def` function, and an AsyncClient for `async def`")


class Election:
    """An election in which clients compete to become the single leader. Create it with `Client.election`.

    An election is built on the lock with the same name, and the leader is the client that holds this lock.
    """

    def __init__(self, get_driver: Callable[[], SyncDriver], name: str | bytes) -> None:
        self._get_driver = get_driver
        self._name = encode_key(name)

    def campaign(
        self, value: str | bytes, *, ttl: Duration = DEFAULT_LEASE_TTL, wait: float | None = None
    ) -> LeaseContext[Lock[threading.Event]]:
        """Returns a context manager that makes you the leader for the duration of a `with` block.

        Entering the block waits until you are elected, and leaving it gives up leadership. The block gives you a
        `Lock`. You can lose leadership before the block ends, so stop acting as the leader when the lock's `lost` event
        is set.

        - `value`: identifies you to other clients, which see it as `Holder.value`.
        - `ttl`: how long leadership lasts without a renewal, for example after your process has died. It is a number of
          seconds or a `timedelta`, and defaults to 15 seconds.
        - `wait`: the maximum number of seconds to wait. By default, the client waits indefinitely.

        Raises: `LockHeld` on entering the block, if you are not elected within `wait` or this thread is already the
        leader.
        """
        return LeaseContext(self._get_driver, lock_factory(self._name, ttl, wait, value))

    def leader(self) -> Holder | None:
        """Returns the current leader as a `Holder`, or None if there is no leader."""
        driver = self._get_driver()
        return driver.run(lock_holder(driver.core, self._name))

    def observe(self) -> Iterator[Holder | None]:
        """Yields the current leader as a `Holder`, and then the new leader after each change.

        None means that there is no leader. The client polls for changes, so it can miss a leader that is elected and
        resigns between two polls. During an outage, it logs a warning and waits until the cluster is back.

        Raises: `DeadlineExceeded` if the first leader cannot be read within the client's timeout.
        """
        driver, leader = self._get_driver(), self.leader()
        while True:
            yield leader
            leader = driver.run(wait_for_new_holder(driver.core, self._name, leader))


class AsyncElection:
    """An election in which clients compete to become the single leader. Create it with `AsyncClient.election`.

    It has the same methods as `Election`. Use `campaign` with `async with`, `leader` with `await`, and `observe` with
    `async for`.
    """

    def __init__(self, get_driver: Callable[[], AsyncDriver], name: str | bytes) -> None:
        self._get_driver = get_driver
        self._name = encode_key(name)

    def campaign(
        self, value: str | bytes, *, ttl: Duration = DEFAULT_LEASE_TTL, wait: float | None = None
    ) -> AsyncLeaseContext[Lock[asyncio.Event]]:
        """Returns a context manager that makes you the leader for the duration of an `async with` block.

        Entering the block waits until you are elected, and leaving it gives up leadership. The block gives you a
        `Lock`. You can lose leadership before the block ends, so stop acting as the leader when the lock's `lost` event
        is set.

        - `value`: identifies you to other clients, which see it as `Holder.value`.
        - `ttl`: how long leadership lasts without a renewal, for example after your process has died. It is a number of
          seconds or a `timedelta`, and defaults to 15 seconds.
        - `wait`: the maximum number of seconds to wait. By default, the client waits indefinitely.

        Raises: `LockHeld` on entering the block, if you are not elected within `wait` or this task is already the
        leader.
        """
        return AsyncLeaseContext(self._get_driver, lock_factory(self._name, ttl, wait, value))

    async def leader(self) -> Holder | None:
        """Returns the current leader as a `Holder`, or None if there is no leader."""
        driver = self._get_driver()
        return await driver.run(lock_holder(driver.core, self._name))

    async def observe(self) -> AsyncIterator[Holder | None]:
        """Yields the current leader as a `Holder`, and then the new leader after each change.

        None means that there is no leader. The client polls for changes, so it can miss a leader that is elected and
        resigns between two polls. During an outage, it logs a warning and waits until the cluster is back.

        Raises: `DeadlineExceeded` if the first leader cannot be read within the client's timeout.
        """
        driver, leader = self._get_driver(), await self.leader()
        while True:
            yield leader
            leader = await driver.run(wait_for_new_holder(driver.core, self._name, leader))
