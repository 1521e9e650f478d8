"""Requests on their way: routed, forwarded, parked, refused; each gets exactly one reply, and nothing is counted for ever."""

import gc
from collections.abc import Callable
from dataclasses import replace

import pytest

from raftcache.clock import NS_PER_MS
from raftcache.errors import (
    Corruption,
    DeadlineExpired,
    NotLeader,
    OutcomeUnknown,
    Overloaded,
    RaftCacheError,
    ResponseDropped,
    ResponseFull,
    Unavailable,
)
from raftcache.model.ids import CATALOG_SHARD, Index, NodeId, Revision, ShardId, Slot
from raftcache.raft.messages import AppendEntries, Heartbeat, Message, VoteReply
from raftcache.shard.replica import writes
from raftcache.shard.replica.reads import READ_BYTES_PER_TURN
from raftcache.shard.request import AGE_UNKNOWN_MS, Consistency, Reply, Request
from raftcache.shard.routing.forwarding import decode_replies, encode_requests
from raftcache.shard.routing.router import RESPONSE_BYTES_WAITING_MAX
from raftcache.shard.rpc.messages import FORWARD
from raftcache.statemachine.machine import StateMachine
from raftcache.statemachine.model.slots import slot_of
from raftcache.statemachine.operations import (
    Command,
    CompareAndSwap,
    Delete,
    Get,
    GetResult,
    Increment,
    OpenSession,
    Put,
    PutMany,
    PutManyResult,
    Scan,
    ScanResult,
    SessionStamp,
    WriteResult,
)
from tests.framework.nodes.cluster import (
    SHARD,
    InProcessCluster,
    InProcessNode,
    PendingRequest,
    at_end_nothing_in_flight,
)
from tests.framework.statemachine.shard import commands_in


def others(nodes: InProcessCluster, node: InProcessNode) -> list[InProcessNode]:
    return [other for other in nodes if other is not node]


# --- Proposals and what becomes of them ---------------------------------------------------------------------------


def test_replaced_proposals_do_not_stop_their_replica_when_it_leads_again() -> None:
    """A re-elected leader proposes again at indexes where its batches of an old term were replaced, and keeps
    running.
    """
    nodes = InProcessCluster(3, batches_in_flight_max=4, entry_commands_max=1)
    with at_end_nothing_in_flight(nodes):
        old = nodes.lead()
        nodes.isolate(old)
        lost = [nodes.put(old, b"k%d" % number, timeout_ns=60_000 * NS_PER_MS, ordered=True) for number in range(4)]
        new = others(nodes, old)[0]
        nodes.until(lambda: any(node.leads() for node in others(nodes, old)), "another leader")
        nodes.heal()
        nodes.until(lambda: old.replica().raft.leader != 0 and not old.leads(), "the old leader to follow")
        nodes.make_leader(old)
        again = [nodes.put(old, b"again%d" % number) for number in range(4)]
        nodes.until(lambda: all(asked.replies for asked in (*lost, *again)), "all replies")
        assert "" == old.replica().stopped
        assert all(isinstance(asked.result, WriteResult) for asked in again)
        assert all(isinstance(asked.result, (NotLeader, OutcomeUnknown)) for asked in lost)
        assert nodes.get(new, b"k3").result.entry is None  # type: ignore[attr-defined]


def test_replaced_proposal_is_refused_definitely_once_another_term_commits_at_its_index() -> None:
    """What was appended by a deposed leader and replaced never had an effect, and its caller is told so."""
    nodes = InProcessCluster(3)
    with at_end_nothing_in_flight(nodes):
        old = nodes.lead()
        nodes.isolate(old)
        lost = nodes.put(old, b"k", timeout_ns=60_000 * NS_PER_MS, ordered=True)
        nodes.until(lambda: any(node.leads() for node in others(nodes, old)), "another leader")
        assert [] == lost.replies
        nodes.heal()
        nodes.until(lambda: bool(lost.replies), "the reply")
        assert isinstance(lost.result, NotLeader)
        assert lost.result.definite


def test_a_commit_and_a_round_of_reads_are_timed_one_at_a_time() -> None:
    """One commit and one round of reads are timed at a time, from the start until a majority responds, outages
    included.
    """
    nodes = InProcessCluster(3, batches_in_flight_max=4, entry_commands_max=1, read_rounds_in_flight_max=4)
    with at_end_nothing_in_flight(nodes):
        leader = nodes.lead()
        told = leader.observer
        told.replicated_ns.clear()
        told.confirmed_ns.clear()
        nodes.isolate(leader)
        asked = [nodes.put(leader, b"k%d" % number, ordered=True) for number in range(3)]
        asked += [nodes.get(leader, b"k%d" % number) for number in range(3)]
        began_ns = leader.clock.monotonic_ns()
        nodes.tick(2)
        nodes.heal()
        nodes.until(lambda: all(each.replies for each in asked), "all replies")
        for took_ns in (told.replicated_ns, told.confirmed_ns):
            assert 1 == len(took_ns)
            assert 2 * nodes.settings.raft.tick_ns <= took_ns[0] <= leader.clock.monotonic_ns() - began_ns


def test_what_another_leader_committed_in_its_place_is_not_timed() -> None:
    """A timed entry that another leader replaced gives no measurement, and the node's next proposal is timed
    normally.
    """
    nodes = InProcessCluster(3)
    with at_end_nothing_in_flight(nodes):
        old = nodes.lead()
        old.observer.replicated_ns.clear()
        nodes.isolate(old)
        lost = nodes.put(old, b"k", timeout_ns=60_000 * NS_PER_MS, ordered=True)
        nodes.until(lambda: any(node.leads() for node in others(nodes, old)), "another leader")
        nodes.heal()
        nodes.until(lambda: bool(lost.replies), "the reply")
        assert [] == old.observer.replicated_ns
        nodes.make_leader(old)
        again = nodes.put(old, b"again")
        nodes.until(lambda: bool(again.replies), "the reply")
        assert 1 == len(old.observer.replicated_ns)


def test_unproposed_writes_of_a_stream_are_not_overtaken_when_leadership_moves() -> None:
    """An ordered write that arrives just after a leader change waits behind the earlier ones that were not proposed
    yet.
    """
    nodes = InProcessCluster(3, batches_in_flight_max=1, entry_commands_max=1)
    with at_end_nothing_in_flight(nodes):
        old = nodes.lead()
        nodes.isolate(old)
        first = nodes.put(old, b"k", b"1", timeout_ns=60_000 * NS_PER_MS, ordered=True)
        second = nodes.put(old, b"k", b"2", timeout_ns=60_000 * NS_PER_MS, ordered=True)
        nodes.until(lambda: any(node.leads() for node in others(nodes, old)), "another leader")
        new = nodes.lead()
        # The old leader hears of the new one ...
        nodes.heal()
        for _ in range(new.engine.core.env.settings.raft.heartbeat_ticks):
            new.engine.tick()
        while new.scheduler.step():
            pass
        mail = [entry for entry in nodes.mail if entry[1] == old.node]
        nodes.mail.clear()
        for _, _, function in mail:
            function(old)
        assert not old.leads()
        # ... and before its next turn another write of the same stream is there.
        third = nodes.put(old, b"k", b"3", timeout_ns=60_000 * NS_PER_MS, ordered=True)
        nodes.until(lambda: all(asked.replies for asked in (first, second, third)), "all replies")
        assert isinstance(second.result, WriteResult)
        assert isinstance(third.result, WriteResult)
        assert second.result.revision < third.result.revision
        assert b"3" == nodes.get(new, b"k").result.entry.value  # type: ignore[attr-defined]


def test_writes_of_a_stream_keep_their_order_through_a_leader_transfer() -> None:
    """Ordered writes are parked during a leader transfer, and then forwarded in order without a refusal."""
    nodes = InProcessCluster(3, batches_in_flight_max=1, entry_commands_max=2)
    with at_end_nothing_in_flight(nodes):
        old = nodes.lead()
        target = others(nodes, old)[0]
        asked = [nodes.put(old, b"k", b"%d" % n, ordered=True, run=False) for n in range(5)]
        old.engine.core.leader_transfers.transfer(old.replica(), target.replica().replica_id)
        asked += [nodes.put(old, b"k", b"%d" % n, ordered=True, run=False) for n in range(5, 10)]
        nodes.until(lambda: all(each.replies for each in asked), "all replies")
        assert target.leads()
        revisions = [each.result.revision for each in asked]  # type: ignore[attr-defined]
        assert sorted(revisions) == revisions
        assert b"9" == nodes.get(old, b"k").result.entry.value  # type: ignore[attr-defined]


