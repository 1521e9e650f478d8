"""Leases and locks on nodes: failover, waiting, and what is removed first."""

from typing import Any

import pytest

from raftcache.clock import NS_PER_MS
from raftcache.errors import Fenced, LeaseExpired, SessionExpired, StorageFull
from raftcache.model.ids import UserId
from raftcache.statemachine.model.lease_records import LEASES, token_of
from raftcache.statemachine.operations import (
    GetLease,
    KeepAlive,
    Lock,
    ObserveLock,
    OpenSession,
    Operation,
    Put,
    PutMany,
    Requester,
    RevokeLease,
    SessionStamp,
    SetNamespaces,
)
from raftcache.statemachine.tables.namespaces import Namespace, QuotaAllocation, QuotaShare
from tests.framework.nodes.cluster import SHARD, InProcessCluster, InProcessNode
from tests.framework.statemachine.leases import guard

HOUR_MS = 3_600_000


@pytest.fixture
def nodes() -> InProcessCluster:
    """Node 1 leads."""
    nodes = InProcessCluster(3)
    nodes.make_leader(nodes[1])
    return nodes


def result_of(nodes: InProcessCluster, node: InProcessNode, operation: Operation) -> Any:
    asked = nodes.ask(node, operation)
    nodes.until(lambda: bool(asked.replies), "an answer")
    return asked.result


