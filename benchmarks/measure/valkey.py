"""Valkey as a system to compare with: one server, or a primary with replicas. Every server syncs each write."""

import contextlib
import shutil
import subprocess
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import redis

from benchmarks.measure.delays import NO_DELAYS, Delays
from tests.framework.processes.cluster import wait_until
from tests.framework.processes.ports import free_ports

START_SECONDS = 60.0
REPLY_SECONDS = 60.0
SENTINEL_DOWN_AFTER_MS = 3000
"""How long Sentinel waits for a silent primary. Its default is 30 s. With one second it replaces a primary that is only busy."""
OPTIONS = (
    *("--bind", "127.0.0.1", "--appendonly", "yes", "--appendfsync", "always", "--save", ""),
    # By default a primary waits five seconds for further replicas before it sends its data to the first.
    *("--repl-diskless-sync-delay", "0"),
)
"""The options of every server. All others have their defaults."""


@dataclass(frozen=True)
class RedisEndpoint:
    """A running system that speaks Redis' protocol, be it Valkey or raftcache."""

    port: int
    """The port on 127.0.0.1 to which clients connect."""
    processes: dict[str, int]
    """The ids of all the system's processes, by name."""
    replicas: int = 0
    """The number of asynchronous replicas. If there are any, a client must send WAIT to make a write survive the primary."""
    database: int = 0

    def client(self) -> redis.Redis:
        """Returns a new redis-py client of the system, which repeats no command."""
        return redis.Redis("127.0.0.1", self.port, self.database, socket_timeout=REPLY_SECONDS, retry=None)

    def has_its_replicas(self) -> bool:
        """Returns whether all asynchronous replicas are connected and have loaded the primary's data."""
        if not self.replicas:
            return True
        with self.client() as client:
            info = client.info("replication")
        return all(info.get(f"slave{number}", {}).get("state") == "online" for number in range(self.replicas))


@contextlib.contextmanager
def valkey_servers(directory: Path, *, replicas: int, delays: Delays = NO_DELAYS) -> Iterator[RedisEndpoint]:
    """Runs a fresh primary with this many replicas, and deletes their data afterwards. Raises: `TimeoutError`."""
    ports = free_ports(1 + replicas)
    processes: dict[str, int] = {}
    with contextlib.ExitStack() as stack:
        stack.callback(shutil.rmtree, directory, ignore_errors=True)
        for number, port in enumerate(ports):
            name = f"replica{number}" if number else "primary"
            processes[name] = _start_server(
                stack, directory / name, port=port, primary_port=ports[0], delays=delays
            ).pid
        endpoint = RedisEndpoint(ports[0], processes, replicas)
        wait_until(lambda: _is_ready(endpoint), "Valkey to start", START_SECONDS)
        yield endpoint


