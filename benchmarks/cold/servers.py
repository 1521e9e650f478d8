"""raftcache and Kvrocks, each process with a memory limit and, if wanted, a slow disk of its own."""

import contextlib
import itertools
import shutil
import subprocess
import sys
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

import grpc
import redis

from benchmarks.measure import usage
from benchmarks.run import TOP, say
from tests.framework.processes.cluster import Cluster, Node, wait_until
from tests.framework.processes.ports import free_port
from tests.framework.resources import drop_unmapped_pages, memory_limit, slow_disk

WAIT_SECONDS_MAX = 1800.0
POLL_SECONDS = 0.5
POLLS_PER_MESSAGE = 40
WITHOUT_CGROUPS = ("unshare", "--mount", "sh", "-c", 'mount -t tmpfs none /sys/fs/cgroup && exec "$@"', "sh")
"""A command that follows these words cannot see its memory limit."""
MEMORY_PER_MEMTABLE = 32
"""A node's memory, divided by the size that it gives its memtables by default."""


@dataclass(frozen=True)
class Setup:
    """What each server gets."""

    memory_bytes: int
    slow_disk_bytes: int = 0
    """The size of its slow disk, or 0 for an ordinary directory."""
    tree: Path = TOP
    """The tree whose raftcache is run."""
    hidden_limit_for: int = 0
    """If it is not 0, a node does not see its memory limit, and has the memtable of a node with this much memory. It
    then neither evicts nor rejects writes when a lower limit shrinks its page cache.
    """


@dataclass(frozen=True)
class SavedNode:
    """The data directory of a stopped node, and the port at which its peers know it."""

    data: Path
    peer_port: int


class Container:
    """The memory, the data directory and the Redis port of one server. They last until `stack` is closed."""

    def __init__(self, stack: contextlib.ExitStack, data: Path, setup: Setup) -> None:
        self.data = data
        self.port = free_port()
        stack.callback(shutil.rmtree, data, ignore_errors=True)
        self.disk = stack.enter_context(slow_disk(data, setup.slow_disk_bytes)) if setup.slow_disk_bytes else None
        self.memory = stack.enter_context(memory_limit(setup.memory_bytes))

    def disk_bytes(self) -> int:
        """Returns the space in use. Raises: `FileNotFoundError` if a directory is deleted meanwhile."""
        return usage.disk_bytes(self.data) if self.disk is None else shutil.disk_usage(self.data).used

    def database_bytes(self) -> int:
        """Returns the size of the largest LMDB file."""
        return max(path.stat().st_size for path in self.data.rglob("data.mdb"))

    def drop_cache(self) -> None:
        """Removes the files' pages from the page cache, unless a process has mapped them."""
        for path in self.data.rglob("*"):
            if path.is_file():
                with contextlib.suppress(FileNotFoundError):
                    drop_unmapped_pages(path)

    def copy_from(self, saved: Path) -> None:
        """Fills the data directory with a copy of another, and leaves none of it in the page cache."""
        self.data.mkdir(parents=True, exist_ok=True)
        subprocess.check_call(["cp", "--archive", "--sparse=never", f"{saved}/.", self.data])
        self.drop_cache()

    def wipe(self) -> None:
        subprocess.check_call(["find", self.data, "-mindepth", "1", "-delete"])


