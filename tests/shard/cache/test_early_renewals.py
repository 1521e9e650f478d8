"""Leases and TTLs can be renewed while a leader applies a large call, and no renewal is acknowledged that then fails."""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from unittest.mock import patch

import pytest
from msgspec import structs

from raftcache.errors import LeaseExpired, PermissionDenied, SessionExpired
from raftcache.gateway.lease_access import CheckedLeaseRequest
from raftcache.model.ids import NO_USER, UserId
from raftcache.shard.cache import early_renewals
from raftcache.shard.replica.write_gates import PACE_TICKS, PaceGate
from raftcache.shard.request import Request
from raftcache.statemachine.model.lease_records import slot_of_lease
from raftcache.statemachine.model.results import LeaseResult
from raftcache.statemachine.model.slots import slot_of
from raftcache.statemachine.operations import (
    Get,
    GetLease,
    KeepAlive,
    LeaseScope,
    Lock,
    OpenSession,
    Operation,
    OptimisticCommit,
    Put,
    Requester,
    RevokeLease,
    SessionStamp,
    SetNamespaces,
    Touch,
    TtlKind,
)
from raftcache.statemachine.tables.sessions import SHARD_BITS
from tests.framework.auth import AuthBench, prefix_role
from tests.framework.gateway.memory_node import MemoryNode, SignedInPeer
from tests.framework.nodes.cluster import SHARD, InProcessCluster, PendingRequest

ANYBODY = Requester(NO_USER, LeaseScope.ALL)
TTL_MS = 1000
MINUTE_NS = 60 * 10**9


class Cluster:
    """A cluster that node 1 leads, in which `holder` has a lock."""

    def __init__(self, nodes: int = 1, holder: Requester = ANYBODY, lock: bytes = b"a:lock", **settings: int) -> None:
        self.nodes = InProcessCluster(nodes, **settings)
        self.leader = self.nodes.make_leader(self.nodes[1])
        self.nodes.tick(2)
        self.lease = self.ask(Lock(lock, TTL_MS, requester=holder)).result.claim

    def ask(self, operation: Operation, *, ticks: int = 0, **options: object) -> PendingRequest:
        asked = self.nodes.ask(self.leader, operation, timeout_ns=MINUTE_NS, **options)
        self.nodes.tick(ticks)
        return asked

    def keep_alive(self) -> PendingRequest:
        return self.ask(KeepAlive(self.lease, ANYBODY), ticks=4)

    def is_held(self) -> bool:
        return bool(self.ask(GetLease(self.lease, ANYBODY)).result.lease)

    @contextmanager
    def stalled(self, behind: Operation | None = None) -> Iterator[None]:
        """Stops the leader in the middle of a commit, with `behind` in the next entry and a put in the queue."""
        replica, ready_queue = self.leader.replica(), self.leader.engine.ready_queue
        with patch.dict(ready_queue.parked, {replica.replica_id: replica}):
            replica.machine._applier.mid_command = True
            large = self.ask(OptimisticCommit(slot_of(b"large"), [], [Put(b"large", b"")], []))
            self.ask(behind or Put(b"behind", b""), shard=SHARD if isinstance(behind, SetNamespaces) else None)
            self.ask(Put(b"queued", b""))
            yield
            assert not large.replies
            replica.machine._applier.mid_command = False
        ready_queue.add(replica)
        self.nodes.tick()
        assert large.result.succeeded


def test_a_lock_outlasts_a_stall_of_several_ttls() -> None:
    """Each keep-alive is acknowledged in time, even if it is forwarded together with a request that has to wait."""
    cluster = Cluster(2)
    with cluster.stalled():
        for _ in range(6):
            slot, deadline_ns = slot_of_lease(cluster.lease), cluster.nodes[2].clock.monotonic_ns() + MINUTE_NS
            operations = KeepAlive(cluster.lease, ANYBODY), Lock(b"a:lock", TTL_MS)
            requests = [Request(None, each, slot, deadline_ns) for each in operations]
            asked = PendingRequest(requests[0])
            cluster.nodes[2].server.submit(requests, asked)
            cluster.nodes.tick(4)
            assert TTL_MS == asked.result.granted_ms
    assert cluster.is_held()
    cluster.nodes.tick(10)
    assert not cluster.is_held()


def test_a_keep_alive_is_not_acknowledged_before_its_commit() -> None:
    """The next leader might not have it."""
    cluster = Cluster(2)
    with cluster.stalled():
        cluster.nodes.isolate(cluster.leader)
        assert not cluster.keep_alive().replies
        cluster.nodes.heal()


