"""The clusters that are compared: ours and etcd's, each three fresh processes on this machine, with default settings.

Rules of this file:
- only processes that were started here are signalled, by their id;
- `with` ends a cluster in every case, Ctrl-C and SIGTERM included (the benchmarks make the latter an exception);
- each cluster has its own ports and its own directory, on one and the same file system.
"""

import contextlib
import shutil
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Protocol

import grpc

from benchmarks.load import messages
from benchmarks.load.messages import ETCD_PUT, ETCD_RANGE
from benchmarks.measure import prometheus
from benchmarks.measure.delays import NO_DELAYS, Delays
from benchmarks.measure.valkey import RedisEndpoint
from raftcache.admin.v1 import admin_pb2, admin_pb2_grpc
from raftcache.v1 import kv_pb2
from tests.framework.processes.cluster import Cluster, Node, wait_until
from tests.framework.processes.ports import free_port, free_ports

PUT = "/raftcache.v1.KvService/Put"
GET = "/raftcache.v1.KvService/Get"
BATCH = "/raftcache.v1.KvService/Batch"
TRANSACTION = "/raftcache.v1.KvService/Transaction"
PIPELINE = "/raftcache.v1.KvService/Pipeline"

SHARD = 1
"""The first data shard. Shard 0 is the catalog."""
DEFAULT_SHARDS = 0
"""The number of shards that lets a new cluster choose, as `raftcache init` does without `--shards`."""
CALL_SECONDS = 20.0
SETTLE_SECONDS = 60.0


class System(Protocol):
    """One running cluster, as a load sees it."""

    name: str
    put_path: str
    get_path: str

    def leader(self) -> str:
        """The client address of the node that leads (shard 1)."""
        ...

    def leader_name(self) -> str: ...
    def processes(self) -> dict[str, int]:
        """Process ids by name."""
        ...

    def put_message(self, key: bytes, value: bytes) -> bytes: ...
    def get_message(self, key: bytes) -> bytes: ...
    def read(self, key: bytes) -> tuple[bytes | None, int, int]:
        """Reads a key linearizably with a real gRPC client. Returns the value, the revision and the size of the
        response in bytes.
        """
        ...


