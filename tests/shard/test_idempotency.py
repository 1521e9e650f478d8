"""Writes with an idempotency key apply once in a cluster, whatever happens between their attempts."""

from itertools import count, permutations, product
from typing import Any

import pytest

from raftcache.clock import NS_PER_SECOND
from raftcache.errors import DeadlineExpired, OutcomeUnknown, Overloaded, StorageFull
from raftcache.shard.state import flusher
from raftcache.shard.state.flusher import NEW_SEGMENTS_MAX
from raftcache.statemachine.idempotency.records import SEGMENT_BYTES
from raftcache.statemachine.operations import Delete, Increment, OpenSession, Put, PutMany, SessionStamp, SetNamespaces
from raftcache.statemachine.tables.namespaces import Namespace, QuotaAllocation, QuotaShare
from tests.framework.nodes.cluster import InProcessCluster, InProcessNode, PendingRequest
from tests.framework.nodes.replica_state import checkpoint, cold_pages, machine_of, make_cold, restart_without_state
from tests.framework.nodes.split_cluster import SplitCluster
from tests.framework.statemachine.shard import token


@pytest.fixture
def nodes() -> InProcessCluster:
    """A cluster that node 1 leads."""
    nodes = InProcessCluster()
    nodes.make_leader(nodes[1])
    return nodes


def increment(nodes: InProcessCluster, node: InProcessNode, key: int, **options: Any) -> PendingRequest:
    return nodes.ask(node, Increment(b"n"), idempotency=token(key), **options)


def test_one_key_at_all_nodes_at_once(nodes: InProcessCluster) -> None:
    """The leader merges the puts, and they get one revision."""
    attempts = [nodes.put(node, b"k", idempotency=token(1), run=False) for node in [*nodes, *nodes]]
    nodes.run()
    assert [1] * 6 == [each.result.revision for each in attempts]


@pytest.mark.slow
def test_segments_leave_the_memtable_before_the_keys(nodes: InProcessCluster) -> None:
    """They are still found in the store."""
    put = Put(b"hot", bytes(SEGMENT_BYTES), return_previous=True)
    first = [nodes.ask(nodes[1], put, idempotency=token(key)).result for key in range(NEW_SEGMENTS_MAX + 3)]
    nodes.tick(2)
    for node in nodes:
        assert b"DWW" == bytes(sorted(key[0] for key in machine_of(node).table.records.active))
    assert first[1] == nodes.ask(nodes[1], put, idempotency=token(1)).result


