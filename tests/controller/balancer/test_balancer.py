"""The planner in whole nodes: reports, jobs, settings, and operators who have the last word."""

from dataclasses import replace

import pytest

from raftcache.catalog.jobs import DecommissionSpec, ReplaceSpec
from raftcache.catalog.settings import DEFAULTS, settings_as_text, with_changed_setting
from raftcache.clock import NS_PER_MS
from raftcache.controller.balancer.cluster_view import MoveReplica
from raftcache.controller.balancer.convert import apply_decisions
from raftcache.controller.balancer.load_reports import LOAD_REPORT
from raftcache.errors import InvalidRequest
from raftcache.model.ids import ShardId
from raftcache.shard.settings import MIB
from tests.framework.nodes.balanced_cluster import cluster, configure, planned
from tests.framework.nodes.cluster import (
    CATALOG,
    SHARD,
    administer,
    change,
    join,
    replica_ids,
    settled,
    voters,
)


@pytest.mark.slow
def test_the_catalogs_dead_leader_is_healed_and_comes_back_empty() -> None:
    """The catalog's next leader heals its dead predecessor's replicas, and that node drops its old ones when it
    returns.
    """
    nodes = cluster("heal.after 2s")
    nodes.put(nodes.lead(), b"k")
    nodes[1].crash()
    nodes.until(lambda: all({2, 3, 4} == set(replica_ids(nodes, shard)) for shard in (CATALOG, SHARD)), "healing")
    assert {2, 3, 4} == voters(nodes[4], CATALOG) == voters(nodes[4])
    assert ["node n1 is dead"] * 2 == [job.origin.reason for job in planned(nodes)]
    nodes[1].start()
    nodes.until(lambda: not nodes[1].engine.replicas and nodes.caught_up(), "its old replicas to go")


@pytest.mark.slow
def test_a_replica_that_its_leader_hears_is_not_healed() -> None:
    """A replica is not healed while its own leader reaches it, even if the catalog's leader does not."""
    nodes = cluster("heal.after 2s")
    nodes.make_leader(nodes[2])
    nodes.cut(nodes[1], nodes[3])
    nodes.tick(80)
    assert [CATALOG] == [job.spec.shard for job in planned(nodes)]


@pytest.mark.slow
def test_a_pause_of_the_planner_does_not_count_as_silence() -> None:
    """A jump of the planner's clock by an hour does not count as a node's silence."""
    nodes = cluster("heal.after 1m", "balance off", "balance.after 1s")
    nodes[3].crash()
    nodes.tick(30)
    nodes[1].clock.advance_ns(3_600_000 * NS_PER_MS)
    nodes.tick(30)
    assert [] == planned(nodes)


@pytest.mark.slow
def test_status_says_why_nothing_heals() -> None:
    """`status` says that healing lacks a host, and healing starts as soon as a node joins."""
    nodes = cluster("heal.after 1s", spares=0)
    nodes[3].crash()
    nodes.until(lambda: bool(nodes[1].engine.topology.controller.notices()), "a notice")
    assert any("no other host" in notice for notice in administer(nodes, nodes[2].administration.cluster()).notices)
    join(nodes, nodes.add(), nodes[1])
    nodes.until(lambda: {1, 2, 4} == set(replica_ids(nodes)), "healing")
    assert [] == nodes[1].engine.topology.controller.notices()


@pytest.mark.slow
def test_balance_leaves_what_an_operator_placed() -> None:
    """Balancing leaves a replica where an operator put it until `balance.pin` has passed, also across a catalog
    failover.
    """
    nodes = cluster("balance.after 1s")
    nodes.until(lambda: 4 in replica_ids(nodes) and settled(nodes, nodes[1]), "balance")
    change(nodes, nodes[1], "move", nodes[4], nodes[planned(nodes)[0].spec.node])
    nodes.make_leader(nodes[2], CATALOG)
    nodes.tick(60)
    assert ({1, 2, 3}, 1) == (set(replica_ids(nodes)), len(planned(nodes)))
    configure(nodes, "balance.pin 0")
    nodes.until(lambda: 4 in replica_ids(nodes), "balance")


