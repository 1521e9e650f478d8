"""The composition root: builds a node from its configuration, and serves until SIGTERM.

    config ─► data directory (locked) ─► peer network ─► node ─► gateway ─► client listeners
                                             │            └► engine, once there is a cluster
                                          admin HTTP: /livez from the first moment, /readyz when shards have leaders

Rules of this file:
- Everything is built here and passed down; nothing below uses a global.
- A node stops in the order that clients notice least: it reports not ready, announces its shutdown, leaves the host's
  shared ports, transfers its leaderships, drains its listeners, closes its state cleanly, and disconnects from its peers.
- An error that an operator can fix is a `RaftCacheError` whose message says how. It ends `serve` with exit status 1.
"""

import asyncio
import contextlib
import os
import random
import secrets
import signal
import socket
import sys
import time
from collections.abc import Callable, Mapping
from functools import partial

from raftcache.catalog.metadata import NodeMetadata
from raftcache.clock import NS_PER_MS, NS_PER_SECOND, NodeClock
from raftcache.config.ports import advertised
from raftcache.config.processes import HostedNode
from raftcache.config.settings import Config
from raftcache.errors import Corruption, RaftCacheError, StorageFull
from raftcache.gateway.grpc.server.health import HealthService
from raftcache.gateway.grpc.services import SERVICES
from raftcache.model.ids import NodeId, ReplicaId, ShardId
from raftcache.net.addresses import format_address
from raftcache.net.kernel import kernel_boot_id
from raftcache.node.admin.event_replication import EventReplicator
from raftcache.node.admin.model import EXAMINE_NODE
from raftcache.node.admin.peer_client import wait_for_callback
from raftcache.node.node import Node
from raftcache.node.outages import OutageReporter
from raftcache.node.status import ProcessFindings
from raftcache.server.access_control import AccessControl
from raftcache.server.http.console.key_reader import KeyReader
from raftcache.server.http.console.load import LoadRecorder
from raftcache.server.http.console.load_history import WINDOW_NS
from raftcache.server.http.readiness import is_serving, readiness_checks
from raftcache.server.http.server import AdminHttpServer, HttpApplication
from raftcache.server.http.supervisor_socket import inherited_socket
from raftcache.server.listeners import ListenerGroup, build_listeners
from raftcache.server.loop import LoopScheduler, Ticker
from raftcache.server.metric_samples import sample_node
from raftcache.server.node_files import DiskNodeFiles, is_replaceable
from raftcache.server.peer_handler import NodePeerHandler
from raftcache.server.quarantine_gc import QuarantineGc
from raftcache.server.reclaim import truncate_to_checkpoints
from raftcache.server.settings import engine_settings, fit_to_memory, merkle_cache_bytes, peer_settings, wal_config
from raftcache.server.system import open_files, systemd
from raftcache.server.system.bind import bind_listener
from raftcache.server.system.crash_report import CrashReport
from raftcache.server.system.garbage_collector import GarbageCollector
from raftcache.server.system.interpreter import require_assertions
from raftcache.server.system.memory import MemoryMonitor, map_large_blocks
from raftcache.server.system.process_count import joined_nodes, usable_cores
from raftcache.server.system.tls_reload import CertificateReloader
from raftcache.server.system_facts import FactsCollector
from raftcache.server.telemetry import NodeTelemetry, open_telemetry
from raftcache.shard.env import Env
from raftcache.shard.routing.hot_keys import KeySampler
from raftcache.shard.rpc.declaration import BOOTSTRAP_RPCS
from raftcache.shard.rpc.endpoint import RpcEndpoint
from raftcache.statemachine.merkle.node_cache import MerkleNodeCache
from raftcache.storage.data_directory import DataDirectory
from raftcache.storage.fs.disk import OsDisk
from raftcache.storage.fs.page_cache import major_faults
from raftcache.storage.fs.prefetch import Prefetcher
from raftcache.storage.lmdb.open_envs import OpenEnvironments
from raftcache.storage.lmdb.records import LmdbConfig
from raftcache.storage.lmdb.state import lmdb_state_store
from raftcache.storage.state.state_copies import StateConfig
from raftcache.storage.state.store import StateStore
from raftcache.telemetry.loop_lag import LoopLagMonitor
from raftcache.telemetry.metrics import NodeCollector, render
from raftcache.telemetry.observer import TelemetryObserver
from raftcache.telemetry.samples import NodeSample
from raftcache.transport.local_node import LocalNode, identity_of
from raftcache.transport.network import PeerNetwork
from raftcache.version import BUILD, VERSION

