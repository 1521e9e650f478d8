"""Watches while no node can serve them."""

import asyncio
from pathlib import Path

import pytest

from raftcache import AsyncClient, Client, Unavailable
from tests.framework.client.shared_cluster import TIMEOUT_SECONDS
from tests.framework.processes.cluster import running, wait_until


@pytest.mark.slow
async def test_iterating_outlives_an_outage(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    """Both clients warn once and go on, whereas `get` and a watch with a timeout of its own report the outage."""
    with running(tmp_path, nodes=1, shards=1) as cluster, Client(cluster.endpoints, timeout=2) as rc:
        (node,) = cluster.nodes
        async with AsyncClient(cluster.endpoints, timeout=2) as arc, arc.watch("k") as of_loop:
            with rc.watch("k") as watch, rc.watch("k") as polled, rc.watch("k", timeout=2) as limited:
                node.pause()
                try:
                    events = asyncio.gather(asyncio.to_thread(next, watch), anext(of_loop))
                    errors = await asyncio.gather(
                        asyncio.to_thread(polled.get), asyncio.to_thread(next, limited), return_exceptions=True
                    )
                    await asyncio.to_thread(wait_until, lambda: len(caplog.records) == 2 or events.done(), "warnings")
                finally:
                    node.resume()
                rc.put("k", b"v", timeout=TIMEOUT_SECONDS)
                assert [b"v", b"v"] == [event.value for event in await events]
    assert [Unavailable] * 2 == list(map(type, errors))
    assert ["raftcache.watch"] * 2 == [record.name for record in caplog.records]


@pytest.mark.slow
async def test_observing_an_election_outlives_an_outage(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    """Both clients warn, and then report the next leader."""
    with running(tmp_path, nodes=1, shards=1) as cluster, Client(cluster.endpoints, timeout=2) as rc:
        (node,) = cluster.nodes
        async with AsyncClient(cluster.endpoints, timeout=2) as arc:
            of_thread, of_loop = rc.election("e").observe(), arc.election("e").observe()
            assert [None, None] == [next(of_thread), await anext(of_loop)]
            node.pause()
            try:
                leaders = asyncio.gather(asyncio.to_thread(next, of_thread), anext(of_loop))
                await asyncio.to_thread(wait_until, lambda: len(caplog.records) == 2 or leaders.done(), "warnings")
            finally:
                node.resume()
            with Client(cluster.endpoints, timeout=TIMEOUT_SECONDS) as other, other.election("e").campaign("a"):
                assert [b"a", b"a"] == [leader and leader.value for leader in await leaders]
    assert ["raftcache.election"] * 2 == [record.name for record in caplog.records]
