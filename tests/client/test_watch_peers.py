"""The same writes give the same events: in etcd and here, and through both gRPC servers."""

import random
from itertools import islice
from pathlib import Path
from typing import Any

import grpc
import pytest

from benchmarks.load.messages import ETCD_TXN, etcd_put, field, fields
from benchmarks.measure.systems import etcd_cluster, etcd_installed
from raftcache import Client, ops
from tests.framework.client.shared_cluster import TIMEOUT_SECONDS
from tests.framework.processes.cluster import Cluster, running

LO, HI, LAST = b"{peers}1", b"{peers}5", b"last"
RNG = random.Random(1)
TRANSACTIONS = [
    [(b"{peers}%d" % key, RNG.choice([None, b"", b"%d" % number])) for key in RNG.sample(range(6), RNG.randint(1, 3))]
    for number in range(40)
] + [[(LO, LAST)]]
"""Keys and their values; None deletes."""

Told = list[tuple[Any, ...]]
"""Of each event: revision since the first, key, value, version, previous value."""


def since_first(told: Told) -> Told:
    """Revisions by their rank: other writers of the shard take some."""
    ranks = sorted({revision for revision, *_ in told})
    return [(ranks.index(revision), *rest) for revision, *rest in told]


def told_by(cluster: Cluster) -> Told:
    told: Told = []
    with Client(cluster.endpoints, timeout=TIMEOUT_SECONDS) as rc, rc.watch(start=LO, end=HI, previous=True) as watch:
        for writes in TRANSACTIONS:
            rc.txn([], then=[ops.delete(key) if value is None else ops.put(key, value) for key, value in writes])
        while not told or told[-1][2] != LAST:
            event = next(watch)
            version, previous = event.entry and event.entry.version, event.previous and event.previous.value
            told.append((event.revision, event.key, event.value, version, previous))
    return since_first(told)


@pytest.fixture(scope="module")
def ours(cluster: Cluster) -> Told:
    """Through the default gRPC server."""
    return told_by(cluster)


@pytest.mark.slow
def test_the_grpcio_server_sends_the_same_events(ours: Told, tmp_path: Path) -> None:
    """Both gRPC servers send the same events for the same writes."""
    with running(tmp_path, nodes=1, shards=1, settings={"grpc.server": "grpcio"}) as cluster:
        assert ours == told_by(cluster)


@pytest.mark.slow
@pytest.mark.skipif(not etcd_installed(), reason="etcd is not installed: watches are not compared with it")
def test_etcd_sends_the_same_events(ours: Told, tmp_path: Path) -> None:
    """etcd agrees on bounds, order within a transaction, versions, previous values and deletes of absent keys."""
    told: Told = []
    with etcd_cluster(tmp_path / "etcd") as etcd, grpc.insecure_channel(etcd.leader()) as channel:
        create = field(1, field(1, LO) + field(2, HI) + b"\x30\x01")  # key, range_end, prev_kv
        stream = channel.stream_stream("/etcdserverpb.Watch/Watch")(iter([create]), timeout=TIMEOUT_SECONDS)
        next(stream)
        for writes in TRANSACTIONS:
            steps = [
                field(3, field(1, key)) if value is None else field(2, etcd_put(key, value)) for key, value in writes
            ]
            channel.unary_unary(ETCD_TXN)(b"".join(field(2, step) for step in steps), timeout=TIMEOUT_SECONDS)
        events = (dict(fields(data)) for response in stream for number, data in fields(response) if number == 11)
        # Event: is a delete = 1, kv = 2, prev_kv = 3. KeyValue: key = 1, mod_revision = 3, version = 4, value = 5.
        for event in islice(events, len(ours)):
            now, previous = dict(fields(event[2])), dict(fields(event[3])).get(5, b"") if 3 in event else None
            told.append((now[3], now[1], None if 1 in event else now.get(5, b""), now.get(4), previous))
    assert since_first(told) == ours
