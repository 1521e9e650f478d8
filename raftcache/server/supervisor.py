"""Starts the nodes of one host, each in a process of its own, and starts again those that end. No request passes through here.

    a node's environment        the host's settings as they were at the start, whatever has happened to the file since
             standard input     a pipe that ends with the supervisor; the node then stops cleanly
             standard output    one line, when the node listens
             standard error     the supervisor's: one log

Rules of this file:
- a node that cannot start holds no other back. Only if none has started does the supervisor give up;
- a node whose event loop stands still is ended by the kernel (`follow_supervisor`), and so started again;
- every child is collected, also unknown ones: as process 1 of a container the supervisor inherits a dead node's helpers.
"""

import asyncio
import os
import signal
import sys
from collections.abc import Callable, Sequence
from contextlib import AsyncExitStack, closing, suppress
from dataclasses import dataclass, field

from raftcache.clock import NS_PER_SECOND, SystemClock
from raftcache.config.load import as_environment
from raftcache.config.processes import hosted_nodes
from raftcache.config.settings import Config
from raftcache.net.addresses import parse_address
from raftcache.server.http.server import AdminHttpServer
from raftcache.server.http.supervisor_pages import SupervisorPages
from raftcache.server.system import systemd
from raftcache.server.system.bind import bind_listener
from raftcache.storage.data_directory import lock_host
from raftcache.storage.fs.disk import OsDisk
from raftcache.telemetry.logging import EventLogger, StandardError

BACKOFF_SECONDS_MIN = 0.25
BACKOFF_SECONDS_MAX = 30.0
"""Before a restart. A node that keeps failing then costs a thirtieth of a core."""
STEADY_SECONDS = 60.0
"""A node that has served for so long starts with the shortest pause again."""
STOP_SECONDS = 50.0
"""From SIGTERM to SIGKILL; less than the files in deploy/ give the supervisor."""
STALL_SECONDS = 60
"""As WatchdogSec of the systemd unit."""
SYSTEMD_VARIABLES = ("NOTIFY_SOCKET", "WATCHDOG_USEC", "WATCHDOG_PID")


def next_backoff(last_seconds: float, *, served_seconds: float) -> float:
    """Exponential back-off."""
    if served_seconds >= STEADY_SECONDS:
        return BACKOFF_SECONDS_MIN
    return min(max(2 * last_seconds, BACKOFF_SECONDS_MIN), BACKOFF_SECONDS_MAX)


def follow_supervisor(stop: Callable[[], None]) -> None:
    """A node's side, once it listens: calls `stop` when the supervisor is gone, and has SIGALRM end a stalled process."""
    loop = asyncio.get_running_loop()

    def on_orphaned() -> None:
        loop.remove_reader(0)
        stop()

    def put_off_alarm() -> None:
        signal.alarm(STALL_SECONDS)
        loop.call_later(1, put_off_alarm)

    loop.add_reader(0, on_orphaned)
    put_off_alarm()


@dataclass(slots=True)
class _SupervisedNode:
    number: int
    name: str
    pid: int | None = None
    """Invariant: set only until the process is collected, so a signal never hits another one."""
    listening_since_ns: int | None = None
    status: int = 0
    """Of its last process; negative for a signal."""
    ended: asyncio.Event = field(default_factory=asyncio.Event)
    first_start_ended: asyncio.Event = field(default_factory=asyncio.Event)
    """Its first process has listened or ended."""


