"""Linearizable reads at the client's node: what a follower serves itself, and what it leaves to the leader."""

from collections.abc import Callable, Iterator

import pytest

from raftcache.clock import NS_PER_MS
from raftcache.errors import Unavailable
from raftcache.model.ids import Index, ShardId, Term
from raftcache.raft.messages import AppendEntries, Message, ReadIndexReply, ReadIndexRequest, SnapshotMeta
from raftcache.shard.replica.pending_requests import ReadCounts
from raftcache.shard.replica.reads import FOLLOWER_LAG_ENTRIES_MAX
from raftcache.statemachine.model.slots import slot_of
from raftcache.statemachine.operations import GetResult, Put, Scan, ScanResult, TtlKind, WriteResult
from tests.framework.nodes.cluster import (
    SHARD,
    InProcessCluster,
    InProcessNode,
    PendingRequest,
    at_end_nothing_in_flight,
)

LEADER, FOLLOWER, THIRD = 1, 2, 3


@pytest.fixture
def nodes() -> Iterator[InProcessCluster]:
    """Three nodes that sync in a thread. The first one leads, and all have applied the value `old` of the key `k`."""
    nodes = InProcessCluster(3, sync_inline_below_us=-1)
    nodes.put(nodes.make_leader(nodes[LEADER]), b"k", b"old")
    nodes.until(nodes.caught_up, "all replicas to apply the write")
    for node in nodes:
        node.engine.pending.read_counts = ReadCounts()
        node.engine.router.forwarded = 0
        node.network.sent.clear()
    with at_end_nothing_in_flight(nodes):
        yield nodes


def value(asked: PendingRequest) -> bytes | None:
    result = asked.result
    assert isinstance(result, GetResult), result
    return result.entry.value if result.entry is not None else None


def counts(node: InProcessNode) -> ReadCounts:
    return node.engine.pending.read_counts


def sent_by(node: InProcessNode) -> list[type]:
    return [type(message) for _, shard, message in node.network.sent if shard == SHARD]


def withhold(kind: type, sender: InProcessNode, receiver: InProcessNode) -> Callable[[], None]:
    """Holds back the messages of one kind from `sender` to `receiver`. Returns a function that lets them arrive."""
    network, held = sender.network, list[tuple[ShardId, Message]]()
    send = network.send

    def filtered(node: int, shard: ShardId, message: Message) -> None:
        if node == receiver.node and type(message) is kind:
            held.append((shard, message))
        else:
            send(node, shard, message)

    def release() -> None:
        del network.send
        receiver.engine.on_messages(sender.node, held)
        sender.nodes.run()

    network.send = filtered  # type: ignore[method-assign]
    return release


def test_follower_serves_the_newest_value_after_one_round_trip(nodes: InProcessCluster) -> None:
    """A read right after a write costs one request and one response, forwards nothing, and waits for no heartbeat."""
    nodes.put(nodes[LEADER], b"k", b"new")
    for node in nodes:
        node.network.sent.clear()
    assert b"new" == value(nodes.get(nodes[FOLLOWER], b"k"))
    assert [[ReadIndexReply], [ReadIndexRequest], []] == [sent_by(node) for node in nodes]
    assert (ReadCounts(by_follower=1), 0) == (counts(nodes[FOLLOWER]), nodes[FOLLOWER].engine.router.forwarded)


def test_follower_serves_scans(nodes: InProcessCluster) -> None:
    """A scan at a follower sees the newest write, and is not forwarded."""
    nodes.put(nodes[LEADER], b"l")
    page = nodes.ask(nodes[FOLLOWER], Scan(b"", None), shard=SHARD).result
    assert isinstance(page, ScanResult)
    assert ([b"k", b"l"], 1) == ([entry.key for entry in page.entries], counts(nodes[FOLLOWER]).by_follower)


