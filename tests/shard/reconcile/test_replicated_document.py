"""`ReplicatedDocument` works for any document in the catalog; these tests use a counter."""

from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial

import pytest

from raftcache.catalog.metadata import ClusterMetadata
from raftcache.errors import BatchTooLarge, OutcomeUnknown, RaftCacheError
from raftcache.model.ids import NodeId
from raftcache.shard.reconcile.replicated_document import PULL_EVERY_TICKS, DocumentKind, ReplicatedDocument
from raftcache.shard.rpc.declaration import Rpc
from raftcache.shard.rpc.messages import PULL_METADATA, DocumentChanges, QueuedChange
from tests.framework.nodes.cluster import CATALOG, InProcessCluster, InProcessNode

KIND = DocumentKind(
    b"count",
    pull=Rpc(240, int, DocumentChanges | None, timeout_ms=2000),
    push=Rpc(241, DocumentChanges, int | None, timeout_ms=2000),
    queue=Rpc(242, QueuedChange, None, timeout_ms=2000),
)


@dataclass(frozen=True)
class Count:
    epoch: int = 0
    number: int = 0

    def encode(self) -> bytes:
        return b"%d" % self.number


class CountCopy:
    """One node's copy of the counter."""

    def __init__(self) -> None:
        self.newest = Count()

    def adopt(self, document: Count) -> None:
        if document.epoch > self.newest.epoch:
            self.newest = document

    def decode(self, data: bytes, epoch: int) -> Count:
        return Count(epoch, int(data))

    def patch_between(self, old: Count, new: Count) -> bytes:
        return b"%+d" % (new.number - old.number)

    def patched(self, old: Count, patch: bytes, epoch: int) -> Count:
        return Count(epoch, old.number + int(patch))


def share(node: InProcessNode) -> tuple[ReplicatedDocument[Count], CountCopy]:
    """Replicates the counter on a node, as `Engine` does for the metadata."""
    engine, copy = node.engine, CountCopy()
    assert node.server is not None
    document = ReplicatedDocument(KIND, copy, node.server.env, engine.registry, engine.submit)
    node.server.env.rpc.serve(KIND.pull, document.changes_since)
    node.server.env.rpc.serve(KIND.push, document.apply_changes)
    return document, copy


@pytest.mark.slow
def test_second_document_is_made_changed_and_spread() -> None:
    """Concurrent updates of a second replicated document both apply and reach every node, even one that misses all
    pushes.
    """
    nodes = InProcessCluster(4)
    nodes.make_leader(nodes[1], CATALOG)
    shared = {node.node: share(node) for node in nodes}
    nodes.hold_calls = lambda call: call.kind == KIND.push.number and call.target == 3
    outcomes: list[Count | RaftCacheError] = []
    for node in (2, 4):
        document, _ = shared[NodeId(node)]
        document.update(lambda count: replace(count, number=count.number + 1), outcomes.append)
    nodes.until(lambda: len(outcomes) == 2, "both changes")
    assert {Count(1, 1), Count(2, 2)} == set(outcomes)
    catalog = nodes[1].replica(CATALOG)
    shared[NodeId(1)][0].on_applied(catalog)
    for _ in range(3 * PULL_EVERY_TICKS):
        for document, _ in shared.values():
            document.tick()
        nodes.tick()
    assert {Count(2, 2)} == {copy.newest for _, copy in shared.values()}


def test_each_change_is_pushed() -> None:
    """Every change of the metadata is pushed to all nodes, so none has to poll."""
    nodes = InProcessCluster(4)  # of which the last has no replica of the catalog
    leader = nodes.make_leader(nodes[1], CATALOG)
    nodes.hold_calls = lambda call: call.kind == PULL_METADATA.number
    for number in (1, 2):
        leader.engine.topology.replicated_metadata.update(
            lambda d: replace(d, next_replica=d.next_replica + 1), lambda _: None
        )
        nodes.tick(3)
        assert {1 + number} == {node.engine.metadata.epoch for node in nodes}


def test_new_leader_sends_the_whole_document_only_to_nodes_that_lack_it() -> None:
    """A leader without recent patches announces its version, and sends the document to the nodes that are behind."""
    nodes = InProcessCluster(3)
    leader = nodes.make_leader(nodes[1], CATALOG)
    shared = {node.node: share(node) for node in nodes}
    for node in (1, 2):
        shared[NodeId(node)][1].adopt(Count(5, 42))
    nodes.calls.clear()
    shared[leader.node][0].tick()
    nodes.run()
    pushes = [(call.target, KIND.push.request.decode(call.payload)) for call in nodes.calls]
    assert [3] == [target for target, changes in pushes if changes.whole]
    assert [Count(5, 42)] * 3 == [copy.newest for _, copy in shared.values()]


def test_change_that_fits_into_no_frame_is_refused() -> None:
    """It is never proposed, so the catalog goes on with the next change."""
    nodes = InProcessCluster(1, frame_bytes_max=128 << 10, entry_bytes_max=32 << 10, append_bytes_max=32 << 10)
    metadata, outcomes = nodes.lead(CATALOG).engine.topology.replicated_metadata, list[object]()
    for size in (50 << 10, 10 << 10):
        metadata.update(partial(replace, session_limits={"x" * size: 1}), outcomes.append)
        nodes.tick(3)
    assert [BatchTooLarge, ClusterMetadata] == list(map(type, outcomes))


def test_write_whose_outcome_is_unknown_is_looked_after(monkeypatch: pytest.MonkeyPatch) -> None:
    """If an update takes effect but its response is lost, the caller still gets the current document."""
    nodes = InProcessCluster(1)
    node = nodes.lead(CATALOG)
    write, lost = ReplicatedDocument._write, []

    def lose(self: object, current: object, changed: object, done: Callable[[object], None]) -> None:
        def on_written(outcome: object) -> None:
            lost.append(outcome)
            done(OutcomeUnknown("the answer is lost"))

        write(self, current, changed, on_written)  # type: ignore[arg-type]

    monkeypatch.setattr(ReplicatedDocument, "_write", lose)
    outcomes: list[object] = []
    node.engine.topology.replicated_metadata.update(
        lambda d: d if d.next_replica == 99 else replace(d, next_replica=99), outcomes.append
    )
    nodes.tick(3)
    assert 1 == len(lost)
    assert [node.engine.metadata] == outcomes
