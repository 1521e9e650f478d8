"""Watchers at the edges: of the history, of a namespace's lifetime, and of their stream."""

from dataclasses import replace
from types import SimpleNamespace

import pytest

from raftcache.catalog.namespaces import NamespaceChange
from raftcache.node.admin.namespaces import NamespaceAdmin
from raftcache.shard.rpc.messages import FETCH_HISTORY, HistoryPiece
from raftcache.shard.watch.history import CHUNK_BYTES, LARGE_STEP_BYTES, PAGE_BYTES, HistoryPage
from raftcache.statemachine.model.slots import SLOT_COUNT
from raftcache.statemachine.model.watch_position import WatchPosition
from raftcache.statemachine.operations import Put
from raftcache.statemachine.tables.changes import Change, ChangeKind
from raftcache.v1.watch_pb2 import WatchCreate
from tests.framework.nodes.cluster import InProcessCluster, RecordedRpc, administer
from tests.framework.nodes.watch_cluster import LEADER, WITHOUT_REPLICA, cluster, put_many, watching
from tests.framework.nodes.watch_stream import GATEWAY, Stream


@pytest.mark.slow
@pytest.mark.parametrize("at", [LEADER, WITHOUT_REPLICA])
def test_the_oldest_kept_change_is_told_and_the_one_before_is_compacted(at: int) -> None:
    """A watcher can resume at the oldest kept change, and gets COMPACTED one change earlier (etcd #18089, #19179)."""
    nodes = cluster(watch_history_bytes=CHUNK_BYTES * 3 // 2)
    keys = put_many(nodes, 4, CHUNK_BYTES // 2)
    gone, kept = (watching(nodes[at], position=WatchPosition(77, [(0, SLOT_COUNT, seen)]).encode()) for seen in (1, 2))
    assert ("COMPACTED", keys[2:]) == (gone.last.error.reason, kept.keys())


def test_a_watcher_ends_with_its_namespace() -> None:
    """A watcher sees only its namespace, ends when that is dropped, and cannot resume in a new one of the same name."""
    nodes = InProcessCluster(1)
    node = nodes.lead()
    namespaces = NamespaceAdmin(node.server)
    routes = SimpleNamespace(
        cluster=GATEWAY.routes.cluster,
        namespace=lambda name: node.engine.registry.metadata.namespaces.named(name).number,
        namespace_name=lambda number: "n",
    )
    administer(nodes, namespaces.create("n", NamespaceChange()))
    default, named = watching(node), Stream(node, replace(GATEWAY, routes=routes)).watch(namespace="n")
    nodes.ask(node, Put(b"named", b"", namespace=routes.namespace("n")))
    nodes.put(node, b"default")
    assert ([b"default"], [b"named"]) == (default.keys(), named.keys())
    administer(nodes, namespaces.drop("n"))
    administer(nodes, namespaces.create("n", NamespaceChange()))
    nodes.tick()
    assert ("", "NAMESPACE_NOT_FOUND") == (default.last.error.reason, named.last.error.reason)
    assert "dropped" in named.watch(namespace="n", position=named.last.position).last.error.message


def test_a_watcher_ends_when_its_namespace_is_replaced() -> None:
    """A watcher does not silently stay with the original after a conversion has given its name to the copy."""
    nodes = InProcessCluster(1)
    node = nodes.lead()
    namespaces = NamespaceAdmin(node.server)
    routes = SimpleNamespace(
        cluster=GATEWAY.routes.cluster,
        namespace=lambda name: node.engine.registry.metadata.namespaces.named(name).number,
        namespace_name=lambda number: "n",
    )
    for name in ("n", "copy", "other"):
        administer(nodes, namespaces.create(name, NamespaceChange()))
    named, other = (Stream(node, replace(GATEWAY, routes=routes)).watch(namespace=name) for name in ("n", "other"))
    administer(nodes, namespaces.replace("n", replacement="copy", old_name="old"))
    nodes.tick()
    assert ("NAMESPACE_NOT_FOUND", "") == (named.last.error.reason, other.last.error.reason)


def test_a_stream_that_breaks_during_a_delivery_frees_its_space() -> None:
    """A stream that breaks during a delivery frees the capacity of all its watchers (etcd #18879, #6134)."""
    nodes = InProcessCluster(1, watch_cursors_max=62)
    node = nodes.lead()
    stream = Stream(node)
    for number in range(50):
        stream.watch(number)
    nodes.put(node, b"k", run=False)
    while not stream.unread:
        assert node.scheduler.step()
    stream.ask(49, cancel=True)
    assert [] == stream.keys(49)
    stream.handler.cancel()
    assert not node.engine.core.watches.watchers
    stream = watching(node)
    assert put_many(nodes, 1, 1) == stream.keys()


def test_one_stream_leaves_watchers_to_others() -> None:
    """One stream may use seven eighths of the node's watchers, and all of them end when it breaks."""
    nodes = InProcessCluster(1, watch_cursors_max=100)
    node = nodes.lead()
    greedy = Stream(node)
    for number in range(100):
        greedy.ask(number, create=WatchCreate())
    assert 13 == [response.error.reason for response in greedy.read()].count("OVERLOADED")
    assert watching(node).last.created
    greedy.handler.cancel()
    assert len(node.engine.core.watches.watchers) > 1
    nodes.run()
    assert 1 == len(node.engine.core.watches.watchers)


def test_a_full_stream_gets_no_progress_marks() -> None:
    """A stream whose buffer is full gets no progress notifications, which would otherwise pile up."""
    nodes = InProcessCluster(1)
    stream = watching(nodes.lead(), progress_ms=1)
    put_many(nodes, 1, 300_000)
    nodes.tick(5)
    assert 1 == len(stream.unread)


def test_the_position_of_an_event_covers_it() -> None:
    """A watcher that resumes at an event's position does not get that event again."""
    nodes = InProcessCluster(1)
    stream = watching(nodes.lead())
    put_many(nodes, 1, 1)
    assert [] == watching(nodes[1], position=stream.last.position).keys()


def test_a_page_is_cut_between_revisions() -> None:
    """A history page is split only between revisions, never inside one."""
    changes = [Change(ChangeKind.PUT, 0, b"k", revision, None, bytes(PAGE_BYTES)) for revision in (1, 1, 3)]
    assert [HistoryPage(0, 1, changes[:2]), HistoryPage(1, 4, changes[2:])] == HistoryPage(0, 4, changes).parts()


@pytest.mark.slow
@pytest.mark.parametrize("data", [b"", b"\xff" * 5, b"\xff" * 50])
def test_a_malformed_page_is_fetched_again_from_another_node(data: bytes) -> None:
    """A watcher misses nothing when a history page from another node is empty, malformed or too long."""
    nodes = cluster()
    targets: list[int] = []

    def spoil_the_first(call: RecordedRpc) -> bool:
        if call.kind != FETCH_HISTORY.number:
            return False
        targets.append(call.target)
        if len(targets) == 1:
            piece = FETCH_HISTORY.response.encode(HistoryPiece(through=99, age_ns=0, page_bytes=5, data=data))
            call.origin.scheduler.call_soon(lambda: call.answer(piece))
        return len(targets) == 1

    nodes.hold_calls = spoil_the_first
    stream = watching(nodes[WITHOUT_REPLICA])
    keys = put_many(nodes, 2, 10)
    nodes.tick(2)
    assert keys == stream.keys()
    assert targets[0] != targets[1]


@pytest.mark.slow
def test_large_values_are_watched_although_they_exceed_the_history() -> None:
    """They get room on top of it, which small changes do not."""
    nodes = cluster(watch_history_bytes=CHUNK_BYTES)
    keys = put_many(nodes, 2, LARGE_STEP_BYTES)
    start = WatchPosition(77, [(0, SLOT_COUNT, 0)]).encode()
    assert keys == watching(nodes[LEADER], position=start).keys()
    put_many(nodes, 4, CHUNK_BYTES // 2)
    assert "COMPACTED" == watching(nodes[LEADER], position=start).last.error.reason
