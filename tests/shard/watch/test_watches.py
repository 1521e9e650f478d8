"""Watchers on leaders, followers and nodes without a replica, with and without faults."""

from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest

from raftcache.flow_control.time_budget import SharedBudget
from raftcache.gateway.grpc.kv import watch as gateway_watch
from raftcache.shard.request import Request
from raftcache.shard.watch import hub
from raftcache.shard.watch.history import PAGE_BYTES
from raftcache.shard.watch.history_fetch import PUSH_COMMITS_TICKS
from raftcache.statemachine.model.slots import SLOT_COUNT, slot_of
from raftcache.statemachine.model.watch_position import WatchPosition
from raftcache.statemachine.operations import SYSTEM_NAMESPACE, Put, Touch, Transaction
from raftcache.v1.watch_pb2 import WatchCreate, WatchResponse
from tests.framework.nodes.cluster import (
    SHARD,
    TIMEOUT_NS,
    InProcessCluster,
    PendingRequest,
    change,
)
from tests.framework.nodes.watch_cluster import (
    FOLLOWER,
    LEADER,
    OTHER,
    WITHOUT_REPLICA,
    cluster,
    put_many,
    resumed,
    watching,
)
from tests.framework.nodes.watch_stream import GATEWAY, Stream

everywhere = pytest.mark.parametrize("at", [LEADER, FOLLOWER, WITHOUT_REPLICA])


@pytest.mark.slow
@everywhere
def test_an_event_waits_for_no_heartbeat(at: int) -> None:
    """A watcher on a follower gets events without waiting for a heartbeat, because the leader pushes its commits."""
    nodes = cluster()
    stream = watching(nodes[at])
    nodes.tick(2 * PUSH_COMMITS_TICKS)
    assert put_many(nodes, 1, 1) == stream.keys()
    stream.handler.cancel()
    nodes.tick(PUSH_COMMITS_TICKS + 3)
    assert not nodes[LEADER].replica().raft.config.push_commits


@pytest.mark.slow
def test_now_is_the_leaders_now() -> None:
    """A new watcher on a lagging follower does not get writes that were acknowledged before it began."""
    nodes = cluster()
    nodes.cut(nodes[LEADER], nodes[FOLLOWER])
    nodes.put(nodes[LEADER], b"before")
    nodes.heal()
    stream = watching(nodes[FOLLOWER])
    nodes.put(nodes[LEADER], b"after")
    nodes.tick(5)
    assert [b"after"] == stream.keys()


@pytest.mark.slow
@everywhere
def test_a_node_that_is_cut_off_says_so(at: int) -> None:
    """A watcher on an isolated node ends with an error, and resumes on another node without missing a write."""
    nodes = cluster()
    stream = watching(nodes[at])
    nodes.isolate(nodes[at])
    timeouts = 3 if at == LEADER else 1
    nodes.tick(timeouts * nodes.settings.raft.election_timeout_ticks + 2)
    assert "no contact with a leader" in stream.last.error.message
    assert put_many(nodes, 2, 1) == resumed(nodes[OTHER], stream).keys()


@pytest.mark.slow
def test_a_restarted_node_borrows_the_history_of_another() -> None:
    """A watcher resumes on a restarted node, which fetches the missing history from another node."""
    nodes = cluster()
    stream = watching(nodes[FOLLOWER])
    stream.handler.drain()
    keys = put_many(nodes, 3, 1)
    nodes[FOLLOWER].stop()
    nodes[FOLLOWER].start()
    nodes.tick(3)
    assert 0 == nodes[FOLLOWER].engine.core.watches.histories.held_bytes
    assert keys == resumed(nodes[FOLLOWER], stream).keys()


@pytest.mark.slow
def test_a_watcher_outlives_the_replica_under_it() -> None:
    """A watcher misses no event when its node's replica moves away and the local history is freed."""
    nodes = cluster()
    stream = watching(nodes[FOLLOWER])
    keys = put_many(nodes, 2, 1)
    change(nodes, nodes[LEADER], "move", nodes[FOLLOWER], nodes[WITHOUT_REPLICA])
    nodes.until(lambda: not nodes[FOLLOWER].engine.core.watches.histories.held_bytes, "the history to go")
    keys += put_many(nodes, 2, 1)
    assert keys == stream.keys() + (resumed(nodes[FOLLOWER], stream).keys() if stream.last.ended else [])


