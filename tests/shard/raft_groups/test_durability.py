"""What becomes durable, when, and what a slow or a full disk does to it."""

import contextlib
import itertools
from collections.abc import Iterator

import pytest

from raftcache.clock import NS_PER_MS
from raftcache.errors import OutcomeUnknown, StorageFull
from raftcache.model.ids import Index, NodeId, ShardId, Term
from raftcache.raft.core import Raft
from raftcache.raft.messages import AppendEntriesReply, VoteReply
from raftcache.raft.ready import Ready
from raftcache.shard.raft_groups.lifecycle import BACKOFF_TICKS_MIN
from raftcache.shard.raft_groups.log_writer import READIES_HELD_MAX
from raftcache.statemachine.model.slots import slot_of
from raftcache.statemachine.operations import (
    Delete,
    GetResult,
    Increment,
    OpenSession,
    SessionResult,
    SessionStamp,
    WriteResult,
)
from raftcache.storage.state.page_usage import PageUsage
from raftcache.storage.wal.wal import ReplicaWrite, Wal
from tests.framework.fakes.disk import SECTOR_BYTES, SimulatedCrash
from tests.framework.nodes.cluster import (
    SHARD,
    InProcessCluster,
    InProcessNode,
    PendingRequest,
    administer,
    at_end_nothing_in_flight,
)
from tests.framework.nodes.metadata import cluster_info


def others(nodes: InProcessCluster, node: InProcessNode) -> list[InProcessNode]:
    return [other for other in nodes if other is not node]


def slow(count: int = 1, **options: object) -> InProcessCluster:
    """Nodes that sync in a thread."""
    return InProcessCluster(count, sync_inline_below_us=-1, **options)  # type: ignore[arg-type]


# --- The order of things ------------------------------------------------------------------------------------------


