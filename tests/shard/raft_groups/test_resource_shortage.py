"""Nodes that are short of disk space, disk speed or memory, and the broken builds that these tests must catch."""

from collections.abc import Callable
from unittest.mock import Mock

import pytest

from raftcache.clock import NS_PER_MS
from raftcache.errors import StorageFull
from raftcache.server.metric_samples import sample_node
from raftcache.statemachine.operations import Delete, GetResult, WriteResult
from tests.framework.nodes.cluster import SETTINGS, InProcessCluster, InProcessNode, administer
from tests.framework.nodes.slow_disk_cluster import HOME_TICKS, cluster
from tests.simulation.zoo import broken

RESERVE = SETTINGS.memory_reserve_bytes
PLENTY = 1 << 40


def three(**options: int) -> tuple[InProcessCluster, InProcessNode, InProcessNode, InProcessNode]:
    """Returns a cluster of three and its nodes, the leader first."""
    nodes = InProcessCluster(3, **options)  # type: ignore[arg-type]
    leader = nodes.lead()
    nodes.tick(12)
    first, second = (node for node in nodes if node is not leader)
    return nodes, leader, first, second


def fill(node: InProcessNode) -> None:
    node.disk_free, node.disk.capacity_bytes = 0, node.disk.used_bytes()


def free(node: InProcessNode) -> None:
    node.disk_free, node.disk.capacity_bytes = PLENTY, None


def served(nodes: InProcessCluster) -> list[type]:
    """What a put, a delete and a get yield, without waiting."""
    leader = nodes.lead()
    asked = nodes.put(leader, b"k"), nodes.ask(leader, Delete(b"k")), nodes.get(leader, b"k")
    return [type(each.result) for each in asked]


ALL: list[type] = [WriteResult, WriteResult, GetResult]
NO_PUTS: list[type] = [StorageFull, WriteResult, GetResult]
ONLY_GETS: list[type] = [StorageFull, StorageFull, GetResult]

# --- Full disks ---------------------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_two_of_three_disks_are_full_in_turn() -> None:
    """When two of three disks fill up in turn, only puts are refused, only while both are full, and no node
    restarts.
    """
    nodes, *_ = three()
    for _ in nodes:
        victims = []
        for expected in (ALL, NO_PUTS):
            victims.append(nodes.lead())
            fill(victims[-1])
            nodes.tick(40)
            assert nodes.lead() not in victims
            assert expected == served(nodes)
        for victim in victims:
            free(victim)
            nodes.tick(40)
            assert ALL == served(nodes)
    nodes.until(nodes.caught_up, "equal states")


@pytest.mark.slow
def test_leader_with_space_spares_the_reserve_of_its_followers() -> None:
    """A leader refuses deletes before its full followers have used up their log reserve, so the next leader can still
    serve.
    """
    nodes, leader, first, second = three(segment_bytes=256 << 10)
    fill(first)
    fill(second)
    nodes.tick(30)
    deletes = 0
    while isinstance(nodes.ask(leader, Delete(b"k" * 400)).result, WriteResult):
        deletes += 1
        nodes.tick(deletes % 2)
    assert deletes > 20
    leader.crash()
    assert ONLY_GETS == served(nodes)


@pytest.mark.slow
def test_deletes_are_refused_where_the_full_replica_is_too_far_behind() -> None:
    """Deletes are refused at once if the majority depends on a full replica that is too far behind."""
    nodes, leader, full, other = three()
    fill(full)
    for number in range(40):
        nodes.put(leader, b"k%d" % number, bytes(30_000))
    other.crash()
    nodes.tick(50)
    assert ONLY_GETS == served(nodes)
    free(full)
    nodes.tick(40)
    assert ALL == served(nodes)


def test_deletes_do_not_wait_behind_a_put_that_found_no_space() -> None:
    """When a single node's disk fills after a put was accepted, that put completes and deletes still succeed."""
    nodes = InProcessCluster(1, sync_inline_below_us=-1)
    node = nodes.lead()
    nodes.tick(12)
    node.scheduler.hold = True
    nodes.put(node, b"first")
    last = nodes.put(node, b"k", timeout_ns=30_000 * NS_PER_MS)
    fill(node)
    nodes.tick(10)
    node.scheduler.hold = False
    nodes.run()
    assert not last.replies
    nodes.tick(40)
    assert isinstance(last.result, WriteResult)
    assert NO_PUTS == served(nodes)