@pytest.mark.slow
@everywhere
def test_compacted_says_from_where_to_go_on(at: int) -> None:
    """A watcher whose position is beyond the bounded history gets COMPACTED, with a position from which it can
    resume.
    """
    nodes = cluster(watch_history_bytes=100_000)
    position = watching(nodes[at]).last.position
    put_many(nodes, 20, 10_000)
    assert all(node.engine.core.watches.histories.held_bytes <= 100_000 for node in nodes)
    stream = watching(nodes[at], position=position)
    assert ("COMPACTED", []) == (stream.last.error.reason, stream.keys())
    assert put_many(nodes, 1, 1) == resumed(nodes[at], stream).keys()


@pytest.mark.slow
@everywhere
def test_a_slow_watcher_is_held_back_then_ended_with_its_position(at: int) -> None:
    """A watcher that does not read has a bounded buffer, delays nobody, and ends with OVERLOADED and a position to
    resume from.
    """
    nodes = cluster()
    slow, deaf = watching(nodes[at]), watching(nodes[at])
    keys = put_many(nodes, 30, 20_000)
    nodes.tick(20)
    assert sum(map(len, deaf.unread)) < gateway_watch.UNSENT_BYTES_MAX + PAGE_BYTES
    assert keys == slow.keys()
    nodes.tick(hub.PAUSE_NS_MAX // nodes.settings.raft.tick_ns)
    assert ("", "OVERLOADED") == (slow.last.error.reason, deaf.last.error.reason)
    assert keys == deaf.keys() + resumed(nodes[at], deaf).keys()


@pytest.mark.slow
def test_a_large_revision_travels_in_pieces() -> None:
    """A large revision is split into fragments between nodes and to the client, and only the last one has a
    position.
    """
    nodes = cluster(frame_bytes_max=1 << 20, entry_bytes_max=1 << 19, append_bytes_max=1 << 19, segment_bytes=4 << 20)
    stream = watching(nodes[WITHOUT_REPLICA])
    transaction = Transaction((), tuple(Put(b"{t}%d" % number, bytes(600_000)) for number in range(3)))
    request = Request(None, transaction, slot_of(b"t"), nodes[LEADER].clock.monotonic_ns() + TIMEOUT_NS)
    nodes[LEADER].engine.submit([request], PendingRequest(request))
    told = [(len(each.events), each.fragment, bool(each.position)) for each in stream.read()[1:]]
    assert [(2, True, False), (1, False, True)] == told
    assert nodes.answer_bytes_max < 1 << 20


def test_a_large_revision_is_sent_over_several_turns_and_before_what_follows() -> None:
    """With the time budget spent, each turn sends one fragment. The end of the watcher and of the stream wait behind them."""
    nodes, later = InProcessCluster(1, segment_bytes=16 << 20), []
    node = nodes.lead()
    budget = SharedBudget(node.clock, later.append, budget_ns=0)
    budget.spent()
    stream = Stream(node, replace(GATEWAY, budget=budget)).watch()
    transaction = Transaction((), tuple(Put(b"{t}%d" % number, bytes(600_000)) for number in range(5)))
    request = Request(None, transaction, slot_of(b"t"), node.clock.monotonic_ns() + TIMEOUT_NS)
    node.engine.submit([request], PendingRequest(request))
    assert [2] == [len(each.events) for each in stream.read()[1:]]
    stream.ask(cancel=True)
    stream.handler.half_close()
    assert [] == stream.finished
    while later:
        later.pop(0)()
    told = [(len(each.events), each.fragment, each.ended) for each in stream.read()[1:]]
    assert [(2, True, False), (2, True, False), (1, False, False), (0, False, True)] == told
    assert [None] == stream.finished


def amid_a_large_revision() -> tuple[Stream, list[Callable[[], None]]]:
    """Returns a stream that has read the first of three fragments, and the calls that wait for later turns."""
    later: list[Callable[[], None]] = []
    node = InProcessCluster(1, segment_bytes=16 << 20).lead()
    budget = SharedBudget(node.clock, later.append, budget_ns=0)
    budget.spent()
    stream = Stream(node, replace(GATEWAY, budget=budget)).watch()
    transaction = Transaction((), tuple(Put(b"{t}%d" % number, bytes(600_000)) for number in range(5)))
    request = Request(None, transaction, slot_of(b"t"), node.clock.monotonic_ns() + TIMEOUT_NS)
    node.engine.submit([request], PendingRequest(request))
    assert 2 == len(stream.keys())
    return stream, later


def test_watchers_that_share_fragments_each_get_all_of_them() -> None:
    """The second watcher finds every fragment encoded already, and still sends them from the first on."""
    node = InProcessCluster(1, segment_bytes=16 << 20).lead()
    gateway = replace(GATEWAY, budget=SharedBudget(node.clock, lambda _: None))
    streams, keys = [Stream(node, gateway).watch() for _ in range(2)], [b"{t}%d" % number for number in range(5)]
    transaction = Transaction((), tuple(Put(key, bytes(600_000)) for key in keys))
    request = Request(None, transaction, slot_of(b"t"), node.clock.monotonic_ns() + TIMEOUT_NS)
    node.engine.submit([request], PendingRequest(request))
    assert [keys, keys] == [stream.keys() for stream in streams]


def test_a_watcher_goes_on_if_the_transport_takes_a_large_response_at_once() -> None:
    """A gRPC server may report a response as taken while the stream is still sending it."""

    class Prompt(Stream):
        def send(self, messages: list[bytes]) -> None:
            self.responses += map(WatchResponse.FromString, messages)
            self.handler.sent(len(messages))

    nodes = InProcessCluster(1, segment_bytes=16 << 20)
    node = nodes.lead()
    stream = Prompt(node, replace(GATEWAY, budget=SharedBudget(node.clock, lambda _: None))).watch()
    nodes.put(node, b"large", bytes(600_000))
    nodes.put(node, b"next")
    assert [b"large", b"next"] == stream.keys()


def test_a_stream_has_no_space_while_fragments_wait() -> None:
    """A stream accepts no further revision while fragments of a large one are waiting."""
    stream, _ = amid_a_large_revision()
    assert (False, False) == (stream.handler.accepts_events, stream.handler.reading)


def test_waiting_fragments_are_dropped_when_the_client_is_gone() -> None:
    """Nothing is sent after the stream was cancelled."""
    stream, later = amid_a_large_revision()
    stream.handler.cancel()
    while later:
        later.pop(0)()
    assert [] == stream.unread


@pytest.mark.slow
def test_a_stream_that_waits_to_end_takes_no_more_requests() -> None:
    """After an invalid request the waiting fragments are still sent, but no watcher is created."""
    stream, later = amid_a_large_revision()
    stream.ask()
    stream.ask(1, create=WatchCreate())
    stream.read()
    while later:
        later.pop(0)()
    assert (5, {0}, 1) == (len(stream.keys()), {each.watch_id for each in stream.read()}, len(stream.finished))


def test_a_watcher_goes_on_after_a_revision_that_took_several_turns() -> None:
    """A watcher resumes after a fragmented revision, even if the client had read everything before the last
    fragment.
    """
    nodes, later = InProcessCluster(1, segment_bytes=16 << 20), []
    node = nodes.lead()
    budget = SharedBudget(node.clock, later.append, budget_ns=0)
    budget.spent()
    stream = Stream(node, replace(GATEWAY, budget=budget)).watch()
    nodes.put(node, b"large", bytes(600_000))
    nodes.put(node, b"next")
    assert [b"large"] == stream.keys()
    while later:
        later.pop(0)()
    assert [b"large", b"next"] == stream.keys()


@pytest.mark.interpreted
def test_a_hot_key_is_encoded_once_and_sent_over_several_turns(monkeypatch: pytest.MonkeyPatch) -> None:
    """An event for a hundred watchers is encoded once, and sent over several event-loop iterations."""
    nodes = InProcessCluster(1)
    node, encoded, encode = nodes.lead(), [], gateway_watch._encode_fragment
    monkeypatch.setattr(gateway_watch, "_encode_fragment", lambda *given: encoded.append(1) or encode(*given))
    streams = [watching(node, key=b"hot") for _ in range(100)]
    nodes.put(node, b"hot", run=False)
    served = set()
    while node.scheduler.step():
        served.add(sum(len(stream.unread) for stream in streams))
    assert ({33, 65, 97, 100}, [1]) == (served - {0}, encoded)


def test_progress_marks_pass_what_is_not_shown() -> None:
    """TTL changes and system keys cause no events, but advance the position in progress notifications."""
    nodes = cluster()
    nodes.put(nodes[LEADER], b"k")
    stream = watching(nodes[FOLLOWER], progress_ms=300)
    nodes.ask(nodes[LEADER], Put(b"k", b"", namespace=SYSTEM_NAMESPACE), shard=SHARD)
    nodes.ask(nodes[LEADER], Touch(b"k", ttl_ms=60_000))
    stream.ask(progress=True)
    nodes.tick(6)
    assert [] == stream.events()
    assert [1, 3, 3, 3] == [WatchPosition.decode(each.position).spans[0][2] for each in stream.read()]


def test_a_position_holds_for_slots_whatever_the_shards_were() -> None:
    """Each slot range of a watch position resumes from its own revision, whichever shards own the slots now."""
    nodes = cluster()
    low, high = sorted([b"a", b"b"], key=slot_of)
    for key in (low, high, low, high):
        nodes.put(nodes[LEADER], key)
    position = WatchPosition(77, [(0, slot_of(high), 3), (slot_of(high), SLOT_COUNT, 0)]).encode()
    assert [high, high] == watching(nodes[LEADER], position=position).keys()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("create", "words"),
    [
        ({"key": b"a", "prefix": b"a"}, "one of"),
        ({"lo": b"b", "hi": b"a"}, "empty"),
        ({"key": bytes(65_537)}, "allows keys of 65536"),
        ({"kinds": [9]}, "kinds"),
        ({"position": "é"}, "damaged"),
        ({"position": WatchPosition(77, [(0, SLOT_COUNT, 0), (1, 2, 0)]).encode()}, "damaged"),
        ({"position": WatchPosition(77, [(0, SLOT_COUNT, 0)], 16).encode()}, "another namespace"),
        ({"position": WatchPosition(78, [(0, SLOT_COUNT, 0)]).encode()}, "another cluster"),
        ({"position": WatchPosition(77, [(0, 1, 0)]).encode()}, "other keys"),
        ({"position": WatchPosition(77, [(0, SLOT_COUNT, 5)]).encode()}, "ahead"),
    ],
)
def test_a_bad_watcher_is_refused_and_the_stream_lives_on(create: dict[str, Any], words: str) -> None:
    """An invalid watcher is refused, and its stream and watcher id stay usable."""
    stream = watching(InProcessCluster(1).lead(), **create)
    assert words in stream.last.error.message
    assert stream.watch().last.created


def test_watchers_need_space() -> None:
    """A watcher is refused with OVERLOADED beyond the node's limit."""
    node = InProcessCluster(1, watch_cursors_max=1).lead()
    assert "OVERLOADED" == watching(node).watch(1).last.error.reason


def test_watchers_share_a_stream() -> None:
    """One is cancelled and the other goes on; a number that is used twice ends the stream."""
    nodes = InProcessCluster(1)
    stream = watching(nodes.lead()).watch(1)
    stream.ask(cancel=True)
    assert put_many(nodes, 1, 1) == stream.keys(1)
    assert [] == stream.keys()
    stream.ask(1, create=WatchCreate())
    assert "in use" in str(stream.finished)
    assert not nodes[1].engine.core.watches.watchers
