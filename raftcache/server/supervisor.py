"""Runs the nodes of one host, each in its own process, and restarts those that exit. No request passes through here.

    a node's environment        the host's settings as they were at the start, even if the file has changed since
             standard input     a pipe that closes when the supervisor exits; the node then stops cleanly
             standard output    discarded, because a Python hook may print anything
             standard error     the supervisor's, so that there is one log
             descriptor 3       a listening socket, on which the supervisor asks for /readyz and /metrics
             descriptor 4       a pipe, to which the node writes when it listens

Rules of this file:
- A node that cannot start does not hold the others back. The supervisor gives up only if none has started.
- A node whose event loop stalls is killed by SIGALRM (`follow_supervisor`), and then restarted.
- Every child is reaped, even an unknown one: as process 1 of a container, the supervisor inherits the children of a
  dead node.
"""

import asyncio
import os
import signal
import sys
from collections.abc import Callable, Mapping, Sequence
from contextlib import AsyncExitStack, closing, suppress
from dataclasses import dataclass, field

from raftcache.clock import NS_PER_SECOND, SystemClock
from raftcache.config.load import as_environment
from raftcache.config.processes import hosted_nodes
from raftcache.config.settings import PORTS, Config
from raftcache.net.addresses import parse_address
from raftcache.server.http.server import AdminHttpServer, HttpApplication
from raftcache.server.http.supervisor_socket import NODE_DESCRIPTOR, new_node_socket
from raftcache.server.system import systemd
from raftcache.server.system.bind import bind_listener
from raftcache.server.system.node_secrets import DIGEST_VARIABLE, write_admin_token
from raftcache.server.system.tls_reload import CertificateReloader
from raftcache.storage.data_directory import lock_host
from raftcache.storage.fs.disk import OsDisk
from raftcache.telemetry.line_writer import StandardError
from raftcache.telemetry.logging import EventLogger
from raftcache.transport.local_node import ignore_report

READY_DESCRIPTOR = 4
BACKOFF_SECONDS_MIN = 0.25
BACKOFF_SECONDS_MAX = 30.0
"""The longest delay before a node is restarted. A node that keeps failing then costs a thirtieth of a core."""
STEADY_SECONDS = 60.0
"""A node that has served for this long is restarted with the shortest backoff again."""
STOP_SECONDS = 50.0
"""The time from SIGTERM to SIGKILL for the nodes. The files in deploy/ give the supervisor a longer one."""
STALL_SECONDS = 60
"""A node whose event loop stalls for this long is killed. It equals WatchdogSec of the systemd unit."""
SYSTEMD_VARIABLES = ("NOTIFY_SOCKET", "WATCHDOG_USEC", "WATCHDOG_PID")
"""The environment variables from systemd that the node processes must not inherit."""


def next_backoff(last_seconds: float, *, served_seconds: float) -> float:
    """Returns twice the last delay in seconds, up to a limit, or the minimum after `STEADY_SECONDS` of service."""
    if served_seconds >= STEADY_SECONDS:
        return BACKOFF_SECONDS_MIN
    return min(max(2 * last_seconds, BACKOFF_SECONDS_MIN), BACKOFF_SECONDS_MAX)


def follow_supervisor(stop: Callable[[], None]) -> None:
    """Puts this node under its supervisor's control.

    It reports that the node is listening, and arranges for `stop` to be called when the supervisor exits. It also
    starts a watchdog: SIGALRM kills this process if its event loop stalls.
    """
    loop = asyncio.get_running_loop()

    def on_orphaned() -> None:
        loop.remove_reader(0)
        stop()

    def put_off_alarm() -> None:
        signal.alarm(STALL_SECONDS)
        loop.call_later(1, put_off_alarm)

    loop.add_reader(0, on_orphaned)
    put_off_alarm()
    with suppress(BrokenPipeError):  # The supervisor has exited already.
        os.write(READY_DESCRIPTOR, b"\n")


@dataclass(slots=True)
class _SupervisedNode:
    """The supervisor's record of one node and its current process."""

    number: int
    name: str
    pid: int | None = None
    """The id of the node's process. Invariant: it is set only until the process is reaped, so a signal never hits
    another process.
    """
    listening_since_ns: int | None = None
    socket_address: bytes = b""
    """The address of the Unix socket on which the node's process serves its supervisor."""
    status: int = 0
    """The exit status of the node's last process; negative if a signal ended it."""
    ended: asyncio.Event = field(default_factory=asyncio.Event)
    first_start_ended: asyncio.Event = field(default_factory=asyncio.Event)
    """An event that is set once the node's first process has started listening or has exited."""


