"""A revocation reaches every node that reaches the catalog, and a node that does not refuses after its grace period."""

import asyncio
from collections.abc import Callable
from dataclasses import replace

import pytest

from raftcache.auth.authorizer import Authorizer, standalone_authorizer
from raftcache.auth.login import Login
from raftcache.auth.table import AuthTable
from raftcache.clock import NS_PER_MS
from raftcache.errors import RaftCacheError
from raftcache.model.ids import CATALOG_SHARD
from raftcache.node.admin.peer_client import PeerClient
from raftcache.node.auth_sync import AuthSync
from raftcache.server.http.readiness import is_serving, readiness_checks
from raftcache.server.node_files import had_access_control_before_quarantine
from raftcache.shard.rpc.messages import PULL_METADATA, PUSH_METADATA
from raftcache.storage.quarantine import quarantine
from tests.framework.auth import ADDRESS, AuthBench
from tests.framework.nodes.cluster import InProcessCluster, InProcessNode, administer, join

GRACE_MS = 8_000


class Cluster:
    """Three nodes with the catalog and a fourth, `outer`, without a replica, whose authorizer the test observes."""

    def __init__(self) -> None:
        self.nodes = InProcessCluster(3)
        self.outer = self.nodes.add()
        join(self.nodes, self.outer, self.nodes.lead(CATALOG_SHARD))
        bench = AuthBench()
        bench.add_user("ada", "readwrite")
        self.table, self.token = bench.authorizer.table, bench.tokens["ada"]
        self.authorizer, self.sync = attach(self.outer)

    def change(self, table: AuthTable) -> None:
        server = self.nodes.lead(CATALOG_SHARD).server
        assert server is not None
        administer(self.nodes, PeerClient(server).update_metadata(lambda metadata: replace(metadata, auth=table)))

    def restart(self, meanwhile: Callable[[], None]) -> None:
        self.outer.stop()
        meanwhile()
        self.nodes.tick(5)
        self.outer.start()
        self.authorizer, self.sync = attach(self.outer)

    def wait_ms(self, duration_ms: int) -> None:
        for _ in range(duration_ms * NS_PER_MS // self.nodes.settings.raft.tick_ns):
            self.sync.tick()
            self.nodes.tick()
        self.sync.tick()

    def outcome(self, secret: bytes | None = None) -> str:
        """Returns `ok` if the outer node admits `ada`, or a client with this secret, and otherwise the error's reason."""
        try:
            self.authorizer.permissions(Login(ADDRESS, secret=self.token if secret is None else secret), "test")
        except RaftCacheError as error:
            return error.reason
        return "ok"


def attach(node: InProcessNode) -> tuple[Authorizer, AuthSync]:
    assert node.server is not None
    authorizer = standalone_authorizer()
    authorizer._clock = node.clock
    return authorizer, AuthSync(node.server, authorizer, grace_ms=GRACE_MS)


@pytest.mark.slow
def test_switching_on_refuses_only_strangers() -> None:
    """The node decides by the new table as soon as it has it, before it has read the catalog."""
    cluster = Cluster()
    cluster.wait_ms(GRACE_MS + 1000)
    assert "ok" == cluster.outcome(b"")
    cluster.change(cluster.table)
    cluster.nodes.tick(2)
    assert ("UNAUTHENTICATED", "ok") == (cluster.outcome(b""), cluster.outcome())


@pytest.mark.slow
def test_revocation_holds_within_two_seconds_though_no_push_arrives() -> None:
    """The node's own reads of the catalog bring it."""
    cluster = Cluster()
    cluster.change(cluster.table)
    cluster.wait_ms(500)
    cluster.nodes.hold_calls = lambda call: call.kind in (PUSH_METADATA.number, PULL_METADATA.number)
    cluster.change(cluster.table.without_user("ada"))
    assert "ok" == cluster.outcome()
    cluster.wait_ms(1500)
    assert "UNAUTHENTICATED" == cluster.outcome()


@pytest.mark.slow
def test_node_that_is_cut_off_says_so_and_refuses_after_its_grace_period() -> None:
    """It serves again once it reaches the catalog."""
    cluster = Cluster()
    cluster.change(cluster.table)
    cluster.wait_ms(GRACE_MS + 1000)
    assert ("ok", {}) == (cluster.outcome(), cluster.sync.problems())
    cluster.nodes.isolate(cluster.outer)
    cluster.wait_ms(GRACE_MS - 1500)
    assert ("ok", ["auth_table_unconfirmed"]) == (cluster.outcome(), list(cluster.sync.problems().values()))
    cluster.wait_ms(1600)
    assert ("UNAVAILABLE", ["auth_table_expired"]) == (cluster.outcome(), list(cluster.sync.problems().values()))
    cluster.nodes.heal()
    cluster.wait_ms(1000)
    assert ("ok", {}) == (cluster.outcome(), cluster.sync.problems())


@pytest.mark.slow
@pytest.mark.parametrize("was_on", [True, False], ids=["revoked", "switched on"])
@pytest.mark.parametrize("is_cut_off", [False, True])
def test_paused_node_asks_the_catalog_before_it_decides(was_on: bool, is_cut_off: bool) -> None:
    """The request is the first thing that it sees. If the catalog does not respond, the request does not wait for ever."""
    cluster, outcomes = Cluster(), []
    cluster.change(cluster.table.with_enabled(was_on))
    cluster.wait_ms(500)
    cluster.nodes.hold_calls = lambda call: call.kind in (PUSH_METADATA.number, PULL_METADATA.number)
    cluster.change(cluster.table.without_user("ada"))
    cluster.outer.clock.advance_ms(1500)
    if is_cut_off:
        cluster.nodes.isolate(cluster.outer)
    cluster.authorizer.when_ready(Login(ADDRESS, secret=cluster.token), lambda: outcomes.append(cluster.outcome()))
    cluster.wait_ms(3000 if is_cut_off else 200)
    assert ["ok" if is_cut_off else "UNAUTHENTICATED"] == outcomes


def test_grace_period_counts_from_the_start_of_a_read() -> None:
    """A node that is paused during a read of the catalog gains no time by the late response."""
    cluster = Cluster()
    cluster.change(cluster.table)
    cluster.nodes.tick(2)
    assert cluster.authorizer.enabled
    cluster.outer.clock.advance_ms(2000)
    cluster.sync.tick()
    cluster.outer.clock.advance_ms(1000)
    cluster.nodes.run()
    assert 1000 * NS_PER_MS == cluster.sync.unconfirmed_ns()


@pytest.mark.slow
def test_node_that_was_away_during_a_revocation_never_admits_the_user() -> None:
    """It starts with the old table from its disk, and gets no grace period."""
    cluster = Cluster()
    cluster.change(cluster.table)
    cluster.wait_ms(500)
    cluster.restart(lambda: cluster.change(cluster.table.without_user("ada")))
    assert "ada" in cluster.authorizer.table.users
    assert ("UNAVAILABLE", "UNAUTHENTICATED") == (cluster.outcome(), cluster.outcome(b""))
    cluster.wait_ms(500)
    assert "UNAUTHENTICATED" == cluster.outcome()


@pytest.mark.slow
def test_node_that_was_away_when_access_control_was_switched_on_learns_it_before_it_serves() -> None:
    """Its own disk says that access control is off, so it asks its peers."""
    cluster = Cluster()
    cluster.restart(lambda: cluster.change(cluster.table))
    assert not cluster.authorizer.enabled
    administer(cluster.nodes, cluster.sync.catch_up(), ticks=1)
    assert ("UNAUTHENTICATED", "ok") == (cluster.outcome(b""), cluster.outcome())


@pytest.mark.slow
def test_node_that_lost_its_metadata_does_not_trust_an_older_copy() -> None:
    """Its catalog replica or a stale peer may give it one with access control off; a restart changes nothing."""
    cluster = Cluster()
    outer, older = cluster.outer, cluster.outer.engine.metadata
    cluster.change(cluster.table)
    cluster.wait_ms(500)
    cluster.nodes.isolate(outer)
    for damage in (lambda: outer.disk.flip_bit("data/metadata.json", 40, 2), lambda: None):
        cluster.restart(damage)
        assert "UNAVAILABLE" == cluster.outcome(b"")
        outer.engine.topology.metadata_cache.adopt(older)
        cluster.wait_ms(1500)
        assert "UNAVAILABLE" == cluster.outcome(b"")
    cluster.nodes.heal()
    cluster.wait_ms(6000)
    assert ("UNAUTHENTICATED", "ok") == (cluster.outcome(b""), cluster.outcome())


@pytest.mark.slow
def test_node_that_starts_over_stays_closed_until_it_is_in_a_cluster_again() -> None:
    """The quarantined files say whether access control was on, and unreadable ones count as a yes."""
    cluster = Cluster()
    open_node = cluster.nodes[1]
    open_node.stop()
    cluster.change(cluster.table)
    cluster.wait_ms(500)
    cluster.outer.stop()
    for node in (open_node, cluster.outer):
        quarantine(node.disk, "data")
    assert [False, True] == [
        had_access_control_before_quarantine(node.disk, "data") for node in (open_node, cluster.outer)
    ]
    open_node.disk.flip_bit("data/quarantine/1/metadata.json", 40, 2)
    assert had_access_control_before_quarantine(open_node.disk, "data")

    successor, cluster.authorizer = cluster.nodes.add(), standalone_authorizer()
    cluster.sync = AuthSync(successor.server, cluster.authorizer, grace_ms=GRACE_MS, had_access_control=True)
    assert "UNAVAILABLE" == cluster.outcome(b"")
    join(cluster.nodes, successor, cluster.nodes.lead(CATALOG_SHARD))
    assert ("UNAUTHENTICATED", "ok") == (cluster.outcome(b""), cluster.outcome())


def test_sole_node_that_could_not_save_the_switch_learns_it_before_it_serves() -> None:
    """After a crash or with a full disk, only its catalog says that access control is on, and it has no peer to ask."""
    nodes, table = InProcessCluster(1), AuthBench().authorizer.table
    node = nodes.lead(CATALOG_SHARD)
    assert node.server is not None
    node.engine.topology.metadata_cache._save = lambda _: False
    administer(nodes, PeerClient(node.server).update_metadata(lambda metadata: replace(metadata, auth=table)))
    node.crash()
    node.start()
    authorizer, sync = attach(node)
    assert not authorizer.enabled

    async def is_closed_when_ports_open() -> bool:
        ticker = asyncio.create_task(tick())
        await sync.catch_up()
        ticker.cancel()
        return authorizer.enabled

    async def tick() -> None:
        while True:
            sync.tick()
            await asyncio.sleep(0)

    assert administer(nodes, is_closed_when_ports_open())


def test_an_empty_node_does_not_call_valid_credentials_wrong() -> None:
    """Clients come back to a node that has lost its volume before it has rejoined. They must be told to retry."""
    cluster = Cluster()
    cluster.change(cluster.table)
    empty = cluster.nodes.add()
    cluster.authorizer, cluster.sync = attach(empty)
    cluster.authorizer.always_enabled = cluster.authorizer.enabled = True
    cluster.sync.tick()
    assert "UNAVAILABLE" == cluster.outcome()
    assert "UNAUTHENTICATED" == cluster.outcome(b"") == cluster.outcome(b"a wrong bootstrap token")
    join(cluster.nodes, empty, cluster.nodes.lead(CATALOG_SHARD))
    assert "ok" == cluster.outcome()


@pytest.mark.slow
def test_node_that_refuses_all_users_fails_the_health_check() -> None:
    """It reaches the shards, but load balancers must avoid it until the catalog has confirmed its users."""
    cluster = Cluster()
    cluster.change(cluster.table)
    cluster.wait_ms(500)
    cluster.restart(lambda: None)
    cluster.nodes.tick(2)
    for expected in (("UNAVAILABLE", False), ("ok", True)):
        checks = readiness_checks(cluster.outer.server, draining=False, users=cluster.authorizer.state)
        assert expected == (cluster.outcome(), is_serving(checks))
        cluster.wait_ms(1000)
