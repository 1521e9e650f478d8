"""The users of a backup are read from the catalog, and are in force on every node before a key is restored."""

from dataclasses import replace

import pytest

from raftcache.auth.authorizer import standalone_authorizer
from raftcache.auth.table import AuthTable
from raftcache.errors import DeadlineExpired, PreconditionFailed, Unavailable
from raftcache.model.ids import CATALOG_SHARD
from raftcache.node.admin.backup import BegunRestore
from raftcache.node.admin.peer_client import PeerClient
from raftcache.node.auth_sync import AuthSync
from tests.framework.nodes.cluster import InProcessCluster, InProcessNode, administer, join

CLOSED = AuthTable().with_new_user("root", roles=("admin",), password_hash="x").with_new_user("ada").with_enabled(True)


def begin(nodes: InProcessCluster, auth: AuthTable = CLOSED) -> BegunRestore:
    backups = nodes.lead(CATALOG_SHARD).administration.backups
    return administer(nodes, backups.begin_restore(7, revision=1, saved_ms=1, auth=auth))


def set_table(nodes: InProcessCluster, table: AuthTable) -> None:
    peers = PeerClient(nodes.lead(CATALOG_SHARD).server)
    administer(nodes, peers.update_metadata(lambda metadata: replace(metadata, auth=table)))


def outer_node(nodes: InProcessCluster) -> InProcessNode:
    """Adds a node without a replica of the catalog."""
    join(nodes, node := nodes.add(), nodes.lead(CATALOG_SHARD))
    return node


def test_a_node_with_an_old_copy_saves_the_current_users_or_none() -> None:
    """A node that has missed `auth enable` fails while it is cut off, and then reads the catalog."""
    nodes = InProcessCluster(1)
    nodes.isolate(late := outer_node(nodes))
    set_table(nodes, CLOSED)
    with pytest.raises((DeadlineExpired, Unavailable)):
        administer(nodes, late.administration.backups.users_and_libraries(always_enabled=False))
    nodes.heal()
    assert not late.engine.metadata.auth.enabled
    assert (CLOSED, []) == administer(nodes, late.administration.backups.users_and_libraries(always_enabled=False))


def test_a_cluster_that_is_closed_by_its_settings_is_saved_as_closed() -> None:
    """The nodes of the restored cluster may not have those settings."""
    nodes = InProcessCluster(1)
    assert administer(nodes, nodes.lead().administration.backups.users_and_libraries(always_enabled=True))[0].enabled


def test_a_restore_does_not_begin_until_every_node_is_closed() -> None:
    """A node that is cut off holds it up, and has the users on its disk once it has begun."""
    nodes = InProcessCluster(1)
    nodes.isolate(late := outer_node(nodes))
    with pytest.raises(Unavailable, match="missing: n2"):
        begin(nodes)
    nodes.heal()
    assert begin(nodes).access_control
    late.crash()
    late.start()
    assert CLOSED == late.engine.metadata.auth


@pytest.mark.slow
def test_a_restore_without_users_also_waits_until_every_node_refuses_clients() -> None:
    """A node that still serves could acknowledge a write that the backup then overwrites. A repeated call waits too."""
    nodes = InProcessCluster(1)
    nodes.isolate(late := outer_node(nodes))
    for _ in range(2):
        with pytest.raises(Unavailable, match="missing: n2"):
            begin(nodes, AuthTable())
    nodes.heal()
    begin(nodes, AuthTable())
    assert late.engine.metadata.restoring


def test_open_streams_are_checked_again_before_a_restore_has_begun() -> None:
    """Otherwise an anonymous watch from before could see the first keys, until the node's next tick."""
    nodes, authorizer, told = InProcessCluster(1), standalone_authorizer(), []
    AuthSync(outer_node(nodes).server, authorizer, grace_ms=10_000)
    authorizer.subscribe(lambda: told.append(authorizer.enabled))
    begin(nodes)
    assert [True] == told[-1:]


@pytest.mark.slow
@pytest.mark.parametrize("for_restore", [False, True])
def test_a_repeated_restore_leaves_the_users_alone(for_restore: bool) -> None:
    """After a power cut the cluster is still closed, and a user who was deleted meanwhile does not come back."""
    nodes = InProcessCluster(1, init=False)
    administer(nodes, nodes[1].administration.init([nodes[1].address], 1, for_restore=for_restore))
    nodes.lead()
    begin(nodes)
    nodes[1].crash()
    nodes[1].start()
    assert CLOSED == nodes[1].engine.metadata.auth
    set_table(nodes, without_ada := CLOSED.without_user("ada"))
    begin(nodes)
    assert without_ada == nodes[1].engine.metadata.auth


def test_users_that_do_not_fit_leave_the_cluster_unchanged() -> None:
    """No restore has begun after the refusal."""
    nodes = InProcessCluster(1)
    set_table(nodes, AuthTable().with_new_user("intruder"))
    before = nodes.lead().engine.metadata
    with pytest.raises(PreconditionFailed, match="intruder"):
        begin(nodes)
    assert before == nodes[1].engine.metadata