class LimitedCluster(Cluster):
    """A running cluster with default settings, each node in a `Container`. It lasts until `stack` is closed."""

    def __init__(
        self, stack: contextlib.ExitStack, root: Path, setup: Setup, *, nodes: int, saved: Sequence[SavedNode] = ()
    ) -> None:
        """Creates a new cluster, or starts one on copies of the `saved` nodes."""
        super().__init__(root, nodes=nodes, shards=0)
        self._tree = setup.tree
        self.containers = {node.name: Container(stack, node.data, setup) for node in self.nodes}
        for node in self.nodes:
            node.release, node.prefix = setup.tree, self.containers[node.name].memory.prefix
            node.settings["listen.redis"] = f"127.0.0.1:{self.port_of(node)}"
            if setup.hidden_limit_for:
                node.prefix = [*node.prefix, *WITHOUT_CGROUPS]
                node.settings["storage.memtable_bytes"] = f"{setup.hidden_limit_for // MEMORY_PER_MEMTABLE}B"
            stack.callback(node.kill)
        self.live: set[str] = set()
        """The nodes that must pass a liveness probe."""
        self.ready: set[str] = set()
        """The nodes that must pass a readiness probe too."""
        if saved:
            self._start_copies(saved)
        else:
            self.start()
        stack.callback(self.close)
        self.live.update(self.containers)
        self.wait_healthy()

    def _start_copies(self, saved: Sequence[SavedNode]) -> None:
        for node, original in zip(self.nodes, saved, strict=True):
            node.peer_port = original.peer_port
            self.containers[node.name].copy_from(original.data)
        for node in self.nodes:
            node.start(wait=False)

    def port_of(self, node: Node) -> int:
        return self.containers[node.name].port

    def ready_ports(self) -> list[int]:
        """Returns the Redis ports that a load balancer would use."""
        return [self.containers[name].port for name in sorted(self.ready)]

    def leader(self) -> Node:
        """Returns the leader of the shard that holds the Redis database."""
        self.wait_healthy()
        return self.leader_of(max(self.info().shards, key=lambda shard: shard.keys).shard)

    def follower(self) -> Node:
        return self.nodes[self.nodes.index(self.leader()) - 1]

    def take_down(self, node: Node, how: Callable[[Node], object]) -> None:
        """Ends a node with `Node.stop` or `Node.kill`."""
        self.live.discard(node.name)
        self.ready.discard(node.name)
        how(node)

    def take_all_down(self, how: Callable[[Node], object]) -> None:
        """Ends all nodes at the same time."""
        with ThreadPoolExecutor(len(self.nodes)) as threads:
            list(threads.map(lambda node: self.take_down(node, how), self.nodes))

    def bring_up(self, node: Node) -> None:
        """Starts a node with an empty page cache, and waits until it listens."""
        self.containers[node.name].drop_cache()
        node.start()
        self.live.add(node.name)

    def rebuild(self, node: Node) -> None:
        """Starts a node that is down on an empty disk, and waits until it has its replicas again."""
        former = self.node_id(node)
        self.containers[node.name].wipe()
        self.bring_up(node)

        def is_replaced() -> bool:
            return all(replica.node != former for shard in self.info().shards for replica in shard.replicas)

        self.wait_for(is_replaced, f"{node.name} to be replaced")
        self.wait_healthy()

    def wait_healthy(self) -> None:
        """Waits until no problem or job is left and all nodes are ready. Now and then it prints what it waits for."""
        polls = itertools.count(1)

        def is_healthy() -> bool:
            info, probes = self.info(), [node.http("/readyz") for node in self.nodes]
            reasons = [
                *info.problems,
                *(text for status, text in probes if status != 200),
                *("a job" for _ in info.jobs),
            ]
            if reasons and next(polls) % POLLS_PER_MESSAGE == 0:
                say(f"  waiting: {reasons}")
            return not reasons

        self.wait_for(is_healthy, "the cluster to be healthy")
        self.ready.update(self.containers)

    def wait_for(self, condition: Callable[[], bool], what: str) -> None:
        """Raises: `TimeoutError`, or `RuntimeError` as soon as a node has ended by itself."""

        def holds() -> bool:
            for node in self.nodes:
                if node.name in self.live and not node.running:
                    raise RuntimeError(f"{node.name} ended with {node.exit_status}:\n{node.tail(5)}")
            with contextlib.suppress(grpc.RpcError, OSError):
                return condition()
            return False

        wait_until(holds, what, WAIT_SECONDS_MAX, poll_seconds=POLL_SECONDS)

    def command(self, *words: str | Path) -> None:
        """Runs the `raftcache` command against the cluster. Raises: `RuntimeError` if it fails."""
        command = [sys.executable, "-m", "raftcache.cli", *words, "--endpoints", self.endpoints]
        done = subprocess.run(command, cwd=self._tree, capture_output=True, text=True, check=False)
        if done.returncode:
            raise RuntimeError(done.stderr)


def kvrocks_command(container: Container, setup: Setup) -> list[str]:
    memory_mib = setup.memory_bytes >> 20
    settings = {
        "bind": "127.0.0.1",
        "port": container.port,
        "dir": container.data,
        "rocksdb.write_options.sync": "yes",
        # With the defaults of 4 GiB and 64 MiB, the kernel would kill it.
        "rocksdb.block_cache_size": memory_mib // 8,
        "rocksdb.write_buffer_size": memory_mib // 16,
        # By default it keeps three hours of log for replicas.
        "rocksdb.wal_ttl_seconds": 0,
        "rocksdb.wal_size_limit_mb": 0,
    }
    return ["kvrocks", *(word for name, value in settings.items() for word in (f"--{name}", str(value)))]


@contextlib.contextmanager
def kvrocks(directory: Path, setup: Setup) -> Iterator[tuple[Container, int]]:
    """Runs a fresh Kvrocks, and yields its container and its process id."""
    with contextlib.ExitStack() as stack:
        container = Container(stack, directory, setup)
        command = [*container.memory.prefix, *kvrocks_command(container, setup)]
        process = stack.enter_context(subprocess.Popen(command, stdout=subprocess.DEVNULL, start_new_session=True))
        stack.callback(process.kill)
        wait_until(lambda: _responds(container.port), "Kvrocks to start")
        yield container, process.pid


def _responds(port: int) -> bool:
    with contextlib.suppress(redis.ConnectionError), redis.Redis("127.0.0.1", port, retry=None) as client:
        return client.ping()
    return False