def test_writes_of_a_stream_keep_their_order_when_their_replica_loses_leadership() -> None:
    """Ordered writes that a deposed leader gives back go before those that were parked later."""
    nodes = InProcessCluster(3, sync_inline_below_us=0)
    old = nodes.lead()
    node, third = others(nodes, old)
    key, sink = b"{s}k", _Many()

    def submit(token: str, *, ordered: bool) -> None:
        put = Put(key if ordered else b"{s}other", token.encode())
        deadline_ns = node.clock.monotonic_ns() + 8_000 * NS_PER_MS
        node.engine.submit([Request(token, put, slot_of(key), deadline_ns, ordered=ordered)], sink)

    def parked() -> list[object]:
        return [request.token for request in node.engine.router.parked.by_shard.get(SHARD, ())]

    # Two puts are on their way to the old leader when leadership comes here.
    nodes.hold_calls = lambda call: call.kind == FORWARD.number and call.origin is node
    submit("u1", ordered=False)
    submit("u2", ordered=False)
    nodes.run()
    old.engine.core.leader_transfers.transfer(old.replica(), node.replica().replica_id)
    nodes.run()
    assert node.leads()
    # A slow sync: the stream's first writes wait in the leader's queue.
    node.scheduler.hold = True
    submit("u0", ordered=False)
    while node.scheduler.step():
        pass
    assert node.engine.log.syncing
    submit("w1", ordered=True)
    submit("w2", ordered=True)
    # The old leader refuses; one of the two is tried again before the next tick, the other stays parked.
    held, nodes.held = nodes.held, []
    for call in held:
        nodes.let_go(call)
        while nodes.mail or node.scheduler.soon or old.scheduler.soon:
            if nodes.mail:
                _, to, deliver = nodes.mail.popleft()
                deliver(nodes.nodes[to])
            node.scheduler.step()
            old.scheduler.step()
    submit("w3", ordered=True)
    assert ["u2", "w3"] == parked()
    # Leadership is lost before that sync ends.
    nodes.hold_calls = lambda call: False
    raft = third.replica().raft
    raft._become_candidate(transfer=True)
    third.engine.ready_queue.add(third.replica())
    nodes.run()
    node.scheduler.hold = False
    nodes.until(lambda: len(sink.replies) == 6, "all replies")
    revisions = {reply.token: reply.result.revision for reply in sink.replies}  # type: ignore[attr-defined]
    assert revisions["w1"] < revisions["w2"] < revisions["w3"]
    assert b"w3" == nodes.get(nodes.lead(), key).result.entry.value  # type: ignore[attr-defined]


# --- Reads --------------------------------------------------------------------------------------------------------


@pytest.mark.interpreted
def test_damage_met_by_one_read_loses_none_of_its_round(monkeypatch: pytest.MonkeyPatch) -> None:
    """Reads that were confirmed together with the one that meets a damaged record are answered, too."""
    nodes = InProcessCluster(3)
    with at_end_nothing_in_flight(nodes):
        leader = nodes.lead()
        nodes.put(leader, b"a")
        read, damaged = StateMachine.read, [True]

        def maybe_damaged(self: StateMachine, operation: Get | Scan, slot: Slot, *rest: int) -> object:
            if damaged and isinstance(operation, Get) and operation.key == b"b":
                damaged.clear()
                raise Corruption("a record is damaged")
            return read(self, operation, slot, *rest)

        monkeypatch.setattr(StateMachine, "read", maybe_damaged)
        asked = [nodes.get(leader, key, run=False) for key in (b"a", b"b", b"c", b"d")]
        nodes.until(lambda: all(each.replies for each in asked), "all replies", ticks=60)
        assert all(isinstance(each.result, GetResult) for each in asked), [each.result for each in asked]
        nodes.until(nodes.caught_up, "the rebuilt replica to be level")


@pytest.mark.interpreted
def test_stale_reads_after_damage_do_not_touch_the_discarded_state(monkeypatch: pytest.MonkeyPatch) -> None:
    """The first of several stale reads meets damage: the state is given up, and the others are not read from it."""
    nodes = InProcessCluster(3)
    with at_end_nothing_in_flight(nodes):
        follower = others(nodes, nodes.lead())[0]
        machine = follower.replica().machine
        read, touched = StateMachine.read, []

        def damaged(self: StateMachine, operation: Get | Scan, slot: Slot, *rest: int) -> object:
            if self is machine:
                touched.append(operation)
                raise Corruption("a record is damaged")
            return read(self, operation, slot, *rest)

        monkeypatch.setattr(StateMachine, "read", damaged)
        sink = _Many()
        deadline_ns = follower.clock.monotonic_ns() + 5_000 * NS_PER_MS
        stale = Consistency.STALE
        requests = [Request(n, Get(b"k"), slot_of(b"k"), deadline_ns, consistency=stale) for n in range(3)]
        follower.engine.submit(requests, sink)
        nodes.until(lambda: len(sink.replies) == 3, "all replies", ticks=60)
        assert 1 == len(touched)


@pytest.mark.parametrize("ask", [InProcessCluster.get, InProcessCluster.put])
def test_what_came_during_a_round_or_a_batch_goes_on_by_itself(ask: Callable[..., PendingRequest]) -> None:
    """Requests that queued behind a read round or a batch start as soon as it ends, without a tick or another
    message.
    """
    nodes = InProcessCluster(3, batches_in_flight_max=1)
    with at_end_nothing_in_flight(nodes):
        leader = nodes.lead()
        nodes.put(leader, b"k")
        others(nodes, leader)[0].crash()
        asked = []
        for _ in range(3):
            asked.append(ask(nodes, leader, b"k", run=False))
            while leader.scheduler.step():
                pass
        assert not asked[0].replies
        nodes.run()
        assert all(isinstance(each.result, (GetResult, WriteResult)) for each in asked)


@pytest.mark.slow
def test_reads_wait_until_their_index_is_applied() -> None:
    """Pitfall 15: reads on a new leader wait until it has applied all that the previous leader acknowledged."""
    nodes = InProcessCluster(3, committed_bytes_max_per_ready=1, entry_commands_max=1, batches_in_flight_max=100)
    with at_end_nothing_in_flight(nodes):
        old = nodes.lead()
        nodes.run()
        writes = [nodes.put(old, b"k", b"%d" % number, run=False) for number in range(20)]
        nodes.run()
        assert all(isinstance(each.result, WriteResult) for each in writes)
        nodes.isolate(old)
        nodes.tick(10)
        # They wait for a leader, and are asked the moment that there is one.
        reads = [nodes.get(node, b"k", timeout_ns=60_000 * NS_PER_MS) for node in others(nodes, old)]
        nodes.until(lambda: all(read.replies for read in reads), "the replies")
        for read in reads:
            assert isinstance(read.result, GetResult)
            assert read.result.entry is not None
            assert b"19" == read.result.entry.value


def test_superseded_leader_serves_no_linearizable_read() -> None:
    """Pitfall 17: cut off from the others, a leader that was replaced finds no quorum for its read index."""
    nodes = InProcessCluster(3)
    with at_end_nothing_in_flight(nodes):
        old = nodes.lead()
        nodes.put(old, b"k", b"old")
        nodes.isolate(old)
        read = nodes.get(old, b"k")
        nodes.until(lambda: any(node.leads() for node in others(nodes, old)), "another leader")
        nodes.put(nodes.lead(), b"k", b"new")
        nodes.tick(30)
        assert isinstance(read.result, (NotLeader, Unavailable))


# --- Stale reads --------------------------------------------------------------------------------------------------


def test_stale_read_of_a_caught_up_follower_is_young_in_an_idle_cluster() -> None:
    """In an idle cluster, heartbeats alone keep a caught-up follower's stale reads fresh."""
    nodes = InProcessCluster(3)
    leader = nodes.lead()
    nodes.put(leader, b"k")
    nodes.tick(50)
    follower = others(nodes, leader)[0]
    asked = nodes.get(follower, b"k", consistency=Consistency.STALE)
    assert isinstance(asked.result, GetResult)
    assert asked.reply.age_ms <= 200, asked.reply


def test_follower_that_is_behind_does_not_take_itself_for_caught_up() -> None:
    """A follower that gets heartbeats but no entries reports a growing age for its stale reads."""
    nodes = InProcessCluster(3)
    leader = nodes.lead()
    follower = others(nodes, leader)[0]
    nodes.put(leader, b"k", b"1")
    nodes.tick(2)
    hold_back = leader.network.send

    def heartbeats_only(node: NodeId, shard: ShardId, message: object) -> None:
        if node != follower.node or type(message).__name__ == "Heartbeat" or shard != SHARD:
            hold_back(node, shard, message)  # type: ignore[arg-type]

    leader.network.send = heartbeats_only  # type: ignore[method-assign]
    assert isinstance(nodes.put(leader, b"k", b"2").result, WriteResult)
    nodes.tick(30)
    asked = nodes.get(follower, b"k", consistency=Consistency.STALE)
    assert b"1" == asked.result.entry.value  # type: ignore[attr-defined]
    assert asked.reply.age_ms >= 2_900, asked.reply