@pytest.mark.slow
def test_reads_of_many_shards_leave_in_one_flush(monkeypatch: pytest.MonkeyPatch) -> None:
    """Reads of eight shards make one request for each shard, and all of these leave together."""
    nodes = InProcessCluster(3, shards=8)
    for shard in range(1, 9):
        nodes.make_leader(nodes[1 + 2 * (shard % 2)], ShardId(shard))
    network, flushes = nodes[FOLLOWER].network, []
    flush = network.flush

    def counting_flush() -> None:
        flushes.append(len(network._waiting))
        flush()

    monkeypatch.setattr(network, "flush", counting_flush)
    keys = [b"k%d" % number for number in range(100)]
    assert 8 == len({nodes[FOLLOWER].engine.owner(slot_of(key)) for key in keys})
    asked = [nodes.get(nodes[FOLLOWER], key, run=False) for key in keys]
    nodes.run()
    assert ([None] * 100, [8]) == ([value(each) for each in asked], [count for count in flushes if count])


def test_read_does_not_share_a_request_that_left_before_it(nodes: InProcessCluster) -> None:
    """A read that arrives while an earlier one waits for its response sees a write that was acknowledged in between."""
    release = withhold(ReadIndexReply, nodes[LEADER], nodes[FOLLOWER])
    first = nodes.get(nodes[FOLLOWER], b"k")
    nodes.put(nodes[LEADER], b"k", b"new")
    second = nodes.get(nodes[FOLLOWER], b"k")
    release()
    assert (b"old", b"new") == (value(first), value(second))


def test_read_waits_for_an_append_that_its_read_index_has_overtaken(nodes: InProcessCluster) -> None:
    """A follower that gets the read index before the entry serves the read when the entry arrives, without a tick."""
    release = withhold(AppendEntries, nodes[LEADER], nodes[FOLLOWER])
    nodes.put(nodes[LEADER], b"k", b"new")
    asked = nodes.get(nodes[FOLLOWER], b"k")
    assert [] == asked.replies
    release()
    assert (b"new", ReadCounts(by_follower=1)) == (value(asked), counts(nodes[FOLLOWER]))


def test_write_at_a_follower_does_not_take_its_reads_along(nodes: InProcessCluster) -> None:
    """A write that is forwarded leaves the reads that are queued at the follower where they are."""
    asked = nodes.get(nodes[FOLLOWER], b"k", run=False)
    assert isinstance(nodes.put(nodes[FOLLOWER], b"other").result, WriteResult)
    assert (b"old", ReadCounts(by_follower=1)) == (value(asked), counts(nodes[FOLLOWER]))


# --- A follower that is cut off, paused or behind -----------------------------------------------------------------------


def test_follower_that_is_cut_off_serves_nothing(nodes: InProcessCluster) -> None:
    """An isolated follower refuses a read in the end, and never returns the value that it still has."""
    nodes.isolate(nodes[FOLLOWER])
    nodes.put(nodes[LEADER], b"k", b"new")
    asked = nodes.get(nodes[FOLLOWER], b"k")
    nodes.until(lambda: bool(asked.replies), "the reply")
    assert isinstance(asked.result, Unavailable)


def test_follower_that_returns_serves_the_read_that_waited(nodes: InProcessCluster) -> None:
    """A read at a follower that is cut off for a moment returns the newest value once the link is back."""
    nodes.isolate(nodes[FOLLOWER])
    nodes.put(nodes[LEADER], b"k", b"new")
    asked = nodes.get(nodes[FOLLOWER], b"k")
    nodes.tick(4)
    nodes.heal()
    nodes.tick()
    assert b"new" == value(asked)


