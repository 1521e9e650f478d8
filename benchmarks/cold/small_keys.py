"""Ten million small keys, and data directories that are loaded with them once and then copied for each measurement.

Every key has a TTL, and its namespace an eviction policy, because both used to cost memory for each key.
"""

import contextlib
import hashlib
import json
import shutil
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from dataclasses import asdict, dataclass, field
from pathlib import Path

from benchmarks.cold.clients import Exchange, perform_all
from benchmarks.cold.program import Record
from benchmarks.cold.servers import WAIT_SECONDS_MAX, LimitedCluster, SavedNode, Setup
from benchmarks.measure import usage
from benchmarks.run import say
from tests.framework.processes.cluster import Node, wait_until

KEY_BYTES, VALUE_BYTES = 40, 100
RANDOM_KEY = "session:" + "0" * 20 + "__rand_int__"
"""The keys as valkey-benchmark takes them. It replaces the last part by twelve digits."""
TTL_DAYS = 365
"""So long that no key of a kept directory expires."""
KEYS_PER_EXCHANGE = 500
IDLE_CPU_SHARE = 0.15
"""A server is idle below this share of a core. The scrub alone may take 5 %."""
IDLE_BYTES_PER_SECOND = 32 << 20
"""An idle server reads less than this. With ten million keys, the scrub alone reads 9 MB a second."""
IDLE_POLLS = 5


def key_of(number: int) -> bytes:
    return b"session:%032d" % number


def value_of(number: int) -> bytes:
    return hashlib.shake_128(b"%d" % number).digest(VALUE_BYTES)


def pairs_of(keys: int) -> Iterator[list[tuple[bytes, bytes]]]:
    """Yields all keys with their values, ascending, in groups."""
    for first in range(0, keys, KEYS_PER_EXCHANGE):
        yield [(key_of(number), value_of(number)) for number in range(first, min(keys, first + KEYS_PER_EXCHANGE))]


def setting(numbers: Iterable[int]) -> Exchange:
    """Returns a pipeline that gives these keys the values that they have already."""
    return Exchange([("SET", key_of(number), value_of(number)) for number in numbers])


def wait_idle(pid: int, *, seconds: float) -> None:
    """Waits until a process and its children have used little CPU time, and read little, for `seconds`."""
    seen: deque[tuple[float, int]] = deque(maxlen=IDLE_POLLS + 1)

    def is_idle() -> bool:
        seen.append((usage.cpu_seconds(pid), usage.read_bytes(pid)))
        cpu_seconds, read_bytes = (now - then for now, then in zip(seen[-1], seen[0], strict=True))
        is_quiet = cpu_seconds < IDLE_CPU_SHARE * seconds and read_bytes < IDLE_BYTES_PER_SECOND * seconds
        return len(seen) > IDLE_POLLS and is_quiet

    wait_until(is_idle, "the server to be idle", WAIT_SECONDS_MAX, poll_seconds=seconds / IDLE_POLLS)


@dataclass
class Loaded:
    """What was seen while a server or cluster was loaded."""

    seconds: float = 0.0
    peak_memory_bytes: int = 0
    evictions: int = 0
    peer_ports: list[int] = field(default_factory=list)
    """The ports at which the nodes of a cluster know each other."""


def load_once(directory: Path, load: Callable[[], Loaded]) -> Loaded:
    """Calls `load`, which fills `directory`, unless an earlier run has completed that."""
    marker = directory / "loaded.json"
    if not marker.exists():
        say(f"loading {directory} ...")
        shutil.rmtree(directory, ignore_errors=True)
        directory.mkdir(parents=True)
        began, loaded = time.monotonic(), load()
        loaded.seconds = time.monotonic() - began
        marker.write_text(json.dumps(asdict(loaded)))
    return Loaded(**json.loads(marker.read_text()))


@dataclass(frozen=True)
class LoadedNodes:
    """The kept directories of a raftcache cluster that holds `keys` keys in one shard."""

    directory: Path
    keys: int
    nodes: int
    setup: Setup
    """What the nodes have while they are loaded."""

    def load(self, scratch: Path, record: Record) -> Loaded:
        return load_once(self.directory, lambda: self._load(scratch, record))

    @contextlib.contextmanager
    def running(self, scratch: Path, record: Record, setup: Setup | None = None) -> Iterator[LimitedCluster]:
        """Yields a healthy cluster on a copy of the directories, so that no measurement changes another."""
        ports = self.load(scratch, record).peer_ports
        saved = [SavedNode(self.directory / str(number), port) for number, port in enumerate(ports)]
        with contextlib.ExitStack() as stack:
            root = scratch / self.directory.name
            yield LimitedCluster(stack, root, setup or self.setup, nodes=self.nodes, saved=saved)

    def _load(self, scratch: Path, record: Record) -> Loaded:
        with contextlib.ExitStack() as stack:
            cluster = LimitedCluster(stack, scratch / f"loading-{self.directory.name}", self.setup, nodes=self.nodes)
            cache = ("--pinned", "--evict", "s3fifo", "--default-ttl", f"{TTL_DAYS}d")
            cluster.command("namespace", "create", "redis-0", *cache)
            # A slow machine may cause an election, which is no reason to discard the result.
            with record.phase(cluster, f"load of {self.directory.name}", has_outage=True) as phase:
                words = ([word for pair in pairs for word in pair] for pairs in pairs_of(self.keys))
                perform_all(cluster.ready_ports()[0], phase, (Exchange([("MSET", *each)]) for each in words))
                cluster.wait_for(cluster.caught_up, "the followers")
            evictions = sum(node.metric("raftcache_namespace_evictions_total") for node in cluster.nodes)
            cluster.take_all_down(Node.stop)
            for number, node in enumerate(cluster.nodes):
                shutil.move(node.data, self.directory / str(number))
            ports = [node.peer_port for node in cluster.nodes]
            return Loaded(peak_memory_bytes=phase.peak_memory_bytes, evictions=int(evictions), peer_ports=ports)
