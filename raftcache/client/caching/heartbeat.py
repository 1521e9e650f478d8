"""Renews the claims of running `@cached` computations, so that waiters can tell a slow process from a dead one.

A cached function may block its event loop or gevent's hub, for example with a synchronous database driver. A task or a
greenlet would then miss its heartbeats, so they are sent by an operating system thread with its own connections. Each
client has at most one such thread, which ends when no claim is left. It connects only when a heartbeat is due, so short
computations cause no additional requests.

No thread can run while native code holds the GIL, and such a process looks dead. A helper process could send heartbeats
even then, but every worker of the application would need one from its first miss on. Instead, `cached_call` limits the
cost of a mistaken takeover to one additional computation.

This module uses only atomic operations on dicts and sets, because a forked child could inherit a lock in the locked
state. A child has a new `ClientCore`, so it never renews the claims of its parent.
"""

import atexit
import logging
import os
import sys
import threading
import time
from collections.abc import Callable
from contextlib import closing
from dataclasses import dataclass, replace
from typing import Any

from raftcache.client.flows.batch.sender import run_batch
from raftcache.client.flows.retry import ClientCore
from raftcache.client.model.ops import Operation
from raftcache.client.sync_driver import SyncDriver
from raftcache.client.transport.blocking_transport import BlockingTransport
from raftcache.clock import NS_PER_SECOND
from raftcache.errors import RaftCacheError

INTERVAL_SECONDS = 1.0
"""The time before the first heartbeat of a claim, and between two heartbeats."""
TIMEOUT_SECONDS = 2.0
"""The timeout of one batch of heartbeats, which limits how long an unavailable shard delays those of other shards."""
POLL_SECONDS = 0.1
"""How often the thread checks whether a heartbeat is due."""

_LOG = logging.getLogger("raftcache.cached")


@dataclass(slots=True, eq=False)
class ClaimHeartbeat:
    """Sends an operation periodically from `start` until `stop`, or until the client is closed."""

    core: ClientCore
    operation: Operation[Any]
    """It is sent without a session, so it must be idempotent. One attempt may still arrive after `stop`."""
    due_ns: float = 0.0
    end_ns: float = 0.0

    def start(self, seconds: float) -> None:
        """Begins the heartbeats, which end by themselves after `seconds`."""
        now_ns = self.core.clock.monotonic_ns()
        self.due_ns = now_ns + INTERVAL_SECONDS * NS_PER_SECOND
        self.end_ns = now_ns + seconds * NS_PER_SECOND
        _HEARTBEATS.add(self)
        _ensure_thread(self.core)

    def stop(self) -> None:
        """Ends the heartbeats without blocking. It may be called again."""
        _HEARTBEATS.discard(self)


_HEARTBEATS: set[ClaimHeartbeat] = set()
"""The heartbeats of all clients that were started and not stopped."""
_THREADS: dict[ClientCore, object] = {}
"""The clients that have a thread. The caller that manages to insert its own marker starts the thread."""
_GEVENT_THREADS: dict[object, int] = {}
"""The threads that have a hub of gevent, each with the id of its process."""


def _active_heartbeats(core: ClientCore) -> list[ClaimHeartbeat]:
    now_ns = core.clock.monotonic_ns()
    return [each for each in _HEARTBEATS.copy() if each.core is core and now_ns < each.end_ns and not core.closed]


def _ensure_thread(core: ClientCore) -> None:
    marker = object()
    if _THREADS.setdefault(core, marker) is marker:
        try:
            _start_native_thread(lambda: _run_thread(core))
        except RuntimeError as error:  # The process is exiting or has too many threads. The next claim tries again.
            del _THREADS[core]
            _LOG.warning("no heartbeats can be sent, so other callers may repeat a slow computation: %s", error)


def _run_thread(core: ClientCore) -> None:
    try:
        options = replace(core.options, sessions=False, cache=None)
        with closing(SyncDriver(options, core.routes.cluster, BlockingTransport(options))) as driver:
            driver.core.routes, driver.core.authorization = core.routes, core.authorization
            while True:
                time.sleep(POLL_SECONDS)
                if not (heartbeats := _active_heartbeats(core)):
                    break
                _send_due(driver, heartbeats, core.clock.monotonic_ns())
    finally:
        del _THREADS[core]
    # A heartbeat that began while this thread was ending could not start another thread.
    if _active_heartbeats(core):
        _ensure_thread(core)


def _send_due(driver: SyncDriver, heartbeats: list[ClaimHeartbeat], now_ns: int) -> None:
    """Sends the heartbeats that are due as one batch. After a failure, the next heartbeat serves as the retry."""
    due = [each for each in heartbeats if each.due_ns <= now_ns]
    for each in due:
        each.due_ns = now_ns + INTERVAL_SECONDS * NS_PER_SECOND
    try:
        outcomes = driver.run(run_batch(driver.core, [each.operation for each in due], TIMEOUT_SECONDS, None))
    except RaftCacheError as error:
        outcomes = [error]
    if errors := [each for each in outcomes if isinstance(each, RaftCacheError)]:
        _LOG.warning("a heartbeat could not be sent: %s", errors[0])


def _start_native_thread(work: Callable[[], None]) -> None:
    """Runs `work` in a daemon thread of the operating system, even if gevent has replaced threads with greenlets."""
    monkey = sys.modules.get("gevent.monkey")
    if monkey is None or not monkey.is_anything_patched():
        threading.Thread(target=work, name="raftcache-heartbeat", daemon=True).start()
        return

    # Creating the first hub of a process imports a module, and waiting for an import lock needs a hub. Two threads
    # that create their first hubs at the same time can therefore deadlock, so this thread creates its own first.
    get_hub = sys.modules["gevent"].get_hub
    get_hub()

    def work_with_hub() -> None:
        # gevent creates a hub for each thread, and does not close its file descriptors when the thread ends.
        hub = get_hub()
        try:
            work()
        finally:
            hub.join(TIMEOUT_SECONDS)
            hub.destroy(destroy_loop=True)
            del _GEVENT_THREADS[work]

    _GEVENT_THREADS[work] = os.getpid()
    try:
        monkey.get_original("_thread", "start_new_thread")(work_with_hub, ())
    except RuntimeError:
        del _GEVENT_THREADS[work]
        raise


@atexit.register
def _end_gevent_threads() -> None:
    """Waits for these threads to end, because one that uses greenlets while Python shuts down can crash the process.

    It is registered before any client's handler, so it runs after the last background refresh.
    """
    for _ in range(round(3 * TIMEOUT_SECONDS / POLL_SECONDS)):
        if os.getpid() not in _GEVENT_THREADS.values():
            return
        _HEARTBEATS.clear()
        sys.modules["gevent.monkey"].get_original("time", "sleep")(POLL_SECONDS)