DRAIN_SECONDS = 5.0
"""How long a stopping node transfers leaderships. Each takes one round trip, unless its successor must catch up."""
DRAIN_POLL_SECONDS = 0.02
GIL_SWITCH_SECONDS = 0.0005
"""The interpreter's switch interval. A thread that returns from fdatasync may wait this long for the GIL. CPython's
default of 5 ms would add as much time as a whole batch of writes takes.
"""
HEALTH_SECONDS = 0.2
"""How often the gRPC health status is updated: fast compared with any probe, and cheap compared with a tick."""
SWEEP_NS = 100 * NS_PER_MS
"""How often idle LMDB databases are closed. At this rate, a thousand replicas close their files within 15 s."""
EXIT_SECONDS_MAX = 30
"""SIGALRM kills the process this long after its event loop has ended. An exit normally takes a tenth of a second."""
CRASH_REPORT_POLL_SECONDS = 0.1
LISTENER_GRACE_SECONDS = 5.0
"""How long calls may go on when the listeners stop. Most take milliseconds; some wait for another node's leader."""

ListenAddresses = Mapping[str, tuple[str, int]]
"""The (host, port) pairs on which a started node listens, by their names in `[listen]`."""


class _LogLost(Exception):
    """Signals that the log or Raft's hard state is beyond repair. A marker in the data directory makes the node start
    over as a new node when the directory is next opened.
    """