@pytest.mark.interpreted
def test_readies_are_persisted_in_the_order_in_which_they_were_taken(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each `Ready` is reported as persisted in order, after the sync that covers it."""
    nodes = slow()
    node = nodes.lead()
    synced, persisted, reported = [0], Raft.persisted, []
    sync = Wal.sync

    def count(self: Wal) -> None:
        sync(self)
        synced[0] += 1

    def report(self: Raft, ready: Ready) -> None:
        reported.append((ready.number, synced[0]))
        persisted(self, ready)

    monkeypatch.setattr(Wal, "sync", count)
    monkeypatch.setattr(Raft, "persisted", report)
    node.scheduler.hold = True
    for number in range(5):
        nodes.put(node, b"k%d" % number)
        assert all(each <= synced[0] for _, each in reported)
    assert 1 == len(node.scheduler.blocking), "one sync at a time"
    before = len(reported)
    node.scheduler.step_blocking()
    assert before == len(reported), "nothing is reported in the thread"
    node.scheduler.hold = False
    nodes.run()
    numbers = [number for number, _ in reported]
    assert sorted(numbers) == numbers
    assert len(numbers) > before


def test_no_acknowledgement_or_vote_leaves_while_its_sync_is_in_flight() -> None:
    """A follower whose disk hangs acknowledges nothing and votes for nobody, but still responds to heartbeats."""
    nodes = slow(3)
    leader = nodes.lead()
    follower = others(nodes, leader)[0]
    nodes.run()
    follower.scheduler.hold = True
    follower.network.sent.clear()
    nodes.put(leader, b"k")
    nodes.tick(5)
    sent = [type(message).__name__ for _, shard, message in follower.network.sent if shard == SHARD]
    assert "HeartbeatReply" in sent
    assert "AppendEntriesReply" not in sent
    follower.scheduler.hold = False
    nodes.run()
    promises = [m for _, s, m in follower.network.sent if s == SHARD and isinstance(m, AppendEntriesReply)]
    assert promises


@pytest.mark.slow
def test_slow_disk_stops_neither_heartbeats_nor_the_other_shards_reads() -> None:
    """Pitfall 43: while one sync takes for ever, on every node, the loops go on: nobody is voted out, reads are answered."""
    nodes = slow(3, shards=2)
    leader = nodes.lead()
    nodes.make_leader(leader, ShardId(2))
    nodes.put(leader, b"k")
    nodes.run()
    term = leader.replica().raft.term
    for node in nodes:
        node.scheduler.hold = True
    write = nodes.put(leader, b"other", timeout_ns=30_000 * NS_PER_MS)
    nodes.tick(30)
    assert leader.leads()
    assert term == leader.replica().raft.term
    assert isinstance(nodes.get(leader, b"k").result, GetResult)
    for node in nodes:
        node.scheduler.hold = False
    nodes.run()
    assert isinstance(write.result, WriteResult)


def test_writes_that_come_during_a_sync_are_one_entry_when_it_ends() -> None:
    """Writes that arrive during a sync become one log entry when it ends."""
    nodes = slow(3)
    leader = nodes.lead()
    nodes.run()
    leader.scheduler.hold = True
    first = nodes.put(leader, b"k0")
    appended = leader.replica().raft.log.last_index
    later = [nodes.put(leader, b"k%d" % number) for number in range(1, 5)]
    assert appended == leader.replica().raft.log.last_index
    leader.scheduler.hold = False
    nodes.run()
    assert isinstance(first.result, WriteResult)
    assert {appended + 1} == {asked.replies[0].index for asked in later}


def test_sync_that_ends_when_the_node_has_closed_is_followed_by_nothing() -> None:
    """Work that waits for a sync to end is not run if the node has closed meanwhile."""
    nodes = slow()
    node = nodes.lead()
    node.scheduler.hold = True
    nodes.put(node, b"k")
    ran: list[int] = []
    node.engine.log.between_syncs("late", lambda: ran.append(1))
    node.engine.close()
    while node.scheduler.step():
        pass
    assert [] == ran


@pytest.mark.slow
@pytest.mark.interpreted
def test_housekeeping_comes_to_its_turn_between_two_syncs_under_load(monkeypatch: pytest.MonkeyPatch) -> None:
    """Housekeeping gets the log between two syncs even under constant load, and does not pile up."""
    nodes = slow()
    node = nodes.lead()
    collected = []
    collect = Wal.delete_unneeded_segments
    monkeypatch.setattr(Wal, "delete_unneeded_segments", lambda self: (collected.append(1), collect(self))[1])
    node.scheduler.hold = True
    for _ in range(100):
        # Whenever a sync is done, the next group is there already.
        nodes.put(node, b"k", run=False)
        node.clock.advance_ns(nodes.settings.raft.tick_ns)
        node.engine.tick()
        nodes.run()
        if node.scheduler.blocking:
            node.scheduler.step_blocking()
        nodes.run()
        assert len(node.engine.log._between_syncs) <= 3
    assert 5 <= len(collected) <= 10


def test_sync_mark_is_written_off_the_loop_on_a_slow_disk() -> None:
    """On a slow disk the log's sync mark is written off the event loop, where it would delay heartbeats."""
    nodes = slow()
    node = nodes.lead()
    nodes.put(node, b"k")
    node.scheduler.hold = True
    nodes.tick(10)
    assert 1 == len(node.scheduler.blocking)
    assert node.engine.log.syncing
    write = nodes.put(node, b"meanwhile")
    assert [] == write.replies
    node.scheduler.hold = False
    nodes.run()
    assert isinstance(write.result, WriteResult)


def test_shutdown_waits_for_the_sync_in_flight() -> None:
    """A shutdown waits for the sync in flight, and the write that it covers is acknowledged and kept."""
    nodes = slow()
    node = nodes.lead()
    node.scheduler.hold = True
    write = nodes.put(node, b"k")
    assert node.engine.log.syncing
    node.stop()
    assert write.replies
    node.start()
    nodes.lead()
    assert isinstance(nodes.get(node, b"k").result, GetResult)


@pytest.mark.slow
def test_readies_with_nothing_to_persist_are_not_kept_while_a_sync_is_in_flight() -> None:
    """While a disk hangs, the `Ready`s of heartbeats do not accumulate."""
    nodes = slow(3)
    leader = nodes.lead()
    nodes.run()
    for node in nodes:
        node.scheduler.hold = True
    nodes.put(leader, b"k", timeout_ns=600_000 * NS_PER_MS)
    nodes.tick(200)
    assert len(leader.engine.log._batch) < 10


@pytest.mark.slow
@pytest.mark.parametrize("inline", [True, False])
def test_group_of_one_loses_nothing_to_a_power_cut(inline: bool) -> None:
    """Pitfall 22: a group of one keeps every acknowledged write after a power cut at any disk operation."""
    cuts = 0
    for step in range(200):
        nodes = InProcessCluster(1, seed=step) if inline else slow(seed=step)
        node = nodes.lead()
        asked: list[tuple[bytes, PendingRequest]] = []
        node.disk.crash_at = node.disk.operations + step
        with contextlib.suppress(SimulatedCrash):
            for number in range(20):
                key = b"k%d" % number
                asked.append((key, nodes.put(node, key, run=False)))
                if number % 2:
                    nodes.run()
            break
        cuts += 1
        node.crash(power_cut=True)
        node.start()
        nodes.lead()
        acknowledged = [key for key, each in asked if each.replies and isinstance(each.result, WriteResult)]
        found = [nodes.get(node, key).result for key in acknowledged]
        lost = [key for key, each in zip(acknowledged, found, strict=True) if getattr(each, "entry", None) is None]
        assert [] == lost, f"acknowledged, and gone after a power cut at step {step}"
    assert cuts > 10


@pytest.mark.slow
@pytest.mark.parametrize("count", [1, 3])
def test_power_cut_of_all_nodes_with_torn_sectors_needs_no_operator(count: int) -> None:
    """Every node keeps a random half of the sectors of its last write. No node takes that for damage, and all go on serving.

    This checks the guarantee of durability across a power failure of all nodes.
    """
    nodes = slow(count)
    for round_ in range(5):
        leader, key = nodes.lead(), b"k%d" % round_
        assert isinstance(nodes.put(leader, key).result, WriteResult)
        for node in nodes:
            node.scheduler.hold = True
        nodes.put(leader, b"torn", b"x" * 2_000 + bytes(2_000) + b"x" * 2_000)
        for node in nodes:
            path = node.engine.log.wal._tail.current.path
            written, synced = node.disk.content(path), node.disk.survivor().content(path)
            assert written != synced
            sectors = [slice(at, at + SECTOR_BYTES) for at in range(0, len(written), SECTOR_BYTES)]
            node.crash()
            node.disk.damage(path, b"".join(nodes.random.choice([written, synced])[sector] for sector in sectors))
        for node in nodes:
            node.start()
        assert nodes.get(nodes.lead(), key).result.entry is not None
        assert [] == [event for node in nodes for event in node.observer.of("log_damaged")]


# --- A full disk --------------------------------------------------------------------------------------------------


def fill(nodes: InProcessCluster, node: InProcessNode) -> None:
    """From here on `node`'s disk takes not one byte more than it has."""
    node.disk.capacity_bytes = node.disk.used_bytes()


@pytest.mark.slow
def test_full_disk_refuses_writes_transfers_leadership_and_comes_back() -> None:
    """A node with a full disk keeps running, loses its leaderships within a second, and rejoins when there is space."""
    nodes = InProcessCluster(3, segment_bytes=64 << 10)
    with at_end_nothing_in_flight(nodes):
        leader = nodes.lead()
        nodes.tick(2)
        fill(nodes, leader)
        value = b"x" * 8000
        asked = [nodes.put(leader, b"k%d" % number, value, timeout_ns=20_000 * NS_PER_MS) for number in range(30)]
        nodes.until(lambda: not leader.leads() and any(n.leads() for n in nodes), "another leader")
        nodes.until(lambda: all(each.replies for each in asked), "all replies", ticks=250)
        assert leader.server is not None, leader.fatal_reason
        # What was proposed here and committed by the others is unknown here until it is on this disk, too.
        assert {WriteResult, StorageFull, OutcomeUnknown} >= {type(each.result) for each in asked}
        assert not leader.engine.core.leader_transfers.accepts_leadership
        leader.disk.capacity_bytes = None
        nodes.until(
            lambda: leader.engine.core.leader_transfers.accepts_leadership and nodes.caught_up(),
            "the node to take part again",
        )
        assert "disk_recovered" in leader.observer.names()


@pytest.mark.slow
def test_node_with_a_full_log_still_votes() -> None:
    """A node whose log is full still sends votes, because they need no log space."""
    nodes = InProcessCluster(3, shards=2, segment_bytes=64 << 10)
    leader = nodes.lead()
    victim, third = others(nodes, leader)
    for shard in (ShardId(0), ShardId(2)):
        nodes.make_leader(leader, shard)
    nodes.tick(2)
    fill(nodes, victim)
    for number in range(20):
        nodes.put(leader, b"k%d" % number, b"x" * 8000)
    nodes.tick(2)
    assert victim.engine.log.full_reason
    held = {replica.shard for replica, _ in victim.engine.log._batch}
    free = next(shard for shard in (ShardId(0), SHARD, ShardId(2)) if shard not in held)
    victim.network.sent.clear()
    nodes.isolate(leader)
    nodes.tick(nodes.settings.raft.election_timeout_ticks)
    third.replica(free).raft.campaign(third.clock.monotonic_ns())
    third.engine.ready_queue.add(third.replica(free))
    nodes.run()
    assert third.leads(free)
    assert any(isinstance(m, VoteReply) and m.granted for _, s, m in victim.network.sent if s == free)


@pytest.mark.interpreted
def test_compaction_that_meets_a_full_log_is_not_lost(monkeypatch: pytest.MonkeyPatch) -> None:
    """A compaction that a full log refuses is retried first as soon as it fits."""
    nodes = InProcessCluster(1, segment_bytes=64 << 10)
    node = nodes.lead()
    for number in range(4):
        nodes.put(node, b"k%d" % number, b"x" * 8000)
    replica = node.replica()
    write, compacted = Wal.write, []

    def full(self: Wal, batch: list[ReplicaWrite], *, use_reserve: bool = False) -> None:
        if any(each.entries or each.compact_to for each in batch):
            raise StorageFull("no room")
        write(self, batch, use_reserve=use_reserve)

    def watched(self: Wal, batch: list[ReplicaWrite], *, use_reserve: bool = False) -> None:
        compacted.extend(each.compact_to for each in batch if each.compact_to is not None)
        write(self, batch, use_reserve=use_reserve)

    monkeypatch.setattr(Wal, "write", full)
    node.engine.log.write_later(ReplicaWrite(replica.replica_id, compact_to=replica.raft.applied))
    nodes.put(node, b"more", timeout_ns=60_000 * NS_PER_MS)
    nodes.tick(5)
    assert node.engine.log.full_reason
    monkeypatch.setattr(Wal, "write", watched)
    nodes.tick(2)
    assert [replica.raft.applied - 1] == compacted or compacted, compacted
    assert "" == node.engine.log.full_reason


def test_messages_held_back_by_a_full_log_are_bounded() -> None:
    """A replica that cannot write its log holds back a bounded number of responses, and drops the rest."""
    nodes = InProcessCluster(1)
    node = nodes.lead()
    commit, replica = node.engine.log, node.replica()
    commit.full_reason = "no room"
    promise = AppendEntriesReply(replica.replica_id, replica.replica_id, Term(1), Index(1))
    for number in range(READIES_HELD_MAX + 100):
        ready = Ready(number=number, hard_state=None, entries=[], snapshot=None, snapshot_keeps_log=False)
        ready.messages_after_persist = [promise]
        commit.add(replica, ready)
    assert READIES_HELD_MAX == len(commit._batch)


@pytest.mark.interpreted
def test_new_replica_waits_for_space() -> None:
    """A replica that the metadata assigns to a node with a full log is created once there is space."""
    from dataclasses import replace

    from raftcache.catalog.metadata import ReplicaMetadata

    nodes = InProcessCluster(1, shards=1)
    node = nodes.lead()
    create, free_space = Wal.create, []

    def maybe(self: Wal, *args: object) -> None:
        if not free_space:
            raise StorageFull("no room")
        create(self, *args)  # type: ignore[arg-type]

    metadata = node.engine.metadata
    shard = replace(
        metadata.shards[SHARD],
        shard=ShardId(2),
        ranges=(),
        replicas=(ReplicaMetadata(metadata.next_replica, NodeId(node.node), "joining"),),  # type: ignore[arg-type]
    )
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Wal, "create", maybe)
        node.engine.topology.metadata_cache.adopt(
            replace(
                metadata,
                epoch=metadata.epoch + 1,
                shards=metadata.shards | {ShardId(2): shard},
                next_replica=metadata.next_replica + 1,
            )
        )
        nodes.tick(3)
        assert node.engine.local(ShardId(2)) is None
        free_space.append(True)
        nodes.tick(BACKOFF_TICKS_MIN)
        assert node.engine.local(ShardId(2)) is not None


