"""Builds a node's access control from its settings: the authorizer, the node's own secrets, the thread that hashes
passwords, and the audit log.
"""

import asyncio
import os
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

from raftcache.auth.audit import AuditLog
from raftcache.auth.authorizer import Authorizer
from raftcache.auth.password_verifier import PasswordVerifier
from raftcache.clock import NS_PER_MS, NS_PER_SECOND
from raftcache.config.ports import tls_of
from raftcache.config.settings import Config
from raftcache.config.validation import is_loopback
from raftcache.errors import ConfigError
from raftcache.net.addresses import parse_address
from raftcache.node.auth_sync import AuthSync
from raftcache.node.node import Node
from raftcache.server.loop import Ticker
from raftcache.server.node_files import had_access_control_before_quarantine
from raftcache.server.system.audit_output import AuditOutput
from raftcache.server.system.node_secrets import DIGEST_VARIABLE, read_bootstrap_token, write_admin_token
from raftcache.storage.fs.disk import OsDisk
from raftcache.telemetry.samples import NodeSample
from raftcache.transport.network import PeerNetwork

TICK_NS = 100 * NS_PER_MS
"""How often open streams and subscriptions learn of changed rights, and tokens are checked for expiry."""


class NodeSecrets:
    """Gives the `Authorizer` this node's admin token and, until it joins a cluster, its bootstrap token."""

    def __init__(self, config: Config, node: Node, authorizer: Authorizer, *, supervised: bool) -> None:
        """Writes a new admin token into the data directory. A `supervised` node instead uses its host's token, whose
        hash it inherits from the supervisor. If a secret's file is unusable, the node reports that and runs without the
        secret.
        """
        self._node = node
        self._authorizer = authorizer
        self._admin_digest = self._bootstrap_digest = ""
        try:
            inherited = os.environ.get(DIGEST_VARIABLE, "")
            self._admin_digest = inherited if supervised else write_admin_token(config.node.data_dir)
        except OSError as error:
            node.env.observer.event("node_secret_unusable", reason=f"admin.token cannot be written: {error.strerror}")
        if config.auth.bootstrap_token_file and node.cluster is None:
            try:
                self._bootstrap_digest = read_bootstrap_token(config.auth.bootstrap_token_file)
            except ConfigError as error:
                node.env.observer.event("node_secret_unusable", reason=error.message)
        node.metadata_subscribers.append(self._update)
        self._update()

    def _update(self) -> None:
        """Gives the authorizer the hashes of the secrets that are valid now. The bootstrap token is dropped once the
        node is in a cluster, so a repeated `init` command must sign in by password.
        """
        if self._node.cluster is not None:
            self._bootstrap_digest = ""
        self._authorizer.set_node_secrets([each for each in (self._admin_digest, self._bootstrap_digest) if each])


class LoopHashScheduler:
    """A `HashScheduler` on the running event loop, with one thread of its own for hashing passwords."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._thread = ThreadPoolExecutor(1, thread_name_prefix="raftcache-password")
        self._closed = False

    def call_later(self, delay_ns: int, callback: Callable[[], None]) -> None:
        self._loop.call_later(delay_ns / NS_PER_SECOND, callback)

    def run_in_thread(self, work: Callable[[], str], done: Callable[[str | None], None]) -> None:
        """Runs `work` in the thread, and calls `done` with its result, or with None if it raises (say, `MemoryError`)."""
        if not self._closed:
            future = self._loop.run_in_executor(self._thread, work)
            future.add_done_callback(lambda _: done(None if future.exception() else future.result()))

    def close(self) -> None:
        """Waits for the work that is running, and starts no more."""
        self._closed = True
        self._thread.shutdown()


class AccessControl:
    """The access control of one running node: its `Authorizer`, and the background work that keeps it current."""

    def __init__(self, config: Config, node: Node, network: PeerNetwork, *, supervised: bool) -> None:
        """Must be called on a running event loop, before the node's replicas are opened."""
        clock = node.clock
        self._scheduler = LoopHashScheduler()
        self._audit_output = AuditOutput(config)
        audit = AuditLog(self._audit_output.write, clock, node.entry.name)
        self.authorizer = Authorizer(
            clock, PasswordVerifier(clock, self._scheduler), audit, always_enabled=config.auth.required
        )
        self._secrets = NodeSecrets(config, node, self.authorizer, supervised=supervised)
        plain_peer_port = not (tls_of(config.tls, "peer").cert or is_loopback(parse_address(config.listen.peer)[0]))
        had_access_control = node.cluster is None and had_access_control_before_quarantine(
            OsDisk(), config.node.data_dir
        )
        self.sync = AuthSync(
            node,
            self.authorizer,
            grace_ms=config.auth.grace_ms,
            had_access_control=had_access_control,
            plain_peer_port=plain_peer_port,
            would_refuse_peers=lambda: not config.tls.insecure and network.has_peers_of_other_users(),
        )
        self._ticker = Ticker(clock, TICK_NS, self.sync.tick)

    async def start(self) -> None:
        """Starts keeping the node's users and roles up to date, and returns when the node may open its client ports."""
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
