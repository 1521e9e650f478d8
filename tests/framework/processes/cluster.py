"""A cluster of real processes on loopback: started, initialised, killed, paused and restarted by the tests.

Rules of this file:
- only processes that were started here are signalled, by their id;
- every wait has a bound and looks at a condition, never at a clock alone;
- `close` leaves no process behind, whatever happened before.
"""

from __future__ import annotations

import contextlib
import json
import os
import signal
import ssl
import subprocess
import sys
import time
import urllib.error
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

import grpc
from prometheus_client.parser import text_string_to_metric_families

from raftcache.admin.v1 import admin_pb2, admin_pb2_grpc, auth_pb2, auth_pb2_grpc
from raftcache.config.ports import tls_of
from raftcache.config.settings import TlsSection
from raftcache.storage.data_directory import ADMIN_TOKEN
from raftcache.v1 import kv_pb2_grpc
from tests.framework.processes.ports import free_ports

START_SECONDS = 180.0
POLL_SECONDS = 0.02
LEADER_SECONDS = 180.0


def wait_until(
    condition: Callable[[], bool], what: str, seconds: float = START_SECONDS, *, poll_seconds: float = POLL_SECONDS
) -> None:
    """Polls `condition`. Raises: `TimeoutError` that says what was waited for."""
    give_up = time.monotonic() + seconds
    while not condition():
        if time.monotonic() > give_up:
            raise TimeoutError(f"waited {seconds} s for {what}")
        time.sleep(poll_seconds)


@dataclass
class Node:
    """One node that runs as a real process. Its ports, settings and directory outlive its processes."""

    name: str
    directory: Path
    client_port: int
    peer_port: int
    admin_port: int
    settings: dict[str, object] = field(default_factory=dict)
    arguments: list[str] = field(default_factory=list)
    """Further command-line arguments for `raftcache serve`."""
    prefix: list[str] = field(default_factory=list)
    """A command that executes the node's command, such as that of a memory limit."""
    process: subprocess.Popen[bytes] | None = None
    release: Path | None = None
    """The directory or wheel of another build that the next process runs; None: this tree."""
    module: str = "raftcache.cli"
    """The module that `python -m` runs as the `raftcache` command."""
    host: str = "127.0.0.1"
    """The loopback address of the client port. Nodes with different addresses can share a port number."""
    starts: int = 0
    paused: bool = False

    @property
    def address(self) -> str:
        return f"{self.host}:{self.client_port}"

    @property
    def peer_address(self) -> str:
        return f"127.0.0.1:{self.peer_port}"

    @property
    def admin_address(self) -> str:
        return f"127.0.0.1:{self.admin_port}"

    @property
    def data(self) -> Path:
        return self.directory / "data"

    @property
    def log(self) -> Path:
        return self.directory / "log.jsonl"

    @property
    def ready_file(self) -> Path:
        return self.directory / "ready.json"

    def start(self, *, wait: bool = True) -> None:
        """Starts a new process on the existing data directory. With `wait`, it returns once the node listens."""
        assert not self.running, f"{self.name} runs already"
        self.directory.mkdir(parents=True, exist_ok=True)
        self.ready_file.unlink(missing_ok=True)
        settings = {
            "node.name": self.name,
            "node.data_dir": self.data,
            "listen.client": self.address,
            "listen.peer": self.peer_address,
            "listen.admin": self.admin_address,
            "log.format": "json",
        } | self.settings
        command = [
            *self.prefix,
            sys.executable,
            "-m",
            self.module,
            "serve",
            "--ready-file",
            str(self.ready_file),
            *self.arguments,
        ]
        for key, value in settings.items():
            command += ["--set", f"{key}={value}"]
        self.starts += 1
        environment = {**os.environ, "PYTHONPATH": str(self.release)} if self.release else None
        # Python looks into the working directory first: there must be no sources of this tree in it.
        directory = self.directory if self.release else None
        with self.log.open("ab") as log:
            self.process = subprocess.Popen(
                command, stdout=log, stderr=subprocess.STDOUT, start_new_session=True, env=environment, cwd=directory
            )
        if wait:
            self.wait_ready()

    def wait_ready(self) -> None:
        def ready() -> bool:
            if not self.running:
                raise RuntimeError(f"{self.name} ended with {self.exit_status}:\n{self.tail()}")
            return self.ready_file.exists()

        wait_until(ready, f"{self.name} to listen")

    @property
    def running(self) -> bool:
        return self.process is not None and self.process.poll() is None

    @property
    def exit_status(self) -> int | None:
        return None if self.process is None else self.process.poll()

    def tail(self, lines: int = 20) -> str:
        return "\n".join(self.log.read_text(errors="replace").splitlines()[-lines:]) if self.log.exists() else ""

    def send(self, number: signal.Signals) -> None:
        assert self.process is not None, f"{self.name} was never started"
        if self.running:
            os.kill(self.process.pid, number)

    def kill(self) -> None:
        """Sends SIGKILL, and waits until the process has ended."""
        if self.process is not None:
            self.send(signal.SIGKILL)
            self.process.wait()

    def pause(self) -> None:
        self.paused = True
        self.send(signal.SIGSTOP)

    def resume(self) -> None:
        self.send(signal.SIGCONT)
        self.paused = False

    def stop(self, seconds: float = 120.0) -> int:
        """Shuts the node down with SIGTERM, and returns its exit status."""
        assert self.process is not None, f"{self.name} was never started"
        self.send(signal.SIGTERM)
        return self.process.wait(seconds)

    def history(self) -> list[dict[str, object]]:
        """Returns all events that the node's processes have logged, in order."""
        found = []
        for line in self.log.read_text(errors="replace").splitlines():
            with contextlib.suppress(ValueError):
                found.append(json.loads(line))
        return found

    def events(self, name: str) -> list[dict[str, object]]:
        """Returns the logged events with this name. The log limits repeats, so only a metric counts frequent events."""
        return [record for record in self.history() if record.get("event") == name]

    def http(self, path: str, *, token: str | None = None) -> tuple[int, str]:
        """Gets a path of the admin port, by HTTPS if that has a certificate, and returns the status and the body. It
        presents `token`, by default the node's admin token, and nothing if that is "".
        """
        if token is None and (file := self.data / ADMIN_TOKEN).exists():
            token = file.read_text().strip()
        tls = None
        files = tls_of(
            TlsSection(*(str(self.settings.get(f"tls.{name}", "")) for name in ("cert", "key", "ca"))), "admin"
        )
        if files.cert:
            tls = ssl.create_default_context(cafile=files.ca)
            tls.load_cert_chain(files.cert, files.key)
        url = f"{'https' if tls else 'http'}://{self.admin_address}{path}"
        request = urllib.request.Request(url, headers={"Authorization": f"Bearer {token}"} if token else {})
        try:
            with urllib.request.urlopen(request, timeout=60, context=tls) as answer:
                return answer.status, answer.read().decode()
        except urllib.error.HTTPError as refusal:
            with refusal:
                return refusal.code, refusal.read().decode()

    def metric(self, name: str, **labels: str) -> float:
        """Returns the sum of the samples with this name and these labels. `name` is the sample's, as in `x_total` or
        `x_sum`.
        """
        _, text = self.http("/metrics")
        return sum(
            sample.value
            for family in text_string_to_metric_families(text)
            for sample in family.samples
            if sample.name == name and labels.items() <= sample.labels.items()
        )