class Supervisor:
    """See the module."""

    def __init__(
        self, config: Config, command: Sequence[str], on_ready: Callable[[dict[str, tuple[str, int]]], None]
    ) -> None:
        """`config`: from `plan_host`. `command` runs a node when its number is appended."""
        self._config = config
        self._command = command
        self._on_ready = on_ready
        self._nodes = [_SupervisedNode(seat.number, seat.config().node.name) for seat in hosted_nodes(config)]
        self._stopping = asyncio.Event()
        self._clock = SystemClock()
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
        """Until SIGTERM or SIGINT. Returns whether all nodes ended cleanly. Raises: `RaftCacheError` with what to do."""
        loop = asyncio.get_running_loop()
        loop.add_signal_handler(signal.SIGTERM, self._stop)
        loop.add_signal_handler(signal.SIGINT, self._stop)
        loop.add_signal_handler(signal.SIGHUP, self._signal_all, signal.SIGHUP)
        loop.add_signal_handler(signal.SIGCHLD, self._reap_children)
        async with AsyncExitStack() as stack:
            stack.callback(self._log.close)
            stack.enter_context(closing(lock_host(OsDisk(), self._config.node.data_dir, os.getpid())))
            lifeline, held = os.pipe()
            stack.callback(os.close, lifeline)
            stack.callback(os.close, held)
            admin = AdminHttpServer(SupervisorPages(self._config, self._listening_nodes))
            await bind_listener("listen.admin", self._config.listen.admin, admin.start)
            stack.push_async_callback(admin.stop)
            async with asyncio.TaskGroup() as tasks:
                for node in self._nodes:
                    tasks.create_task(self._keep_running(node, lifeline), name=node.name)
                started = await self._announce()
        # A node that is still starting has no handlers.
        return started and all(node.status in (0, -signal.SIGTERM, -signal.SIGINT) for node in self._nodes)

    def _listening_nodes(self) -> list[str]:
        return [node.name for node in self._nodes if node.listening_since_ns is not None]

    async def _wait_for_starts(self) -> None:
        """Not for ever if some node listens: systemd would end them all for the one that hangs."""
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout(STALL_SECONDS):
                    for node in self._nodes:
                        await node.first_start_ended.wait()
                return
            if self._listening_nodes():
                return

    async def _announce(self) -> bool:
        """Tells who waits for the start. Returns False if it has failed."""
        await self._wait_for_starts()
        started = len(self._listening_nodes())
        if self._stopping.is_set():
            return True
        if not started:
            self._stop()
            return False
        self._log.event("host_started", processes=len(self._nodes), listening=started)
        systemd.notify_ready()
        ports = {
            name: getattr(self._config.listen, name) for name in ("client", "peer", "admin", "redis", "redis_cluster")
        }
        self._on_ready({name: parse_address(address) for name, address in ports.items() if address})
        return True

    async def _keep_running(self, node: _SupervisedNode, lifeline: int) -> None:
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
        loop = asyncio.get_running_loop()
        ours, theirs = os.pipe()

        def on_output() -> None:
            if b"raftcache.ready" in os.read(ours, 4096) and node.pid is not None:
                node.listening_since_ns = self._clock.monotonic_ns()
                node.first_start_ended.set()

        try:
            node.ended.clear()
            node.pid = self._spawn(node.number, stdin=lifeline, stdout=theirs)
            loop.add_reader(ours, on_output)
            await node.ended.wait()
        finally:
            loop.remove_reader(ours)
            os.close(ours)
            os.close(theirs)

    def _spawn(self, number: int, *, stdin: int, stdout: int) -> int:
        streams = [(os.POSIX_SPAWN_DUP2, stdin, 0), (os.POSIX_SPAWN_DUP2, stdout, 1)]
        command = [*self._command, str(number)]
        # SIGHUP would end a node that has no handler yet.
        return os.posix_spawn(command[0], command, self._environment, file_actions=streams, setsigmask=[signal.SIGHUP])

    def _reap_children(self) -> None:
        with suppress(ChildProcessError):
            while (child := os.waitpid(-1, os.WNOHANG))[0]:
                for node in self._nodes:
                    if node.pid == child[0]:
                        node.pid, node.status = None, os.waitstatus_to_exitcode(child[1])
                        node.ended.set()

    def _stop(self) -> None:
        """All at once: no shard has two replicas here."""
        if not self._stopping.is_set():
            self._stopping.set()
            systemd.notify(systemd.STOPPING)
            self._signal_all(signal.SIGTERM)
            asyncio.get_running_loop().call_later(STOP_SECONDS, self._signal_all, signal.SIGKILL)

    def _signal_all(self, number: signal.Signals) -> None:
        for node in self._nodes:
            if node.pid is not None:
                os.kill(node.pid, number)