@pytest.mark.slow
def test_leader_that_has_not_committed_in_its_term_makes_nobody_caught_up() -> None:
    """Raft §5.4.2: a follower does not count as caught up with a leader that has not committed in its own term."""
    nodes = InProcessCluster(3, sync_inline_below_us=-1)
    n1, n2, n3 = nodes
    nodes.make_leader(n1)
    nodes.put(n1, b"k", b"old")
    nodes.until(nodes.caught_up, "all to be level")
    nodes.cut(n1, n3)
    assert isinstance(nodes.put(n1, b"k", b"new").result, WriteResult)
    n1.crash()
    send = n3.network.send

    def stall_after_the_vote(node: NodeId, shard: ShardId, message: Message) -> None:
        send(node, shard, message)
        if shard == SHARD and isinstance(message, VoteReply) and message.granted and not message.pre:
            n3.scheduler.hold = True

    n3.network.send = stall_after_the_vote  # type: ignore[method-assign]
    nodes.until(n2.leads, "n2 to lead")
    nodes.tick(40)
    asked = nodes.get(n3, b"k", consistency=Consistency.STALE)
    assert b"old" == asked.result.entry.value  # type: ignore[attr-defined]
    assert asked.reply.age_ms >= 4_000, asked.reply


@pytest.mark.slow
@pytest.mark.interpreted
@pytest.mark.parametrize("leads", [True, False])
def test_paused_node_does_not_call_its_state_young(leads: bool) -> None:
    """After a process pause, a node reports its state as old until a leader responds to a new request."""
    nodes = InProcessCluster(3)
    paused = nodes.lead() if leads else others(nodes, nodes.lead())[0]
    nodes.put(paused, b"k", b"old")
    nodes.until(nodes.caught_up, "all to be level")
    old_leader = nodes.lead().replica()
    waited = Heartbeat(
        paused.replica().replica_id, old_leader.replica_id, old_leader.raft.term, old_leader.raft.commit, caught_up=True
    )
    tick, paused.engine.tick = paused.engine.tick, lambda: None  # type: ignore[method-assign]
    nodes.isolate(paused)
    nodes.tick(80)
    assert isinstance(
        nodes.put(nodes.lead() if not leads else others(nodes, paused)[0], b"k", b"new").result, WriteResult
    )
    if not leads:
        paused.engine.on_messages(nodes.lead().node, [(SHARD, waited)])
    asked = nodes.get(paused, b"k", consistency=Consistency.STALE)
    assert b"old" == asked.result.entry.value  # type: ignore[attr-defined]
    assert asked.reply.age_ms >= 8_000, asked.reply
    paused.engine.tick = tick  # type: ignore[method-assign]
    nodes.heal()
    nodes.until(nodes.caught_up, "all to be level again")
    nodes.tick(5)
    asked = nodes.get(paused, b"k", consistency=Consistency.STALE)
    assert b"new" == asked.result.entry.value  # type: ignore[attr-defined]
    assert asked.reply.age_ms <= 200, asked.reply


def test_age_after_a_pause_counts_from_the_request() -> None:
    """After a pause, a replica's age counts from when it asked the leader, not from when the response arrived."""
    nodes = InProcessCluster(3)
    replica = others(nodes, nodes.lead())[0].replica()
    freshness, asked_ns = replica.staleness, nodes[1].clock.monotonic_ns()
    freshness.unsure_after_pause = True
    freshness.tick(asked_ns)
    freshness.detect_pause(asked_ns + 300 * NS_PER_MS)
    freshness.on_read_index(replica.raft.applied)
    freshness.on_applied(replica.raft.applied, replica.raft.term)
    assert 300 == freshness.age_ms(asked_ns + 300 * NS_PER_MS)


def test_response_that_waited_through_another_pause_confirms_nothing() -> None:
    """Responses that were queued during a second pause do not confirm that a paused leader still leads."""
    nodes = InProcessCluster(3)
    leader = nodes.lead()
    replica = leader.replica()
    freshness = replica.staleness
    leader.clock.advance_ns(3_000 * NS_PER_MS)
    freshness.tick(leader.clock.monotonic_ns())
    leader.clock.advance_ns(4_000 * NS_PER_MS)
    freshness.detect_pause(leader.clock.monotonic_ns())
    freshness.on_read_index(replica.raft.applied)
    freshness.on_applied(replica.raft.applied, replica.raft.term)
    assert 4_000 == freshness.age_ms(leader.clock.monotonic_ns())
    nodes.until(lambda: freshness.age_ms(leader.clock.monotonic_ns()) < 200, "it to ask again")


def test_leader_that_was_paused_tells_nobody_what_is_committed() -> None:
    """A leader that was paused tells no follower what is committed until a quorum has confirmed its leadership."""
    nodes = InProcessCluster(3)
    with at_end_nothing_in_flight(nodes):
        leader = nodes.lead()
        nodes.tick(5)
        sent: list[Message] = []
        send = leader.network.send

        def observe(node: NodeId, shard: ShardId, message: Message) -> None:
            if shard == SHARD:
                sent.append(message)
            send(node, shard, message)

        leader.network.send = observe  # type: ignore[method-assign]
        leader.clock.advance_ns(1_200 * NS_PER_MS)
        asked = nodes.put(leader, b"k")
        assert {0} == {message.commit for message in sent if isinstance(message, AppendEntries)}
        nodes.until(lambda: bool(asked.replies), "the put", ticks=5)
        assert isinstance(asked.result, WriteResult)
        nodes.tick(3)
        levels = [message.caught_up for message in sent if isinstance(message, Heartbeat)]
        assert (False, True) == (levels[0], levels[-1])


def test_last_node_shows_what_lies_in_its_log_and_denies_nothing() -> None:
    """A lone restarted node serves stale reads of its committed entries with unknown age, and never reports a key as
    absent.
    """
    nodes = InProcessCluster(3, committed_bytes_max_per_ready=1)
    leader = nodes.lead()
    nodes.put(leader, b"k")
    nodes.tick(30)
    for node in nodes:
        node.kill()
    leader.start()
    early = nodes.ask(leader, Scan(b"", None), consistency=Consistency.STALE, shard=SHARD, run=False)
    while not early.replies:
        leader.scheduler.step()
    assert isinstance(early.result, Unavailable)
    nodes.tick()
    found = nodes.get(leader, b"k", consistency=Consistency.STALE)
    assert b"v" == found.result.entry.value  # type: ignore[attr-defined]
    assert AGE_UNKNOWN_MS == found.reply.age_ms
    listed = nodes.ask(leader, Scan(b"", None), consistency=Consistency.STALE, shard=SHARD)
    assert [b"k"] == [entry.key for entry in listed.result.entries]  # type: ignore[attr-defined]
    absent = nodes.get(leader, b"other", consistency=Consistency.STALE)
    assert isinstance(absent.result, Unavailable)
    assert "cannot tell" in absent.result.message


def test_stale_read_goes_to_another_node_where_there_is_no_replica() -> None:
    """A node without a replica forwards a stale read to one that has it, and does not take that node for the leader."""
    nodes = InProcessCluster(4)
    with at_end_nothing_in_flight(nodes):
        leader = nodes.lead()
        nodes.put(leader, b"k")
        nodes.tick(3)
        stranger = next(node for node in nodes if node.engine.local(SHARD) is None)
        known = stranger.engine.registry.remote_leader(SHARD)
        for _ in range(10):
            asked = nodes.get(stranger, b"k", consistency=Consistency.STALE)
            assert isinstance(asked.result, GetResult)
            assert asked.reply.index > 0
            assert known == stranger.engine.registry.remote_leader(SHARD), "whoever answers such a read need not lead"


# --- Sessions -----------------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_one_client_too_many_does_not_cost_every_write_its_session() -> None:
    """With one client more than sessions, only two writes per round lose their session, not all of them."""
    nodes = InProcessCluster(3)
    leader = nodes.lead()
    for node in nodes:
        sessions = node.replica().machine._sessions  # type: ignore[union-attr]
        sessions._limits = replace(sessions._limits, sessions_max=20)

    def opened() -> int:
        return nodes.ask(leader, OpenSession(), shard=SHARD).result.session  # type: ignore[attr-defined, no-any-return]

    with at_end_nothing_in_flight(nodes):
        clients = [opened() for _ in range(21)]
        reopened = 0
        for sequence in range(1, 11):
            for number, session in enumerate(clients):
                stamp = SessionStamp(session, sequence, sequence)
                if not isinstance(nodes.put(leader, b"k", stamp=stamp).result, WriteResult):
                    clients[number] = opened()
                    reopened += 1
        assert reopened <= 40, f"{reopened} of 210 writes found no session"
        nodes.until(nodes.caught_up, "all to agree")


