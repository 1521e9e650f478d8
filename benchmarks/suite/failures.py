"""Measures what clients notice when a leader is killed, and when it is shut down cleanly."""

import contextlib
import itertools
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field

import grpc

from benchmarks.measure.systems import Raftcache
from raftcache.client import Client
from raftcache.errors import RaftCacheError
from raftcache.v1 import kv_pb2
from tests.framework.processes.cluster import Node, wait_until

KEY = b"benchmark/failures"
CALL_SECONDS = 5.0
HEAL_SECONDS = 120.0
WRITERS = 8
AROUND_SECONDS = 1.0
"""How long the load runs before and after each shutdown."""
RETRY_PAUSE_SECONDS = 0.01


def healed(system: Raftcache) -> None:
    """Waits until every shard has a leader and tolerates a node failure again. Raises: `TimeoutError`."""

    def whole() -> bool:
        try:
            info = system.cluster.info()
        except grpc.RpcError:
            return False
        return info.failure_tolerance == 1 and all(shard.leader for shard in info.shards)

    wait_until(whole, "the cluster to be whole", HEAL_SECONDS)


def new_leader(system: Raftcache, times: int, say: Callable[[str], None]) -> list[float]:
    """Kills the leader `times` times. Returns the seconds from each kill until a write through another node is
    acknowledged.
    """
    found = []
    for number in range(times):
        healed(system)
        leader = system.leader_node()
        other = next(node for node in system.cluster.nodes if node is not leader)
        stub = system.cluster.kv(other)
        stub.Put(kv_pb2.PutRequest(key=KEY, value=b"before"), timeout=CALL_SECONDS)
        began = time.monotonic()
        leader.kill()
        attempts = 0
        while True:
            attempts += 1
            try:
                stub.Put(kv_pb2.PutRequest(key=KEY, value=b"after"), timeout=CALL_SECONDS)
                break
            except grpc.RpcError:
                time.sleep(RETRY_PAUSE_SECONDS)
            if time.monotonic() - began > HEAL_SECONDS:
                raise TimeoutError(f"no write in {HEAL_SECONDS} s after kill -9 of {leader.name}:\n{other.tail()}")
        found.append(time.monotonic() - began)
        say(f"  kill {number + 1} of {times}: {found[-1]:.2f} s, {attempts} attempts")
        leader.start()
    return found


@dataclass
class Stops:
    """What writing clients saw while nodes were stopped or repaired: requests, failures and the times of
    acknowledgements.
    """

    requests: int = 0
    failures: "Counter[str]" = field(default_factory=Counter)
    acknowledged: list[float] = field(default_factory=list)
    """The monotonic time of each acknowledged write, in seconds."""
    stop_seconds: list[float] = field(default_factory=list)
    """From SIGTERM to the end of the process."""
    stopped: list[Node] = field(default_factory=list)
    problems: list[str] = field(default_factory=list)

    def longest_gap(self) -> float:
        """Returns the longest time between two acknowledgements, in seconds."""
        times = sorted(self.acknowledged)
        return max((after - before for before, after in itertools.pairwise(times)), default=0.0)


def clean_stops(system: Raftcache, times: int) -> Stops:
    """Stops the leader with SIGTERM and restarts it, `times` times under load, and returns what the clients saw.

    The clients use sessions, so they may retry, and each write still happens once.
    """
    healed(system)
    with writing(system) as stops:
        for _ in range(times):
            time.sleep(AROUND_SECONDS)
            _stop(system.leader_node(), stops)
            time.sleep(AROUND_SECONDS)
            stops.stopped[-1].start()
            healed(system)
    return stops


@contextlib.contextmanager
def writing(system: Raftcache) -> Iterator[Stops]:
    """Runs writer threads for the duration of the block, and yields the record of what they see."""
    stopping = threading.Event()
    stops = Stops()
    with Client(system.cluster.endpoints) as client:
        threads = [
            threading.Thread(target=_write_on, args=(number, client, stops, stopping), name=f"writer {number}")
            for number in range(WRITERS)
        ]
        for thread in threads:
            thread.start()
        try:
            yield stops
        finally:
            stopping.set()
            for thread in threads:
                thread.join()


def _stop(leader: Node, stops: Stops) -> None:
    began = time.monotonic()
    stops.stopped.append(leader)
    status = leader.stop()
    stops.stop_seconds.append(time.monotonic() - began)
    if status:
        stops.problems.append(f"{leader.name} ended with {status} after SIGTERM:\n{leader.tail(3)}")


def _write_on(number: int, client: Client, stops: Stops, stopping: threading.Event) -> None:
    count = 0
    while not stopping.is_set():
        count += 1
        stops.requests += 1
        try:
            client.put(b"benchmark/stop-%d-%d" % (number, count % 1000), b"%d" % count)
        except RaftCacheError as error:
            stops.failures[f"{type(error).__name__}: {str(error)[:120]}"] += 1
        else:
            stops.acknowledged.append(time.monotonic())