@pytest.mark.parametrize("reason", ["revoked", "expired", "renamed", "taken over"])
def test_a_keep_alive_that_will_fail_is_not_acknowledged(reason: str) -> None:
    """The applied state still has the lease, but the time or an unapplied write ends it first."""
    cluster = Cluster()
    old = cluster.leader.replica().machine.namespaces.allocation
    shares = tuple(
        structs.replace(each, namespace=replace(each.namespace, renamed_epoch=old.epoch + 1)) for each in old.shares
    )
    behind = {
        "revoked": RevokeLease(cluster.lease, ANYBODY),
        "renamed": SetNamespaces(
            replace(old, stamp=(old.stamp[0], old.stamp[1] + 1), epoch=old.epoch + 1, shares=shares)
        ),
        "taken over": KeepAlive(cluster.lease, Requester(UserId(7), LeaseScope.UNOWNED)),
    }
    requester = Requester(UserId(8), LeaseScope.UNOWNED) if reason == "taken over" else ANYBODY
    with cluster.stalled(behind.get(reason)):
        cluster.nodes.tick(10 if reason == "expired" else 0)
        asked = cluster.ask(KeepAlive(cluster.lease, requester), ticks=4)
        assert not asked.replies
    assert isinstance(asked.result, LeaseExpired)


def test_a_keep_alive_of_an_unknown_session_is_not_acknowledged() -> None:
    """The lease is alive, but the shard will not execute the write."""
    cluster = Cluster()
    session = cluster.ask(OpenSession(), shard=SHARD).result.session
    with cluster.stalled():
        asked = cluster.ask(
            KeepAlive(cluster.lease, ANYBODY), ticks=4, stamp=SessionStamp(session + (1 << SHARD_BITS), 1, 1)
        )
    assert isinstance(asked.result, SessionExpired)


@pytest.mark.parametrize("renewal", [Get(b"k"), Touch(b"k", TTL_MS)], ids=["sliding", "touch"])
def test_a_key_is_renewed_when_the_request_arrives(renewal: Operation) -> None:
    """The responses come after the stall, and all of them find the key."""
    cluster = Cluster()
    cluster.ask(Put(b"k", b"v", ttl_ms=TTL_MS, ttl_kind=TtlKind.SLIDING))
    with cluster.stalled():
        asked = [cluster.ask(renewal, ticks=5) for _ in range(4)]
        assert not any(each.replies for each in asked)
    assert all(each.result.entry if isinstance(renewal, Get) else each.result.succeeded for each in asked)


def test_an_ordered_touch_stays_behind_the_put_of_its_key() -> None:
    """Otherwise the put would remove the new TTL."""
    cluster = Cluster()
    cluster.ask(Put(b"queued", b"", ttl_ms=TTL_MS))
    with cluster.stalled():
        cluster.ask(Touch(b"queued", 5 * TTL_MS), ticks=4, ordered=True)
    assert cluster.ask(Get(b"queued")).result.entry.ttl_ms > TTL_MS


def test_a_touch_stays_behind_its_predecessor_in_a_session() -> None:
    """The shard would reject a write that arrives before its predecessor."""
    cluster = Cluster()
    session = cluster.ask(OpenSession(), shard=SHARD).result.session
    cluster.ask(Put(b"k", b"", ttl_ms=TTL_MS))
    with cluster.stalled():
        cluster.ask(Put(b"k", b"new"), stamp=SessionStamp(session, 1, 1))
        cluster.ask(Touch(b"k", 5 * TTL_MS), ticks=4, stamp=SessionStamp(session, 2, 1, after=1))
    assert cluster.ask(Get(b"k")).result.entry.ttl_ms > TTL_MS


@pytest.mark.parametrize(("lock", "outcome"), [(b"a:lock", LeaseResult), (b"b:lock", PermissionDenied)])
def test_the_rights_on_a_lock_are_checked_during_a_stall(lock: bytes, outcome: type) -> None:
    """The check of a user with a prefix reads the lease, which must neither wait nor be skipped."""
    auth = AuthBench()
    peer = SignedInPeer(auth.add_user("ada", prefix_role(b"a:")))
    holder = Requester(auth.authorizer.table.users["ada"].id)
    cluster = Cluster(holder=holder, lock=lock)
    gateway = replace(MemoryNode().gateway(auth=auth), node=cluster.leader.server, clock=cluster.leader.clock)
    with cluster.stalled():
        for _ in range(4):
            deadline_ns = cluster.leader.clock.monotonic_ns() + MINUTE_NS
            request = Request(None, KeepAlive(cluster.lease, holder), slot_of_lease(cluster.lease), deadline_ns)
            asked = PendingRequest(request)
            CheckedLeaseRequest(gateway, peer, "KeepAlive", request, asked).start()
            cluster.nodes.tick(5)
            assert isinstance(asked.result, outcome)
    assert (outcome is LeaseResult) == cluster.is_held()