def test_sessions_that_are_closed_for_others_go_with_their_entry() -> None:
    """A leader that cannot append gives back the clients' commands, and drops the session closings that it had
    added.
    """
    nodes = InProcessCluster(3)
    leader = nodes.lead()
    sessions = leader.replica().machine._sessions  # type: ignore[union-attr]
    with at_end_nothing_in_flight(nodes):
        for _ in range(3):
            nodes.ask(leader, OpenSession(), shard=SHARD)
        sessions._limits = replace(sessions._limits, sessions_max=3)
        replica, target = leader.replica(), others(nodes, leader)[0].replica()
        replica.raft.transfer_leadership(target.replica_id)
        asked = [nodes.ask(leader, OpenSession(), shard=SHARD, run=False) for _ in range(2)]
        replica.propose(leader.clock.monotonic_ns())
        assert [each.request for each in asked] == replica.take_queued()
        nodes.until(lambda: all(each.replies for each in asked), "the answers of the next leader")


def test_puts_under_numbers_of_one_session_get_their_own_results() -> None:
    """Puts with consecutive sequence numbers from separate requests are applied together, and each request gets its own
    result.
    """
    nodes = InProcessCluster(3)
    with at_end_nothing_in_flight(nodes):
        leader = nodes.lead()
        session = nodes.ask(leader, OpenSession(), shard=SHARD).result.session  # type: ignore[attr-defined]
        many = [PutMany([b"a%d" % n, b"b%d" % n, b"c%d" % n], [b"v"] * 3) for n in range(2)]
        now_ns, sink = leader.clock.monotonic_ns(), _Many()

        def request(operation: Put | PutMany, sequence: int) -> Request:
            slot = slot_of(operation.key) if isinstance(operation, Put) else Slot(-1)
            stamp = SessionStamp(session, sequence, 1)
            return Request(
                sequence, operation, slot, now_ns + 5_000 * NS_PER_MS, shard=SHARD, stamp=stamp, local_only=True
            )

        for _ in range(2):
            sink.replies.clear()
            leader.engine.submit([request(many[0], 1), request(Put(b"k", b""), 4), request(many[1], 5)], sink)
            nodes.run()
            results = {reply.token: reply.result for reply in sink.replies}
            assert PutManyResult(Revision(3), 3) == results[1]
            assert WriteResult(Revision(4)) == results[4]
            assert PutManyResult(Revision(7), 3) == results[5]
        lone = request(PutMany([b"x", b"y"], [b"", b""]), 1 + 5)
        leader.engine.submit([lone, request(Put(b"z", b""), 8)], sink)
        nodes.run()
        assert WriteResult(Revision(8)) == sink.replies[-1].result
        nodes.until(nodes.caught_up, "all to agree")


# --- Deadlines ----------------------------------------------------------------------------------------------------


def test_parked_requests_are_refused_after_the_leader_timeout() -> None:
    """Without a leader, a request is refused definitely after the leader timeout, or at its deadline if that is
    earlier.
    """
    nodes = InProcessCluster(3, leader_timeout_ms=1_000)
    with at_end_nothing_in_flight(nodes):
        leader = nodes.lead()
        survivor = others(nodes, leader)[0]
        for node in others(nodes, survivor):
            node.crash()
        nodes.until(lambda: survivor.replica().raft.leader == 0, "the leader to be missed")
        patient = nodes.put(survivor, b"k", timeout_ns=60_000 * NS_PER_MS)
        hasty = nodes.put(survivor, b"k", timeout_ns=300 * NS_PER_MS)
        nodes.tick(12)
        assert isinstance(patient.result, Unavailable)
        assert isinstance(hasty.result, DeadlineExpired)


def test_limit_of_requests_in_flight_refuses_the_rest_at_once() -> None:
    """Pitfall 29: without a quorum what is taken is bounded; beyond it callers are refused, definitely."""
    nodes = InProcessCluster(3, in_flight_requests_max=10)
    with at_end_nothing_in_flight(nodes):
        leader = nodes.lead()
        nodes.isolate(leader)
        asked = [nodes.put(leader, b"k%d" % n, timeout_ns=300 * NS_PER_MS) for n in range(15)]
        refused = [each for each in asked if each.replies]
        assert 6 == len(refused)
        assert all(isinstance(each.result, Overloaded) for each in refused)
        nodes.tick(5)
        assert all(each.replies for each in asked)


def test_one_namespace_leaves_room_for_the_requests_of_another() -> None:
    """The limit on requests in flight is divided into shares."""
    nodes = InProcessCluster(3, in_flight_requests_max=8)
    leader = nodes.lead()
    nodes.isolate(leader)
    asked = [nodes.ask(leader, Put(b"k", b"", namespace=each), run=False) for each in [16] * 9 + [17]]
    nodes.run()
    assert [False] * 7 + [True, True, False] == [
        bool(each.replies) and isinstance(each.result, Overloaded) for each in asked
    ]


# --- Forwarding ---------------------------------------------------------------------------------------------------


@pytest.mark.interpreted
def test_forwarded_request_is_never_forwarded_again() -> None:
    """A follower that receives a forwarded request responds with its leader hint, and does not forward it again."""
    nodes = InProcessCluster(3)
    with at_end_nothing_in_flight(nodes):
        leader = nodes.lead()
        follower, third = others(nodes, leader)
        forwarded: list[tuple[NodeId, NodeId]] = []

        def watch(call: object) -> bool:
            if call.kind == FORWARD.number:  # type: ignore[attr-defined]
                forwarded.append((call.origin.node, call.target))  # type: ignore[attr-defined]
            return False

        nodes.hold_calls = watch  # type: ignore[assignment]
        follower.engine.registry.remote_leader = lambda shard: third.node  # type: ignore[method-assign, assignment]
        asked = nodes.put(follower, b"k", ordered=True)
        assert isinstance(asked.result, NotLeader)
        assert str(leader.node) == asked.result.metadata["leader_node"]
        assert [(follower.node, third.node)] == forwarded


def test_refusal_with_a_hint_is_followed_at_once() -> None:
    """A request that met the wrong node goes to the one it names, without waiting for the next tick."""
    nodes = InProcessCluster(4)
    with at_end_nothing_in_flight(nodes):
        leader = nodes.lead()
        stranger = next(node for node in nodes if node.engine.local(SHARD) is None)
        wrong = next(node for node in nodes if node not in (leader, stranger))
        stranger.engine.registry.update_leader_hint(SHARD, wrong.node, stranger.engine.router.parked.retry_soon)
        asked = nodes.put(stranger, b"k")
        assert isinstance(asked.result, WriteResult)


@pytest.mark.interpreted
def test_circular_leader_hints_cause_no_storm() -> None:
    """Hints that lead in a circle are followed a bounded number of times a tick."""
    nodes = InProcessCluster(4)
    with at_end_nothing_in_flight(nodes):
        leader = nodes.lead()
        stranger = next(node for node in nodes if node.engine.local(SHARD) is None)
        a, b = [node for node in nodes if node not in (leader, stranger)]
        a.engine.registry.not_leader_error = lambda shard: _hint(shard, b.node)  # type: ignore[method-assign]
        b.engine.registry.not_leader_error = lambda shard: _hint(shard, a.node)  # type: ignore[method-assign]
        stranger.engine.registry.update_leader_hint(SHARD, a.node, stranger.engine.router.parked.retry_soon)
        forwarded_before = stranger.engine.router.forwarded
        asked = nodes.put(stranger, b"k")
        nodes.tick(10)
        assert stranger.engine.router.forwarded - forwarded_before <= 30
        nodes.until(lambda: bool(asked.replies), "the reply", ticks=60)


def _hint(shard: ShardId, node: NodeId) -> NotLeader:
    return NotLeader("not here", metadata={"shard": str(shard), "leader_node": str(node), "leader_address": ""})


@pytest.mark.slow
def test_stranger_without_a_hint_asks_before_it_forwards() -> None:
    """A node without a replica asks for the leader before it forwards the first ordered writes."""
    for seed in range(4):
        nodes = InProcessCluster(4, seed=seed)
        with at_end_nothing_in_flight(nodes):
            nodes.lead()
            stranger = next(node for node in nodes if node.engine.local(SHARD) is None)
            asked = [nodes.put(stranger, b"k", b"%d" % n, ordered=True, run=False) for n in range(3)]
            nodes.tick(3)
            assert all(isinstance(each.result, WriteResult) for each in asked), [each.result for each in asked]