def test_paused_follower_does_not_serve_what_a_new_leader_has_replaced(nodes: InProcessCluster) -> None:
    """A follower that slept through a leader change and a write asks the old leader in vain, and then the new one."""
    paused = nodes[FOLLOWER]
    server, paused.server = paused.server, None
    nodes.put(nodes.make_leader(nodes[THIRD]), b"k", b"new")
    nodes.tick(2 * nodes.settings.raft.election_timeout_ticks)
    paused.server = server
    asked = nodes.get(paused, b"k")
    assert ([], [ReadIndexRequest]) == (asked.replies, sent_by(paused))
    nodes.until(lambda: bool(asked.replies), "the reply", ticks=4)
    assert b"new" == value(asked)


def test_follower_that_is_far_behind_redirects_at_once(nodes: InProcessCluster) -> None:
    """A follower that learns how far it lags redirects the read, forwards later ones, and resumes when it has caught
    up.
    """
    follower = nodes[FOLLOWER]
    release = withhold(AppendEntries, nodes[LEADER], follower)
    for _ in range(FOLLOWER_LAG_ENTRIES_MAX + 1):
        nodes.put(nodes[LEADER], b"k", b"new")
    assert [b"new", b"new"] == [value(nodes.get(follower, b"k")) for _ in range(2)]
    assert (ReadCounts(redirected=1), 1) == (counts(follower), sent_by(follower).count(ReadIndexRequest))
    release()
    assert (b"new", 1) == (value(nodes.get(follower, b"k")), counts(follower).by_follower)


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["stalled disk", "lost response"])
def test_read_that_waits_for_a_whole_tick_goes_to_the_leader(nodes: InProcessCluster, fault: str) -> None:
    """A read that a follower cannot serve soon is redirected, and the follower takes none for an election timeout."""
    follower = nodes[FOLLOWER]
    follower.scheduler.hold = fault == "stalled disk"
    release = withhold(ReadIndexReply if fault == "lost response" else type(None), nodes[LEADER], follower)
    nodes.put(nodes[LEADER], b"k", b"new")
    asked = [nodes.get(follower, b"k") for _ in range(2)]
    nodes.tick()
    assert ([], []) == (asked[0].replies, asked[1].replies)
    nodes.tick()
    follower.scheduler.hold = False
    release()
    assert [b"new"] * 3 == [value(each) for each in (*asked, nodes.get(follower, b"k"))]
    assert ReadCounts(redirected=2) == counts(follower)
    nodes.tick(nodes.settings.raft.election_timeout_ticks)
    assert (b"new", 1) == (value(nodes.get(follower, b"k")), counts(follower).by_follower)


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["no state", "lost state", "damaged log", "full log", "slow log", "stopped"])
def test_impaired_follower_forwards_without_asking(nodes: InProcessCluster, fault: str) -> None:
    """A follower whose state or log is unfit forwards a read at once, and requests no read index."""
    follower = nodes[FOLLOWER]
    replica, log = follower.replica(), follower.engine.log
    match fault:
        case "no state":
            replica.machine = None
        case "lost state":
            replica.raft.log.state_lost = True
        case "damaged log":
            replica.raft.vote_floor = (replica.raft.term, Index(replica.raft.last_index + 1))
        case "full log":
            log.full_reason = "the disk is full"
        case "slow log":
            log.latency.outpaced = True
        case _:
            replica.stop("a bug")
            follower.engine.registry.update_leader_hint(SHARD, nodes[LEADER].node, lambda shard: None)
    assert b"old" == value(nodes.get(follower, b"k"))
    assert (0, 1) == (sent_by(follower).count(ReadIndexRequest), follower.engine.router.forwarded)


def test_read_survives_the_loss_of_its_followers_state(nodes: InProcessCluster) -> None:
    """A read that waits at a follower whose state is then found damaged gets its value from the leader."""
    withhold(ReadIndexReply, nodes[LEADER], nodes[FOLLOWER])
    asked = nodes.get(nodes[FOLLOWER], b"k")
    nodes[FOLLOWER].engine.lifecycle.rebuild(nodes[FOLLOWER].replica(), "damaged")
    nodes.until(lambda: bool(asked.replies), "the reply", ticks=4)
    assert (b"old", 1) == (value(asked), counts(nodes[LEADER]).by_leader)


