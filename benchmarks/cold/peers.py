"""Valkey, Kvrocks and etcd, each as one process on a directory with the keys of `small_keys`."""

import contextlib
import shutil
import subprocess
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

import grpc
import redis

from benchmarks.cold import small_keys
from benchmarks.cold.clients import Exchange, Failures, perform_all
from benchmarks.cold.servers import WAIT_SECONDS_MAX, Container, Setup, kvrocks_command
from benchmarks.cold.small_keys import Loaded, key_of, pairs_of, value_of
from benchmarks.load import messages
from benchmarks.load.loader import run_unary
from benchmarks.measure import programs, valkey
from tests.framework.processes.cluster import wait_until
from tests.framework.processes.ports import free_port

READ_POLL_SECONDS = 0.01
ETCD_BYTES_MAX = 64 << 30


def redis_get(port: int, key: bytes) -> bytes | None:
    """Returns the value, which is empty for a missing key, or None if the server does not serve yet."""
    with contextlib.suppress(redis.RedisError), redis.Redis("127.0.0.1", port, retry=None) as client:
        return client.get(key) or b""
    return None


def _etcd_get(port: int, key: bytes) -> bytes | None:
    # A channel that has failed would wait before it connects again.
    channel = grpc.insecure_channel(f"127.0.0.1:{port}", [("grpc.use_local_subchannel_pool", 1)])
    with contextlib.suppress(grpc.RpcError), channel:
        response = channel.unary_unary(messages.ETCD_RANGE)(messages.etcd_range(key), timeout=WAIT_SECONDS_MAX)
        entry = dict(messages.fields(response)).get(2, b"")
        return dict(messages.fields(entry)).get(5, b"")  # KeyValue: value = 5.
    return None


def first_read(get: Callable[[bytes], bytes | None], number: int, failures: Failures) -> None:
    """Repeats a read until it gets a reply, and checks that. Raises: `TimeoutError`."""

    def is_served() -> bool:
        value = get(key_of(number))
        if value not in (None, value_of(number)):
            failures.wrong_keys.append(key_of(number).decode())
        return value is not None

    wait_until(is_served, "the first read", WAIT_SECONDS_MAX, poll_seconds=READ_POLL_SECONDS)


def _redis_fill(port: int, keys: int) -> None:
    ttl = ("EX", small_keys.TTL_DAYS * 86_400)
    # A transaction lets Kvrocks sync once for all its commands.
    groups = ([("MULTI",), *(("SET", *pair, *ttl) for pair in pairs), ("EXEC",)] for pairs in pairs_of(keys))
    perform_all(port, Failures(), map(Exchange, groups))


def _etcd_fill(port: int, keys: int) -> None:
    requests = ((0, messages.framed(messages.etcd_txn_of_puts(pairs))) for pairs in pairs_of(keys))
    result = run_unary([f"127.0.0.1:{port}"], messages.ETCD_TXN, requests, outstanding=4, seconds=WAIT_SECONDS_MAX)
    if result.succeeded * small_keys.KEYS_PER_EXCHANGE < keys:
        raise RuntimeError(f"etcd was not filled; its gRPC statuses were {dict(result.statuses)}")


def _valkey_command(container: Container, _: Setup) -> list[str]:
    return ["valkey-server", "--port", str(container.port), "--dir", str(container.data), *valkey.OPTIONS]


def _etcd_command(container: Container, _: Setup) -> list[str]:
    url = f"http://127.0.0.1:{container.port}"
    return [
        *("etcd", "--data-dir", str(container.data), "--listen-client-urls", url, "--advertise-client-urls", url),
        *("--listen-peer-urls", f"http://127.0.0.1:{free_port()}"),
        *("--quota-backend-bytes", str(ETCD_BYTES_MAX), "--max-txn-ops", str(small_keys.KEYS_PER_EXCHANGE)),
    ]


@dataclass(frozen=True)
class Peer:
    """A system to compare with."""

    name: str
    program: programs.Program
    command: Callable[[Container, Setup], list[str]]
    fill: Callable[[int, int], None]
    """Takes the port and the number of keys."""
    get: Callable[[int, bytes], bytes | None]
    needs_ample_memory: bool
    """Whether its memory grows with the number of keys, so that it cannot run under the nodes' limit."""


PEERS = (
    Peer("Valkey", programs.VALKEY_SERVER, _valkey_command, _redis_fill, redis_get, needs_ample_memory=True),
    Peer("Kvrocks", programs.KVROCKS, kvrocks_command, _redis_fill, redis_get, needs_ample_memory=False),
    Peer("etcd", programs.ETCD, _etcd_command, _etcd_fill, _etcd_get, needs_ample_memory=True),
)


class PeerServer:
    """One server of a peer in its container. It is killed when `stack` is closed."""

    def __init__(self, stack: contextlib.ExitStack, peer: Peer, data: Path, setup: Setup) -> None:
        self.container = Container(stack, data, setup)
        data.mkdir(0o700, parents=True, exist_ok=True)
        self._command = [*self.container.memory.prefix, *peer.command(self.container, setup)]
        self._peer, self._stack = peer, stack

    def start(self) -> None:
        quiet = subprocess.DEVNULL
        self.process = subprocess.Popen(self._command, stdout=quiet, stderr=quiet, start_new_session=True)
        self._stack.enter_context(self.process)
        self._stack.callback(self.process.kill)

    def get(self, key: bytes) -> bytes | None:
        """Raises: `RuntimeError` if the server has ended."""
        if self.process.poll() is not None:
            raise RuntimeError(f"{self._peer.name} ended with {self.process.returncode}")
        return self._peer.get(self.container.port, key)

    def end(self, *, cleanly: bool) -> None:
        (self.process.terminate if cleanly else self.process.kill)()
        self.process.wait(WAIT_SECONDS_MAX)


@contextlib.contextmanager
def loaded_peer(peer: Peer, keys: int, setup: Setup, *, kept: Path, scratch: Path) -> Iterator[PeerServer]:
    """Yields a stopped server on a copy of the directory `kept`, which it loads first if necessary."""

    def load() -> Loaded:
        with contextlib.ExitStack() as stack:
            server = PeerServer(stack, peer, scratch / peer.name, setup)
            server.start()
            wait_until(lambda: server.get(b"ready") is not None, f"{peer.name} to start")
            peer.fill(server.container.port, keys)
            small_keys.wait_idle(server.process.pid, seconds=3.0)
            server.end(cleanly=True)
            shutil.move(server.container.data, kept / "0")
        return Loaded()

    small_keys.load_once(kept, load)
    with contextlib.ExitStack() as stack:
        server = PeerServer(stack, peer, scratch / peer.name, setup)
        server.container.copy_from(kept / "0")
        yield server
