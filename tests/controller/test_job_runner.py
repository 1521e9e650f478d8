"""Jobs in running nodes: a leader is lost at every step of each kind, and a cancel comes at every step."""

from collections.abc import Callable
from contextlib import suppress
from functools import partial
from itertools import count
from typing import Any
from unittest.mock import patch

import pytest

from raftcache.auth.table import AuthTable
from raftcache.catalog.changes.job_submit import cancel_job
from raftcache.catalog.jobs import (
    STALLED_MS,
    DecommissionSpec,
    DrainSpec,
    Job,
    JobOrigin,
    JobSpec,
    LabelSpec,
    ReplicaChangeSpec,
    UndrainSpec,
)
from raftcache.controller.job_runner import GIVE_UP_AFTER_NS, SILENT_ELECTIONS, STEP_EVERY_TICKS
from raftcache.errors import NotLeader, OutcomeUnknown, PreconditionFailed, Unavailable
from raftcache.model.ids import NodeId, ShardId
from raftcache.node.admin.cluster import ClusterAdmin
from raftcache.node.admin.peer_client import PeerClient
from raftcache.server.http.readiness import readiness_checks
from raftcache.shard.rpc.messages import PULL_METADATA, PUSH_METADATA
from raftcache.statemachine.operations.internal.restore import SavedKey
from tests.framework.nodes.cluster import CATALOG, SHARD, InProcessCluster, InProcessNode, administer, voters
from tests.framework.nodes.job_cluster import ASKED, FIRST, SPARE, cluster, submit
from tests.framework.nodes.restoring import load_keys
from tests.simulation.zoo import broken

MINE = JobOrigin(key="mine")
MOVE = ReplicaChangeSpec(SHARD, "move", FIRST, SPARE)
DOWN_TICKS = 25


def ended(nodes: InProcessCluster) -> Job:
    """The newest job, once none is open."""
    nodes.until(lambda: not nodes[ASKED].engine.metadata.open_jobs(), "the job to end", ticks=600)
    jobs = nodes[ASKED].engine.metadata.jobs
    return jobs[max(jobs)]


class Tripwire:
    """Calls `act` with the leader that takes step `number`, before anybody hears of it. Each append and each commit is a step."""

    def __init__(self, nodes: InProcessCluster, number: int, act: Callable[[InProcessNode], None]) -> None:
        self.left = number + 1
        self._act, self._post = act, nodes.post
        self._seen = {shard: self._position(nodes[FIRST], shard) for shard in (CATALOG, SHARD)}
        nodes.post = self._on_post

    @staticmethod
    def _position(node: InProcessNode, shard: ShardId) -> tuple[int, int]:
        return node.replica(shard).raft.last_index, node.replica(shard).raft.commit

    def _on_post(self, origin: InProcessNode, *rest: Any) -> None:
        for shard, seen in self._seen.items():
            if origin.leads(shard) and (position := self._position(origin, shard)) != seen:
                self._seen[shard] = position
                self.left -= 1
                if not self.left:
                    self._act(origin)
        self._post(origin, *rest)


def cut_power(nodes: InProcessCluster, victim: InProcessNode) -> None:
    """Nothing leaves the node any more. It returns after an election."""
    nodes.isolate(victim)
    tick, ticks = nodes.tick, count()

    def tick_without_it() -> None:
        passed = next(ticks)
        if passed == 0:
            victim.crash()
        elif passed == DOWN_TICKS:
            nodes.heal()
            victim.start()
            nodes.tick = tick
        tick()

    nodes.tick = tick_without_it


async def restore(asked: ClusterAdmin) -> None:
    with suppress(PreconditionFailed):  # An earlier attempt got further.
        await asked.backups.begin_restore(7, revision=1, saved_ms=1, auth=AuthTable())
        await load_keys(asked.backups, 7, SavedKey(b"k", b"v"))
    await asked.backups.finish_restore(7)