class Cluster:
    """A cluster of real node processes on loopback, with gRPC channels to them."""

    def __init__(
        self,
        root: Path,
        *,
        nodes: int = 3,
        shards: int = 4,
        settings: dict[str, object] | None = None,
        credentials: grpc.ChannelCredentials | None = None,
    ) -> None:
        self.root = root
        self.shards = shards
        self.settings = settings or {}
        self.credentials = credentials
        """The credentials of the test's channels, or None for no TLS."""
        self.nodes: list[Node] = []
        self._channels: dict[str, grpc.Channel] = {}
        for _ in range(nodes):
            self.add_node()

    def add_node(self) -> Node:
        """Adds and returns a node with fresh ports and an empty directory. It is not started."""
        client, peer, admin = free_ports(3)
        number = len(self.nodes) + 1
        node = Node(f"n{number}", self.root / f"n{number}", client, peer, admin, dict(self.settings))
        self.nodes.append(node)
        return node

    def start(self) -> None:
        """Starts all nodes and makes them a cluster with a leader in every shard. If a number of shards was given,
        automatic splits are switched off, so that it stays.
        """
        for node in self.nodes:
            node.start(wait=False)
        for node in self.nodes:
            node.wait_ready()
        request = admin_pb2.InitRequest(peer_addresses=[node.peer_address for node in self.nodes], shards=self.shards)
        self.admin(self.nodes[0]).Init(request, timeout=60)
        is_fixed = bool(self.shards)
        if not is_fixed:
            # The cluster has chosen the default number.
            wait_until(lambda: len(self.info().shards) > 1, "the shards to be listed")
            self.shards = len(self.info().shards) - 1
        self.wait_leaders()
        if is_fixed:
            self.switch_splits_off()

    def switch_splits_off(self) -> None:
        """Keeps the cluster from splitting shards by itself."""
        try:
            self.admin(self.nodes[0]).ChangeSetting(
                admin_pb2.ChangeSettingRequest(name="split", value="off"), timeout=60
            )
        except grpc.RpcError as error:
            # An older release does not have the setting.
            if self.nodes[0].release is None or error.code() is not grpc.StatusCode.INVALID_ARGUMENT:
                raise

    def enable_access_control(self, password: bytes) -> None:
        """Adds the administrator `root` with this password, and switches access control on."""
        with grpc.insecure_channel(self.nodes[0].address) as channel:
            auth = auth_pb2_grpc.AuthServiceStub(channel)
            auth.AddUser(auth_pb2.AddUserRequest(name="root", roles=["admin"], password=password), timeout=60)
            auth.EnableAuth(auth_pb2.EnableAuthRequest(force=True), timeout=60)

    def wait_leaders(self, *, seconds: float = LEADER_SECONDS) -> None:
        """Waits until the first running node sees a leader in every shard."""
        self._wait_shards(lambda shard: bool(shard.leader), "a leader in every shard", seconds)

    def wait_preferred_leaders(self, *, node: int = 0, seconds: float = LEADER_SECONDS) -> None:
        """Waits until every shard is led by its preferred replica, after which no leader is transferred, or else by the
        node with the id `node`.

        It asks for the transfers, because the nodes begin them only after 15 s or more.
        """

        def is_preferred(shard: admin_pb2.Shard) -> bool:
            preferred = node or shard.replicas[0].node
            if shard.leader_node != preferred:
                request = admin_pb2.TransferLeaderRequest(shard=shard.shard, target_node=preferred)
                with suppress(grpc.RpcError):
                    self.admin(next(node for node in self.nodes if node.running)).TransferLeader(request, timeout=5)
            return shard.leader_node == preferred

        self._wait_shards(is_preferred, "every shard to have its preferred leader", seconds)

    def _wait_shards(self, is_so: Callable[[admin_pb2.Shard], bool], what: str, seconds: float) -> None:
        def all_so() -> bool:
            try:
                info = self.info()
            except grpc.RpcError:
                return False
            return len(info.shards) == self.shards + 1 and all(map(is_so, info.shards))

        wait_until(all_so, what, seconds)

    def info(self) -> admin_pb2.GetClusterResponse:
        """Returns the response of the first running node to GetCluster."""
        node = next(node for node in self.nodes if node.running)
        return self.admin(node).GetCluster(admin_pb2.GetClusterRequest(), timeout=5)

    def node_id(self, node: Node) -> int:
        return next(info.node for info in self.info().nodes if info.name == node.name)

    def leader_of(self, shard: int) -> Node:
        """Returns the node that leads `shard` now. Raises `LookupError` if there is none."""
        info = self.info()
        names = {each.node: each.name for each in info.nodes}
        leader = next(each.leader_node for each in info.shards if each.shard == shard)
        for node in self.nodes:
            if node.name == names.get(leader):
                return node
        raise LookupError(f"shard {shard} has no leader")

    def channel(self, address: str) -> grpc.Channel:
        if address not in self._channels:
            options = [("grpc.use_local_subchannel_pool", 1), ("grpc.max_reconnect_backoff_ms", 500)]
            self._channels[address] = (
                grpc.insecure_channel(address, options)
                if self.credentials is None
                else grpc.secure_channel(address, self.credentials, options)
            )
        return self._channels[address]

    def kv(self, node: Node) -> kv_pb2_grpc.KvServiceStub:
        return kv_pb2_grpc.KvServiceStub(self.channel(node.address))

    def admin(self, node: Node) -> admin_pb2_grpc.AdminServiceStub:
        return admin_pb2_grpc.AdminServiceStub(self.channel(node.address))

    def terms(self) -> dict[int, tuple[int, int]]:
        """Returns the term and the leader's node id of every shard, including the catalog."""
        return {shard.shard: (shard.term, shard.leader_node) for shard in self.info().shards}

    def caught_up(self) -> bool:
        """Returns whether every replica of every shard has caught up with its leader."""
        try:
            info = self.info()
        except grpc.RpcError:
            return False
        return all(
            replica.HasField("lag_entries") and not replica.lag_entries
            for shard in info.shards
            for replica in shard.replicas
        )

    def restart(self, *nodes: Node) -> None:
        """Starts nodes that are down, all of them at the same time, and waits for a leader in every shard."""
        for node in nodes:
            node.start(wait=False)
        for node in nodes:
            node.wait_ready()
        self.wait_leaders()

    @property
    def endpoints(self) -> str:
        return ",".join(node.address for node in self.nodes)

    def close(self) -> None:
        for channel in self._channels.values():
            channel.close()
        for node in self.nodes:
            if node.running:
                with contextlib.suppress(ProcessLookupError):
                    node.resume()
            node.kill()


@contextlib.contextmanager
def running(
    root: Path,
    *,
    nodes: int = 3,
    shards: int = 4,
    settings: dict[str, object] | None = None,
    credentials: grpc.ChannelCredentials | None = None,
    release: Path | None = None,
) -> Iterator[Cluster]:
    """Starts a cluster, yields it, and kills its processes at the end."""
    cluster = Cluster(root, nodes=nodes, shards=shards, settings=settings, credentials=credentials)
    for node in cluster.nodes:
        node.release = release
    try:
        cluster.start()
        yield cluster
    finally:
        cluster.close()