class Raftcache:
    """A running raftcache cluster as a system under test. `raftcache_cluster` creates one."""

    put_path = PUT
    get_path = GET

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.shards = cluster.shards
        self.name = "raftcache" if cluster.shards == 1 else f"raftcache, {cluster.shards} shards"

    def leader(self) -> str:
        return self.cluster.leader_of(SHARD).address

    def leader_name(self) -> str:
        return self.leader_node().name

    def follower(self) -> str:
        return min({node.address for node in self.cluster.nodes} - {self.leader()})

    def leader_node(self) -> Node:
        return self.cluster.leader_of(SHARD)

    def processes(self) -> dict[str, int]:
        return {node.name: node.process.pid for node in self.cluster.nodes if node.process is not None and node.running}

    def put_message(self, key: bytes, value: bytes) -> bytes:
        return kv_pb2.PutRequest(key=key, value=value).SerializeToString()

    def get_message(self, key: bytes) -> bytes:
        return kv_pb2.GetRequest(key=key).SerializeToString()

    def read(self, key: bytes) -> tuple[bytes | None, int, int]:
        stub = self.cluster.kv(self.leader_node())
        response = stub.Get(kv_pb2.GetRequest(key=key), timeout=CALL_SECONDS)
        value = response.entry.value if response.HasField("entry") else None
        return value, response.header.revision, response.ByteSize()

    def redis_endpoint(self, *, at_leader: bool = False) -> RedisEndpoint:
        """Returns the standalone Redis port of a follower of shard 1, or of its leader."""
        leader = self.leader_node()
        node = next(node for node in self.cluster.nodes if (node is leader) == at_leader)
        return RedisEndpoint(int(str(node.settings["listen.redis"]).rpartition(":")[2]), self.processes())

    def leaders(self) -> dict[int, str]:
        """Client addresses of the leaders, by shard."""
        info = self.cluster.info()
        addresses = {node.node: node.client_address for node in info.nodes}
        return {shard.shard: addresses[shard.leader_node] for shard in info.shards if shard.leader_node}

    def set(self, name: str, value: str) -> None:
        """Changes a setting of the cluster, and waits until every node has it."""
        request = admin_pb2.ChangeSettingRequest(name=name, value=value)
        self.cluster.admin(self.cluster.nodes[0]).ChangeSetting(request, timeout=CALL_SECONDS)
        stubs = [self.cluster.admin(node) for node in self.cluster.nodes]

        def has_it(stub: admin_pb2_grpc.AdminServiceStub) -> bool:
            cluster = stub.GetCluster(admin_pb2.GetClusterRequest(), timeout=CALL_SECONDS)
            return value == {**cluster.default_settings, **cluster.settings}.get(name)

        wait_until(lambda: all(map(has_it, stubs)), f"all nodes to have {name}", SETTLE_SECONDS)

    def metrics(self) -> dict[str, float]:
        """Returns the metrics of the node that leads shard 1."""
        return prometheus.fetch(self.leader_node())

    def settle(self) -> None:
        """Transfers each shard's leadership to its preferred replica, so that the cluster does not move it during a
        measurement.
        """
        self._transfer_leaderships({shard.shard: shard.replicas[0].node for shard in self.cluster.info().shards})

    def gather(self) -> None:
        """Transfers all leaderships to the node that leads shard 1. The cluster starts to spread them again after 15
        s.
        """
        shards = self.cluster.info().shards
        node = next(shard.leader_node for shard in shards if shard.shard == SHARD)
        self._transfer_leaderships({shard.shard: node for shard in shards})

    def _transfer_leaderships(self, leaders: dict[int, int]) -> None:
        stub = self.cluster.admin(self.cluster.nodes[0])

        def there() -> bool:
            # Repeat the requests: the cluster may move a leadership back to its preferred replica while others are
            # still moving.
            misplaced = [each for each in self.cluster.info().shards if each.leader_node != leaders[each.shard]]
            for shard in misplaced:
                request = admin_pb2.TransferLeaderRequest(shard=shard.shard, target_node=leaders[shard.shard])
                with contextlib.suppress(grpc.RpcError):
                    stub.TransferLeader(request, timeout=CALL_SECONDS)
            return not misplaced

        wait_until(there, "the leaders to be where they were sent", SETTLE_SECONDS)


@contextlib.contextmanager
def raftcache_cluster(
    directory: Path,
    *,
    shards: int = 1,
    grpc_server: str = "http2",
    release: Path | None = None,
    redis: str = "",
    delays: Delays = NO_DELAYS,
) -> Iterator[Raftcache]:
    """Runs three fresh nodes with default settings, and deletes their data afterwards.

    `shards` may be `DEFAULT_SHARDS`. `release` is the directory or wheel of another build for the nodes to run. With
    `redis`, which is `pinned` or `sharded`, the nodes open their standalone Redis port, with databases of that kind.
    Leaders then do not follow their clients, which would change a workload between its samples.
    """
    try:
        # An earlier release may call the setting otherwise, so the default is not named.
        settings: dict[str, object] = {} if grpc_server == "http2" else {"grpc.server": grpc_server}
        with contextlib.closing(Cluster(directory, nodes=3, shards=shards, settings=settings)) as cluster:
            for node in cluster.nodes:
                node.release, node.prefix = release, delays.prefix()
                if delays.round_trip_us:
                    node.settings["listen.advertise"] = f"peer=127.0.0.1:{delays.link_to(node.peer_port)}"
                if redis:
                    node.settings["listen.redis"] = f"127.0.0.1:{free_port()}"
                    node.settings["redis.database_kind"] = redis
            cluster.start()
            system = Raftcache(cluster)
            if redis:
                system.set("balance.leaders", "off")
            system.settle()
            yield system
    finally:
        shutil.rmtree(directory, ignore_errors=True)


