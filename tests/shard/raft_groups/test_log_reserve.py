"""A full disk stops client writes, but not votes and elections, which use the log's reserved space."""

import pytest

from raftcache.clock import NS_PER_MS
from raftcache.errors import StorageFull
from raftcache.model.ids import Index, ReplicaId, Term
from raftcache.raft.messages import AppendEntriesReply, EntryKind, LogEntry, RequestVote, VoteReply
from raftcache.raft.ready import HardState, Ready
from raftcache.shard.raft_groups.log_reserve import allocate_reserve, partition_ready
from raftcache.shard.rpc.messages import PEER_HEALTH
from raftcache.statemachine.codec import adds_data, encode_batch
from raftcache.statemachine.model.slots import slot_of
from raftcache.statemachine.operations import Command, Delete, GetResult, OpenSession, Operation, Put, WriteResult
from tests.framework.nodes.cluster import InProcessCluster, InProcessNode, RecordedRpc

ME, PEER = ReplicaId(1), ReplicaId(2)


def cluster() -> tuple[InProcessCluster, InProcessNode, InProcessNode, InProcessNode]:
    """The leader, another node, and one whose disk takes not one byte more than it has, nor its log any data of clients."""
    nodes = InProcessCluster(3, segment_bytes=256 << 10)
    leader = nodes.lead()
    other, full = (node for node in nodes if node is not leader)
    nodes.tick(12)
    full.disk.capacity_bytes = full.disk.used_bytes()
    for number in range(1_000):
        if full.engine.log.full_reason:
            return nodes, leader, other, full
        assert isinstance(nodes.put(leader, b"k%d" % number, b"v" * 4000).result, WriteResult)
        if full.engine.log.wal.wants_spare:
            nodes.tick()
    raise AssertionError("the log takes everything")


@pytest.mark.slow
def test_node_with_a_full_disk_elects_a_leader_and_lets_it_serve() -> None:
    """A node with a full disk still votes, and uses its log reserve for the new leader's first entry."""
    nodes, leader, other, full = cluster()
    for number in range(5):
        nodes.put(leader, b"last%d" % number, b"v")
    leader.crash()
    assert nodes.lead() in (other, full)
    found = nodes.get(nodes.lead(), b"last4").result
    assert isinstance(found, GetResult)
    assert found.entry is not None


@pytest.mark.slow
def test_votes_need_no_space_at_all() -> None:
    """With even the log reserve used up, a leader is elected, and serves requests once there is space."""
    nodes, leader, other, full = cluster()
    for number in range(60):
        nodes.put(leader, b"k%d" % number, b"v" * 4000)
    leader.crash()
    nodes.until(other.leads, "a leader")
    full.disk.capacity_bytes = None
    assert isinstance(nodes.get(nodes.lead(), b"k59").result, GetResult)


@pytest.mark.slow
def test_what_waits_for_space_does_not_grow() -> None:
    """The queue of writes that wait for log space stays bounded, and is acknowledged as soon as there is space."""
    nodes, leader, other, full = cluster()
    nodes.put(leader, b"k", b"v")
    waiting = len(full.engine.log._batch)
    nodes.tick(300)
    assert len(full.engine.log._batch) <= waiting + 2
    full.disk.capacity_bytes = None
    other.crash()
    late = nodes.put(leader, b"k")
    nodes.until(lambda: bool(late.replies), "the write")
    assert isinstance(late.result, WriteResult)


@pytest.mark.slow
def test_full_node_with_the_longest_log_can_become_leader() -> None:
    """A full node with the longest log writes its held entries to the reserve and campaigns, because nobody else can
    win.
    """
    nodes, leader, other, full = cluster()
    nodes.isolate(other)
    nodes.put(leader, b"k", b"v")
    nodes.isolate(leader)
    leader.crash()
    nodes.heal()
    assert full is nodes.lead()


@pytest.mark.slow
def test_nothing_is_taken_that_no_majority_could_keep() -> None:
    """With one disk full and another node dead, accepted writes are kept, new puts are refused and deletes succeed."""
    nodes, leader, other, full = cluster()
    full.disk_free = 0
    nodes.tick(30)
    assert isinstance(nodes.put(leader, b"k").result, WriteResult), "two of three have room"
    other.crash()
    late = nodes.put(leader, b"late", timeout_ns=60_000 * NS_PER_MS)
    nodes.tick(20)
    assert isinstance(late.result, WriteResult)
    refused = nodes.put(leader, b"k").result
    assert isinstance(refused, StorageFull)
    assert f"full on n{full.node}" in refused.message
    assert isinstance(nodes.ask(leader, Delete(b"k")).result, WriteResult)
    full.disk_free, full.disk.capacity_bytes = 1 << 40, None
    nodes.tick(30)
    assert isinstance(nodes.put(leader, b"k").result, WriteResult)


@pytest.mark.slow
def test_full_nodes_do_not_ask_each_other_about_every_shard() -> None:
    """Nodes with full disks do not poll each other about every shard on every tick."""
    nodes = InProcessCluster(3, shards=20)
    nodes.tick(12)
    for node in nodes:
        node.disk_free = 0
    nodes.tick(20)
    requests: list[RecordedRpc] = []

    def noted(call: RecordedRpc) -> bool:
        if call.kind == PEER_HEALTH.number:
            requests.append(call)
        return False

    nodes.hold_calls = noted
    nodes.tick(20)
    assert 2 * len(nodes.nodes) * (len(nodes.nodes) - 1) == len(requests), "each node asks each other once a second"