def test_failed_sync_ends_the_process_and_the_others_go_on() -> None:
    """An fdatasync error ends the process without a reply or retry, and after a restart the node has all that it
    acknowledged.
    """
    nodes = InProcessCluster(3)
    leader = nodes.lead()
    nodes.put(leader, b"before")
    leader.disk.inject("fdatasync", 5)
    asked = nodes.put(leader, b"k")
    assert leader.server is None
    assert leader.fatal_reason
    assert [] == asked.replies
    new = nodes.lead()
    leader.start()
    nodes.until(nodes.caught_up, "the node to be level again")
    assert nodes.get(new, b"before").result.entry is not None  # type: ignore[attr-defined]


@pytest.mark.slow
def test_state_near_its_limit_refuses_what_adds_to_it(monkeypatch: pytest.MonkeyPatch) -> None:
    """A shard near its size limit refuses puts until there is space, and still serves reads and deletes under the same
    leader.
    """
    taken = {SHARD: 0}
    nodes = InProcessCluster(3, shards=2)
    leader = nodes.lead()
    nodes.make_leader(leader, ShardId(2))
    mine, other = (next(k for k in keys() if leader.engine.owner(slot_of(k)) == s) for s in (SHARD, ShardId(2)))
    shards = {each.state.pages: each.shard for node in nodes for each in node.engine.replicas.values()}
    monkeypatch.setattr(PageUsage, "space", lambda self: (taken.get(shards[self], 0), 1000))
    nodes.put(leader, mine)
    session = nodes.ask(leader, OpenSession(), shard=SHARD).result
    taken[SHARD] = 900
    nodes.tick(10)
    for node in nodes:
        refused = nodes.put(node, mine).result
        assert isinstance(refused, StorageFull)
        assert "storage.shard_bytes_max" in refused.message
        assert isinstance(nodes.ask(node, Increment(b"{%s}n" % mine)).result, StorageFull)
        assert isinstance(nodes.get(node, mine).result, GetResult)
        assert isinstance(nodes.put(node, other).result, WriteResult)
        assert "state_full" in node.observer.names()
    assert isinstance(session, SessionResult)
    stamp = SessionStamp(session.session, 1, 1)
    assert isinstance(nodes.ask(leader, Delete(mine), stamp=stamp).result, WriteResult)
    assert leader.leads()
    assert leader.engine.core.leader_transfers.accepts_leadership
    (problem,) = [p for p in administer(nodes, leader.administration.cluster()).problems if "rejects" in p]
    assert "storage.shard_bytes_max" in problem
    taken[SHARD] = 860
    nodes.tick(10)
    assert isinstance(nodes.put(leader, mine).result, StorageFull), "what is at the edge does not flicker"
    taken[SHARD] = 800
    nodes.tick(10)
    assert isinstance(nodes.put(leader, mine).result, WriteResult)
    assert [800, 800, 800] == [node.replica().space.state_bytes for node in nodes]