def test_a_replica_declines_the_leadership_during_a_large_call() -> None:
    """An automatic transfer would interrupt all renewals."""
    cluster = Cluster()
    transfers, replica_id = cluster.leader.engine.core.leader_transfers, cluster.leader.replica().replica_id
    with cluster.stalled():
        assert not transfers.on_health_request(replica_id).accepts_leadership
    assert transfers.on_health_request(replica_id).accepts_leadership


def test_an_acknowledged_keep_alive_gives_only_one_ttl() -> None:
    """The time that the lease had left is not added, so a keep-alive that comes too late is not acknowledged."""
    cluster = Cluster()
    with cluster.stalled():
        assert TTL_MS == cluster.keep_alive().result.granted_ms
        cluster.nodes.tick(9)
        late = cluster.keep_alive()
        assert not late.replies
    assert isinstance(late.result, LeaseExpired)


def test_a_keep_alive_that_a_gate_blocks_stays_queued() -> None:
    """It is proposed when the gate opens, while the stall still lasts."""
    cluster = Cluster()
    replica = cluster.leader.replica()
    with cluster.stalled():
        gate = PaceGate(replica.raft, cluster.leader.server.env.timers)
        gate.allow(0)
        replica.writes.gates.add(gate)
        asked = cluster.keep_alive()
        assert not asked.replies
        cluster.nodes.tick(PACE_TICKS)
        assert TTL_MS == asked.result.granted_ms


def test_a_lease_passes_the_queue_only_when_it_needs_to() -> None:
    """Its other keep-alives wait, so a client that sends them in a loop takes no room from others."""
    cluster = Cluster()
    with cluster.stalled():
        asked = [cluster.ask(KeepAlive(cluster.lease, ANYBODY)) for _ in range(20)]
        cluster.nodes.tick(20)
        assert 3 <= sum(bool(each.replies) for each in asked) <= 8
    assert cluster.is_held()


@pytest.mark.parametrize("flood", ["many leases", "the same lease", "touches"])
def test_a_flood_of_renewals_leaves_room_for_another_user(monkeypatch: pytest.MonkeyPatch, flood: str) -> None:
    """The flood is ahead in the queue, and exceeds both the limit on unapplied renewals and the size of an entry."""
    monkeypatch.setattr(early_renewals, "KEEP_ALIVES_MAX", 64)
    monkeypatch.setattr(early_renewals, "KEY_RENEWALS_MAX", 64)
    holder, other = Requester(UserId(7)), Requester(UserId(8))
    cluster = Cluster(holder=holder, entry_commands_max=4)
    cluster.ask(Put(b"k", b"", ttl_ms=TTL_MS))
    renewals: list[Operation] = [Touch(b"k", TTL_MS) if flood == "touches" else KeepAlive(cluster.lease, other)] * 80
    if flood == "many leases":
        leases = [cluster.ask(Lock(b"%d" % each, 60_000, requester=other)).result.claim for each in range(80)]
        renewals = [KeepAlive(lease, other) for lease in leases]
    with cluster.stalled():
        for renewal in renewals:
            cluster.ask(renewal)
        for _ in range(6):
            assert TTL_MS == cluster.ask(KeepAlive(cluster.lease, holder), ticks=4).result.granted_ms
        assert sum(len(batch) for _, batch in cluster.leader.replica().writes.unapplied_batches()) < 75
    assert cluster.is_held()


def test_a_flood_of_keep_alives_does_not_delay_the_renewal_of_a_key(monkeypatch: pytest.MonkeyPatch) -> None:
    """Without access control, one client can reach the limit on keep-alives."""
    monkeypatch.setattr(early_renewals, "KEEP_ALIVES_MAX", 8)
    cluster = Cluster()
    leases = [cluster.ask(Lock(b"%d" % each, 60_000)).result.claim for each in range(10)]
    cluster.ask(Put(b"k", b"", ttl_ms=TTL_MS))
    with cluster.stalled():
        flood = [cluster.ask(KeepAlive(lease, ANYBODY)) for lease in leases]
        cluster.nodes.tick(4)
        assert 8 == sum(bool(each.replies) for each in flood)
        touch = cluster.ask(Touch(b"k", 5 * TTL_MS), ticks=10)
    assert touch.result.succeeded
