"""Real nodes as the destination of an import."""

from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass
from pathlib import Path

from click.testing import CliRunner

from raftcache.cli import main
from raftcache.toolkit.exits import ExitCode
from tests.framework.gateway.redis_data import connect
from tests.framework.processes.cluster import Cluster
from tests.framework.processes.ports import free_port


@dataclass
class DestinationCluster:
    """A cluster, and the Redis port of its first node."""

    cluster: Cluster
    port: int

    @property
    def endpoints(self) -> str:
        return self.cluster.endpoints

    def call(self, *words: object, database: int = 0) -> object:
        with connect(self.port, database) as client:
            return client.execute_command(*words)

    def run(self, *words: object, code: ExitCode = ExitCode.OK) -> str:
        """Runs `raftcache` in this process, asserts its exit code, and returns its output."""
        result = CliRunner().invoke(main, [*map(str, words), "--endpoints", self.endpoints, "--timeout", "120s"])
        assert code == result.exit_code, (result.output, result.exception)
        return result.output

    def reset(self) -> None:
        """Deletes all keys and libraries."""
        self.call("FLUSHALL")
        self.call("FUNCTION", "FLUSH")


@contextmanager
def running_destination(folder: Path, *, nodes: int = 1) -> Iterator[DestinationCluster]:
    """Runs a cluster of one shard with default settings."""
    with closing(Cluster(folder, nodes=nodes, shards=1)) as cluster:
        ports = [free_port() for _ in cluster.nodes]
        for node, port in zip(cluster.nodes, ports, strict=True):
            node.settings["listen.redis"] = f"127.0.0.1:{port}"
        cluster.start()
        yield DestinationCluster(cluster, ports[0])