class NodeProcess:
    """Builds and runs one node with its storage, peer network and listeners. `run` serves until `stop` is called."""

    def __init__(
        self,
        config: Config,
        *,
        hosted: HostedNode | None = None,
        on_ready: Callable[[ListenAddresses], None] = lambda addresses: None,
    ) -> None:
        """Increases the limit on open files and loads the certificates, without starting the node. `hosted` is given if
        it is one of several nodes on its host. `on_ready` gets its addresses once it listens.
        """
        require_assertions()
        self._hosted = hosted
        self._serves_init = hosted is not None and hosted.number == 1 and not joined_nodes(hosted.host.node.data_dir)
        """Whether this node listens on the host's shared address before it has joined a cluster, to receive `init`.
        Only node 1 of a fresh host does.
        """
        self._on_ready = on_ready
        self._clock = NodeClock()
        self._memory = MemoryMonitor(config.limits.memory_bytes_max, self._clock)
        self._garbage_collector = GarbageCollector(self._memory, self._clock, time.thread_time_ns)
        self._config = fit_to_memory(config, self._memory.limit_bytes)
        self._stopping = asyncio.Event()
        self._draining = False
        self._opened = False
        """Whether `Node.open` has recovered the log. Damage that is found later does not make the node start over."""
        self._disk = OsDisk()
        self._files_max = open_files.raise_limit()
        self._open_states = OpenEnvironments(open_files.open_states_max(self._files_max), map_large_blocks)
        self._certificates = CertificateReloader(config.tls, self._clock)

    def reload(self) -> None:
        """Reloads the TLS certificates, even if their files seem unchanged."""
        self._certificates.reload()

    def stop(self) -> None:
        """Begins a clean shutdown; `run` returns when it is done."""
        self._stopping.set()

    async def run(self) -> None:
        """Starts the node and serves until it is stopped. If its log is beyond repair, it starts over once as an empty
        node. If its disk is too full to start, it frees what it can and tries once more.

        Raises: `RaftCacheError` that says what to do, if the node cannot start.
        """
        try:
            await self._run()
        except _LogLost:
            await self._run()
        except StorageFull:
            if self._opened or not truncate_to_checkpoints(self._disk, self._config.node.data_dir):
                raise
            await self._run()

    async def _run(self) -> None:
        """Locks the data directory, and runs the node until it stops. Raises: `_LogLost` if the directory is damaged
        and the node may start over empty.
        """
        config = self._config
        data = DataDirectory.open(
            self._disk,
            os.path.abspath(config.node.data_dir),  # noqa: ASYNC240 - before anything is served
            process_id=os.getpid(),
            new_node_id=lambda: NodeId(secrets.randbits(62) + 1),
            realm=config.node.realm,
            start_over=True,
        )
        self._crash_report = CrashReport(data.path)
        try:
            self._quarantine_gc = QuarantineGc(self._disk, data.path)
            await self._serve(data)
        except Corruption as damage:
            if self._opened or not is_replaceable(self._disk, data):
                raise
            try:
                data.boot_ids.mark_stale(damage.message)
            except OSError:
                raise damage from None
            raise _LogLost from damage
        finally:
            self._crash_report.close()
            data.close()

    async def _serve(self, data: DataDirectory) -> None:
        """Builds telemetry, the peer network and the node, serves until the node stops, and closes them."""
        config, clock = self._config, self._clock
        name = config.node.name or socket.gethostname()
        telemetry = open_telemetry(config, clock, data.identity.node, name)
        node_files = DiskNodeFiles(self._disk, data, wal_config(config), telemetry.fatal)
        loop = asyncio.get_running_loop()
        scheduler = LoopScheduler(loop, lambda error: telemetry.fatal(f"{type(error).__name__}: {error}"))

        def run_blocking(work: Callable[[], None], done: Callable[[], None]) -> None:
            loop.run_in_executor(None, work).add_done_callback(lambda _: done())

        handler = NodePeerHandler(data, clock=clock, run_blocking=run_blocking, fatal=telemetry.fatal)
        network = PeerNetwork(
            self._local_node(data, handler, telemetry),
            address_of=handler.address_of,
            begin_snapshot=handler.on_snapshot,
        )
        try:
            with telemetry.log.capture_stdlib_logging():
                async with asyncio.TaskGroup() as tasks:
                    peer = await bind_listener("listen.peer", config.listen.peer, lambda *_: network.start(tasks))
                    try:
                        entry = self._metadata_entry(data.identity.node, name, peer)
                        handler.node = self._build_node(entry, data, node_files, network, scheduler, telemetry)
                        _report_start(data, self._crash_report, telemetry.observer, entry)
                        tasks.create_task(self._quarantine_gc.run(handler.node, self._stopping), name="quarantine gc")
                        tasks.create_task(self._tick_events(), name="event replication")
                        tasks.create_task(self._clear_crash_report(handler.node), name="crash report")
                        await self._serve_cluster(handler.node, network, peer, telemetry)
                    finally:
                        await network.aclose()
                        handler.book.close()
                        scheduler.close()
                        telemetry.tracer.close()
        except BaseExceptionGroup as group:
            # The task group also wraps errors of its own body. Show the operator the one message inside.
            refusals, others = group.split(RaftCacheError)
            if refusals is not None and others is None:
                raise refusals.exceptions[0] from None
            raise
        else:
            telemetry.observer.event("node_stopped")
        finally:
            telemetry.close()

    def _local_node(self, data: DataDirectory, handler: NodePeerHandler, telemetry: NodeTelemetry) -> LocalNode:
        """Returns this node's identity, settings and callbacks for the peer network."""
        config, identity = self._config, data.identity
        settings, realm = peer_settings(config), config.node.realm
        return LocalNode(
            identity=identity_of(settings, identity.cluster, identity.node, identity.incarnation, realm),
            settings=settings,
            handler=handler,
            clock=self._clock,
            random=random.Random(secrets.randbits(64)),
            incarnations=handler.book.incarnations,
            last_seen=handler.book.last_seen,
            realm=realm,
            tls=self._certificates.peer,
            report=telemetry.observer.event,
            bootstrap_rpcs=frozenset(BOOTSTRAP_RPCS),
            # A node that is starting does not know yet whether access control is on.
            refuses_other_users=lambda: (
                not config.tls.insecure and (handler.node is None or self._access.authorizer.enabled)
            ),
        )

    def _metadata_entry(self, node: NodeId, name: str, peer: tuple[str, int]) -> NodeMetadata:
        """Returns this node as the cluster metadata should list it. `peer` is the peer port's address as bound."""
        listen, labels = self._config.listen, self._config.node
        return NodeMetadata(
            node,
            name,
            format_address(peer_settings(self._config).advertise or peer),
            advertised(listen, "client"),
            advertised(listen, "admin"),
            zone=labels.zone,
            rack=labels.rack,
            host=labels.host,
        )

    def _build_node(
        self,
        entry: NodeMetadata,
        data: DataDirectory,
        node_files: DiskNodeFiles,
        network: PeerNetwork,
        scheduler: LoopScheduler,
        telemetry: NodeTelemetry,
    ) -> Node:
        """Builds the `Node`, with its diagnostic RPCs, event replication and access control."""
        config = self._config
        loop = asyncio.get_running_loop()
        prefetcher = Prefetcher(self._clock, scheduler.call_soon, scheduler.run_blocking, major_faults)

        def open_state(replica: ReplicaId, shard: ShardId) -> StateStore:
            del shard
            return lmdb_state_store(
                data.replica_directory(replica),
                post=loop.call_soon_threadsafe,
                lmdb_config=LmdbConfig(
                    shard_bytes_max=config.storage.shard_bytes_max, open_states=self._open_states, prefetcher=prefetcher
                ),
                config=StateConfig(
                    free_bytes_min=config.storage.disk_free_bytes_min,
                    has_spare_memory=self._memory.has_spare,
                    verifies_first=self._crash_report.may_have_crashed,
                ),
                disk=self._disk,
            )

        env = Env(
            settings=engine_settings(config),
            clock=self._clock,
            random=random.Random(secrets.randbits(64)),
            network=network,
            rpc=RpcEndpoint(entry.node, network, self._clock, telemetry.observer),
            scheduler=scheduler,
            prefetcher=prefetcher,
            open_state=open_state,
            merkle_cache=MerkleNodeCache(merkle_cache_bytes(config)),
            disk_free=lambda: self._disk.free_bytes(data.path),
            cores=usable_cores(),
            cpu_ns=time.process_time_ns,
            memory_free=self._garbage_collector.free_bytes,
            fatal=telemetry.fatal,
            observer=telemetry.observer,
            tracer=telemetry.tracer,
            realm=config.node.realm,
        )
        siblings = self._hosted.siblings() if self._hosted else {}
        findings = partial(self._findings, telemetry)
        node = Node(
            env,
            node_files,
            entry=entry,
            version=VERSION,
            build=BUILD,
            findings=findings,
            siblings=siblings,
            auth_required=config.auth.required,
        )
        collector = FactsCollector(config, self._clock, self._memory, self._certificates)
        examine = partial(collector.on_request, node, lambda: render(telemetry.metrics.registry)[1])
        env.rpc.serve(EXAMINE_NODE, examine)
        KeyReader(node).serve()
        self._outages = OutageReporter(node)
        self._event_replicator = EventReplicator(node, telemetry.journal)
        self._access = AccessControl(config, node, network, supervised=self._hosted is not None)
        return node

    def _findings(self, telemetry: NodeTelemetry) -> ProcessFindings:
        """Returns the problems and notices that this process adds to `raftcache status`."""
        certificates = self._certificates.notices()
        problems = dict.fromkeys(certificates["problems"], "certificate_expired") | self._access.sync.problems()
        notices = dict.fromkeys(certificates["notices"], "certificate_expires")
        notices |= dict.fromkeys(self._quarantine_gc.notices(), "quarantined_data")
        since = telemetry.problem_times.since_ms | {"certificate_expired": self._certificates.first_expiry_ms()}
        confirmed_ms = self._clock.wall_ms() - self._access.sync.unconfirmed_ns() // NS_PER_MS
        since |= {code: confirmed_ms for code in problems.values() if code.startswith("auth_table_")}
        return ProcessFindings(problems, notices, since, kernel_boot_id())

    async def _tick_events(self) -> None:
        """Reports outages and replicates events once a second, until the node stops."""
        while not self._stopping.is_set():
            self._outages.tick()
            self._event_replicator.tick()
            await self._sleep_unless_stopping(1)

    async def _clear_crash_report(self, node: Node) -> None:
        """Waits until the node has verified its checkpoints, if a crash has made that necessary."""
        while self._crash_report.may_have_crashed and not self._stopping.is_set():
            replicas = [] if node.engine is None else node.engine.registry.replicas.values()
            if self._opened and not any(each.is_verifying or each.has_lost_state for each in replicas):
                await asyncio.to_thread(self._crash_report.mark_verified)
                return
            await self._sleep_unless_stopping(CRASH_REPORT_POLL_SECONDS)

    async def _sleep_unless_stopping(self, seconds: float) -> None:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await self._stopping.wait()

    def _lag_monitor(self, telemetry: NodeTelemetry) -> LoopLagMonitor:
        def on_stall(lag_ns: int, faults: int) -> None:
            telemetry.observer.event("loop_stalled", seconds=lag_ns / NS_PER_SECOND, major_faults=faults)

        return LoopLagMonitor(
            telemetry.metrics.loop_lag,
            self._clock.monotonic_ns,
            stall_ns=self._config.raft.tick_ns,
            on_stall=on_stall,
            major_faults=major_faults,
        )

    async def _serve_cluster(
        self, node: Node, network: PeerNetwork, peer: tuple[str, int], telemetry: NodeTelemetry
    ) -> None:
        """Opens the admin port, recovers the node, starts its timers and listeners, and serves until it stops."""
        config, clock = self._config, self._clock
        metrics, observer = telemetry.metrics, telemetry.observer
        metrics.registry.register(
            NodeCollector(
                lambda: self._sample(node, network, telemetry),
                version=VERSION,
                build=BUILD,
                shard_metrics_max=config.telemetry.shard_metrics_max,
            )
        )
        sampler = KeySampler(node, random.Random(secrets.randbits(64)))
        recorder = LoadRecorder(node, metrics, sampler, self._memory.own_bytes)
        windows = Ticker(clock, WINDOW_NS, recorder.end_window)
        history = Ticker(clock, NS_PER_SECOND, recorder.history.tick)
        admin, admin_address = await self._open_admin_port(node, telemetry)
        ticker = Ticker(clock, config.raft.tick_ns, node.tick)
        sweeper = Ticker(clock, SWEEP_NS, self._open_states.sweep)
        lag = self._lag_monitor(telemetry)
        try:
            self._garbage_collector.start(node.open)
            self._opened = True
            # Count after recovery, because the descriptors that it opened are not available to clients.
            for_clients = open_files.for_clients(self._files_max)
            if for_clients < config.limits.connections_max:
                observer.event("file_limit_low", files=self._files_max, for_clients=for_clients)
            health = HealthService(SERVICES)
            of_host = self._hosted.host.listen if self._hosted else None
            listeners, shared = build_listeners(
                config,
                node,
                self._access.authorizer,
                telemetry,
                health,
                sampler=sampler,
                descriptors_max=for_clients,
                shared=of_host,
            )
            ticker.start()
            await self._access.start()
            addresses = await listeners.start(self._certificates.ports)
            await self._update_shared_listeners(node, shared)
            sweeper.start()
            lag.start()
            windows.start()
            history.start()
            self._certificates.watch(lambda: self._install_certificates(network, listeners, shared), observer.event)
            addresses |= {"peer": peer, "admin": admin_address}
            observer.event("node_started", **{name: format_address(address) for name, address in addresses.items()})
            systemd.notify_ready()
            self._on_ready(addresses)
            await self._serve_until_stopped(node, health, shared)
            systemd.notify(systemd.STOPPING)
            await self._shut_down(node, health, listeners, observer, shared=shared)
            await wait_for_callback(recorder.history.flush)
        finally:
            self._certificates.stop()
            self._access.close()
            ticker.stop()
            sweeper.stop()
            lag.stop()
            windows.stop()
            history.stop()
            if node.engine is not None:
                node.engine.close()
            await admin.stop()

    async def _open_admin_port(self, node: Node, telemetry: NodeTelemetry) -> tuple[AdminHttpServer, tuple[str, int]]:
        """Starts the admin server, and returns it with its bound address. Raises: `ConfigError`."""

        def load() -> HttpApplication:
            from raftcache.server.http.node_pages import node_application  # Imported late: it imports aiohttp.

            return node_application(
                self._config,
                node,
                self._access.authorizer,
                metrics=lambda accept: render(telemetry.metrics.registry, accept),
                readiness=lambda: readiness_checks(node, draining=self._draining, users=self._access.authorizer.state),
            )

        admin = AdminHttpServer(load, self._certificates, on_refused=telemetry.client_refused)
        address = await bind_listener("listen.admin", self._config.listen.admin, admin.start)
        if self._hosted is not None:
            await admin.serve_supervisor(inherited_socket())
        return admin, address

    def _sample(self, node: Node, network: PeerNetwork, telemetry: NodeTelemetry) -> NodeSample:
        """Returns the current metrics of the node and its process for a Prometheus scrape."""
        sample = sample_node(node, network, self._disk.free_bytes(self._config.node.data_dir))
        sample.memory_limit_bytes, sample.memory_free_bytes = self._memory.limit_bytes, self._memory.free_bytes()
        sample.log_lines_lost = telemetry.log.lost
        sample.connections = telemetry.metrics.count_connections()
        sample.blocked_clients = telemetry.metrics.count_blocked_clients()
        self._access.add_to_sample(sample)
        sample.certificate_expiries = {
            port: expiry.not_after.timestamp() for port, expiry in self._certificates.expiries.items()
        }
        return sample

    def _install_certificates(self, network: PeerNetwork, *listeners: ListenerGroup) -> None:
        """Hands the reloaded TLS certificates to the peer network and the client listeners, for new connections."""
        if self._certificates.peer is not None:
            network.reload_tls(self._certificates.peer)
        for each in listeners:
            each.reload_tls(self._certificates.ports)

    async def _update_shared_listeners(self, node: Node, shared: ListenerGroup) -> None:
        """Listens on the host's shared ports only while the node is a cluster member or awaits `init`. In any other
        state it would get some of the host's clients, and have to refuse them.
        """
        wanted = self._serves_init if node.engine is None else not node.not_member_reason()
        if wanted and not shared.open:
            await shared.start(self._certificates.ports)
        elif shared.open and not wanted:
            await shared.stop(LISTENER_GRACE_SECONDS)

    async def _serve_until_stopped(self, node: Node, health: HealthService, shared: ListenerGroup) -> None:
        """Updates the gRPC health status and the shared listeners, and frees memory, until the node is told to stop."""
        while not self._stopping.is_set():
            checks = readiness_checks(node, draining=self._draining, users=self._access.authorizer.state)
            health.set(serving=is_serving(checks), ready=all(check.ok for check in checks))
            await self._update_shared_listeners(node, shared)
            self._garbage_collector.maybe_collect()
            await self._sleep_unless_stopping(HEALTH_SECONDS)
        health.set(serving=False, ready=False)

    async def _shut_down(
        self,
        node: Node,
        health: HealthService,
        listeners: ListenerGroup,
        observer: TelemetryObserver,
        *,
        shared: ListenerGroup,
    ) -> None:
        """Drains the node of its clients and leaderships. The caller closes the other components."""
        self._draining = True
        observer.event("node_draining")
        engine = node.engine
        if engine is not None:
            await wait_for_callback(engine.topology.restarts.announce_shutdown)
        await shared.stop(LISTENER_GRACE_SECONDS)
        if engine is not None:
            give_up_ns = self._clock.monotonic_ns() + int(DRAIN_SECONDS * NS_PER_SECOND)
            led = left = engine.core.leader_transfers.drain()
            # This polls, because leadership is decided in the Raft core, which has no asyncio events.
            while left and self._clock.monotonic_ns() < give_up_ns:
                await asyncio.sleep(DRAIN_POLL_SECONDS)
                left = engine.core.leader_transfers.drain()
            observer.event("node_drained", led=led, left=left)
            self._event_replicator.tick()
        health.shut_down()
        await listeners.stop(LISTENER_GRACE_SECONDS)


