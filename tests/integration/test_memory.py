"""Real nodes stay within their memory, and free what they no longer need."""

import contextlib
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import grpc
import pytest

from benchmarks.measure import usage
from raftcache.config.quantities import MIB
from raftcache.v1 import kv_pb2
from tests.framework.costs import object_counts
from tests.framework.processes.cluster import running, wait_until

LIMIT = 256 * MIB
CLIENTS, PUTS = 300, 900


@pytest.mark.long
def test_flooded_nodes_stay_below_their_limit_and_recover(tmp_path: Path) -> None:
    """Memory, sampled from outside, stays below the limit although more is in flight and one follower is paused."""
    with running(tmp_path, shards=4, settings={"limits.memory_bytes_max": f"{LIMIT}B"}) as cluster:
        stubs, peak = [cluster.kv(node) for node in cluster.nodes[:2]], 0

        def put(number: int) -> bool:
            with contextlib.suppress(grpc.RpcError):
                stubs[number % 2].Put(kv_pb2.PutRequest(key=b"%d" % number, value=bytes(MIB)), timeout=60)
                return True
            return False

        def sampled(done: bool) -> bool:
            nonlocal peak
            peak = max(peak, *(usage.memory(node.process.pid).anonymous for node in cluster.nodes if node.process))
            return done

        cluster.nodes[2].pause()
        for clients, count in ((4, 200), (CLIENTS, PUTS)):
            with ThreadPoolExecutor(clients) as threads:
                puts = [threads.submit(put, number) for number in range(count)]
                wait_until(lambda puts=puts: sampled(all(each.done() for each in puts)), "the flood to end")
        cluster.nodes[2].resume()
        wait_until(lambda: sampled(cluster.caught_up() and cluster.info().healthy and put(0)), "the cluster to recover")
        print(f"peak {peak // MIB} MiB; {sum(each.result() for each in puts)} of {PUTS} puts were taken")
        assert peak < LIMIT


@pytest.mark.slow
def test_node_could_free_recovered_replicas(tmp_path: Path) -> None:
    """They are reference cycles, which no collection would free if they were frozen."""
    with running(tmp_path, nodes=1, shards=1) as cluster:
        node = cluster.nodes[0]
        node.stop()
        node.module = object_counts.__name__
        cluster.restart(node)
        live, _ = object_counts.count_objects(node)
        assert (2, 2) == (live["Replica"], live["StateMachine"])