@pytest.mark.slow
def test_a_move_that_an_operator_cancels_is_not_submitted_again() -> None:
    """The balancer does not submit a move again after an operator has cancelled it."""
    nodes = cluster("balance.after 1s", "heal.after 1s")
    nodes.hold_snapshots = True
    nodes.until(lambda: bool(planned(nodes)), "a move")
    administer(nodes, nodes[1].administration.jobs.cancel(planned(nodes)[0].id))
    nodes.tick(60)
    assert ["cancelled"] == [job.state for job in planned(nodes)]


def test_a_decision_by_old_metadata_is_dropped() -> None:
    """A planner decision is dropped if balancing was switched off or the shard changed meanwhile, or if it is
    repeated.
    """
    seen = cluster()[1].engine.metadata
    steps = [MoveReplica(SHARD, 1, 4, "why not")]
    submitted = apply_decisions(seen, steps, seen=seen, now_ms=1)
    assert 1 == len(submitted.open_jobs())
    changed = seen.with_shard(replace(seen.shards[SHARD], replicas=seen.shards[SHARD].replicas[::-1]))
    for newer in (submitted, changed, replace(seen, settings=replace(DEFAULTS, balance=False))):
        assert newer is apply_decisions(newer, steps, seen=seen, now_ms=1)


@pytest.mark.slow
@pytest.mark.parametrize("busy", [False, True])
def test_a_lagging_loop_loses_its_leadership_unless_work_causes_it(busy: bool) -> None:
    """A node whose event loop lags loses its leadership, unless the lag comes from its own load."""
    nodes = cluster("balance.after 1s", spares=0)
    slow = nodes.make_leader(nodes[2])
    slow.busy = busy
    for _ in range(120):
        slow.clock.advance_ns(nodes.settings.raft.tick_ns)
        nodes.tick()
    assert busy == slow.leads()


@pytest.mark.slow
def test_requests_move_the_other_leadership_off_a_hot_node() -> None:
    """A node that leads a hot shard loses the preferred leadership of its other shard."""
    nodes = cluster("balance.after 1s", shards=4, spares=0)
    hot = nodes.make_leader(nodes[2])
    nodes.tick(30)
    assert 2 == next(iter(replica_ids(nodes, ShardId(4))))
    for _ in range(20):
        for _ in range(60):
            nodes.get(hot, b"b", run=False)
        nodes.tick()
    assert 2 != next(iter(replica_ids(nodes, ShardId(4))))


@pytest.mark.parametrize(
    ("name", "value", "shown", "wrong"),
    [
        ("heal", "off", "off", "2"),
        ("heal.after", "3600s", "1h", "10ms"),
        ("heal.limit", "50", "50%", "101%"),
        ("balance.pin", "0", "0s", "-1s"),
        ("jobs.bytes-per-second", "1024KiB", "1MiB", "fast"),
    ],
)
def test_settings_have_units_and_ranges(name: str, value: str, shown: str, wrong: str) -> None:
    """A setting is shown with its unit in a form that can be set again, and a value out of range is refused."""
    changed = with_changed_setting(DEFAULTS, name=name, value=value)
    assert shown == settings_as_text(changed)[name]
    assert changed == with_changed_setting(DEFAULTS, name=name, value=shown)
    with pytest.raises(InvalidRequest, match=f"{name} must be .* (to|or) "):
        with_changed_setting(DEFAULTS, name=name, value=wrong)


@pytest.mark.slow
def test_a_dead_node_is_healed_elsewhere_if_its_successor_is_full() -> None:
    """A dead node's replicas are healed onto another node if its designated successor is full."""
    nodes = cluster("heal.after 1s", "balance off", spares=2)
    configure(nodes, "jobs.moves-max 0")
    administer(nodes, nodes[1].administration.jobs.submit(ReplaceSpec(nodes[3].node, nodes[4].node)))
    nodes[4].disk_free = 0
    nodes.tick(22)
    nodes[3].crash()
    configure(nodes, "jobs.moves-max 4")
    nodes.until(lambda: {1, 2, 5} == set(replica_ids(nodes)), "healing")


@pytest.mark.slow
def test_a_leader_that_is_elected_again_watches_anew() -> None:
    """A re-elected catalog leader does not reuse its earlier verdict that a node is dead, even without a tick between
    its terms.
    """
    nodes = cluster("heal.after 4s", "heal off", "balance off")
    nodes[3].crash()
    nodes.until(lambda: bool(nodes[1].engine.topology.controller.notices()), "the node to count as dead")
    for leader in (nodes[2], nodes[1]):
        nodes.make_leader(leader, CATALOG)
    nodes.tick(15)
    assert [] == nodes[1].engine.topology.controller.notices()
    nodes.until(lambda: bool(nodes[1].engine.topology.controller.notices()), "the node to count as dead again")