@pytest.mark.slow
def test_leader_that_comes_back_does_not_refuse_for_what_was_once() -> None:
    """A re-elected leader does not refuse writes because of full disks that it saw in an earlier term."""
    nodes, leader, other, full = cluster()
    full.disk_free = 0
    nodes.tick(30)
    other.crash()
    nodes.tick(20)
    assert isinstance(nodes.put(leader, b"k").result, StorageFull)
    full.disk_free, full.disk.capacity_bytes = 1 << 40, None
    other.start()
    nodes.make_leader(other)
    nodes.tick(30)
    nodes.make_leader(leader)
    assert isinstance(nodes.put(leader, b"k").result, WriteResult)


@pytest.mark.slow
def test_deletes_go_on_until_the_reserve_is_for_leaders() -> None:
    """With every disk full, puts are refused and deletes succeed, until only the reserve for elections is left."""
    nodes = InProcessCluster(3, segment_bytes=64 << 10)
    leader = nodes.lead()
    nodes.tick(12)
    for node in nodes:
        node.disk_free, node.disk.capacity_bytes = 0, node.disk.used_bytes()
    nodes.tick(12)
    assert isinstance(nodes.put(leader, b"k").result, StorageFull)
    results: list[object] = []
    while not results or isinstance(results[-1], WriteResult):
        results.append(nodes.ask(leader, Delete(b"k" * 400)).result)
        if len(results) % 20 == 0:
            nodes.tick(10)
    assert isinstance(results[-1], StorageFull)
    assert len(results) > 20
    assert not leader.engine.log._batch
    leader.crash()
    assert isinstance(nodes.get(nodes.lead(), b"k").result, GetResult)


def test_state_is_not_stored_where_it_would_be_lost() -> None:
    """The state is not flushed to a disk without space, because a failed LMDB commit would lose it."""
    nodes = InProcessCluster(1, memtable_bytes=1)
    node = nodes.lead()
    nodes.put(node, b"before")
    nodes.tick(30)
    replica = node.replica()
    node.disk_free = nodes.settings.storage.disk_free_bytes_min // 2
    nodes.ask(node, Delete(b"other"))
    nodes.tick(30)
    assert replica.machine is not None
    assert not replica.machine.write_back.unstored_bytes, "writes are refused already; that is what the rest is for"
    node.disk_free = 0
    nodes.ask(node, Delete(b"before"))
    nodes.tick(30)
    assert replica.machine.write_back.unstored_bytes
    node.engine.storage.checkpointer.request(replica)
    nodes.tick()
    assert not node.engine.storage.checkpointer.running
    node.disk_free = 1 << 40
    nodes.tick(30)
    assert not replica.machine.write_back.unstored_bytes


def batch(*operations: Operation) -> bytes:
    return encode_batch([Command(operation, slot_of(b"k")) for operation in operations], proposed_ms=0)


def test_what_adds_to_the_state_is_told_by_its_first_command() -> None:
    """Whether a batch grows the state is decided by its first command, also for deletes in sessions."""
    assert adds_data(batch(Put(b"k", b"v"), Delete(b"k")))
    assert not adds_data(batch(Delete(b"k")))
    assert not adds_data(batch(OpenSession()))


def test_reserve_goes_to_what_has_no_data_of_clients() -> None:
    """The log reserve goes to entries without client data, and to the entries held back before them if those fit."""
    replica = InProcessCluster(1)[1].replica()
    key = replica.replica_id

    def ready(number: int, data: bytes, kind: EntryKind = EntryKind.COMMANDS) -> Ready:
        return Ready(number, entries=[LogEntry(Term(1), Index(number), kind, data)], must_sync=True)

    put, delete = ready(1, batch(Put(b"k", b"v" * 1000))), ready(2, batch(Delete(b"k")))
    first, after = ready(3, b"", EntryKind.EMPTY), ready(4, batch(Delete(b"k")))
    asks = Ready(5, messages_after_persist=[RequestVote(PEER, ME, Term(2), Index(4), Term(1))])
    assert {} == allocate_reserve([(replica, put), (replica, delete)], 10_000)
    assert {key: 2} == allocate_reserve([(replica, delete), (replica, put)], 10_000)
    assert {key: 3} == allocate_reserve([(replica, each) for each in (put, delete, first, after)], 10_000)
    assert {key: 5} == allocate_reserve([(replica, each) for each in (put, delete, asks)], 10_000)
    assert {} == allocate_reserve([(replica, put), (replica, first)], 1_000)


def test_acknowledgements_wait_for_the_log_and_votes_do_not() -> None:
    """On a full log, votes leave at once and acknowledgements wait until their entries are durable."""
    state = HardState(Term(2), PEER)
    acknowledged = AppendEntriesReply(PEER, ME, Term(1), Index(7))
    refused = AppendEntriesReply(PEER, ME, Term(2), Index(0), rejected=True)
    vote = VoteReply(PEER, ME, Term(2), granted=True, pre=False)
    entry = LogEntry(Term(1), Index(7), EntryKind.EMPTY, b"")
    ready = Ready(9, state, [entry], messages_after_persist=[acknowledged, refused, vote], must_sync=True)
    now, later = partition_ready(ready)
    assert Ready(0, state, messages_after_persist=[refused, vote]) == now
    assert Ready(9, None, [entry], messages_after_persist=[acknowledged], must_sync=True) == later
    assert (None, later) == partition_ready(later)


def test_data_behind_a_removal_counts_as_data() -> None:
    """An entry that has puts behind an eviction counts as client data, so it cannot use the reserve for elections."""
    removal, put = Command(Delete(b"k"), slot_of(b"k")), Command(Put(b"k", b"v"), slot_of(b"k"))
    entries = [encode_batch([removal, last], proposed_ms=1, time_of_day=(1, 1)) for last in (removal, put)]
    assert [False, True] == [adds_data(entry) for entry in entries]