def pass_ms(nodes: InProcessCluster, ms: int) -> None:
    nodes.tick(ms * NS_PER_MS // nodes.settings.raft.tick_ns)


@pytest.mark.slow
def test_remaining_time_survives_the_leader(nodes: InProcessCluster) -> None:
    """A lease's remaining time, renewed through a follower, is neither shortened nor restarted by a failover."""
    lease = result_of(nodes, nodes[2], Lock(b"l", 20_000)).claim
    pass_ms(nodes, 3_000)
    result_of(nodes, nodes[3], KeepAlive(lease))
    renewed_ns = nodes[2].clock.monotonic_ns()
    pass_ms(nodes, 3_000)
    nodes[1].crash()
    left_ms = result_of(nodes, nodes.lead(), GetLease(lease)).left_ms
    assert 20_000 <= left_ms + (nodes[2].clock.monotonic_ns() - renewed_ns) // NS_PER_MS <= 20_500


@pytest.mark.slow
@pytest.mark.parametrize("number", [1, 2])
def test_a_release_wakes_the_next_waiter_and_observers(nodes: InProcessCluster, number: int) -> None:
    """Releasing a lock wakes the next waiter and the observers without a tick, and waiting writes nothing to the
    log.
    """
    node = nodes[number]
    first, second, third = (result_of(nodes, node, Lock(b"l", HOUR_MS)).claim for _ in range(3))
    index = nodes[1].replica().raft.last_index
    reads = [
        ObserveLock(b"l", second, HOUR_MS),
        ObserveLock(b"l", 0, HOUR_MS, token_of(first)),
        ObserveLock(b"l", third, HOUR_MS),
    ]
    waits = [nodes.ask(node, read) for read in reads]
    pass_ms(nodes, 300)
    assert 3 == len(node.engine.router.lock_waits)
    nodes.ask(nodes[3], RevokeLease(first))
    assert [True, True, False] == [bool(wait.replies) for wait in waits]
    pass_ms(nodes, 800)
    assert [second] * 3 == [wait.result.holder for wait in waits]
    assert (0, index + 1) == (len(node.engine.router.lock_waits), nodes[1].replica().raft.last_index)


@pytest.mark.slow
def test_a_holder_that_pauses_for_a_minute_is_fenced(nodes: InProcessCluster) -> None:
    """A lock holder that pauses beyond its TTL is fenced, and cannot renew its lease."""
    old, new = (result_of(nodes, nodes[2], Lock(b"l", ttl_ms)).claim for ttl_ms in (15_000, HOUR_MS))
    pass_ms(nodes, 60_000)
    assert new == result_of(nodes, nodes[2], ObserveLock(b"l", new)).holder
    assert result_of(nodes, nodes[2], Put(b"k", b"new", guard(b"k", b"l", token_of(new)))).succeeded
    assert isinstance(result_of(nodes, nodes[3], Put(b"k", b"old", guard(b"k", b"l", token_of(old)))), Fenced)
    assert isinstance(result_of(nodes, nodes[3], KeepAlive(old)), LeaseExpired)


@pytest.mark.slow
def test_expired_leases_are_removed_before_expired_keys(nodes: InProcessCluster) -> None:
    """Expired leases are all removed before keys that expired at the same time."""
    nodes.ask(nodes[1], PutMany([b"%d" % number for number in range(200)], [b""] * 200, 500), shard=SHARD)
    for number in range(200):
        nodes.ask(nodes[1], Lock(b"%d" % number, 500), run=False)
    nodes.run()
    removed: list[int] = []
    nodes[1].replica().machine.subscribe(lambda _, changes: removed.extend(changes.namespaces))
    pass_ms(nodes, 1_000)
    assert [LEASES] * 200 + [0] * 200 == [namespace for namespace in removed if namespace in (0, LEASES)]


@pytest.mark.slow
@pytest.mark.parametrize("full", ["disk", "shard"])
def test_locks_are_renewed_and_pass_on_without_space(
    nodes: InProcessCluster, full: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Without free space, locks can be renewed and pass on by release or expiry, and only new claims are refused."""
    first, _, third = (result_of(nodes, nodes[2], Lock(b"l", ttl_ms)).claim for ttl_ms in (3_000, 3_000, HOUR_MS))
    if full == "shard":
        monkeypatch.setattr("raftcache.storage.state.page_usage.PageUsage.space", lambda _: (950, 1000))
    else:
        for node in nodes:
            node.disk_free = 0
    pass_ms(nodes, 2_000)
    assert isinstance(result_of(nodes, nodes[2], Lock(b"l", 1)), StorageFull)
    assert 3_000 == result_of(nodes, nodes[2], KeepAlive(first)).left_ms
    pass_ms(nodes, 2_000)
    assert result_of(nodes, nodes[2], RevokeLease(first)).found
    assert third == result_of(nodes, nodes[2], ObserveLock(b"l")).holder


def test_a_wait_ends_before_its_deadline(nodes: InProcessCluster) -> None:
    """A wait for a lock returns its result before the request's deadline."""
    waiting = nodes.ask(nodes[2], ObserveLock(b"l", 0, HOUR_MS), timeout_ns=600 * NS_PER_MS)
    pass_ms(nodes, 500)
    assert 0 == waiting.result.holder


def test_keep_alives_take_no_space_in_the_history(nodes: InProcessCluster) -> None:
    """Keep-alives take no space in the watch history."""
    lease = result_of(nodes, nodes[1], Lock(b"l", HOUR_MS)).claim
    histories = nodes[1].engine.core.watches.histories
    held_bytes = histories.held_bytes
    result_of(nodes, nodes[1], KeepAlive(lease))
    assert 0 < held_bytes == histories.held_bytes


@pytest.mark.slow
def test_owners_and_namespaces_reach_the_leader_from_a_follower(nodes: InProcessCluster) -> None:
    """Requests that a follower forwards keep their user, and a waiter there is woken by its own namespace's lock."""
    follower, ada = nodes[2], Requester(UserId(1))
    shares = (QuotaShare(Namespace()), QuotaShare(Namespace(16, "other")))
    nodes.ask(nodes[1], SetNamespaces(QuotaAllocation((1, 1), 1, 17, shares)), shard=SHARD)
    session = nodes.ask(follower, OpenSession(ada), shard=SHARD).result.session
    lock = Lock(b"l", HOUR_MS, namespace=16, requester=ada)
    assert isinstance(nodes.ask(follower, lock, stamp=SessionStamp(session, 1, 1, UserId(2))).result, SessionExpired)
    first, second = (
        nodes.ask(follower, lock, stamp=SessionStamp(session, n, 1, ada.user)).result.claim for n in (1, 2)
    )
    assert isinstance(result_of(nodes, follower, KeepAlive(first, Requester(UserId(2)))), LeaseExpired)
    waiting = nodes.ask(follower, ObserveLock(b"l", second, HOUR_MS, namespace=16, requester=ada))
    assert not waiting.replies
    result_of(nodes, follower, RevokeLease(first, ada))
    assert (second, second) == (waiting.result.claim, waiting.result.holder)
