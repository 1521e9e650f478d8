"""The space of flushed and expired keys comes back quickly, and is not used twice in the meantime."""

from collections.abc import Iterator
from contextlib import contextmanager
from unittest.mock import patch

import pytest

from raftcache.catalog.namespaces import NamespaceChange
from raftcache.shard.cache.expiry import REMOVALS_PER_TICK
from raftcache.shard.cache.removal_pacer import NOTICE_TICKS
from raftcache.shard.replica.write_gates import REFILL_SLACK_BYTES, REFILL_WAIT_TICKS, RemovalGate
from raftcache.shard.request import Request
from raftcache.shard.settings import MIB
from raftcache.shard.state.headroom import key_room_bytes
from raftcache.shard.timers import Timers
from raftcache.statemachine.model.slots import SHARD_WIDE
from raftcache.statemachine.operations import Delete, Put, PutMany, WriteResult
from tests.framework.nodes.cluster import SHARD, InProcessCluster, administer

MANY = 3 * REMOVALS_PER_TICK


class Cluster:
    """A cluster that node 1 leads, with a namespace `old` to fill and drop."""

    def __init__(self, nodes: int = 1, *, keys_max: int | None = None, **settings: object) -> None:
        self.nodes = InProcessCluster(nodes, init=False, **settings)
        self.nodes.init(1)
        self.leader = self.nodes.make_leader(self.nodes[1])
        self.machine = self.leader.replica().machine
        self.old = self.create("old", NamespaceChange(pinned=True, keys_max=keys_max))

    def create(self, name: str, change: NamespaceChange) -> int:
        administer(self.nodes, self.leader.administration.namespaces.create(name, change))
        self.nodes.tick(12)
        return self.leader.engine.metadata.namespaces.named(name).number

    def fill(self, namespace: int, count: int, *, value_bytes: int = 0, ttl_ms: int = 0) -> None:
        for first in range(0, count, 128):
            keys = [b"%d" % number for number in range(first, min(count, first + 128))]
            self.nodes.ask(self.leader, PutMany(keys, [bytes(value_bytes)] * len(keys), ttl_ms, namespace), shard=SHARD)
        assert count == self.machine.keys_in(namespace)

    @contextmanager
    def dropped(self) -> Iterator[None]:
        """Drops `old`, but purges none of its keys before the end of the block."""
        with patch.object(self.leader.engine.caching.namespace_gc, "_next_removal", return_value=None):
            administer(self.nodes, self.leader.administration.namespaces.drop("old"))
            self.nodes.tick(12)
            assert self.machine.namespaces.dropped_with_keys()
            yield

    def make_short(self, resource: str) -> None:
        """Leaves the last node little of `resource`, but enough to accept writes."""
        node, settings = list(self.nodes)[-1], self.nodes.settings
        if resource == "disk":
            node.disk_free = settings.storage.disk_free_bytes_min + 500 * MIB
        elif resource == "memory":
            node.memory_free = settings.memory_reserve_bytes + 50 * MIB
        self.nodes.tick(12)

    def stored_bytes(self) -> int:
        return sum(used.record_bytes for used in self.machine.table.usage.values())


def test_a_purge_does_not_wait_for_ticks() -> None:
    """Each entry follows the previous one immediately."""
    cluster = Cluster()
    cluster.fill(cluster.old, MANY)
    with cluster.dropped():
        assert MANY == cluster.machine.keys_in(cluster.old)
    cluster.nodes.tick()
    assert 0 == cluster.machine.keys_in(cluster.old)


@pytest.mark.slow
@pytest.mark.parametrize(("short", "nodes"), [("disk", 2), ("memory", 1), ("nothing", 1)])
def test_a_refill_waits_for_the_purge_only_if_a_node_is_short(short: str, nodes: int) -> None:
    """During the purge the shard grows by little more than the slack, even if only a follower lacks space."""
    cluster = Cluster(nodes)
    cluster.fill(cluster.old, 4096)
    with cluster.dropped():
        cluster.make_short(short)
    sizes = [cluster.stored_bytes()]
    cluster.machine.subscribe(lambda *_: cluster.machine.keys_in(cluster.old) and sizes.append(cluster.stored_bytes()))
    refill = [cluster.nodes.ask(cluster.leader, Put(b"%d" % key, bytes(MIB)), run=False) for key in range(12)]
    cluster.nodes.tick()
    assert {WriteResult} == {type(each.result) for each in refill}
    assert (short != "nothing") == (max(sizes) - sizes[0] < 2 * REFILL_SLACK_BYTES)


def test_the_gate_holds_only_new_data_and_not_for_long() -> None:
    """Deletes always pass, and the gate opens if removals end or do not catch up in time."""
    timers = Timers()
    gate = RemovalGate(timers)
    for size in (100 * MIB, 50 * MIB, 51 * MIB + REFILL_SLACK_BYTES):
        gate.begin("purge", keys=0, size=size)
    assert gate.is_in_force()
    assert [True, False] == [gate.blocks(Request(None, each, SHARD_WIDE, 0)) for each in (Put(b"k", b""), Delete(b"k"))]
    gate.end("purge")
    assert not gate.is_in_force()
    for _ in range(REFILL_WAIT_TICKS):
        gate.begin("purge", keys=0, size=100 * MIB)
        timers.tick()
    assert not gate.is_in_force()


@pytest.mark.slow
@pytest.mark.parametrize("short", ["disk", "quota"])
def test_expired_keys_are_removed_at_full_speed_if_their_space_is_needed(short: str) -> None:
    """The usual limit for each tick does not apply."""
    count = 10 * REMOVALS_PER_TICK
    cluster = Cluster(keys_max=count if short == "quota" else None)
    cluster.fill(cluster.old, count, ttl_ms=2000)
    cluster.make_short(short)
    cluster.nodes.until(lambda: cluster.machine.keys_in(cluster.old) < count, "the first removals")
    assert cluster.machine.keys_in(cluster.old) <= (count * 7 // 8 if short == "quota" else 0)


def test_flushed_keys_are_no_room_until_they_are_purged() -> None:
    """A restore must not count on their space."""
    cluster = Cluster()
    cluster.fill(cluster.old, 10, value_bytes=100_000)

    def room() -> int:
        return key_room_bytes(cluster.leader.server.env, cluster.leader.engine.registry, log_bytes=0)

    with cluster.dropped():
        before = room()
    cluster.nodes.tick()
    assert room() - before > 900_000


def test_a_purge_leaves_the_watch_history_to_other_namespaces() -> None:
    """The history keeps only one purged key for each entry."""
    cluster = Cluster()
    cluster.fill(cluster.old, 100)
    with cluster.dropped():
        revision = cluster.machine.revision
    cluster.nodes.tick()
    page = cluster.leader.engine.core.watches.histories.current(SHARD).page(revision)
    assert (1, cluster.machine.revision) == (len(page.changes), page.through)


def test_removals_lose_their_priority_once_the_shortage_is_over() -> None:
    """Otherwise one shortage would slow down the writes after every later flush."""
    cluster = Cluster()
    pacer, replica = cluster.leader.engine.caching.namespace_gc._pacer, cluster.leader.replica()
    cluster.make_short("disk")
    assert pacer.is_urgent(replica)
    cluster.leader.disk_free = 1 << 40
    cluster.nodes.until(lambda: not pacer.is_urgent(replica), "the end of the notice", 2 * NOTICE_TICKS)