class Etcd:
    """A cluster of three etcd members as a system under test. `etcd_cluster` creates one."""

    name = "etcd"
    put_path = ETCD_PUT
    get_path = ETCD_RANGE

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._members: list[tuple[str, str, str]] = []
        """Name, client address, peer address."""
        self._processes: dict[str, subprocess.Popen[bytes]] = {}
        self._channels: dict[str, grpc.Channel] = {}

    def start(self, delays: Delays) -> None:
        """Starts the members, and waits for a leader. Raises: `RuntimeError` if a member exits, `TimeoutError` if none
        is elected.
        """
        ports = free_ports(6)
        for number in range(3):
            client, peer = ports[2 * number], ports[2 * number + 1]
            self._members.append((f"etcd{number + 1}", f"127.0.0.1:{client}", f"127.0.0.1:{peer}"))
        urls = {name: f"http://127.0.0.1:{delays.link_to(int(peer.split(':')[1]))}" for name, _, peer in self._members}
        initial_cluster = ",".join(f"{name}={url}" for name, url in urls.items())
        for name, client_address, peer_address in self._members:
            home = self._directory / name
            home.mkdir(parents=True)
            command = [*delays.prefix(), "etcd", "--name", name, "--data-dir", str(home / "data")]
            command += [
                "--listen-client-urls",
                f"http://{client_address}",
                "--advertise-client-urls",
                f"http://{client_address}",
            ]
            command += ["--listen-peer-urls", f"http://{peer_address}"]
            command += ["--initial-advertise-peer-urls", urls[name]]
            command += ["--initial-cluster", initial_cluster, "--initial-cluster-state", "new"]
            with (home / "log").open("ab") as log:
                self._processes[name] = subprocess.Popen(
                    command, stdout=log, stderr=subprocess.STDOUT, start_new_session=True
                )
        wait_until(self._led, "etcd to have a leader", SETTLE_SECONDS)

    def _led(self) -> bool:
        for name, process in self._processes.items():
            if process.poll() is not None:
                log = (self._directory / name / "log").read_text(errors="replace")
                raise RuntimeError(f"{name} ended with {process.returncode}:\n{log[-2000:]}")
        try:
            return bool(self.leader())
        except grpc.RpcError:
            return False

    def leader(self) -> str:
        for _, client, _ in self._members:
            # StatusResponse: header = 1 with member_id = 2; leader = 4.
            status = self._call(client, "/etcdserverpb.Maintenance/Status", b"")
            leader = messages.number_of(status, 4)
            if leader and leader == messages.number_of(status, 1, 2):
                return client
        return ""

    def follower(self) -> str:
        return min({client for _, client, _ in self._members} - {self.leader()})

    def leader_name(self) -> str:
        leader = self.leader()
        return next((name for name, client, _ in self._members if client == leader), "")

    def processes(self) -> dict[str, int]:
        return {name: process.pid for name, process in self._processes.items() if process.poll() is None}

    def put_message(self, key: bytes, value: bytes) -> bytes:
        return messages.etcd_put(key, value)

    def get_message(self, key: bytes) -> bytes:
        return messages.etcd_range(key)

    def read(self, key: bytes) -> tuple[bytes | None, int, int]:
        response = self._call(self.leader(), ETCD_RANGE, messages.etcd_range(key))
        value: bytes | None = None
        found = dict(messages.fields(response)).get(2)
        if isinstance(found, bytes):
            # KeyValue: value = 5.
            entry = dict(messages.fields(found)).get(5, b"")
            assert isinstance(entry, bytes), "a value of bytes"
            value = entry
        return value, messages.etcd_revision(response), len(response)

    def _call(self, address: str, path: str, message: bytes) -> bytes:
        if address not in self._channels:
            self._channels[address] = grpc.insecure_channel(address, [("grpc.use_local_subchannel_pool", 1)])
        # Without serializers grpcio passes bytes through; its stubs do not know that.
        call: Callable[..., bytes] = self._channels[address].unary_unary(path)
        return call(message, timeout=CALL_SECONDS, wait_for_ready=True)

    def close(self) -> None:
        for channel in self._channels.values():
            channel.close()
        # A clean stop would take seconds to hand the leadership on, and the data is deleted anyway.
        for process in self._processes.values():
            process.kill()
            process.wait()


@contextlib.contextmanager
def etcd_cluster(directory: Path, delays: Delays = NO_DELAYS) -> Iterator[Etcd]:
    """Three fresh members with default settings, gone afterwards with their data."""
    system = Etcd(directory)
    try:
        system.start(delays)
        yield system
    finally:
        system.close()
        shutil.rmtree(directory, ignore_errors=True)


def etcd_installed() -> bool:
    """Whether there is an etcd here."""
    return shutil.which("etcd") is not None