CHANGES = {
    "add": (lambda asked, _: asked.change_replicas(ReplicaChangeSpec(SHARD, "add", SPARE), MINE), {1, 2, 3, 4}),
    "remove": (lambda asked, _: asked.change_replicas(ReplicaChangeSpec(SHARD, "remove", FIRST), MINE), {2, 3, 4}),
    "move": (lambda asked, _: asked.change_replicas(MOVE, MINE), {2, 3, 4}),
    "cancel": (lambda asked, _: asked.jobs.cancel(2), {1, 2, 3}),
    "drain": (lambda asked, _: asked.jobs.submit(DrainSpec((FIRST,)), MINE), {1, 2, 3}),
    "undrain": (lambda asked, _: asked.jobs.submit(UndrainSpec((SPARE,)), MINE), {1, 2, 3}),
    "label": (lambda asked, _: asked.jobs.submit(LabelSpec((FIRST,), {"zone": "z"}), MINE), {1, 2, 3}),
    "decommission": (lambda asked, _: asked.jobs.submit(DecommissionSpec((FIRST,)), MINE), {2, 3, 4}),
    "replace": (lambda asked, nodes: asked.node_replace([FIRST], nodes[SPARE].address, MINE, force=True), {2, 3, 4}),
    "restore": (lambda asked, _: restore(asked), {1, 2, 3}),
}
"""The call, and the nodes that vote in the shard afterwards."""
BEFORE = {"undrain": DrainSpec((SPARE,)), "remove": ReplicaChangeSpec(SHARD, "add", SPARE)}


def survives(kind: str, step: int) -> bool:
    """Runs a change whose leader is lost at that step; False if it has fewer steps."""
    nodes, (call, wanted) = cluster(empty=kind == "restore"), CHANGES[kind]
    if kind in BEFORE:
        submit(nodes, BEFORE[kind])
        ended(nodes)
    job_id = nodes[ASKED].engine.metadata.next_change
    if kind == "cancel":
        nodes.hold_snapshots = True
        submit(nodes, MOVE)
        nodes.until(lambda: bool(nodes.held_snapshots), "the learner")
    wire = Tripwire(nodes, step, partial(cut_power, nodes))

    def answered() -> bool:
        with suppress(Unavailable, NotLeader, OutcomeUnknown):
            administer(nodes, call(nodes[ASKED].administration, nodes))
            return True
        return False

    nodes.until(answered, "the operator's call to succeed")
    job = ended(nodes)
    tripped, wire.left = wire.left <= 0, 0
    nodes.until(lambda: not nodes.cuts, "the leader to return")
    metadata, leader = nodes[ASKED].engine.metadata, nodes.lead()
    assert (job_id, "cancelled" if kind == "cancel" else "done") == (job.id, job.state), f"step {step}"
    assert wanted == voters(leader) == {placed.node for placed in metadata.shards[SHARD].replicas}
    assert not leader.replica().raft.configuration.learners
    assert (kind in ("decommission", "replace")) == (FIRST not in metadata.nodes)
    assert kind != "drain" or leader is not nodes[FIRST]
    nodes.until(lambda: not leader.engine.metadata.restoring, "the leader to hear of the end")
    assert b"v" == nodes.get(leader, b"k").result.entry.value
    return tripped


@pytest.mark.long
@pytest.mark.parametrize("kind", CHANGES)
def test_a_change_survives_the_loss_of_its_leader_at_every_step(kind: str) -> None:
    """A change is submitted once and completes, at whichever step the catalog's or the shard's leader loses power."""
    steps = next(step for step in count() if not survives(kind, step))
    assert steps >= 2


@pytest.mark.slow
@pytest.mark.parametrize(("kind", "step"), [("move", 1), ("drain", 2), ("decommission", 12), ("restore", 5)])
def test_a_change_survives_the_loss_of_its_leader(kind: str, step: int) -> None:
    """A change completes after its leader is lost, for a few sample steps of the exhaustive test."""
    assert survives(kind, step)


@pytest.mark.slow
def test_a_cancel_at_any_step_tells_the_truth() -> None:
    """The job ends as cancelled if the old members are there, and as done if the new ones are."""
    outcomes = set()
    for step in count(1):
        nodes = cluster()
        asked = nodes[ASKED]
        cancel = partial(
            asked.engine.topology.replicated_metadata.update, partial(cancel_job, job_id=2, now_ms=1), lambda _: None
        )
        wire = Tripwire(nodes, step, lambda _: asked.scheduler.call_soon(cancel))  # noqa: B023 - called in this round
        administer(nodes, asked.administration.change_replicas(MOVE))
        job = ended(nodes)
        assert {"cancelled": {1, 2, 3}, "done": {2, 3, 4}}[job.state] == voters(nodes.lead())
        outcomes.add(job.note)
        if wire.left > 0:
            break
    assert {"cancelled by an operator", "the cancel came too late", ""} == outcomes