class Supervisor:
    """Keeps the processes of a host's nodes running, forwards signals to them, and serves the host's admin port."""

    def __init__(
        self, config: Config, command: Sequence[str], on_ready: Callable[[dict[str, tuple[str, int]]], None]
    ) -> None:
        """`config` comes from `plan_host`. `command` is the command line of a node process, to which the node's number
        is appended. `on_ready` gets the host's addresses once the nodes have started.
        """
        self._config = config
        self._command = command
        self._on_ready = on_ready
        self._nodes = [_SupervisedNode(hosted.number, hosted.config().node.name) for hosted in hosted_nodes(config)]
        self._stopping = asyncio.Event()
        self._clock = SystemClock()
        self._certificates = CertificateReloader(config.tls, self._clock)
        inherited = {name: value for name, value in os.environ.items() if name not in SYSTEMD_VARIABLES}
        self._environment = inherited | as_environment(config) | {"PYTHONPATH": os.pathsep.join(sys.path)}
        self._log = EventLogger(
            stream=StandardError(),
            level=config.log.level,
            format=config.log.format,
            monotonic_ns=self._clock.monotonic_ns,
            wall_ms=self._clock.wall_ms,
            fields={"host": config.node.host},
        )

    async def run(self) -> bool:
        """Runs the nodes until SIGTERM or SIGINT, and returns whether all ended cleanly. Raises: `RaftCacheError`."""
        loop = asyncio.get_running_loop()
        loop.add_signal_handler(signal.SIGTERM, self._stop)
        loop.add_signal_handler(signal.SIGINT, self._stop)
        loop.add_signal_handler(signal.SIGHUP, self._reload_certificates)
        loop.add_signal_handler(signal.SIGCHLD, self._reap_children)
        async with AsyncExitStack() as stack:
            stack.callback(self._log.close)
            stack.enter_context(closing(lock_host(OsDisk(), self._config.node.data_dir, os.getpid())))
            self._environment[DIGEST_VARIABLE] = self._new_admin_token()
            lifeline, held = os.pipe()
            stack.callback(os.close, lifeline)
            stack.callback(os.close, held)
            admin = AdminHttpServer(self._load_admin_pages, self._certificates, on_refused=self._on_client_refused)
            await bind_listener("listen.admin", self._config.listen.admin, admin.start)
            stack.push_async_callback(admin.stop)
            # The nodes read the same files, and report on them.
            self._certificates.watch(lambda: None, ignore_report)
            stack.callback(self._certificates.stop)
            async with asyncio.TaskGroup() as tasks:
                for node in self._nodes:
                    tasks.create_task(self._keep_running(node, lifeline), name=node.name)
                started = await self._announce()
        # A node that is still starting has no handlers.
        return started and all(node.status in (0, -signal.SIGTERM, -signal.SIGINT) for node in self._nodes)

    def _new_admin_token(self) -> str:
        """Writes the admin token for all nodes of this host, and returns its hash, or "" if that fails."""
        try:
            return write_admin_token(self._config.node.data_dir)
        except OSError as error:
            self._log.event("node_secret_unusable", reason=f"admin.token cannot be written: {error.strerror}")
            return ""

    def _load_admin_pages(self) -> HttpApplication:
        """Imports and builds the application that serves the host's admin port."""
        from raftcache.server.http.supervisor_pages import supervisor_application  # Imported late: it imports aiohttp.

        return supervisor_application(self._config, self._listening_nodes)

    def _on_client_refused(self, address: str, certificate: str, reason: str) -> None:
        """Logs that a TLS handshake on the host's admin port has failed."""
        self._log.event("client_refused", address=address, certificate=certificate, reason=reason)

    def _reload_certificates(self) -> None:
        """Makes the host's admin port and all nodes read their certificates again."""
        self._certificates.reload()
        self._signal_all(signal.SIGHUP)

    def _listening_nodes(self) -> dict[str, bytes]:
        """Returns the address of the private socket of each listening node, by name."""
        return {node.name: node.socket_address for node in self._nodes if node.listening_since_ns is not None}

    async def _wait_for_starts(self) -> None:
        """Waits until every node has started or failed once. If at least one node is listening, it gives up on the
        others after a timeout. Without that, one hanging node would make systemd time out the start and stop all nodes.
        """
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout(STALL_SECONDS):
                    for node in self._nodes:
                        await node.first_start_ended.wait()
                return
            if self._listening_nodes():
                return

    async def _announce(self) -> bool:
        """Waits for the nodes to start, and tells systemd and `on_ready`. Returns False if none has started."""
        await self._wait_for_starts()
        started = len(self._listening_nodes())
        if self._stopping.is_set():
            return True
        if not started:
            self._stop()
            return False
        self._log.event("host_started", processes=len(self._nodes), listening=started)
        systemd.notify_ready()
        ports = {name: getattr(self._config.listen, name) for name in PORTS}
        self._on_ready({name: parse_address(address) for name, address in ports.items() if address})
        return True

    async def _keep_running(self, node: _SupervisedNode, lifeline: int) -> None:
        """Runs and restarts a node until the supervisor stops. The pipe `lifeline` becomes its standard input."""
        pause_seconds = 0.0
        while not self._stopping.is_set():
            try:
                await self._run_once(node, lifeline)
                reason = f"exit code {node.status}" if node.status >= 0 else f"signal: {signal.strsignal(-node.status)}"
            except OSError as error:
                node.status, reason = 1, f"cannot be started: {error}"
            since_ns, node.listening_since_ns = node.listening_since_ns, None
            if self._stopping.is_set():
                break
            served_ns = 0 if since_ns is None else self._clock.monotonic_ns() - since_ns
            pause_seconds = next_backoff(pause_seconds, served_seconds=served_ns / NS_PER_SECOND)
            self._log.event("process_ended", node=node.name, reason=reason, restart_in_seconds=pause_seconds)
            node.first_start_ended.set()
            with suppress(TimeoutError):
                async with asyncio.timeout(pause_seconds):
                    await self._stopping.wait()
        node.first_start_ended.set()

    async def _run_once(self, node: _SupervisedNode, lifeline: int) -> None:
        """Runs one process for `node` until it exits. The pipe `lifeline` tells it when the supervisor has exited."""
        loop = asyncio.get_running_loop()
        ours, theirs = os.pipe()

        def on_listening() -> None:
            if os.read(ours, 4096) and node.pid is not None:
                node.listening_since_ns = self._clock.monotonic_ns()
                node.first_start_ended.set()

        try:
            node.ended.clear()
            with new_node_socket() as private:
                node.socket_address = private.getsockname()
                descriptors = {0: lifeline, NODE_DESCRIPTOR: private.fileno(), READY_DESCRIPTOR: theirs}
                node.pid = self._spawn(node.number, descriptors)
            loop.add_reader(ours, on_listening)
            await node.ended.wait()
        finally:
            loop.remove_reader(ours)
            os.close(ours)
            os.close(theirs)

    def _spawn(self, number: int, descriptors: Mapping[int, int]) -> int:
        """Starts node `number`, and returns its pid. `descriptors` maps the child's descriptors to this process's."""
        streams = [
            *((os.POSIX_SPAWN_DUP2, ours, theirs) for theirs, ours in descriptors.items()),
            (os.POSIX_SPAWN_OPEN, 1, os.devnull, os.O_WRONLY, 0),
        ]
        command = [*self._command, str(number)]
        # SIGHUP would end a node that has no handler yet.
        return os.posix_spawn(command[0], command, self._environment, file_actions=streams, setsigmask=[signal.SIGHUP])

    def _reap_children(self) -> None:
        """Reaps every child that has ended, and wakes the task that waits for its node."""
        with suppress(ChildProcessError):
            while (child := os.waitpid(-1, os.WNOHANG))[0]:
                for node in self._nodes:
                    if node.pid == child[0]:
                        node.pid, node.status = None, os.waitstatus_to_exitcode(child[1])
                        node.ended.set()

    def _stop(self) -> None:
        """Sends SIGTERM to all nodes, and SIGKILL after a timeout. It is safe to stop them together, because no shard
        has two replicas on one host.
        """
        if not self._stopping.is_set():
            self._stopping.set()
            systemd.notify(systemd.STOPPING)
            self._signal_all(signal.SIGTERM)
            asyncio.get_running_loop().call_later(STOP_SECONDS, self._signal_all, signal.SIGKILL)

    def _signal_all(self, number: signal.Signals) -> None:
        for node in self._nodes:
            if node.pid is not None:
                os.kill(node.pid, number)
