"""The composition root: from a configuration to a serving node, until SIGTERM.

    config ─► data directory (locked) ─► peer network ─► host ─► gateway ─► fronts
                                             │            └► engine, once there is a cluster
                                          admin HTTP: /livez from the first moment, /readyz when shards have leaders

Rules of this file:
- everything is built here and handed down; nothing below reaches for a global;
- the order of stopping is the order in which clients notice least: not ready, the host's shared ports left, leaderships handed
  over, fronts drained, state closed clean, peers told goodbye;
- an error that an operator can mend is a `RaftCacheError` with a sentence that says how; it ends `serve` with exit status 1.
"""

import asyncio
import contextlib
import gc
import os
import random
import secrets
import signal
import socket
import sys
import time
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

from raftcache.catalog.metadata import NodeMetadata
from raftcache.clock import NS_PER_MS, NS_PER_SECOND, NodeClock
from raftcache.config.processes import HostedNode
from raftcache.config.settings import Config
from raftcache.errors import Corruption, RaftCacheError
from raftcache.gateway.grpc.server.health import HealthService
from raftcache.gateway.grpc.services import SERVICES
from raftcache.ids import NodeId, ReplicaId, ShardId
from raftcache.net.addresses import format_address
from raftcache.node.admin.event_replication import EventReplicator
from raftcache.node.node import Node
from raftcache.server.http import server
from raftcache.server.http.console import WebConsole
from raftcache.server.http.console_access import ConsoleAccess
from raftcache.server.http.console_load import WINDOW_SECONDS, LoadRecorder
from raftcache.server.http.readiness import readiness_checks
from raftcache.server.listeners import ListenerGroup, build_listeners
from raftcache.server.loop import LoopScheduler, Ticker
from raftcache.server.metric_samples import sample_node
from raftcache.server.node_files import DiskNodeFiles, is_replaceable
from raftcache.server.peer_handler import NodePeerHandler
from raftcache.server.quarantine_gc import QuarantineGc
from raftcache.server.settings import engine_settings, fit_to_memory, kv_limits, peer_settings, wal_config
from raftcache.server.system import open_files, systemd
from raftcache.server.system.bind import bind_listener
from raftcache.server.system.interpreter import require_assertions
from raftcache.server.system.memory import MemoryMonitor, map_large_blocks
from raftcache.server.system.process_count import joined_nodes, usable_cores
from raftcache.server.system.tls_reload import CertificateReloader
from raftcache.server.system_facts import FactsCollector
from raftcache.server.telemetry import NodeTelemetry, open_telemetry
from raftcache.shard.env import Env
from raftcache.shard.routing.hot_keys import KeySampler
from raftcache.shard.rpc.answers import as_document
from raftcache.shard.rpc.kinds import KIND_EXAMINE, KIND_IDENTIFY, KIND_INIT, KIND_JOIN
from raftcache.storage.data_directory import DataDirectory
from raftcache.storage.fs.disk import OsDisk
from raftcache.storage.lmdb.open_envs import OpenEnvironments
from raftcache.storage.lmdb.records import LmdbConfig
from raftcache.storage.lmdb.state import lmdb_state_store
from raftcache.storage.state.store import StateConfig, StateStore
from raftcache.telemetry.logging import EventLogger
from raftcache.telemetry.loop_lag import LoopLagMonitor
from raftcache.telemetry.metrics import NodeCollector, render
from raftcache.telemetry.observer import TelemetryObserver
from raftcache.telemetry.samples import NodeSample
from raftcache.transport.local_node import LocalNode, identity_of
from raftcache.transport.network import PeerNetwork
from raftcache.version import BUILD, VERSION