@pytest.mark.slow
@pytest.mark.interpreted
def test_segments_wait_for_a_running_write_back(nodes: InProcessCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """The replica goes on applying while earlier segments wait for the disk."""
    write_back = machine_of(nodes[1]).write_back
    monkeypatch.setattr(flusher, "has_room_to_flush", lambda env, replica: False)
    put = Put(b"hot", bytes(SEGMENT_BYTES), return_previous=True)
    for key in range(1, 2 * NEW_SEGMENTS_MAX + 4):
        assert key == nodes.ask(nodes[1], put, idempotency=token(key)).result.revision
    assert write_back.storing


def test_only_puts_that_are_alike_are_merged(nodes: InProcessCluster) -> None:
    """Each keeps its own TTL, options and limits."""
    puts = [
        (Put(b"a", b""), token(1)),
        (Put(b"b", b"", ttl_ms=5000), token(2)),
        (Put(b"c", b"", ttl_ms=5000), token(3)),
    ]
    puts += [(Put(b"d", b"", ttl_ms=5000), token(4, idempotency_bytes_max=1)), (Put(b"e", b""), token(5))]
    puts += [(Put(b"e", b"", return_previous=True), token(6)), (Put(b"f", b""), token(7))]
    asked = [nodes.ask(nodes[1], put, idempotency=key, run=False) for put, key in puts]
    nodes.run()
    entries = [nodes.get(nodes[1], key).result.entry for key in (b"a", b"b", b"c", b"d")]
    assert [0, 5000, 5000, None] == [entry and entry.ttl_ms for entry in entries]
    assert (1, 3) == (
        asked[5].result.previous.version,
        nodes.ask(nodes[2], puts[2][0], idempotency=token(3)).result.revision,
    )


def test_a_put_takes_nothing_from_its_neighbour(nodes: InProcessCluster) -> None:
    """It keeps its options, its namespace, and the write that it must wait for."""
    shares = (QuotaShare(Namespace()), QuotaShare(Namespace(16, "other")))
    nodes.ask(nodes[1], SetNamespaces(QuotaAllocation((1, 1), 1, 17, shares)), shard=machine_of(nodes[1]).shard)
    nodes.put(nodes[1], b"a", b"old")
    puts = [
        (Put(b"a", b"", return_previous=True), token(1)),
        (Put(b"b", b""), token(2)),
        (Put(b"c", b"", namespace=16), token(3)),
        (Put(b"d", b""), token(4)),
        (Put(b"e", b""), token(5, previous=9)),
    ]
    asked = [nodes.ask(nodes[1], put, idempotency=key, run=False) for put, key in puts]
    nodes.run()
    assert all(each.replies for each in asked)
    assert b"old" == asked[0].result.previous.value
    assert [b"a", b"b", b"d"] == [put.key for put, _ in puts if nodes.get(nodes[1], put.key).result.entry]


def test_a_put_does_not_join_the_run_of_a_session(nodes: InProcessCluster) -> None:
    """A run has either a stamp or tokens."""
    shard = machine_of(nodes[1]).shard
    stamp = SessionStamp(nodes.ask(nodes[1], OpenSession(), shard=shard).result.session, 1, 1)
    nodes.ask(nodes[1], PutMany([b"a", b"b"], [b"", b""]), shard=shard, stamp=stamp, run=False)
    assert [3, 3] == [nodes.put(nodes[1], b"c", idempotency=token(1)).result.revision for _ in range(2)]


@pytest.mark.slow
@pytest.mark.parametrize("kinds", list(permutations(["stamp", "token", "neither"], 2)), ids="-".join)
def test_neighbouring_puts_keep_their_own_stamp_or_token(nodes: InProcessCluster, kinds: tuple[str, str]) -> None:
    """Only a put with neither is applied again when it is retried."""
    session = nodes.ask(nodes[1], OpenSession(), shard=machine_of(nodes[1]).shard).result.session
    options = {"stamp": {"stamp": SessionStamp(session, 1, 1)}, "token": {"idempotency": token(1)}, "neither": {}}
    for _ in range(2):
        for kind in kinds:
            nodes.put(nodes[1], kind.encode(), run=False, **options[kind])
        nodes.run()
    for kind in kinds:
        assert (2 if kind == "neither" else 1) == nodes.get(nodes[1], kind.encode()).result.entry.version


def test_a_leader_that_is_cut_off_lets_the_client_retry_elsewhere(nodes: InProcessCluster) -> None:
    """It does not keep the write until its deadline."""
    increment(nodes, nodes[1], 1)
    nodes.isolate(nodes[1])
    lost = increment(nodes, nodes[1], 2, timeout_ns=60 * NS_PER_SECOND)
    nodes.until(lambda: bool(lost.replies), "the attempt ends", ticks=40)
    assert isinstance(lost.result, OutcomeUnknown)
    assert [1, 2] == [increment(nodes, nodes.lead(), key).result.value for key in (1, 2)]


def test_a_write_is_not_proposed_after_its_deadline(nodes: InProcessCluster) -> None:
    """Its node may have been paused for longer than the key is kept."""
    assert isinstance(increment(nodes, nodes[2], 1, timeout_ns=0).result, DeadlineExpired)
    assert nodes.get(nodes[1], b"n").result.entry is None


@pytest.mark.slow
def test_a_full_disk_still_gives_a_retry_its_result(nodes: InProcessCluster) -> None:
    """Only new keys are refused."""
    increment(nodes, nodes[1], 1)
    for node in nodes:
        node.disk_free = 0
    nodes.tick(30)
    assert isinstance(increment(nodes, nodes[2], 2).result, StorageFull)
    assert [1, 1, 1] == [increment(nodes, node, 1).result.value for node in nodes]


def test_a_full_disk_stores_no_values_and_repeats_few(nodes: InProcessCluster) -> None:
    """Plain deletes pass, and a flood of retries cannot take more memory than one tick allows."""
    swap = Put(b"k", bytes(100_000), return_previous=True)
    for key in (1, 2):
        nodes.ask(nodes[1], swap, idempotency=token(key))
    for node in nodes:
        node.disk_free = 0
    nodes.tick(30)
    for _ in range(2):
        refused = [isinstance(nodes.ask(nodes[1], swap, idempotency=token(2)).result, StorageFull) for _ in range(50)]
        assert (False, True) == (refused[0], refused[-1])
        nodes.tick()
    assert isinstance(nodes.ask(nodes[1], Delete(b"k", return_previous=True), idempotency=token(3)).result, StorageFull)
    assert nodes.ask(nodes[1], Delete(b"k"), idempotency=token(4)).result.succeeded


def fill_small_disk(nodes: InProcessCluster, keys: list[bytes], users: int = 1, size: int = 4000) -> int:
    """Gives each node a budget of 500 KB, and stores all results of `size` that fit at once. Returns their bytes."""
    numbers = count(1)
    for node in nodes:
        node.disk_free = nodes.settings.storage.disk_free_bytes_min + 4_000_000
    nodes.tick(30)
    for user, swap in product(range(users), [Put(key, bytes(size), return_previous=True) for key in keys]):
        while type(nodes.ask(nodes[1], swap, idempotency=token(next(numbers), user=user)).result) is not Overloaded:
            pass
    nodes.tick(2)
    replicas = nodes[1].engine.registry.replicas.values()
    return sum(each.machine.table.idempotency.index.used_bytes for each in replicas if each.machine)


def assert_another_user_has_room(nodes: InProcessCluster) -> None:
    for number, put in enumerate([Put(b"a", b""), Put(b"a", b"", return_previous=True)]):
        assert nodes.ask(nodes[1], put, idempotency=token(number, user=9)).result.succeeded


@pytest.mark.slow
@pytest.mark.parametrize("keys", [[b"a"], [b"a", b"b", b"c", b"d"]], ids=["one shard", "all shards"])
def test_large_results_take_a_small_part_of_a_small_disk(keys: list[bytes]) -> None:
    """They leave room for other users, and for the same user's small ones."""
    nodes = InProcessCluster(shards=4, memtable_bytes=64 << 10)
    assert 180_000 < fill_small_disk(nodes, keys) < 220_000
    assert 1 == increment(nodes, nodes[1], 9999).result.value
    assert_another_user_has_room(nodes)


@pytest.mark.slow
def test_many_users_cannot_exceed_twice_the_budget() -> None:
    """Each of them is within its reserve before its one large result."""
    assert 900_000 < fill_small_disk(InProcessCluster(memtable_bytes=64 << 10), [b"a"], 30, 100_000) < 1_200_000


@pytest.mark.slow
def test_the_copies_of_splits_stop_only_the_user_who_has_many_keys() -> None:
    """Three copies exceed the node's budget. That user's retries still get their results."""
    nodes = SplitCluster(memtable_bytes=64 << 10)
    fill_small_disk(nodes, [b"a"])
    increment(nodes, nodes[1], 9998)
    lower, _ = nodes.split()
    nodes.tick(30)
    nodes.split(lower, 4096)
    nodes.tick(30)
    assert isinstance(increment(nodes, nodes[1], 9999).result, Overloaded)
    assert 1 == increment(nodes, nodes[1], 9998).result.value
    assert_another_user_has_room(nodes)


def test_a_snapshot_carries_the_keys(nodes: InProcessCluster) -> None:
    """A node that has lost its state recognizes a retry."""
    increment(nodes, nodes[1], 1)
    nodes.tick(2)
    checkpoint(nodes, nodes[2])
    restart_without_state(nodes[2])
    nodes.until(nodes.caught_up, "it has a state")
    assert 1 == increment(nodes, nodes.make_leader(nodes[2]), 1).result.value


def test_cold_results_do_not_block_the_event_loop(nodes: InProcessCluster) -> None:
    """The segments of a retry and of a new key are loaded in the background."""
    swap = Put(b"k", bytes(9000), return_previous=True)
    first = [nodes.ask(nodes[1], swap, idempotency=token(key)).result for key in range(1, 6)]
    with cold_pages(nodes):
        assert first[2] == nodes.ask(nodes[1], swap, idempotency=token(3)).result
        assert 1 == increment(nodes, nodes[1], 9).result.value


def test_a_run_of_puts_loads_the_last_segment_in_the_background(nodes: InProcessCluster) -> None:
    """No key of the run is in that segment, but their results may be added to it."""
    for key in (1, 2):
        nodes.ask(nodes[1], Put(b"k", bytes(9000), return_previous=True), idempotency=token(key))
    with cold_pages(nodes):
        nodes.put(nodes[1], b"k", idempotency=token(3), run=False)
        assert 4 == nodes.put(nodes[1], b"k", idempotency=token(4)).result.revision


@pytest.mark.slow
def test_a_full_disk_refuses_a_retry_until_its_cold_result_is_loaded(nodes: InProcessCluster) -> None:
    """The replica neither waits for the disk nor stops."""
    increment(nodes, nodes[1], 1)
    make_cold(nodes)
    for node in nodes:
        node.disk_free = 0
    nodes.tick(30)
    with cold_pages(nodes):
        assert isinstance(increment(nodes, nodes[1], 1).result, StorageFull)
    assert 1 == increment(nodes, nodes[1], 1).result.value


@pytest.mark.slow
def test_an_idle_shard_removes_expired_keys(nodes: InProcessCluster) -> None:
    """It needs no client's write for that."""
    nodes.put(nodes[1], b"k", idempotency=token(1, idempotency_ttl_ms=1000))
    assert machine_of(nodes[1]).table.idempotency.index.used_bytes
    nodes.until(lambda: not any(machine_of(node).table.idempotency.index.used_bytes for node in nodes), "they are gone")


@pytest.mark.slow
def test_a_split_copies_the_keys_from_before_and_during_it() -> None:
    """A write arrives with each batch of the copy, and older keys expire meanwhile."""
    nodes = SplitCluster(split_batch_bytes=8000)
    writes: list[PendingRequest] = []

    def write(key: int) -> PendingRequest:
        swap = Put(b"k%d" % (key % 7), bytes(900), return_previous=True)
        return nodes.ask(nodes[1], swap, idempotency=token(key), timeout_ns=60 * NS_PER_SECOND)

    for key in range(1000, 1030):
        nodes.put(nodes[1], b"k", idempotency=token(key, idempotency_ttl_ms=100 * (key - 999)))
    writes += [write(key) for key in range(1, 30)]
    parent, job = machine_of(nodes[2]), nodes.begin_split()
    while parent.is_open:
        assert len(writes) < 400
        writes.append(write(len(writes) + 1))
        nodes.tick()
    nodes.end_of(job)
    assert [each.result.revision for each in writes] == [write(key + 1).result.revision for key in range(len(writes))]