# --- Slow disks ---------------------------------------------------------------------------------------------------------


def write(nodes: InProcessCluster, ticks: int, sync_ms: Callable[[InProcessNode], int]) -> None:
    """Runs two puts per tick, with each node's disk latency given by a function."""
    for step in range(2 * ticks):
        for node in nodes:
            node.scheduler.hold = True
        nodes.tick(step % 2)
        nodes.put(nodes[1], b"k")
        while busy := [node for node in nodes if node.scheduler.blocking]:
            for node in busy:
                node.clock.advance_ns(sync_ms(node) * NS_PER_MS)
                node.scheduler.step_blocking()
            nodes.run()
    for node in nodes:
        node.scheduler.hold = False


@pytest.mark.slow
def test_leader_leaves_a_disk_that_is_slow_but_syncs_within_a_tick() -> None:
    """A leader moves off a slow disk within an election timeout, and returns once the disk is fast again, also without
    load.
    """
    nodes, preferred = cluster()
    write(nodes, 12, lambda _: 1)
    write(nodes, SETTINGS.raft.election_timeout_ticks, lambda node: 30 if node is preferred else 1)
    assert not preferred.leads()
    term = preferred.replica().raft.term
    write(nodes, 170, lambda node: 30 if node is preferred else 1)
    assert term == preferred.replica().raft.term
    (notice,) = administer(nodes, preferred.administration.cluster()).notices
    assert f"n{preferred.node} ({preferred.node}) transfers its leaderships" in notice
    nodes.until(preferred.leads, "the leadership to go home", ticks=HOME_TICKS)


@pytest.mark.slow
def test_single_slow_syncs_and_equal_disks_move_nothing() -> None:
    """Occasional slow syncs, and disks that are all equally slow, cause no leader transfer."""
    nodes, preferred = cluster()
    term, syncs = preferred.replica().raft.term, iter([90, 1, 1] * 1000)
    write(nodes, 30, lambda node: next(syncs) if node is preferred else 1)
    write(nodes, 30, lambda _: 30)
    assert term == preferred.replica().raft.term


@pytest.mark.slow
def test_node_that_has_not_synced_yet_outpaces_nobody() -> None:
    """A restarted node that has not synced yet does not make the leader's disk look slow."""
    nodes, preferred = cluster()
    write(nodes, 20, lambda _: 5)
    other = next(node for node in nodes if node is not preferred)
    other.stop()
    other.start()
    for node in nodes:
        node.observer.events.clear()
    nodes.tick(30)
    assert preferred.leads()
    assert "disk_slow" not in preferred.observer.names()


@pytest.mark.slow
def test_disk_near_the_threshold_loses_its_leadership_once() -> None:
    """A disk that varies around the threshold for slowness loses its leadership and does not get it back."""
    nodes, preferred = cluster()
    write(nodes, 25, lambda node: 9 if node is preferred else 1)
    write(nodes, 170, lambda node: 7 if node is preferred else 1)
    assert not preferred.leads()


@pytest.mark.slow
def test_busy_leader_does_not_blame_its_disk() -> None:
    """A busy leader keeps its leadership despite slow syncs, because the load would follow a transfer."""
    nodes, preferred = cluster()
    preferred.busy = True
    write(nodes, 30, lambda node: 30 if node is preferred else 1)
    assert preferred.leads()


# --- Memory -------------------------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_entries_that_wait_for_a_stuck_disk_are_bounded() -> None:
    """The entries that wait for a stuck disk are bounded per node by `backlog_bytes_max`."""
    nodes, leader, stuck, _ = three(backlog_bytes_max=50_000, sync_inline_below_us=-1)
    stuck.scheduler.hold = True
    for _ in range(30):
        nodes.put(leader, b"k", bytes(10_000))
        nodes.tick()
    assert sum(len(entry.data) for _, ready in stuck.engine.log._batch for entry in ready.entries) < 70_000
    stuck.scheduler.hold = False
    nodes.until(nodes.caught_up, "it to catch up")