BOOTSTRAP_KINDS = frozenset({KIND_IDENTIFY, KIND_INIT, KIND_JOIN})
DRAIN_SECONDS = 5.0
"""To hand over all leaderships: each takes one round trip; five seconds are for a successor that must catch up first."""
DRAIN_POLL_SECONDS = 0.02
GIL_SWITCH_SECONDS = 0.0005
"""How long a thread whose fdatasync has returned waits for the loop to let it say so; CPython's own 5 ms is a whole batch."""
GARBAGE_THRESHOLDS = (10_000, 5, 400)
"""For Python's garbage collector. With its defaults (700, 10, 10) it takes up to a tenth of a busy node's CPU time, and with many
shards blocks the event loop for 10 to 30 ms several times a second; a node makes hardly any cycles.

A collection of the middle generation looks at up to the product of the first two numbers of objects, which takes 35 ms."""
HEALTH_SECONDS = 0.2
"""Between looks at what gRPC's health says: quick beside any probe, and nothing beside a tick."""
SWEEP_NS = 100 * NS_PER_MS
"""A thousand idle states close their files within 15 s."""
EXIT_SECONDS_MAX = 30
"""From the end of the loop to the end of the process; it takes a tenth of a second, on a crowded machine longer."""
LISTENER_GRACE_SECONDS = 5.0
"""For calls in flight when the fronts stop; they are answered in milliseconds, or wait for a leader elsewhere."""

ListenAddresses = Mapping[str, tuple[str, int]]
"""Where a started node listens, by the names of `[listen]`."""


class _LogLost(Exception):
    """Log or hard state are beyond repair. The data directory knows it, and starts over when it is opened next."""