@pytest.mark.slow
def test_a_dead_node_is_healed_though_the_catalogs_leaders_keep_changing() -> None:
    """A dead node is healed after `heal.after`, and not before, although no catalog leader stays that long."""
    nodes = cluster("heal.after 20s", "balance off", "balance.after 1s")
    nodes[3].crash()
    for leader, healing in ((2, False), (1, False), (2, True)):
        nodes.make_leader(nodes[leader], CATALOG)
        nodes.tick(80)
        assert healing == bool(planned(nodes))


@pytest.mark.slow
def test_a_new_leader_does_not_count_the_time_that_it_was_cut_off() -> None:
    """A new catalog leader does not count its own time in isolation as another node's silence."""
    nodes = cluster("heal.after 10s", "heal off", "balance off", "balance.after 1s")
    nodes.isolate(nodes[2])
    nodes.tick(150)
    nodes[3].crash()
    nodes.heal()
    nodes.tick(5)
    nodes.make_leader(nodes[2], CATALOG)
    nodes.tick(40)
    assert [] == nodes[2].engine.topology.controller.notices()
    nodes.until(lambda: bool(nodes[2].engine.topology.controller.notices()), "the node to count as dead")


@pytest.mark.slow
def test_the_round_of_a_deposed_leader_submits_nothing() -> None:
    """Load reports that arrive after a transfer of the catalog's leadership cause no job on the old leader."""
    nodes = cluster("heal.after 1s", "heal off", "balance off")
    nodes[3].crash()
    nodes.until(lambda: bool(nodes[1].engine.topology.controller.notices()), "the node to count as dead")
    nodes.hold_calls = lambda call: call.kind == LOAD_REPORT.number
    nodes.until(lambda: bool(nodes.held), "a round")
    configure(nodes, "heal on")
    nodes.make_leader(nodes[2], CATALOG)
    nodes.tick()
    for call in nodes.held:
        nodes.let_go(call)
    nodes.run()
    assert [] == planned(nodes)


@pytest.mark.slow
def test_balance_waits_while_a_job_of_an_operator_is_open() -> None:
    """Balancing submits no move while an operator's job is open, however long that job waits."""
    nodes = cluster("jobs.moves-max 0", shards=3)
    change(nodes, nodes[1], "move", nodes[1], nodes[4])
    configure(nodes, "balance.after 1s")
    nodes.tick(60)
    assert [] == planned(nodes)
    configure(nodes, "jobs.moves-max 1")
    nodes.until(lambda: bool(planned(nodes)), "balance")


@pytest.mark.slow
@pytest.mark.parametrize("by_operator", [False, True])
def test_moves_to_a_node_whose_disk_hangs_go_elsewhere(by_operator: bool) -> None:
    """Healing and decommission choose another target if the first one responds but its disk hangs."""
    nodes = cluster("heal.after 1s", "balance off", spares=2, sync_inline_below_us=-1)
    nodes[4].scheduler.hold = True
    if by_operator:
        administer(nodes, nodes[1].administration.jobs.submit(DecommissionSpec((nodes[3].node,))))
    else:
        nodes[3].crash()
    nodes.until(lambda: 4 in replica_ids(nodes, CATALOG), "a move to the hanging disk")
    nodes.until(lambda: {1, 2, 5} == set(replica_ids(nodes)) == set(replica_ids(nodes, CATALOG)), "the moves", 900)


@pytest.mark.slow
@pytest.mark.parametrize(("nearly_full", "taker"), [((4,), 5), ((4, 5), 4)])
def test_a_decommission_fills_a_nearly_full_node_last(nearly_full: tuple[int, ...], taker: int) -> None:
    """A decommission chooses a nearly full node last, although it has the fewest replicas."""
    nodes = cluster("balance off", "heal.after 1s", spares=2)
    for node in nearly_full:
        nodes[node].disk_free = nodes.settings.storage.disk_free_bytes_min + MIB
    nodes.tick(10)
    administer(nodes, nodes[1].administration.jobs.submit(DecommissionSpec((nodes[3].node,))))
    nodes.until(lambda: 3 not in nodes[1].engine.metadata.nodes, "the decommission")
    assert {1, 2, taker} == set(replica_ids(nodes, CATALOG))