@pytest.mark.slow
def test_full_memory_refuses_puts_until_there_is_space() -> None:
    """A node out of memory transfers its leaderships, and if all are, puts are refused with advice until enough is
    free.
    """
    nodes, leader, *_ = three()
    leader.memory_free = RESERVE - 1
    nodes.tick(SETTINGS.raft.election_timeout_ticks)
    assert not leader.leads()
    assert ALL == served(nodes)
    for memory_free, expected in ((RESERVE - 1, NO_PUTS), (0, NO_PUTS), (RESERVE, NO_PUTS), (PLENTY, ALL)):
        for node in nodes:
            node.memory_free = memory_free
        nodes.tick(30)
        assert expected == served(nodes)
        assert (expected is NO_PUTS) == ("limits.memory_bytes_max" in str(nodes.put(leader, b"k").result))
        scraped = sample_node(leader.server, Mock(status=list), 0)
        assert (expected is NO_PUTS, False) == (scraped.memory_full, scraped.disk_full)
    told = [name for name in leader.observer.names() if name.startswith(("memory", "disk"))]
    assert ["memory_low", "memory_recovered"] == told


@pytest.mark.slow
def test_follower_without_memory_stops_growing() -> None:
    """A follower without free memory stops applying while the others go on, and catches up later."""
    nodes, leader, starved, _ = three()
    starved.memory_free = 0
    nodes.tick()
    applied = starved.replica().raft.applied
    assert isinstance(nodes.put(leader, b"k").result, WriteResult)
    nodes.tick(30)
    assert applied == starved.replica().raft.applied
    starved.memory_free = PLENTY
    nodes.until(nodes.caught_up, "it to catch up")


@pytest.mark.slow
@pytest.mark.parametrize("case", ["majority", "other dies", "election"])
def test_starved_follower_reaches_the_deletes_behind_puts(case: str) -> None:
    """A follower without free memory applies puts to reach the deletes behind them as soon as the shard depends on
    it.
    """
    nodes, leader, first, second = three()
    nodes.put(leader, b"a")
    nodes.until(nodes.caught_up, "all to apply")
    starved = [first, second] if case == "majority" else [first]
    for node in starved:
        node.memory_free = 0
    nodes.tick()
    nodes.put(leader, b"c")
    nodes.ask(leader, Delete(b"a"))
    delete = leader.replica().raft.last_index
    assert first.replica().raft.applied < delete
    if case == "other dies":
        second.crash()
    elif case == "election":
        nodes.make_leader(second)
    nodes.until(lambda: all(node.replica().raft.applied >= delete for node in starved), "the delete")


CAUGHT_BY = {
    "bad_disk_keeps_leading": test_two_of_three_disks_are_full_in_turn,
    "reserve_spent_on_deletes": test_leader_with_space_spares_the_reserve_of_its_followers,
    "outpaced_disk_unnoticed": test_leader_leaves_a_disk_that_is_slow_but_syncs_within_a_tick,
    "backlog_unbounded": test_entries_that_wait_for_a_stuck_disk_are_bounded,
    "memory_unwatched": test_full_memory_refuses_puts_until_there_is_space,
}


@pytest.mark.slow
@pytest.mark.interpreted
@pytest.mark.parametrize("bug", CAUGHT_BY)
def test_broken_build_is_caught(bug: str) -> None:
    """Each test of this file fails for a build without the mechanism that it covers."""
    with broken(bug), pytest.raises(AssertionError):
        CAUGHT_BY[bug]()


def test_a_full_disk_is_noticed_within_a_tick() -> None:
    """Writes stop at once, because a fast client can fill the whole reserve of the disk within a second."""
    nodes = InProcessCluster(1)
    node = nodes.lead()
    for _ in range(2):
        node.disk_free = SETTINGS.storage.disk_free_bytes_min - 1
        nodes.tick()
        assert node.engine.core.space_guard.write_refusal
        node.disk_free = PLENTY
        nodes.until(lambda: not node.engine.core.space_guard.write_refusal, "writes to resume")