class NodeProcess:
    """One node. `run` serves until `stop` is called or a signal comes."""

    def __init__(
        self,
        config: Config,
        *,
        seat: HostedNode | None = None,
        on_ready: Callable[[ListenAddresses], None] = lambda addresses: None,
    ) -> None:
        """`seat`: where the node is one of several on its host."""
        require_assertions()
        self._seat = seat
        self._serves_init = seat is not None and seat.number == 1 and not joined_nodes(seat.host.node.data_dir)
        """The host is fresh, and this node answers `init` at its shared address."""
        self._on_ready = on_ready
        self._clock = NodeClock()
        self._memory = MemoryMonitor(config.limits.memory_bytes_max, self._clock)
        self._config = fit_to_memory(config, self._memory.limit_bytes)
        self._stopping = asyncio.Event()
        self._draining = False
        self._opened = False
        """The log has been recovered."""
        self._disk = OsDisk()
        self._files_max = open_files.raise_limit()
        self._open_states = OpenEnvironments(open_files.open_states_max(self._files_max), map_large_blocks)
        self._certificates = CertificateReloader(config.tls, self._clock)

    def reload(self) -> None:
        """Reads the certificates again, also where they seem to be the same."""
        self._certificates.reload()

    def stop(self) -> None:
        """Begins a clean shutdown; `run` returns when it is done."""
        self._stopping.set()

    async def run(self) -> None:
        """Raises: `RaftCacheError` with what to do, where the node cannot start."""
        try:
            await self._run()
        except _LogLost:
            await self._run()

    async def _run(self) -> None:
        config = self._config
        data = DataDirectory.open(
            self._disk,
            os.path.abspath(config.node.data_dir),  # noqa: ASYNC240 - before anything is served
            process_id=os.getpid(),
            new_node_id=lambda: NodeId(secrets.randbits(62) + 1),
            realm=config.node.realm,
            start_over=True,
        )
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
            data.close()

    async def _serve(self, data: DataDirectory) -> None:
        config, clock = self._config, self._clock
        name = config.node.name or socket.gethostname()
        reporting = open_telemetry(config, clock, data.identity.node, name)
        home = DiskNodeFiles(self._disk, data, wal_config(config), reporting.fatal)
        scheduler = LoopScheduler(
            asyncio.get_running_loop(), lambda error: reporting.fatal(f"{type(error).__name__}: {error}")
        )
        loop = asyncio.get_running_loop()

        def run_blocking(work: Callable[[], None], done: Callable[[], None]) -> None:
            loop.run_in_executor(None, work).add_done_callback(lambda _: done())

        handler = NodePeerHandler(data, clock=clock, run_blocking=run_blocking, fatal=reporting.fatal)
        network = PeerNetwork(
            self._local_node(data, handler, reporting),
            address_of=handler.address_of,
            begin_snapshot=handler.on_snapshot,
        )
        try:
            with reporting.log.capture_stdlib_logging():
                async with asyncio.TaskGroup() as tasks:
                    peer = await bind_listener("listen.peer", config.listen.peer, lambda *_: network.start(tasks))
                    try:
                        entry = self._metadata_entry(data.identity.node, name, peer)
                        handler.host = self._build_node(entry, data, home, network, scheduler, reporting)
                        _report_start(data, entry, reporting.observer)
                        tasks.create_task(self._quarantine_gc.run(handler.host, self._stopping), name="old data")
                        tasks.create_task(self._copy_events(), name="event copies")
                        await self._serve_cluster(handler.host, network, peer, reporting)
                    finally:
                        await network.aclose()
                        handler.book.close()
                        scheduler.close()
                        reporting.tracer.close()
        except BaseExceptionGroup as group:
            # The group wraps what its own body raised too; an operator is owed the one sentence inside.
            refusals, others = group.split(RaftCacheError)
            if refusals is not None and others is None:
                raise refusals.exceptions[0] from None
            raise
        else:
            reporting.observer.event("node_stopped")
        finally:
            reporting.close()

    def _local_node(self, data: DataDirectory, handler: NodePeerHandler, reporting: NodeTelemetry) -> LocalNode:
        """This node as other nodes see it."""
        config, identity = self._config, data.identity
        settings, realm = peer_settings(config), config.node.realm
        return LocalNode(
            identity=identity_of(settings, identity.cluster, identity.node, identity.incarnation, realm),
            settings=settings,
            handler=handler,
            clock=self._clock,
            random=random.Random(secrets.randbits(64)),
            incarnations=handler.book.incarnations,
            last_seen=handler.book.met,
            realm=realm,
            tls=self._certificates.peer,
            report=reporting.observer.event,
            bootstrap_rpcs=BOOTSTRAP_KINDS,
        )

    def _metadata_entry(self, node: NodeId, name: str, peer: tuple[str, int]) -> NodeMetadata:
        """This node as the directory should have it. `peer` is where it listens, also where the setting says port 0."""
        listen, labels = self._config.listen, self._config.node
        return NodeMetadata(
            node,
            name,
            listen.advertise_peer or format_address(peer),
            listen.advertised_client,
            listen.advertised_admin,
            zone=labels.zone,
            rack=labels.rack,
            host=labels.host,
        )

    def _build_node(
        self,
        entry: NodeMetadata,
        data: DataDirectory,
        home: DiskNodeFiles,
        network: PeerNetwork,
        scheduler: LoopScheduler,
        reporting: NodeTelemetry,
    ) -> Node:
        config = self._config
        loop = asyncio.get_running_loop()

        def open_state(replica: ReplicaId, shard: ShardId) -> StateStore:
            del shard
            return lmdb_state_store(
                data.replica_directory(replica),
                post=loop.call_soon_threadsafe,
                lmdb_config=LmdbConfig(map_bytes=config.storage.map_bytes, open_states=self._open_states),
                config=StateConfig(free_bytes_min=config.storage.disk_free_bytes_min),
                disk=self._disk,
            )

        env = Env(
            settings=engine_settings(config),
            limits=kv_limits(config),
            clock=self._clock,
            random=random.Random(secrets.randbits(64)),
            network=network,
            scheduler=scheduler,
            open_state=open_state,
            disk_free=lambda: self._disk.free_bytes(data.path),
            cores=usable_cores(),
            cpu_ns=time.process_time_ns,
            memory_free=self._memory.free_bytes,
            fatal=reporting.fatal,
            observer=reporting.observer,
            tracer=reporting.tracer,
            realm=config.node.realm,
        )
        siblings = self._seat.sibling_peer_addresses() if self._seat else []
        notices = partial(self._notices, reporting)
        host = Node(env, home, entry=entry, version=VERSION, build=BUILD, notices=notices, siblings=siblings)
        examination = FactsCollector(config, self._clock, self._memory, self._certificates)
        examine = partial(examination.on_request, host, lambda: render(reporting.metrics.registry)[1])
        host.serve(KIND_EXAMINE, as_document(examine))
        self._event_copies = EventReplicator(host, reporting.journal)
        return host

    def _notices(self, reporting: NodeTelemetry) -> dict[str, Any]:
        certificates = self._certificates.notices()
        problems = dict.fromkeys(certificates["problems"], "certificate_expired")
        notices = dict.fromkeys(certificates["notices"], "certificate_expires")
        notices |= dict.fromkeys(self._quarantine_gc.notices(), "old_data")
        since = reporting.onsets.since_ms | {"certificate_expired": self._certificates.first_expiry_ms()}
        return {"problems": list(problems), "notices": list(notices), "codes": problems | notices, "since": since}

    async def _copy_events(self) -> None:
        while not self._stopping.is_set():
            self._event_copies.tick()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(1):
                    await self._stopping.wait()

    async def _serve_cluster(
        self, host: Node, network: PeerNetwork, peer: tuple[str, int], reporting: NodeTelemetry
    ) -> None:
        config, clock = self._config, self._clock
        metrics, observer = reporting.metrics, reporting.observer
        metrics.registry.register(
            NodeCollector(
                lambda: self._sample(host, network, reporting.log),
                version=VERSION,
                build=BUILD,
                shard_metrics_max=config.telemetry.shard_metrics_max,
            )
        )
        sampler = KeySampler(host, random.Random(secrets.randbits(64)))
        windows = Ticker(clock, WINDOW_SECONDS * NS_PER_SECOND, LoadRecorder(host, metrics, sampler).end_window)
        console = WebConsole(host, ConsoleAccess(config))
        admin = server.AdminHttpServer(self._pages(host, reporting, console))
        admin_address = await bind_listener("listen.admin", config.listen.admin, admin.start)
        ticker = Ticker(clock, config.raft.tick_ms * NS_PER_MS, host.tick)
        sweeper = Ticker(clock, SWEEP_NS, self._open_states.sweep)
        lag = LoopLagMonitor(
            metrics.loop_lag,
            clock.monotonic_ns,
            stall_ns=config.raft.tick_ms * NS_PER_MS,
            on_stall=lambda lag_ns: observer.event("loop_stalled", seconds=lag_ns / NS_PER_SECOND),
        )
        try:
            host.open()
            self._opened = True
            # What recovery built lives as long as the process: the garbage collector may skip it.
            gc.collect()
            gc.freeze()
            gc.set_threshold(*GARBAGE_THRESHOLDS)
            # Behind recovery: what that has opened is not for clients.
            for_clients = open_files.for_clients(self._files_max)
            if for_clients < config.limits.connections_max:
                observer.event("few_files", files=self._files_max, for_clients=for_clients)
            health = HealthService(SERVICES)
            of_host = self._seat.host.listen if self._seat else None
            listeners, shared = build_listeners(
                config, host, clock, reporting, health, node=sampler, descriptors_max=for_clients, shared=of_host
            )
            addresses = await listeners.start(self._certificates.client)
            await self._update_shared_listeners(host, shared)
            ticker.start()
            sweeper.start()
            lag.start()
            windows.start()
            self._certificates.watch(lambda: self._install_certificates(network, listeners, shared), observer.event)
            addresses |= {"peer": peer, "admin": admin_address}
            observer.event("node_started", **{name: format_address(address) for name, address in addresses.items()})
            systemd.notify_ready()
            self._on_ready(addresses)
            await self._serve_until_stopped(host, health, shared)
            systemd.notify(systemd.STOPPING)
            await self._shut_down(host, health, listeners, observer, shared=shared)
        finally:
            self._certificates.stop()
            ticker.stop()
            sweeper.stop()
            lag.stop()
            windows.stop()
            console.close()
            if host.engine is not None:
                host.engine.close()
            await admin.stop()

    def _pages(self, host: Node, reporting: NodeTelemetry, console: WebConsole) -> server.NodePages:
        return server.NodePages(
            metrics=lambda accept: render(reporting.metrics.registry, accept),
            ready=lambda: readiness_checks(host, draining=self._draining),
            version={"version": VERSION, "build": BUILD, "python": sys.version.split()[0]},
            fallback=console if self._config.console.enabled else server.not_found,
        )

    def _sample(self, host: Node, network: PeerNetwork, log: EventLogger) -> NodeSample:
        node = sample_node(host, network, self._disk.free_bytes(self._config.node.data_dir))
        node.memory_limit_bytes, node.memory_free_bytes = self._memory.limit_bytes, self._memory.free_bytes()
        node.log_lines_lost = log.lost
        node.certificate_expiries = {
            port: expiry.not_after.timestamp() for port, expiry in self._certificates.expiries.items()
        }
        return node

    def _install_certificates(self, network: PeerNetwork, *listeners: ListenerGroup) -> None:
        if self._certificates.peer is not None:
            network.reload_tls(self._certificates.peer)
        if self._certificates.client is not None:
            for each in listeners:
                each.reload_tls(self._certificates.client)

    async def _update_shared_listeners(self, host: Node, shared: ListenerGroup) -> None:
        """Listens at the host's addresses while the node is a member: any other would refuse its share of the clients."""
        wanted = self._serves_init if host.engine is None else not host.not_member_reason()
        if wanted and not shared.open:
            await shared.start(self._certificates.client)
        elif shared.open and not wanted:
            await shared.stop(LISTENER_GRACE_SECONDS)

    async def _serve_until_stopped(self, host: Node, health: HealthService, shared: ListenerGroup) -> None:
        """Keeps gRPC's health and the shared ports up to date, until the node is told to stop.

        The services are healthy in any cluster: with one shard down, requests for the others still pass through here.
        Readiness is /readyz.
        """
        while not self._stopping.is_set():
            ready = all(check.ok for check in readiness_checks(host, draining=self._draining))
            health.set(serving=host.engine is not None, ready=ready)
            await self._update_shared_listeners(host, shared)
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(HEALTH_SECONDS):
                    await self._stopping.wait()
        health.set(serving=False, ready=False)

    async def _shut_down(
        self,
        host: Node,
        health: HealthService,
        listeners: ListenerGroup,
        observer: TelemetryObserver,
        *,
        shared: ListenerGroup,
    ) -> None:
        """Shared ports and leaderships first, while everything still works; then the fronts; the rest is the caller's `finally`."""
        self._draining = True
        observer.event("node_draining")
        await shared.stop(LISTENER_GRACE_SECONDS)
        engine = host.engine
        if engine is not None:
            give_up_ns = self._clock.monotonic_ns() + int(DRAIN_SECONDS * NS_PER_SECOND)
            led = left = engine.leader_transfers.drain()
            # Polled: whether a leadership is gone is decided in the core, which knows no events of a loop.
            while left and self._clock.monotonic_ns() < give_up_ns:
                await asyncio.sleep(DRAIN_POLL_SECONDS)
                left = engine.leader_transfers.drain()
            observer.event("node_drained", led=led, left=left)
            self._event_copies.tick()
        health.shut_down()
        await listeners.stop(LISTENER_GRACE_SECONDS)


def _report_start(data: DataDirectory, entry: NodeMetadata, observer: TelemetryObserver) -> None:
    for path in data.damaged:
        observer.event("damage_found", file=path, reason="it is unreadable or fails its checksum, and is written anew")
    if data.quarantine_reason:
        advice = (
            "if this node has its old name and peer address, the cluster fills it again. Otherwise, unless the old node still runs: "
            f"`raftcache node replace OLD_NAME {entry.peer_address}`. If a majority is lost: `raftcache recover`"
        )
        observer.event("directory_set_aside", reason=data.quarantine_reason, advice=advice)


def main_loop(process: NodeProcess) -> None:
    """Runs a node on uvloop, where there is one. SIGTERM and SIGINT stop it cleanly; SIGHUP has it read its certificates again."""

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
        # The loop leaves it with its default effect, which would turn a clean end into a killed process.
        signal.signal(signal.SIGHUP, signal.SIG_IGN)
        # What is left is to say why. Where nobody reads that, the kernel ends the process (SIGALRM).
        signal.alarm(EXIT_SECONDS_MAX)
