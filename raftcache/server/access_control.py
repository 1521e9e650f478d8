"""Builds a node's access control from its settings: the authorizer, the thread that hashes passwords, and the audit
log.
"""

import asyncio
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

from raftcache.auth.audit import AuditLog
from raftcache.auth.authorizer import Authorizer
from raftcache.auth.password_verifier import PasswordVerifier
from raftcache.clock import NS_PER_MS, NS_PER_SECOND
from raftcache.config.settings import Config
from raftcache.node.auth_sync import AuthSync
from raftcache.node.node import Node
from raftcache.server.loop import Ticker
from raftcache.server.system.audit_output import AuditOutput
from raftcache.telemetry.samples import NodeSample

TICK_NS = 100 * NS_PER_MS
"""How often open streams and subscriptions learn of changed rights, and tokens are checked for expiry."""


class LoopHashScheduler:
    """A `HashScheduler` on the running event loop, with one thread of its own for hashing passwords."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._thread = ThreadPoolExecutor(1, thread_name_prefix="raftcache-password")
        self._closed = False

    def call_later(self, delay_ns: int, callback: Callable[[], None]) -> None:
        """Calls `callback` on the event loop after `delay_ns` nanoseconds."""
        self._loop.call_later(delay_ns / NS_PER_SECOND, callback)

    def run_in_thread(self, work: Callable[[], str], done: Callable[[str], None]) -> None:
        """Runs `work` in the thread, and then calls `done` with its result on the event loop. If `work` fails, as it may
        without memory, the result is "".
        """
        if not self._closed:
            future = self._loop.run_in_executor(self._thread, work)
            future.add_done_callback(lambda _: done("" if future.exception() else future.result()))

    def close(self) -> None:
        """Waits for the work that is running, and starts no more."""
        self._closed = True
        self._thread.shutdown()


class AccessControl:
    """The access control of one running node: its `Authorizer`, and the background work that keeps it current."""

    def __init__(self, config: Config, node: Node) -> None:
        """Builds the parts, before the node's replicas are opened. It needs a running event loop."""
        clock = node.clock
        self._scheduler = LoopHashScheduler()
        self._audit_output = AuditOutput(config)
        audit = AuditLog(self._audit_output.write, clock, node.entry.name)
        self.authorizer = Authorizer(clock, PasswordVerifier(clock, self._scheduler), audit)
        self.sync = AuthSync(node, self.authorizer, grace_ms=config.auth.grace_ms)
        self._ticker = Ticker(clock, TICK_NS, self.sync.tick)

    async def start(self) -> None:
        """Begins to follow the cluster's users and roles, and returns when the node may open its client ports."""
        self._ticker.start()
        await self.sync.catch_up()

    def add_to_sample(self, sample: NodeSample) -> None:
        """Writes the state of access control, and the counts of the audit log, into the metrics of one scrape."""
        authorizer = self.authorizer
        sample.auth_enabled = authorizer.enabled
        sample.auth_table_age_seconds = self.sync.unconfirmed_ns() / NS_PER_SECOND
        sample.audit_records = {kind.value: count for kind, count in authorizer.audit.totals.items()}
        sample.audit_lines_lost = self._audit_output.lost

    def close(self) -> None:
        """Stops the background work, and writes what the audit log still holds back."""
        self._ticker.stop()
        self._scheduler.close()
        self.authorizer.audit.flush()
        self._audit_output.flush()