class ValkeyWithSentinel:
    """A primary with two replicas, and a Sentinel that promotes a replica when the primary dies. One Sentinel is enough,
    because it is never killed. `valkey_with_sentinel` creates the group.
    """

    def __init__(self, stack: contextlib.ExitStack, directory: Path) -> None:
        """Starts the processes, which end when `stack` is closed, and waits until they know each other."""
        self._stack, self._directory = stack, directory
        self.sentinel_port, *ports = free_ports(4)
        self._primary_port = ports[0]
        self._kills = 0
        self._servers = {port: self._start(port) for port in ports}
        wait_until(lambda: _is_ready(RedisEndpoint(ports[0], {}, 2)), "Valkey to start", START_SECONDS)
        (directory / "sentinel.conf").write_text(
            f"bind 127.0.0.1\nport {self.sentinel_port}\nsentinel monitor primary 127.0.0.1 {ports[0]} 1\n"
            f"sentinel down-after-milliseconds primary {SENTINEL_DOWN_AFTER_MS}\n"
            # A failover that finds no replica is tried again after twice this time, by default after six minutes.
            f"sentinel failover-timeout primary {5 * SENTINEL_DOWN_AFTER_MS}\n"
            "logfile sentinel.log\n"
        )
        _start_process(stack, directory, ["valkey-server", "sentinel.conf", "--sentinel"])
        wait_until(self._is_healthy, "Sentinel to find the replicas", START_SECONDS)

    def fail_over(self) -> None:
        """Kills the primary with SIGKILL, waits for Sentinel to promote a replica, and starts the killed server as a
        replica of that one. Returns once the primary has both replicas again. Raises: `TimeoutError`.
        """
        victim = self._ask_for_primary()
        self._kills += 1
        self._servers[victim].kill()
        self._servers[victim].wait()
        wait_until(lambda: self._ask_for_primary() != victim, "Sentinel to promote a replica", START_SECONDS)
        self._servers[victim] = self._start(victim)
        wait_until(self._is_healthy, "the new primary to have its replicas", START_SECONDS)

    def check_promotions(self) -> None:
        """Raises `RuntimeError` if Sentinel has replaced a primary that was not killed. Such a primary goes on to
        acknowledge writes that are then lost, and those must not count as the cost of a kill.
        """
        log = (self._directory / "sentinel.log").read_text()
        if (promotions := log.count("+promoted-slave")) != self._kills:
            raise RuntimeError(f"{promotions} promotions followed {self._kills} kills; is the machine busy?\n{log}")

    def _start(self, port: int) -> subprocess.Popen[bytes]:
        return _start_server(self._stack, self._directory / str(port), port=port, primary_port=self._primary_port)

    def _ask_for_primary(self) -> int:
        """Returns the port of the server that Sentinel takes for the primary, and remembers it."""
        with redis.Redis("127.0.0.1", self.sentinel_port, retry=None) as sentinel:
            self._primary_port = sentinel.sentinel_master("primary")["port"]
        return self._primary_port

    def _is_healthy(self) -> bool:
        """Returns whether the primary has both replicas, and Sentinel could promote either."""
        try:
            with redis.Redis("127.0.0.1", self.sentinel_port, retry=None) as sentinel:
                flags = [replica["flags"] for replica in sentinel.sentinel_slaves("primary")]
            return flags == ["slave"] * 2 and RedisEndpoint(self._ask_for_primary(), {}, 2).has_its_replicas()
        except redis.ConnectionError:
            return False


@contextlib.contextmanager
def valkey_with_sentinel(directory: Path) -> Iterator[ValkeyWithSentinel]:
    """Runs a fresh primary, two replicas and a Sentinel, and deletes their data afterwards. Raises: `TimeoutError`."""
    with contextlib.ExitStack() as stack:
        stack.callback(shutil.rmtree, directory, ignore_errors=True)
        yield ValkeyWithSentinel(stack, directory)


def _start_server(
    stack: contextlib.ExitStack, directory: Path, *, port: int, primary_port: int, delays: Delays = NO_DELAYS
) -> subprocess.Popen[bytes]:
    """Starts a server, which is a replica unless the two ports are equal. It ends when `stack` is closed."""
    replica_of = ["--replicaof", "127.0.0.1", str(delays.link_to(primary_port))] if port != primary_port else []
    return _start_process(
        stack, directory, [*delays.prefix(), "valkey-server", "--port", str(port), *OPTIONS, *replica_of]
    )


def _start_process(stack: contextlib.ExitStack, directory: Path, command: list[str]) -> subprocess.Popen[bytes]:
    directory.mkdir(parents=True, exist_ok=True)
    process = stack.enter_context(
        subprocess.Popen(command, stdout=subprocess.DEVNULL, cwd=directory, start_new_session=True)
    )
    stack.callback(process.kill)
    return process


def _is_ready(endpoint: RedisEndpoint) -> bool:
    """Returns whether the primary takes a write, and all replicas acknowledge it."""
    try:
        with endpoint.client() as client:
            client.set("ready", "yes")
            return endpoint.replicas == client.wait(endpoint.replicas, 100) and endpoint.has_its_replicas()
    except redis.ConnectionError:
        return False