@pytest.mark.slow
def test_a_drain_lasts_over_a_restart_until_the_undrain() -> None:
    """A drained node leads nothing, also after a restart, and gets its leadership back after the undrain."""
    nodes = cluster()
    first = nodes[FIRST]
    submit(nodes, DrainSpec((FIRST,)))
    assert ("done", False, False) == (ended(nodes).state, first.leads(), first.leads(CATALOG))
    first.stop()
    first.labels = {"zone": "z"}
    first.start()
    term = nodes.lead(CATALOG).replica(CATALOG).raft.term
    nodes.tick(170)
    listed = first.engine.metadata.nodes[FIRST]
    assert ("drained", "z", term) == (listed.state, listed.zone, first.replica(CATALOG).raft.term)
    with pytest.raises(PreconditionFailed, match="in its settings"):
        submit(nodes, LabelSpec((FIRST,), {"zone": "y"}))
    submit(nodes, UndrainSpec((FIRST,)))
    nodes.until(lambda: first.leads(CATALOG), "the leadership to come home")


@pytest.mark.slow
def test_a_drain_spreads_the_leaderships() -> None:
    """A drain spreads the node's leaderships evenly over the other voters."""
    nodes = InProcessCluster(3, shards=12)
    shards = [ShardId(number) for number in range(1, 13)]
    for shard in shards:
        nodes.make_leader(nodes[FIRST], shard)
    administer(nodes, nodes[2].administration.jobs.submit(DrainSpec((FIRST,))))
    nodes.until(lambda: not nodes[2].engine.metadata.open_jobs(), "the drain")
    assert [0, 6, 6] == [sum(nodes[node].leads(shard) for shard in shards) for node in (1, 2, 3)]


@pytest.mark.slow
@pytest.mark.parametrize(("unwilling", "taker"), [(2, 3), (3, 2)])
def test_a_leadership_that_one_voter_refuses_goes_to_the_other(unwilling: int, taker: int) -> None:
    """If one voter refuses a drained node's leadership, the other one takes it."""
    nodes = cluster()
    nodes[unwilling].engine.core.leader_transfers.draining = True
    submit(nodes, DrainSpec((FIRST,)))
    assert ("done", True, True) == (ended(nodes).state, nodes[taker].leads(), nodes[taker].leads(CATALOG))


@pytest.mark.slow
def test_a_drain_is_not_done_while_nobody_takes_over() -> None:
    """A drain stays open, and is later reported as stalled, while no other voter accepts the leadership."""
    nodes = cluster()
    nodes.make_leader(nodes[2], CATALOG)
    for other in (2, 3):
        nodes[other].engine.core.leader_transfers.draining = True
    submit(nodes, DrainSpec((FIRST,)))
    nodes.tick(10)
    assert ["n1 to transfer leaderships"] == [job.note for job in nodes[ASKED].engine.metadata.open_jobs()]
    for codes in (["node_drained"], ["job_stalled", "node_drained"]):
        assert codes == [found.code for found in administer(nodes, nodes[ASKED].administration.cluster()).findings]
        nodes[3].clock.advance_ns(STALLED_MS * 1_000_000)


@pytest.mark.slow
@pytest.mark.parametrize("spec", [DrainSpec((FIRST,)), DecommissionSpec((NodeId(3),))])
def test_a_job_unquiesces_the_groups_that_it_needs(spec: JobSpec) -> None:
    """A job completes on a quiesced shard without any client request."""
    nodes = cluster()
    nodes.until(lambda: nodes[FIRST].replica().is_quiesced, "the shard to sleep")
    submit(nodes, spec)
    assert "done" == ended(nodes).state


@pytest.mark.slow
def test_a_dead_node_is_drained_and_decommissioned() -> None:
    """A dead node can be drained and decommissioned without responding."""
    nodes = cluster()
    nodes[3].crash()
    for spec in (DrainSpec((NodeId(3),)), DecommissionSpec((NodeId(3),))):
        submit(nodes, spec)
        assert "done" == ended(nodes).state
    assert {1, 2, 4} == voters(nodes.lead())