def keys() -> Iterator[bytes]:
    return (b"k%d" % number for number in itertools.count())


def test_disk_below_its_floor_lets_the_metadata_through() -> None:
    """A disk below its minimum free space refuses client writes, but still accepts metadata changes such as removing a
    replica.
    """
    nodes = InProcessCluster(1)
    node = nodes.lead()
    nodes.lead(ShardId(0))
    node.disk_free = 0
    nodes.tick(10)
    assert isinstance(nodes.put(node, b"k").result, StorageFull)
    responses = {node.node: node.server.status()}
    (problem,) = cluster_info(node.engine.metadata, responses).problems
    assert "the disk of this node is full" in problem
    responses[node.node].write_refusal = ""
    assert not cluster_info(node.engine.metadata, responses).problems
    responses[node.node].findings.notices = {"a certificate expires": "certificate_expires"}
    info = cluster_info(node.engine.metadata, responses)
    assert info.healthy
    assert ["certificate_expires", "too_few_hosts"] == [finding.code for finding in info.findings]
    responses[node.node].findings.problems = {"a certificate has expired": "certificate_expired"}
    assert not cluster_info(node.engine.metadata, responses).healthy
    outcomes: list[object] = []
    node.engine.topology.replicated_metadata.update(lambda metadata: metadata, outcomes.append)
    nodes.run()
    assert 1 == len(outcomes)
    assert not isinstance(outcomes[0], StorageFull)
    node.disk_free = 1 << 40
    nodes.tick(10)
    assert isinstance(nodes.put(node, b"k").result, WriteResult)