def _report_start(data: DataDirectory, crash: CrashReport, observer: TelemetryObserver, entry: NodeMetadata) -> None:
    """Logs the crash and the damage that opening the data directory has found, and whether it started over as a new node."""
    if crash.previous:
        observer.event("node_crashed", stack=crash.previous)
    crash.mark_logged()
    for path in data.damaged:
        observer.event(
            "damage_found", file=path, reason="it is unreadable or fails its checksum, and will be rewritten"
        )
    if data.quarantine_reason:
        advice = (
            "if this node has the same name and peer address as before, the cluster rebuilds its replicas "
            "automatically. Otherwise, unless the old node is still running, run `raftcache node replace OLD_NAME "
            f"{entry.peer_address}`. If a majority is lost, use `raftcache debug recover`"
        )
        observer.event("data_quarantined", reason=data.quarantine_reason, advice=advice)


def main_loop(process: NodeProcess) -> None:
    """Runs a node, on uvloop if that is installed. SIGTERM and SIGINT stop it, and SIGHUP reloads its certificates."""

    async def run() -> None:
        loop = asyncio.get_running_loop()
        for number in (signal.SIGTERM, signal.SIGINT):
            loop.add_signal_handler(number, process.stop)
        loop.add_signal_handler(signal.SIGHUP, process.reload)
        await process.run()

    sys.setswitchinterval(GIL_SWITCH_SECONDS)
    try:
        try:
            import uvloop
        except ImportError:
            asyncio.run(run())
        else:
            uvloop.run(run())
    finally:
        # The closed loop restores the default handler, with which SIGHUP would kill a process that is exiting cleanly.
        signal.signal(signal.SIGHUP, signal.SIG_IGN)
        # Only the last messages remain to be written. If nobody reads them, SIGALRM ends the process.
        signal.alarm(EXIT_SECONDS_MAX)