def submit_and_fill(nodes: InProcessCluster, spec: JobSpec) -> None:
    """Submits the job, and fills the spare node's disk before the job may begin."""
    administer(nodes, nodes[ASKED].administration.change_setting("jobs.moves-max", "0"))
    submit(nodes, spec)
    nodes[SPARE].disk_free = 0
    nodes.tick(22)
    administer(nodes, nodes[ASKED].administration.change_setting("jobs.moves-max", "4"))


@pytest.mark.slow
def test_a_full_node_gets_no_replicas_until_it_has_space() -> None:
    """A decommission moves no replica to a full node, and completes once that node has space."""
    nodes = cluster()
    free_bytes = nodes[SPARE].disk_free
    submit_and_fill(nodes, DecommissionSpec((NodeId(3),)))
    nodes.tick(6)
    assert [] == nodes[ASKED].engine.metadata.shards_on((SPARE,))
    nodes[SPARE].disk_free = free_bytes
    assert "done" == ended(nodes).state


@pytest.mark.slow
@pytest.mark.parametrize("full", [(2,), (3,), (2, 3)])
def test_a_leader_moves_away_although_the_other_voters_are_full(full: tuple[int, ...]) -> None:
    """A leader's replica moves away although the other voters are full, and they do not transfer the leadership
    back.
    """
    nodes = cluster()
    leader = nodes.make_leader(nodes[next(number for number in (3, 2, 1) if number not in full)])
    for number in full:
        nodes[number].disk_free = 0
    nodes.tick(22)
    submit(nodes, ReplicaChangeSpec(SHARD, "move", leader.node, SPARE))
    assert "done" == ended(nodes).state


@pytest.mark.slow
def test_a_removal_fails_if_another_voter_has_died_since_it_began() -> None:
    """A removal fails if another voter has died since it began, because the remaining voters would have no majority."""
    nodes = cluster()
    with patch.object(nodes[FIRST].engine.topology.reconciler, "_reconcile_shards", return_value=False):
        submit(nodes, ReplicaChangeSpec(SHARD, "remove", NodeId(2)))
        nodes.until(lambda: nodes[2].engine.metadata.shards[SHARD].change is not None, "the removal to begin")
        nodes[3].crash()
        nodes.tick(DOWN_TICKS)
    assert ("failed", "shard 1 would be left without a quorum") == (ended(nodes).state, ended(nodes).note)
    assert {1, 2, 3} == voters(nodes[FIRST])
    nodes.put(nodes[FIRST], b"still served")
    submit(nodes, ReplicaChangeSpec(SHARD, "move", NodeId(3), SPARE))
    assert ("done", {1, 2, 4}) == (ended(nodes).state, voters(nodes[FIRST]))


@pytest.mark.slow
def test_no_voter_leaves_before_its_successor_is_filled() -> None:
    """A voter stays until its successor has its snapshot, while snapshots share a changeable rate limit and the job
    says why it waits.
    """
    nodes = cluster()
    asked = nodes[ASKED].administration
    nodes.hold_snapshots = True
    submit(nodes, DecommissionSpec((NodeId(3),)))
    nodes.tick(20)
    assert {1, 2, 3} == voters(nodes.lead())
    assert [0, 0] == [pace() for pace in nodes.paces]
    administer(nodes, asked.change_setting("jobs.bytes-per-second", "8MiB"))
    assert [4 << 20, 4 << 20] == [pace() for pace in nodes.paces]
    (job,) = administer(nodes, asked.jobs.list_jobs())
    assert [True, True] == ["first snapshot" in step for step in administer(nodes, asked.jobs.steps(job))]


@pytest.mark.slow
@pytest.mark.interpreted
def test_build_that_drops_a_leaving_voter_early_is_caught() -> None:
    """`test_no_voter_leaves_before_its_successor_is_filled` fails for a build that promotes an empty learner."""
    with broken("empty_learner_takes_over"), pytest.raises(AssertionError, match=r"\{1, 2, 3\} =="):
        test_no_voter_leaves_before_its_successor_is_filled()


def test_a_cancelled_restore_keeps_the_cluster_closed_until_it_is_resumed() -> None:
    """A cluster whose restore was cancelled refuses clients until the restore is resumed and completed."""
    nodes = cluster(empty=True)
    asked = nodes[ASKED].administration
    administer(nodes, asked.backups.begin_restore(7, revision=1, saved_ms=1, auth=AuthTable()))
    administer(nodes, asked.jobs.cancel(2))
    with pytest.raises(PreconditionFailed, match="was cancelled"):
        administer(nodes, asked.backups.finish_restore(7))
    assert "until a backup has been completely restored" in nodes.get(nodes[FIRST], b"k").result.message
    administer(nodes, restore(asked))
    assert (2, "done") == (ended(nodes).id, ended(nodes).state)