@pytest.mark.slow
def test_leadership_stays_where_every_disk_is_low() -> None:
    """When every disk is low, writes are refused, reads go on, and no leadership is transferred."""
    nodes = InProcessCluster(3)
    with at_end_nothing_in_flight(nodes):
        leader = nodes.lead()
        assert isinstance(nodes.put(leader, b"k", b"v").result, WriteResult)
        for node in nodes:
            node.disk_free = 0
        nodes.until(
            lambda: all(node.engine.core.space_guard.write_refusal for node in nodes), "every node to refuse writes"
        )
        nodes.tick(10)
        before = {node.node: node.replica().raft.term for node in nodes}
        nodes.tick(50)
        after = {node.node: node.replica().raft.term for node in nodes}
        assert before == after
        assert isinstance(nodes.put(nodes.lead(), b"k", b"w").result, StorageFull)
        found = nodes.get(nodes.lead(), b"k").result
        assert isinstance(found, GetResult)
        assert found.entry is not None
        assert b"v" == found.entry.value


@pytest.mark.slow
def test_replica_that_lost_what_it_acknowledged_is_reported() -> None:
    """The leader reports a replica whose log ends before what it acknowledged, even if no handshake noticed."""
    nodes = InProcessCluster()
    leader = nodes.lead()
    follower = others(nodes, leader)[0]
    nodes.until(nodes.caught_up, "all to be level")
    copy = follower.disk.survivor()
    for number in range(5):
        nodes.put(leader, b"k%d" % number)
    nodes.until(nodes.caught_up, "the follower to have them")
    follower.crash()
    follower.disk = copy
    follower.start()
    nodes.until(lambda: bool(follower.observer.of("log_regressed")), "a word")
    nodes.put(leader, b"next")
    nodes.until(nodes.caught_up, "it to have all again")
    nodes.until(lambda: {"shard": SHARD, "leads": True, "times": 1} in leader.observer.of("log_regressed"), "its word")
    nodes.tick(30)
    assert 1 == leader.observer.of("log_regressed").count({"shard": SHARD, "leads": True, "times": 1}), "once is enough"


def test_the_next_segment_is_created_without_waiting_for_a_tick() -> None:
    """A log that fills several segments between two ticks has a spare one after each write."""
    nodes = InProcessCluster(1, segment_bytes=64 << 10)
    leader = nodes.lead()
    wal = leader.engine.log.wal
    created = wal.stats.segments_created
    for number in range(30):
        assert isinstance(nodes.put(leader, b"k%d" % number, b"x" * 8000).result, WriteResult)
        assert not wal.wants_spare
    assert wal.stats.segments_created >= created + 3