@pytest.mark.slow
def test_forwarding_to_a_guess_does_not_storm_while_there_is_no_leader() -> None:
    """Many requests that wait for a leader are not sent around with every tick."""
    nodes = InProcessCluster(4, leader_timeout_ms=60_000)
    leader = nodes.lead()
    stranger = next(node for node in nodes if node.engine.local(SHARD) is None)
    alive = next(node for node in nodes if node not in (leader, stranger))
    for node in nodes:
        if node not in (alive, stranger):
            node.crash()
    nodes.tick(30)
    forwarded_before = stranger.engine.router.forwarded
    asked = [nodes.put(stranger, b"k%d" % n, timeout_ns=60_000 * NS_PER_MS) for n in range(50)]
    nodes.tick(50)
    assert stranger.engine.router.forwarded - forwarded_before <= 100
    for node in nodes:
        if node.server is None:
            node.start()
    nodes.until(lambda: all(each.replies for each in asked), "all replies")
    assert all(isinstance(each.result, WriteResult) for each in asked)


@pytest.mark.slow
def test_nothing_is_encoded_for_a_leader_that_cannot_be_reached(monkeypatch: pytest.MonkeyPatch) -> None:
    """Requests for a known but unreachable leader are not encoded and sent again on every tick."""
    nodes = InProcessCluster(3)
    with at_end_nothing_in_flight(nodes):
        leader = nodes.lead()
        node = others(nodes, leader)[0]
        resting = [leader.node]
        monkeypatch.setattr(node.engine.network, "is_backing_off", lambda other: other in resting)
        asked = [nodes.put(node, b"k%d" % number) for number in range(20)]
        nodes.tick(5)
        assert (20, 0) == (len(node.engine.router.parked.by_shard[SHARD]), node.engine.router.forwarded)
        resting.clear()
        nodes.until(lambda: all(each.replies for each in asked), "all replies")
        assert all(isinstance(each.result, WriteResult) for each in asked)


@pytest.mark.slow
def test_payloads_for_other_nodes_fit_their_frames() -> None:
    """Forwarded requests are split to fit the frame size, and responses with large values go alone."""
    nodes = InProcessCluster(3, frame_bytes_max=256 << 10)
    with at_end_nothing_in_flight(nodes):
        leader = nodes.lead()
        node = others(nodes, leader)[0]
        sizes: list[int] = []
        nodes.hold_calls = lambda call: bool(sizes.append(len(call.payload)))  # type: ignore[func-returns-value]
        sink, deadline_ns = _Many(), node.clock.monotonic_ns() + 5_000 * NS_PER_MS
        puts = [Put(b"k%d" % number, bytes(60 << 10), return_previous=number % 2 == 0) for number in range(30)]
        node.engine.submit([Request(put.key, put, slot_of(put.key), deadline_ns) for put in puts], sink)
        nodes.run()
        assert 30 == len(sink.replies)
        assert max(sizes) <= 256 << 10
        assert len(sizes) >= 15


@pytest.mark.slow
@pytest.mark.parametrize("consistency", [*Consistency])
def test_large_values_are_read_as_they_are_taken(consistency: Consistency) -> None:
    """Many requests for large values are read a few at a time, as their replies are taken."""
    nodes = InProcessCluster(1)
    with at_end_nothing_in_flight(nodes):
        leader = nodes.lead()
        nodes.put(leader, b"big", bytes(512 << 10))
        sink, deadline_ns = _Lists(), leader.clock.monotonic_ns() + 5_000 * NS_PER_MS
        leader.engine.submit(
            [Request(n, Get(b"big"), slot_of(b"big"), deadline_ns, consistency=consistency) for n in range(100)], sink
        )
        nodes.run()
        assert sorted(reply.token for reply in sink.replies) == list(range(100)), "no tick is needed for the rest"
        assert 0 < sink.most <= READ_BYTES_PER_TURN + (512 << 10)


@pytest.mark.slow
def test_large_values_of_many_shards_are_read_as_they_are_taken() -> None:
    """All replicas share one budget of read bytes per event-loop iteration, and those that got none go first in the
    next.
    """
    nodes = InProcessCluster(1, shards=16)
    with at_end_nothing_in_flight(nodes):
        node = nodes[1]
        keys: dict[ShardId, bytes] = {}
        for number in range(1_000):
            keys.setdefault(node.engine.owner(slot_of(b"k%d" % number)), b"k%d" % number)
        for shard, key in keys.items():
            nodes.lead(shard)
            assert isinstance(nodes.put(node, key, bytes(1 << 20)).result, WriteResult)
        sink, deadline_ns = _Lists(), node.clock.monotonic_ns() + 5_000 * NS_PER_MS
        asked = [
            Request((n, shard), Get(key), slot_of(key), deadline_ns) for n in range(3) for shard, key in keys.items()
        ]
        node.engine.submit(asked, sink)
        nodes.run()
        assert sorted(reply.token for reply in sink.replies) == sorted(request.token for request in asked)
        assert 0 < sink.most <= READ_BYTES_PER_TURN + (1 << 20)
        first = {reply.token[1] for reply in sink.replies[:16]}  # type: ignore[attr-defined]
        assert set(keys) == first, "every shard has its turn before one has a second"


def test_stale_reads_that_wait_are_not_overtaken() -> None:
    """Stale reads that wait for the read budget are served in order, although new ones keep arriving."""
    nodes = InProcessCluster(1)
    with at_end_nothing_in_flight(nodes):
        node = nodes.lead()
        nodes.put(node, b"big", bytes(1 << 20))
        sink = _Many()
        for turn in range(10):
            deadline_ns = node.clock.monotonic_ns() + 5_000 * NS_PER_MS
            tokens = range(10 * turn, 10 * turn + (8 if turn == 0 else 4))
            node.engine.submit(
                [Request(n, Get(b"big"), slot_of(b"big"), deadline_ns, consistency=Consistency.STALE) for n in tokens],
                sink,
            )
            node.scheduler.step()
        nodes.run()
        tokens_answered = [reply.token for reply in sink.replies]  # type: ignore[attr-defined]
        assert 44 == len(tokens_answered)
        assert sorted(tokens_answered) == tokens_answered


