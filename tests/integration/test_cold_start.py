"""A real node starts on a slow disk, with more data than memory."""

from contextlib import closing
from pathlib import Path
from random import Random

import pytest

from raftcache.client import Client
from tests.framework.processes.cluster import Cluster, wait_until
from tests.framework.resources import drop_unmapped_pages, loop_faults, memory_limit, slow_disk

pytestmark = pytest.mark.long

KEYS, SHARDS, LIMIT_BYTES = 40_000, 2, 192 << 20


def test_a_node_serves_first_and_then_reads_its_data_once_off_the_event_loop(tmp_path: Path) -> None:
    """The values are small and large, have TTLs, and were written in random order. The node stays alive meanwhile."""
    cluster = Cluster(tmp_path, nodes=1, shards=SHARDS, settings={"storage.log_bytes_per_checkpoint": "8MiB"})
    node = cluster.nodes[0]
    with slow_disk(node.directory, 3 << 30) as disk, memory_limit(LIMIT_BYTES) as limit, closing(cluster):
        cluster.start()
        numbers = Random(1).sample(range(KEYS), KEYS)
        with Client(node.address, timeout=120) as client:
            for first in range(0, KEYS, 100):
                with client.pipeline() as pipeline:
                    for number in numbers[first : first + 100]:
                        pipeline.put(str(number), bytes(16_000 if number % 2 else 1000), ttl=3600)
        node.stop()
        databases = list(node.data.rglob("data.mdb"))
        for path in databases:
            drop_unmapped_pages(path)
        size = sum(path.stat().st_size for path in databases)
        log_bytes = sum(path.stat().st_size for path in node.data.rglob("*")) - size
        node.prefix, disk.read_us, disk.read_bytes = limit.prefix, 1000, 0
        node.settings["storage.scrub_bytes_per_second"] = "0B"
        node.start()
        assert node.process is not None
        assert 200 == node.http("/livez")[0]
        faults = loop_faults(node.process.pid)

        def is_verified() -> bool:
            assert 200 == node.http("/livez")[0]
            return len(node.events("state_verified")) == SHARDS

        wait_until(lambda: node.http("/readyz")[0] == 200, "the node to serve", 600)
        read_bytes_to_serve = disk.read_bytes
        wait_until(is_verified, "the verifications", 600, poll_seconds=0.5)
        faults = loop_faults(node.process.pid) - faults
        print(f"{disk.read_bytes} bytes were read of {size} + {log_bytes}; the event loop had {faults} faults")
        assert read_bytes_to_serve <= 0.05 * size + log_bytes
        assert LIMIT_BYTES < disk.read_bytes <= 1.1 * size + log_bytes
        assert faults < 100
        assert 0 == limit.oom_kills()
