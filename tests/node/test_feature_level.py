"""Nodes of two releases in one cluster: it uses only what both know, until an operator says that the upgrade is done.

The newer release is made up: it is this tree with one more feature level.
"""

from dataclasses import replace
from typing import Any

import pytest

from raftcache.catalog.metadata import ClusterMetadata, NodeMetadata, initial_metadata, with_feature_level, with_setting
from raftcache.catalog.settings import SETTINGS
from raftcache.errors import PreconditionFailed, Unavailable, UnsupportedVersion
from raftcache.formats.feature_level import BASE
from raftcache.model.ids import ClusterId, NodeId
from raftcache.node.admin.cluster_status import feature_level_blockers
from raftcache.node.admin.model import ClusterInfo, NodeInfo
from raftcache.node.admin.peer_client import PeerClient
from raftcache.node.node import REQUIRE_FEATURE_LEVEL
from raftcache.statemachine.operations import (
    TAG_BY_OPERATION,
    Put,
    Transaction,
    WriteResult,
)
from raftcache.storage.data_directory import DataDirectory
from tests.framework.nodes.cluster import DATA, InProcessCluster, InProcessNode, administer
from tests.framework.processes.releases import NEXT_LEVEL

pytestmark = pytest.mark.usefixtures("next_level")


@pytest.fixture
def nodes() -> InProcessCluster:
    """A cluster that began at the lowest level."""
    nodes = InProcessCluster(3, init=False)
    nodes.init(1, feature_level=BASE)
    nodes.lead()
    return nodes


def raise_level(nodes: InProcessCluster, asked: int = 1, *, dry_run: bool = False) -> str:
    return administer(nodes, nodes[asked].administration.raise_feature_level(dry_run=dry_run))


def required(node: InProcessNode) -> int:
    """The level that a release must know to start on the node's disk."""
    return DataDirectory.open(
        node.disk.survivor(), DATA, process_id=1, new_node_id=lambda: node.node
    ).identity.feature_level


def test_level_is_raised_once_and_everywhere(nodes: InProcessCluster) -> None:
    """Raising the feature level reaches every node, and each has first locked older releases out of its data
    directory.
    """
    assert {BASE} == {required(node) for node in nodes}
    assert "would be raised" in raise_level(nodes, dry_run=True)
    assert {BASE} == {required(node) for node in nodes}
    assert f"level {NEXT_LEVEL} now" in raise_level(nodes)
    assert {NEXT_LEVEL} == {required(node) for node in nodes}
    nodes.until(lambda: {NEXT_LEVEL} == {node.engine.feature_level for node in nodes}, "all to know the level")
    assert "nothing to do" in raise_level(nodes, 2)


@pytest.mark.slow
def test_node_that_is_down_holds_the_level(nodes: InProcessCluster) -> None:
    """A node that is down blocks raising the feature level and is named, and the others can still be downgraded."""
    nodes.away(nodes[3])
    with pytest.raises(PreconditionFailed, match=r"node n3 \(3\) does not respond"):
        raise_level(nodes)
    assert {BASE} == {required(node) for node in nodes}
    nodes[3].start()
    nodes.run()
    assert f"level {NEXT_LEVEL} now" in raise_level(nodes)