@pytest.mark.interpreted
@pytest.mark.parametrize("consistency", [*Consistency])
def test_a_bug_met_by_a_read_that_waited_stops_its_replica_only(
    consistency: Consistency, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A bug in a delayed read stops only its replica, and all other reads get their replies."""
    read = StateMachine.read

    def with_a_bug(self: StateMachine, operation: Get | Scan, slot: Slot, *rest: int) -> object:
        assert operation != Get(b"bad"), "a bug"
        return read(self, operation, slot, *rest)

    monkeypatch.setattr(StateMachine, "read", with_a_bug)
    nodes = InProcessCluster(1)
    with at_end_nothing_in_flight(nodes):
        node = nodes.lead()
        nodes.put(node, b"big", bytes(1 << 20))
        sink, deadline_ns = _Many(), node.clock.monotonic_ns() + 5_000 * NS_PER_MS
        keys = [b"big"] * 6 + [b"bad"] + [b"big"] * 10
        node.engine.submit(
            [Request(n, Get(key), slot_of(key), deadline_ns, consistency=consistency) for n, key in enumerate(keys)],
            sink,
        )
        nodes.until(lambda: len(sink.replies) == len(keys), "all replies", ticks=60)
        assert "a bug" in node.replica().stopped


@pytest.mark.slow
@pytest.mark.interpreted
def test_a_stale_read_that_meets_a_bug_does_not_go_round(monkeypatch: pytest.MonkeyPatch) -> None:
    """A stale read that triggers a bug fails after stopping one replica, and is not retried on the others."""
    nodes = InProcessCluster(3)
    leader = nodes.lead()
    node = others(nodes, leader)[0]
    monkeypatch.setattr(StateMachine, "read", lambda self, *_: 1 // 0)
    deadline_ns = node.clock.monotonic_ns() + 5_000 * NS_PER_MS
    sink = _Many()
    node.engine.submit([Request(0, Get(b"k"), slot_of(b"k"), deadline_ns, consistency=Consistency.STALE)], sink)
    nodes.tick(60)
    (reply,) = sink.replies
    assert type(reply.result) is RaftCacheError  # type: ignore[attr-defined]
    assert [node] == [each for each in nodes if each.replica().stopped]


@pytest.mark.interpreted
def test_a_write_that_meets_a_bug_does_not_go_round(monkeypatch: pytest.MonkeyPatch) -> None:
    """A write that triggers a bug is not retried on the next leader, but writes that were only queued are."""
    encode = writes.encode_batch

    def with_a_bug(commands: list[Command], **header: object) -> bytes:
        assert all(command.operation != Delete(b"bad") for command in commands), "a bug"
        return encode(commands, **header)

    monkeypatch.setattr(writes, "encode_batch", with_a_bug)
    nodes = InProcessCluster(3, entry_commands_max=1)
    leader = nodes.lead()
    with at_end_nothing_in_flight(nodes):
        bad, good = nodes.ask(leader, Delete(b"bad"), run=False), nodes.put(leader, b"k")
        nodes.until(lambda: bool(bad.replies and good.replies), "both replies", ticks=60)
    assert isinstance(bad.result, OutcomeUnknown)
    assert isinstance(good.result, WriteResult)
    assert [leader] == [each for each in nodes if each.replica().stopped]


@pytest.mark.slow
@pytest.mark.interpreted
@pytest.mark.parametrize("consistency", [*Consistency])
def test_large_reads_for_another_node_are_not_done_in_vain(
    consistency: Consistency, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Large values that would not fit into a forwarded response are not read until they are requested again."""
    read, done = StateMachine.read, [0]

    def counted(self: StateMachine, operation: Get | Scan, slot: Slot, *rest: int) -> object:
        done[0] += 1
        return read(self, operation, slot, *rest)

    monkeypatch.setattr(StateMachine, "read", counted)
    nodes = InProcessCluster(3)
    with at_end_nothing_in_flight(nodes):
        leader = nodes.lead()
        follower = others(nodes, leader)[0]
        nodes.put(leader, b"big", bytes(512 << 10))
        now_ns = follower.clock.monotonic_ns()
        requests = [
            Request(n, Get(b"big"), slot_of(b"big"), now_ns + 5_000 * NS_PER_MS, consistency=consistency)
            for n in range(100)
        ]
        rounds = 0
        while requests:
            responses: list[bytes] = []
            leader.server.env.rpc.on_request(
                follower.node, FORWARD.number, encode_requests(SHARD, requests, now_ns), responses.append
            )
            nodes.run()
            replies = decode_replies(responses[0], requests)
            requests = [each for each, reply in zip(requests, replies, strict=True) if is_again(reply)]
            rounds += 1
        assert (rounds, done[0]) <= (17, 150)


def test_nothing_is_read_for_a_node_that_does_not_take_its_responses(monkeypatch: pytest.MonkeyPatch) -> None:
    """No values are read for a node that does not take its responses, because they would pile up until the link is
    cut.
    """
    nodes = InProcessCluster(3)
    with at_end_nothing_in_flight(nodes):
        leader = nodes.lead()
        nodes.put(leader, b"k")
        now_ns = leader.clock.monotonic_ns()
        request = Request(0, Get(b"k"), slot_of(b"k"), now_ns + 5_000 * NS_PER_MS)
        waiting = [RESPONSE_BYTES_WAITING_MAX + 1, 0]
        monkeypatch.setattr(leader.engine.network, "response_bytes_waiting", lambda node: waiting[0])
        found = []
        for _ in range(2):
            responses: list[bytes] = []
            payload = encode_requests(SHARD, [request], now_ns)
            leader.server.env.rpc.on_request(NodeId(3), FORWARD.number, payload, responses.append)
            nodes.run()
            (reply,) = decode_replies(responses[0], [request])
            found.append((is_again(reply), type(reply.result)))
            waiting.pop(0)
        assert [(True, ResponseFull), (False, GetResult)] == found


@pytest.mark.slow
def test_reads_wait_while_responses_to_their_node_are_incomplete() -> None:
    """Reads for a node pause while more than 16 MiB of its responses wait for writes in the same payloads."""
    nodes = InProcessCluster(3, sync_inline_below_us=-1)
    with at_end_nothing_in_flight(nodes):
        leader = nodes.lead()
        follower = others(nodes, leader)[0]
        follower.forward_all_reads()
        nodes.put(leader, b"big", bytes(1 << 20))
        for node in nodes:
            node.scheduler.hold = True
        sink, deadline_ns = _Many(), follower.clock.monotonic_ns() + 5_000 * NS_PER_MS
        for number in range(20):
            gets = [Request((number, n), Get(b"big"), slot_of(b"big"), deadline_ns) for n in range(4)]
            put = Request((number, 4), Put(b"w", b"v"), slot_of(b"w"), deadline_ns)
            follower.engine.submit([*gets, put], sink)
            nodes.run()
        assert not sink.replies
        held = leader.engine.router._incomplete_response_bytes[follower.node]
        assert RESPONSE_BYTES_WAITING_MAX < held <= RESPONSE_BYTES_WAITING_MAX + (5 << 20)
        for node in nodes:
            node.scheduler.hold = False
        nodes.until(lambda: len(sink.replies) == 100, "all replies", ticks=60)
        wrong = [reply for reply in sink.replies if isinstance(reply.result, RaftCacheError)]  # type: ignore[attr-defined]
        assert not wrong
        assert 0 == leader.engine.router._incomplete_response_bytes[follower.node]


@pytest.mark.slow
def test_writes_that_may_return_large_values_share_entries_and_payloads_within_limits() -> None:
    """Writes that may return large values are limited per entry and per payload, and those that return nothing are
    not.
    """
    nodes = InProcessCluster(3)
    with at_end_nothing_in_flight(nodes):
        leader = nodes.lead()
        payloads: list[int] = []
        nodes.hold_calls = lambda call: bool(payloads.append(len(call.payload)))  # type: ignore[func-returns-value]
        for node, most in ((leader, 0), (others(nodes, leader)[0], 1_000 // 32 + 1)):
            first = leader.replica().log.last_index() + 1
            sink, deadline_ns = _Many(), node.clock.monotonic_ns() + 5_000 * NS_PER_MS
            swaps = [CompareAndSwap(b"k%d" % number, None, b"v") for number in range(1_000)]
            node.engine.submit([Request(n, swap, slot_of(swap.key), deadline_ns) for n, swap in enumerate(swaps)], sink)
            nodes.run()
            assert 1_000 == len(sink.replies)
            last = leader.replica().log.last_index()
            entries = leader.replica().log.entries(Index(first), Index(last + 1), 1 << 30)
            counts = [len(commands_in(entry.data)) for entry in entries]
            assert 1_000 == sum(counts)
            assert max(counts) <= 128
            assert len(payloads) == most
        payloads.clear()
        increments = [Request(n, Increment(b"n%d" % n), slot_of(b"n%d" % n), deadline_ns) for n in range(1_000)]
        before = leader.replica().log.last_index()
        others(nodes, leader)[0].engine.submit(increments, _Many())
        nodes.run()
        assert (1, before + 1) == (len(payloads), leader.replica().log.last_index())


def test_reads_without_any_response_budget_are_asked_for_with_each_tick(monkeypatch: pytest.MonkeyPatch) -> None:
    """Reads that get no response budget are retried in one payload per tick until their deadline, not in a tight
    loop.
    """
    nodes = InProcessCluster(3)
    with at_end_nothing_in_flight(nodes):
        leader = nodes.lead()
        follower = others(nodes, leader)[0]
        follower.forward_all_reads()
        nodes.put(leader, b"k")
        waiting = [RESPONSE_BYTES_WAITING_MAX + 1]
        monkeypatch.setattr(leader.engine.network, "response_bytes_waiting", lambda node: waiting[0])
        kinds: list[int] = []
        nodes.hold_calls = lambda call: bool(kinds.append(call.kind))  # type: ignore[func-returns-value]
        sink, now_ns = _Many(), follower.clock.monotonic_ns()
        ticks_ns = [now_ns + count * nodes.settings.raft.tick_ns for count in range(100)]
        for token, deadline_ns in enumerate((ticks_ns[3], ticks_ns[50], ticks_ns[50])):
            follower.engine.submit([Request(token, Get(b"k"), slot_of(b"k"), deadline_ns)], sink)
            nodes.run()
        assert 3 == kinds.count(FORWARD.number)
        nodes.tick(2)
        assert 5 == kinds.count(FORWARD.number), "all of them in one payload"
        nodes.tick(2)
        (late,) = sink.replies
        assert isinstance(late.result, DeadlineExpired)  # type: ignore[attr-defined]
        assert leader.node == follower.engine.registry.known_leader(SHARD)
        waiting[0] = 0
        nodes.tick(1)
        assert [GetResult] * 2 == [type(reply.result) for reply in sink.replies[1:]]  # type: ignore[attr-defined]


def test_a_leader_whose_response_was_dropped_still_leads() -> None:
    """A dropped response leaves a write's outcome unknown and a read retryable, and does not discard the leader
    hint.
    """
    nodes = InProcessCluster(3)
    with at_end_nothing_in_flight(nodes):
        leader = nodes.lead()
        follower = others(nodes, leader)[0]
        nodes.put(follower, b"k")
        dropped = ResponseDropped("it carried it out and dropped the answer")
        nodes.hold_calls = lambda call: call.kind == FORWARD.number
        put, get = nodes.put(follower, b"k"), nodes.get(follower, b"k")
        nodes.hold_calls = lambda call: False
        for call in nodes.held:
            call.answer(dropped)
        assert leader.node == follower.engine.registry.known_leader(SHARD)
        nodes.run()
        assert isinstance(put.result, OutcomeUnknown)
        assert "did not respond" not in put.result.message
        assert isinstance(get.result, GetResult)


def test_what_is_forwarded_to_a_node_that_ends_is_answered() -> None:
    """A node that shuts down refuses forwarded requests definitely, so their senders need not treat them as unknown."""
    nodes = InProcessCluster(3)
    leader = nodes.lead()
    now_ns = leader.clock.monotonic_ns()
    request = Request(0, Put(b"k", b"v"), slot_of(b"k"), now_ns + 5_000 * NS_PER_MS)
    responses: list[bytes] = []
    leader.engine.close()
    leader.server.env.rpc.on_request(
        NodeId(3), FORWARD.number, encode_requests(SHARD, [request], now_ns), responses.append
    )
    (reply,) = decode_replies(responses[0], [request])
    assert isinstance(reply.result, Unavailable)
    assert reply.result.definite


@pytest.mark.slow
def test_large_reads_through_another_node_all_come_back_without_delay() -> None:
    """Gets and scans that do not fit into one forwarded response are requested again at once."""
    nodes = InProcessCluster(3, segment_bytes=32 << 20)
    with at_end_nothing_in_flight(nodes):
        leader = nodes.lead()
        follower = others(nodes, leader)[0]
        for number in range(12):
            assert isinstance(nodes.put(leader, b"big%d" % number, b"x" * 900_000).result, WriteResult)
        sink = _Many()
        deadline_ns = follower.clock.monotonic_ns() + 5_000 * NS_PER_MS
        gets = [Request(n, Get(b"big%d" % n), slot_of(b"big%d" % n), deadline_ns) for n in range(12)]
        scan = Scan(b"big5", None, limit=1)
        scans = [Request(12 + n, scan, Slot(-1), deadline_ns, shard=SHARD) for n in range(10)]
        follower.engine.submit([*gets, *scans], sink)
        nodes.run()
        results = {reply.token: reply.result for reply in sink.replies}
        assert all(isinstance(results[n], GetResult) for n in range(12)), results
        assert all(isinstance(results[n], ScanResult) for n in range(12, 22)), results
        assert nodes.answer_bytes_max <= 6 << 20


@pytest.mark.parametrize("slot", [-2, -1, 16384, 1 << 30])
def test_impossible_slot_from_another_node_is_refused_and_leaks_nothing(slot: int) -> None:
    """A forwarded request with an invalid slot is refused, and does not stay counted as in flight."""
    from raftcache.shard.routing.forwarding import encode_requests

    nodes = InProcessCluster(1)
    with at_end_nothing_in_flight(nodes):
        node = nodes.lead()
        assert node.server is not None
        responses: list[bytes] = []
        payload = encode_requests(SHARD, [Request(0, Put(b"k", b""), Slot(slot), 10**12)], 0)
        node.server.env.rpc.on_request(NodeId(9), FORWARD.number, payload, responses.append)
        nodes.run()
        assert 1 == len(responses)


@pytest.mark.slow
@pytest.mark.parametrize("payload", [b"", b"\1", b"\1" + b"\0" * 8, b"\1" + b"\xff" * 8, b"\xff" * 40])
def test_unreadable_forwarded_payload_gets_a_response(payload: bytes) -> None:
    """A `FORWARD` request with an undecodable payload gets exactly one response, and leaves nothing in flight."""
    nodes = InProcessCluster(1)
    with at_end_nothing_in_flight(nodes):
        node = nodes.lead()
        assert node.server is not None
        responses: list[bytes] = []
        node.server.env.rpc.on_request(NodeId(9), FORWARD.number, payload, responses.append)
        nodes.run()
        assert 1 == len(responses)


@pytest.mark.slow
@pytest.mark.parametrize("payload", [b"", b"\1", b"\1" + b"\0" * 8, b"\1\1\0\0\0\1\0\0\0" + b"\0" * 16, b"\xff" * 40])
def test_unreadable_response_to_a_forwarded_write_is_an_unknown_outcome(payload: bytes) -> None:
    """An undecodable response to a forwarded write gives an unknown outcome, because the write may have been
    applied.
    """
    nodes = InProcessCluster(3)
    with at_end_nothing_in_flight(nodes):
        leader = nodes.lead()
        follower = others(nodes, leader)[0]
        nodes.hold_calls = lambda call: call.kind == FORWARD.number
        asked = nodes.put(follower, b"k")
        nodes.held.pop().answer(payload)
        nodes.run()
        assert isinstance(asked.result, OutcomeUnknown)


# --- Slots and shards ---------------------------------------------------------------------------------------------


def test_request_for_a_slot_that_nobody_owns_finds_its_shard_when_the_metadata_comes() -> None:
    """A request for a slot without an owner waits until new metadata names one, and then succeeds."""
    nodes = InProcessCluster(1)
    with at_end_nothing_in_flight(nodes):
        node = nodes.lead()
        metadata = node.engine.metadata
        bare = replace(metadata, shards={s: replace(d, ranges=()) for s, d in metadata.shards.items()})
        node.engine.topology.metadata_cache.adopt(replace(bare, epoch=metadata.epoch + 1))
        nodes.run()
        asked = nodes.put(node, b"k")
        assert [] == asked.replies
        node.engine.topology.metadata_cache.adopt(replace(metadata, epoch=metadata.epoch + 2))
        nodes.tick(2)
        assert isinstance(asked.result, WriteResult)


def test_request_that_met_the_wrong_shard_goes_to_the_owner_of_the_newer_metadata() -> None:
    """A request that a shard refuses because its slot has moved is routed again by the newer metadata."""
    nodes = InProcessCluster(1, shards=2)
    with at_end_nothing_in_flight(nodes):
        node = nodes.lead()
        nodes.lead(ShardId(2))
        slot = slot_of(b"k")
        old = node.engine.owner(slot)
        new = ShardId(3 - old)
        node.engine.local(old).machine.table.set_owned_slots(())
        node.engine.local(new).machine.table.set_owned_slots(((slot, slot + 1),))
        asked = nodes.put(node, b"k")
        assert [] == asked.replies
        metadata = node.engine.metadata
        ranges = {old: metadata.shards[new].ranges, new: metadata.shards[old].ranges, ShardId(0): ()}
        shards = {s: replace(d, ranges=ranges[s]) for s, d in metadata.shards.items()}
        node.engine.topology.metadata_cache.adopt(replace(metadata, shards=shards, epoch=metadata.epoch + 1))
        nodes.tick(2)
        assert isinstance(asked.result, WriteResult)
        assert new == asked.reply.shard


def test_puts_next_to_each_other_are_one_command_and_keep_results_of_their_own() -> None:
    """Adjacent plain puts become one command in the log and each gets its own result, while a single put stays a
    `Put`.
    """
    nodes = InProcessCluster(1)
    node = nodes.lead()
    replica = node.replica()
    machine = replica.machine
    assert machine is not None
    gone = slot_of(b"gone")
    keys = machine._keys
    keys.owned = keys.owned[:gone] + b"\0" + keys.owned[gone + 1 :]
    before = machine.revision
    operations = [
        Put(b"a", b"1"),
        Put(b"gone", b"1"),
        Put(b"b", b"1"),
        Put(b"a", b"2", return_previous=True),
        PutMany([b"c", b"gone", b"d"], [b"1", b"1", b"1"]),
        Put(b"c", b"2"),
        Put(b"gone", b"2"),
        Put(b"a", b"3", return_previous=True),
        Put(b"e", b"3"),
    ]
    asked = [
        nodes.ask(node, operation, run=False, shard=SHARD if isinstance(operation, PutMany) else None)
        for operation in operations
    ]
    nodes.run()
    index = asked[0].reply.index
    (entry,) = replica.log.entries(index, Index(index + 1), 1 << 20)
    commands = commands_in(entry.data)
    assert [PutMany, Put, PutMany, PutMany, Put, Put] == [type(each.operation) for each in commands]
    assert Command(Put(b"e", b"3"), slot_of(b"e")) == commands[-1]
    found = [one.replies[0].result if one.replies else None for one in asked]
    assert None is found[1] is found[6], "the router waits for a directory that says where they belong"
    revisions = [before + 1, before + 2, before + 3, before + 5, before + 6, before + 7, before + 8]
    assert revisions == [result.revision for result in found if isinstance(result, (WriteResult, PutManyResult))]
    assert isinstance(found[3], WriteResult)
    assert found[3].previous is not None
    assert PutManyResult(Revision(before + 5), 3, (1,)) == found[4]


# --- The end ------------------------------------------------------------------------------------------------------


def test_write_that_waits_for_a_leader_transfer_has_had_no_effect() -> None:
    """A write whose deadline passes while it waits for a leader transfer fails definitely."""
    nodes = InProcessCluster(3)
    with at_end_nothing_in_flight(nodes):
        leader = nodes.lead()
        nodes.isolate(leader)
        leader.engine.core.leader_transfers.transfer(leader.replica(), others(nodes, leader)[0].replica().replica_id)
        asked = nodes.put(leader, b"k", timeout_ns=2 * nodes.settings.raft.tick_ns)
        nodes.tick(3)
        assert isinstance(asked.result, DeadlineExpired)


@pytest.mark.slow
def test_batches_beyond_the_end_of_a_log_are_forgotten_once_they_are_answered() -> None:
    """A deposed leader forgets batches beyond the end of its truncated log once their requests have replies."""
    nodes = InProcessCluster(3, batches_in_flight_max=4, entry_commands_max=1)
    with at_end_nothing_in_flight(nodes):
        old = nodes.lead()
        nodes.isolate(old)
        lost = [nodes.put(old, b"k%d" % number, ordered=True) for number in range(4)]
        nodes.until(lambda: any(node.leads() for node in others(nodes, old)), "another leader")
        nodes.heal()
        nodes.until(lambda: all(asked.replies for asked in lost), "all replies")
        nodes.tick()
        assert 0 == len(old.replica().writes)


def test_proposal_at_the_end_of_a_snapshot_is_given_up_with_it() -> None:
    """A proposal at the last index that a snapshot covers ends with `OutcomeUnknown`."""
    nodes = InProcessCluster(3)
    with at_end_nothing_in_flight(nodes):
        leader = nodes.lead()
        nodes.isolate(leader)
        asked = nodes.put(leader, b"k", ordered=True)
        leader.replica().writes.fail_proposals(leader.replica().raft.last_index, "a snapshot came")
        leader.engine.pending.flush()
        assert isinstance(asked.result, OutcomeUnknown)


def test_what_a_node_surely_refused_begins_anew() -> None:
    """After a definite refusal by another node, a write still fails definitely at its deadline, and a stale read goes
    to the leader.
    """
    nodes = InProcessCluster(1)
    with at_end_nothing_in_flight(nodes):
        node = nodes.lead()
        registry, deadline_ns = node.engine.pending, node.clock.monotonic_ns() + 1_000 * NS_PER_MS
        write = PendingRequest(
            Request(None, Put(b"k", b""), slot_of(b"k"), deadline_ns, retry_until_ns=deadline_ns, started=True)
        )
        read = PendingRequest(
            Request(
                None, Get(b"k"), slot_of(b"k"), deadline_ns, consistency=Consistency.STALE, retry_until_ns=deadline_ns
            )
        )
        for asked in (write, read):
            registry.add(asked.request, asked)
            registry.refuse(asked.request, NotLeader("ask another node"), SHARD)
        assert node.scheduler.soon, "the next turn tries them again, not the next tick"
        assert [(SHARD, write.request), (SHARD, read.request)] == registry.to_retry
        assert Consistency.LINEARIZABLE is read.request.consistency
        registry.expire(deadline_ns)
        registry.flush()
        assert isinstance(write.result, DeadlineExpired)


def test_clean_shutdown_replies_to_every_waiting_request() -> None:
    """Parked, queued, proposed and forwarded requests: each gets its reply before the node is gone."""
    nodes = InProcessCluster(3, shards=2, batches_in_flight_max=1, entry_commands_max=1)
    node = nodes.make_leader(nodes[1], SHARD)
    nodes.make_leader(nodes[2], ShardId(2))
    key = {
        shard: next(k for k in (b"k%d" % n for n in range(99)) if node.engine.owner(slot_of(k)) == shard)
        for shard in (1, 2)
    }
    nodes.hold_calls = lambda call: call.kind == FORWARD.number
    node.forward_all_reads()
    forwarded = [nodes.put(node, key[2]), nodes.get(node, key[2])]
    nodes.isolate(node)
    waiting = [nodes.put(node, key[1]) for _ in range(3)] + [nodes.get(node, key[1])]
    requests = node.engine.pending
    node.stop()
    assert all(each.replies for each in (*forwarded, *waiting))
    assert isinstance(forwarded[0].result, OutcomeUnknown)
    assert isinstance(waiting[0].result, OutcomeUnknown)
    assert all(isinstance(each.result, Unavailable) for each in (forwarded[1], *waiting[1:]))
    assert (0, 0) == (len(requests), requests.bytes.total)


def test_sink_that_raises_loses_its_own_replies_only() -> None:
    """A reply sink that raises loses only its own replies, and the node and other callers go on."""
    nodes = InProcessCluster(1)
    with at_end_nothing_in_flight(nodes):
        node = nodes.lead()

        class Broken:
            def deliver(self, replies: list[Reply]) -> None:
                raise KeyError("a bug")

        deadline_ns = node.clock.monotonic_ns() + 5_000 * NS_PER_MS
        node.engine.submit([Request("t", Put(b"k", b""), slot_of(b"k"), deadline_ns)], Broken())
        asked = nodes.put(node, b"k")
        assert isinstance(asked.result, WriteResult)
        assert "replies_lost" in node.observer.names()


def test_request_after_the_shutdown_is_refused() -> None:
    """A request that is submitted after the engine has closed fails with `Unavailable`."""
    nodes = InProcessCluster(1)
    node = nodes.lead()
    node.engine.close()
    asked = nodes.put(node, b"k", run=False)
    assert isinstance(asked.result, Unavailable)


@pytest.mark.slow
def test_requests_leave_no_cycles_behind() -> None:
    """Requests leave no reference cycles, which would pile up because the garbage collector rarely runs."""
    nodes = InProcessCluster(3)
    with at_end_nothing_in_flight(nodes):
        leader = nodes.lead()
        follower = others(nodes, leader)[0]

        def some_of_everything() -> None:
            for number in range(20):
                for node in (leader, follower):
                    nodes.put(node, b"k%d" % number)
                    nodes.get(node, b"k%d" % number)
                    nodes.get(node, b"k%d" % number, consistency=Consistency.STALE)
                    nodes.ask(node, CompareAndSwap(b"k", b"not this", b"v"))
                    nodes.ask(node, Increment(b"k0"))
                    nodes.ask(node, Put(b"k", b"v"), timeout_ns=0)
            nodes.calls.clear()

        some_of_everything()
        gc.collect()
        gc.disable()
        try:
            some_of_everything()
            assert gc.collect() < 20, "one in twelve requests, at the most"
        finally:
            gc.enable()


class _Many:
    """A sink for many requests."""

    def __init__(self) -> None:
        self.replies: list[object] = []

    def deliver(self, replies: list[object]) -> None:
        self.replies.extend(replies)


class _Lists(_Many):
    """A sink for many requests that also records the size of each list of replies."""

    most = 0

    def deliver(self, replies: list[Reply]) -> None:
        super().deliver(replies)
        self.most = max(self.most, sum(len(reply.result.entry.value) for reply in replies))  # type: ignore[union-attr]


def is_again(reply: Reply) -> bool:
    return isinstance(reply.result, ResponseFull)


def errors_of(asked: list[PendingRequest]) -> list[RaftCacheError]:
    return [each.result for each in asked if isinstance(each.result, RaftCacheError)]


def test_begin_read_agrees_with_the_routing() -> None:
    """A follower serves no reads of the catalog, and none while requests of its shard are parked."""
    nodes = InProcessCluster(3)
    follower = next(node for node in others(nodes, nodes.lead()) if not node.leads(CATALOG_SHARD))
    nodes.tick(3)
    router = follower.engine.router
    assert router.begin_read(SHARD, Consistency.LINEARIZABLE)
    assert not router.begin_read(CATALOG_SHARD, Consistency.LINEARIZABLE)
    router.parked.by_shard[SHARD] = [Request(None, Get(b"k"), slot_of(b"k"), 0)]
    assert not router.begin_read(SHARD, Consistency.LINEARIZABLE)