# --- Keys with a TTL ----------------------------------------------------------------------------------------------------


def test_follower_judges_expiry_by_the_leaders_time(nodes: InProcessCluster) -> None:
    """A follower serves a live key with the leader's remaining TTL, and leaves a due key to the leader."""
    leader, follower = nodes[LEADER], nodes[FOLLOWER]
    nodes.ask(leader, Put(b"k", b"new", ttl_ms=50))
    leader.clock.advance_ns(30 * NS_PER_MS)
    assert 20 == nodes.get(follower, b"k").result.entry.ttl_ms  # type: ignore[attr-defined]
    assert ReadCounts(by_follower=1) == counts(follower)
    leader.clock.advance_ns(20 * NS_PER_MS)
    assert None is value(nodes.get(follower, b"k"))
    assert ReadCounts(by_follower=1, redirected=1) == counts(follower)
    assert None is value(nodes.get(follower, b"k"))
    assert ReadCounts(by_follower=2, redirected=1) == counts(follower), "the log has the expiry by now"


def test_many_redirects_wait_for_no_tick(nodes: InProcessCluster) -> None:
    """Each read that must renew a sliding TTL goes to the leader at once, however many do so between two ticks."""
    leader, follower = nodes[LEADER], nodes[FOLLOWER]
    nodes.ask(leader, Put(b"k", b"new", ttl_ms=50, ttl_kind=TtlKind.SLIDING))
    assert b"new" == value(nodes.get(follower, b"k"))
    for _ in range(3):
        leader.clock.advance_ns(30 * NS_PER_MS)
        assert b"new" == value(nodes.get(follower, b"k"))
    assert ReadCounts(by_follower=1, redirected=3) == counts(follower)


def test_reads_go_to_a_leader_that_does_not_know_the_time_yet(nodes: InProcessCluster) -> None:
    """While the leader has not settled the shard time, a follower serves reads only if no key has a TTL."""
    leader, follower = nodes[LEADER], nodes[FOLLOWER]
    clock, term = leader.replica().clock, leader.replica().raft.term
    clock.synced_term = Term(0)
    assert b"old" == value(nodes.get(follower, b"k"))
    clock.synced_term = term
    nodes.ask(leader, Put(b"other", b"v", ttl_ms=60_000))
    clock.synced_term = Term(0)
    leader.replica().writes.on_role_change()
    asked = nodes.get(follower, b"k")
    assert ([], ReadCounts(by_follower=1, redirected=1)) == (asked.replies, counts(follower))
    clock.synced_term = term
    nodes.tick()
    assert b"old" == value(asked)


@pytest.mark.slow
def test_follower_that_is_about_to_install_a_snapshot_accepts_no_reads(nodes: InProcessCluster) -> None:
    """A follower leaves reads to the leader from the moment at which it has accepted a snapshot."""
    replica, now_ns = nodes[FOLLOWER].replica(), nodes[FOLLOWER].clock.monotonic_ns()
    raft = replica.raft
    assert replica.reads.rounds.accepts_as_follower(now_ns)
    raft.log.restore(SnapshotMeta(Index(raft.last_index + 1), raft.term, raft.configuration))
    assert not replica.reads.rounds.accepts_as_follower(now_ns)


def test_read_that_waits_at_the_leader_is_not_redirected(nodes: InProcessCluster) -> None:
    """A leader that is cut off for some ticks keeps its reads, and serves them once the link is back."""
    nodes.isolate(nodes[LEADER])
    asked = nodes.get(nodes[LEADER], b"k")
    nodes.tick(3)
    nodes.heal()
    nodes.until(lambda: bool(asked.replies), "the reply")
    assert (b"old", ReadCounts(by_leader=1)) == (value(asked), counts(nodes[LEADER]))