def test_a_removal_that_was_meant_as_a_cancel_takes_no_voter(monkeypatch: pytest.MonkeyPatch) -> None:
    """A removal that was meant to cancel a move is refused if the move completes before the removal is written."""
    nodes = cluster()
    asked = nodes[ASKED]
    nodes.hold_snapshots = True
    submit(nodes, MOVE)
    nodes.until(lambda: bool(nodes.held_snapshots), "the learner")
    transforms = []

    async def delayed(transform: Callable[..., Any]) -> None:
        transforms.append(transform)

    monkeypatch.setattr(PeerClient, "update_metadata", staticmethod(delayed))
    administer(nodes, asked.administration.change_replicas(ReplicaChangeSpec(SHARD, "remove", SPARE)))
    nodes.held_snapshots.pop()()
    assert "done" == ended(nodes).state
    with pytest.raises(PreconditionFailed, match="in the meantime"):
        transforms[-1](asked.engine.metadata)


@pytest.mark.slow
def test_a_drain_is_not_done_before_its_node_has_heard_of_it() -> None:
    """A drain is not done until the node has received the metadata that drains it."""
    nodes = cluster()
    nodes.hold_calls = lambda call: (
        call.kind in (PULL_METADATA.number, PUSH_METADATA.number) and SPARE in (call.origin.node, call.target)
    )
    submit(nodes, DrainSpec((SPARE,)))
    nodes.tick(10)
    assert nodes[ASKED].engine.metadata.open_jobs()
    nodes.hold_calls = lambda _: False
    assert "done" == ended(nodes).state


@pytest.mark.slow
def test_a_drain_waits_for_a_node_that_was_cut_off_a_moment_ago() -> None:
    """A drain waits for a node that was cut off only recently and may still lead, and an earlier absence does not
    count.
    """
    nodes = cluster()
    silent_ticks = SILENT_ELECTIONS * nodes.settings.raft.election_timeout_ticks
    nodes.isolate(nodes[SPARE])
    nodes.tick(silent_ticks)
    nodes.heal()
    nodes.tick(STEP_EVERY_TICKS)
    nodes.isolate(nodes[SPARE])
    submit(nodes, DrainSpec((SPARE,)))
    nodes.tick(silent_ticks // 2)
    assert nodes[ASKED].engine.metadata.open_jobs()
    assert "done" == ended(nodes).state


@pytest.mark.slow
def test_a_move_to_a_node_that_stays_full_is_given_up() -> None:
    """A move whose target stays full waits with a note, and is finally given up."""
    nodes = cluster()
    submit_and_fill(nodes, MOVE)
    nodes.tick(GIVE_UP_AFTER_NS // nodes.settings.raft.tick_ns // 2)
    assert ["node n4 to have free space"] == [job.note for job in nodes[ASKED].engine.metadata.open_jobs()]
    assert "node n4 is down, full or stuck" == ended(nodes).note


@pytest.mark.slow
def test_a_node_stays_ready_while_it_gets_a_replica() -> None:
    """A node stays ready while its new, empty replica knows no leader yet."""
    nodes = cluster()
    spare = nodes[SPARE]
    nodes.make_leader(nodes[2], CATALOG)
    nodes.cut(nodes[FIRST], spare)
    submit(nodes, ReplicaChangeSpec(SHARD, "move", NodeId(3), SPARE))
    nodes.until(lambda: bool(spare.engine.replicas), "the empty replica")
    nodes.heal()
    for _ in range(20):
        assert [] == [check.name for check in readiness_checks(spare.server, draining=False) if not check.ok]
        nodes.tick()
    assert {1, 2, 4} == voters(spare)


def test_a_changed_setting_is_confirmed_with_its_unit() -> None:
    """The confirmation of a changed setting shows the value with its unit."""
    nodes = cluster()
    changed = nodes[ASKED].administration.change_setting("heal.after", "20000ms")
    assert "heal.after is 20s in the whole cluster" == administer(nodes, changed).description