@pytest.mark.slow
def test_node_that_has_just_started_is_waited_for(nodes: InProcessCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """Raising the feature level waits for a node that has just started and is not connected yet."""
    refusals = iter([Unavailable("connection refused")] * 3)
    ask = PeerClient.call

    async def refused_at_first(self: PeerClient, node: NodeId, rpc: Any, request: Any) -> Any:
        if node == 3 and (refusal := next(refusals, None)) is not None:
            raise refusal
        return await ask(self, node, rpc, request)

    monkeypatch.setattr(PeerClient, "call", refused_at_first)
    assert f"level {NEXT_LEVEL} now" in raise_level(nodes)


@pytest.mark.slow
def test_node_that_cannot_promise_holds_the_level(nodes: InProcessCluster) -> None:
    """The feature level is not raised if a node cannot record it, because of a full disk or an older release."""
    nodes.hold_calls = lambda call: call.kind == REQUIRE_FEATURE_LEVEL.number and call.target == 3
    with pytest.raises(Unavailable, match=r"stays 2, because of node n3 \(3\).*may no longer start"):
        raise_level(nodes)
    nodes.hold_calls = lambda call: False
    assert {BASE} == {node.engine.feature_level for node in nodes}
    assert f"level {NEXT_LEVEL} now" in raise_level(nodes)


@pytest.mark.interpreted
def test_new_operation_waits_for_its_level(nodes: InProcessCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """An operation of a newer feature level is refused until the level is raised, also inside a transaction."""

    class NewPut(Put):
        """An operation that this release brings."""

        def feature_level(self) -> int:
            return NEXT_LEVEL

    monkeypatch.setitem(TAG_BY_OPERATION, NewPut, TAG_BY_OPERATION[Put])
    for operation in (NewPut(b"k", b"v"), Transaction(then=(NewPut(b"k", b"v"),))):
        refusal = nodes.ask(nodes[1], operation).result
        assert isinstance(refusal, UnsupportedVersion), f"{operation} was taken"
        assert "raftcache cluster upgrade" in refusal.message
    raise_level(nodes)
    nodes.until(lambda: {NEXT_LEVEL} == {node.engine.feature_level for node in nodes}, "all to know the level")
    assert isinstance(nodes.ask(nodes[1], NewPut(b"k", b"v")).result, WriteResult)


def test_new_cluster_setting_waits_for_its_level(monkeypatch: pytest.MonkeyPatch) -> None:
    """An older node would ignore the setting, and drop it when it next writes the metadata."""
    monkeypatch.setitem(SETTINGS, "heal", replace(SETTINGS["heal"], feature_level=NEXT_LEVEL))
    metadata = ClusterMetadata(ClusterId(1), 1)
    with pytest.raises(PreconditionFailed, match="raftcache cluster upgrade"):
        with_setting(metadata, "heal", "off")
    assert not with_setting(replace(metadata, feature_level=NEXT_LEVEL), "heal", "off").settings.heal


def test_release_promises_no_level_that_it_does_not_know(nodes: InProcessCluster) -> None:
    """A node refuses to require a feature level that its release does not know."""
    host = nodes[1].server
    assert host is not None
    with pytest.raises(UnsupportedVersion, match="upgrade it"):
        administer(nodes, PeerClient(host).call(nodes[3].node, REQUIRE_FEATURE_LEVEL, NEXT_LEVEL + 1))
    assert required(nodes[3]) == BASE


def test_node_of_an_older_release_holds_the_level() -> None:
    """A node of an older release blocks raising the feature level, and is named with its release."""
    info = ClusterInfo(ClusterId(7), 1, feature_level=BASE)
    for number, (version, level) in enumerate((("0.7.0", NEXT_LEVEL), ("0.6.0", BASE)), 1):
        info.nodes.append(NodeInfo(number, f"n{number}", "", "", "", True, version, feature_level=level))  # type: ignore[arg-type]
    assert ["node n2 (2) runs release 0.6.0: upgrade it"] == feature_level_blockers(info, NEXT_LEVEL)


def test_node_that_joins_while_the_level_is_raised_is_asked_first() -> None:
    """Raising the feature level fails, and can be repeated, if a node joins before the metadata is changed."""
    entries = [NodeMetadata(number, f"n{number}", "", "", "") for number in (1, 2)]  # type: ignore[arg-type]
    metadata = initial_metadata(ClusterId(7), entries, 1, feature_level=BASE)
    with pytest.raises(Unavailable, match="joined in the meantime"):
        with_feature_level(metadata, NEXT_LEVEL, promised={entries[0].node})
    raised = with_feature_level(metadata, NEXT_LEVEL, promised=set(metadata.nodes))
    assert NEXT_LEVEL == ClusterMetadata.decode(raised.encode(), 2).feature_level
    assert raised is with_feature_level(raised, BASE, promised=set()), "it never falls"


def test_node_that_returns_after_the_level_was_raised_promises_it(nodes: InProcessCluster) -> None:
    """A removed node that rejoins after the feature level was raised records the new level in its data directory."""
    absent = nodes.add()
    for change in ("node_join", "node_remove"):
        who = absent.address if change == "node_join" else absent.node
        administer(nodes, getattr(nodes[1].administration, change)(who))
    raise_level(nodes)
    assert required(absent) == BASE
    administer(nodes, nodes[1].administration.node_join(absent.address))
    assert required(absent) == NEXT_LEVEL


def test_older_release_cannot_join_a_cluster_that_needs_a_newer_one(monkeypatch: pytest.MonkeyPatch) -> None:
    """`join` refuses a node whose release is below the cluster's feature level, before the metadata lists it."""
    nodes = InProcessCluster(3, init=False)
    nodes.init(1, feature_level=NEXT_LEVEL)
    fresh = nodes.add()
    monkeypatch.setattr("raftcache.node.node.NEWEST", BASE)
    with pytest.raises(PreconditionFailed, match="start a newer release on it"):
        administer(nodes, nodes[1].administration.node_join(fresh.address))
    assert fresh.node not in nodes[1].engine.metadata.nodes


def test_new_cluster_begins_with_what_all_its_nodes_know(monkeypatch: pytest.MonkeyPatch) -> None:
    """A new cluster begins at the highest feature level that all its first nodes know."""
    for known in (BASE, NEXT_LEVEL):
        monkeypatch.setattr("raftcache.node.node.NEWEST", known)
        nodes = InProcessCluster(3, init=False)
        administer(nodes, nodes[1].administration.init([node.address for node in nodes], 1))
        assert {known} == {node.engine.feature_level for node in nodes}
        assert {known} == {required(node) for node in nodes}
