"""When and where the cluster splits a shard by itself, decided on the real cluster metadata without Raft."""

import random
from collections import Counter
from dataclasses import replace

import pytest

from raftcache.catalog.changes import split
from raftcache.catalog.changes.job_steps import NodeConditions, advance_jobs
from raftcache.catalog.changes.job_submit import cancel_job, submit_job
from raftcache.catalog.jobs import OPERATOR, DrainSpec, Job, JobState, LabelSpec, RollingRestartSpec
from raftcache.catalog.metadata import NodeMetadata, initial_metadata, with_node, with_setting
from raftcache.catalog.namespaces import NamespaceChange
from raftcache.catalog.restore import RESTORE_AWAITED
from raftcache.catalog.settings import MINUTE_MS
from raftcache.config.quantities import GIB, MIB, TIB
from raftcache.controller.balancer.auto_split import with_automatic_split
from raftcache.controller.balancer.cluster_stats import ClusterStats
from raftcache.controller.balancer.cluster_view import ClusterView, NodeHealth
from raftcache.controller.balancer.convert import build_cluster_view
from raftcache.controller.balancer.planner import plan
from raftcache.controller.balancer.split_policy import SplitObservations, SplitPlan, plan_split
from raftcache.model.ids import ClusterId, NodeId, ShardId
from raftcache.shard.split.split_point import SplitPoints, halve
from raftcache.statemachine.model.slots import SLOT_COUNT, pinned_slot

ROUND_MS = 20_000


def spread(total: int, lo: int = 0, hi: int = SLOT_COUNT) -> dict[int, int]:
    """Returns weights that spread `total` over every 16th of the slots `[lo, hi)`."""
    slots = range(lo, hi, 16)
    return dict.fromkeys(slots, total // len(slots))


class Cluster:
    """A cluster whose bytes and requests per slot the test sets, and whose splits end when the test says so."""

    def __init__(self, nodes: int = 3, shards: int | None = 3, *, seed: int = 0, zones: int = 0) -> None:
        self._ids = random.Random(seed).sample(range(1, 1_000), 50) if seed else list(range(1, 50))
        self._zones = zones
        self.metadata = initial_metadata(ClusterId(1), [self._entry(n) for n in range(nodes)], shards)
        self.sizes: dict[int, int] = {}
        self.loads: dict[int, int] = {}
        self.nodes: dict[int, dict[str, object]] = {}
        """The fields in which a node's view differs from that of a steady, idle node with an empty disk."""
        self.seen, self.plan, self.now_ms = SplitObservations(), SplitPlan(), 0
        self._points: dict[object, SplitPoints] = {}

    def _entry(self, number: int) -> NodeMetadata:
        zone = f"z{number % self._zones}" if self._zones else ""
        return NodeMetadata(NodeId(self._ids[number]), f"n{number + 1}", "", "", "", zone=zone)

    def join(self, count: int) -> None:
        for _ in range(count):
            self.metadata = with_node(self.metadata, self._entry(len(self.metadata.nodes)))

    def set(self, name: str, value: str) -> None:
        self.metadata = with_setting(self.metadata, name, value)

    def view(self) -> ClusterView:
        view = build_cluster_view(self.metadata, ClusterStats(), now_ms=self.now_ms, operator_active=False)
        for node, each in view.nodes.items():
            view.nodes[node] = replace(
                each, **{"health": NodeHealth.STEADY, "spare_bytes": TIB} | self.nodes.get(node, {})
            )
        for shard in view.shards:
            shard.live_voters = shard.voters
            shard.state_bytes = sum(self._of(shard.shard, self.sizes).values())
            shard.load = sum(self._of(shard.shard, self.loads).values())
        return view

    def _of(self, shard: ShardId, weights: dict[int, int]) -> dict[int, int]:
        ranges = self.metadata.shards[shard].ranges
        return {slot: weight for lo, hi in ranges for slot, weight in weights.items() if lo <= slot < hi}

    def _measure(self, shard: ShardId) -> SplitPoints:
        ((lo, hi),) = self.metadata.shards[shard].ranges
        sizes, loads = self._of(shard, self.sizes), self._of(shard, self.loads)
        total = sum(sizes.values())
        if (key := (shard, total, sum(loads.values()))) not in self._points:
            by_size, by_load = halve(sizes, lo=lo, hi=hi), halve(loads, lo=lo, hi=hi) if loads else None
            self._points[key] = SplitPoints(lo, hi, total // 1_000, total, by_size, by_load, by_size)
        return self._points[key]

    def next_split(self, minutes: float = 5) -> Job | None:
        """Runs rounds until a split is submitted, and returns its job after one step. Returns None if none is in time."""
        for _ in range(int(minutes * MINUTE_MS) // ROUND_MS):
            self.now_ms += ROUND_MS
            before, view = self.metadata, self.view()
            self.seen.record_round(before, view, ROUND_MS)
            self.plan = plan_split(before, view, self.seen, self.now_ms)
            self.seen.points = {shard: self._measure(shard) for shard in self.plan.to_measure}
            if self.plan.split is not None:
                submitted = with_automatic_split(before, self.plan, seen=before, now_ms=self.now_ms)
                self.metadata = advance_jobs(submitted, NodeConditions(self.now_ms, set(before.nodes)))
                return self.metadata.jobs[before.next_change]
        return None

    def end(self, job: Job, *, succeeds: bool = True) -> None:
        """Ends the split of `job`."""
        first_child = self.metadata.shards[job.spec.shard].change.first_child
        which = {"parent": job.spec.shard, "first_child": first_child, "now_ms": self.now_ms}
        if succeeds:
            for child in (first_child, first_child + 1):
                self.metadata = split._with_voters(self.metadata, child=self.metadata.shards[child])
            self.metadata = split.with_split_finished(self.metadata, **which)
        else:
            self.metadata = split.with_split_aborted(self.metadata, why="bad luck", may_retry=False, **which)

    def settle(self) -> list[str]:
        """Lets splits succeed until no more are made, and returns their reasons."""
        reasons: list[str] = []
        while (job := self.next_split()) is not None:
            self.end(job)
            reasons.append(job.origin.reason)
            assert len(reasons) < 30, "the splits do not end"
        return reasons


def too_large() -> Cluster:
    """Returns a cluster of three shards, of which the first two are too large."""
    cluster = Cluster()
    cluster.sizes = spread(3 * GIB, 0, 4096) | spread(5 * GIB // 2, 6144, 10240)
    return cluster


def with_hot_shard(loads: dict[int, int]) -> Cluster:
    """Returns a cluster whose first shard gets `loads` beside an even load, and whose leader of it is busy."""
    cluster = Cluster()
    cluster.loads = spread(2_048) | loads
    cluster.nodes[cluster.metadata.shards[ShardId(1)].replicas[0].node] = {"cpu_percent": 90}
    return cluster


def test_load_does_not_add_shards_without_end() -> None:
    """With eight shards for each node, a hot shard is reported instead of being split."""
    cluster = Cluster(shards=24)
    cluster.loads = {0: 9_000, 1: 9_000}
    cluster.nodes[cluster.metadata.shards[ShardId(1)].replicas[0].node] = {"cpu_percent": 90}
    assert None is cluster.next_split()
    assert "8 shards per node" in cluster.plan.notices[0]


def test_large_shards_are_split_where_their_bytes_halve() -> None:
    """The largest shard goes first, its job says why, and no other split begins before that one has ended."""
    cluster = too_large()
    job = cluster.next_split()
    assert (1, 2048, "planner") == (job.spec.shard, job.spec.at, job.origin.by)
    assert "it holds 3072 MiB, and split.size is 2GiB" == job.origin.reason
    assert (None, True) == (cluster.next_split(), cluster.plan.is_pending)
    cluster.end(job)
    assert ["it holds 2560 MiB, and split.size is 2GiB"] == cluster.settle()
    assert not cluster.plan.is_pending


@pytest.mark.parametrize("setting", ["split off", "split.size 3GiB"])
def test_settings_prevent_a_split(setting: str) -> None:
    """Nothing is split or reported while automatic splits are off, or the limit is not exceeded."""
    cluster = too_large()
    cluster.set(*setting.split())
    assert (None, SplitPlan()) == (cluster.next_split(), cluster.plan)


def test_large_pinned_namespace_is_reported_and_not_split_again() -> None:
    """Other data is split off a large pinned namespace while that is a good part of the shard, and then it is reported."""
    cluster = Cluster(1, 1)
    namespaces = cluster.metadata.namespaces.with_new("queue", NamespaceChange(pinned=True))
    cluster.metadata, slot = (
        replace(cluster.metadata, namespaces=namespaces),
        pinned_slot(namespaces.named("queue").number),
    )
    cluster.sizes = spread(2 * GIB) | {slot: 3 * GIB}
    assert 1 <= len(cluster.settle()) <= 2
    (notice,) = cluster.plan.notices
    assert f"a split would not help: slot {slot} (the pinned namespace queue) has most of its data" in notice
    cluster.sizes[slot] = 30 * GIB
    assert (None, [notice], False) == (cluster.next_split(), cluster.plan.notices, cluster.plan.is_pending)


def test_shard_that_cannot_be_divided_does_not_block_the_others() -> None:
    """A smaller shard is split although several larger ones cannot be."""
    cluster = Cluster(3, 8)
    cluster.sizes = dict.fromkeys(range(0, 6 * 2048, 2048), 9 * GIB) | spread(3 * GIB, 7 * 2048)
    assert (1, 6) == (len(cluster.settle()), len(cluster.plan.notices))


def test_hot_shard_is_split_where_its_load_halves_once_that_has_lasted() -> None:
    """A burst causes no split, and a load that lasts causes one."""
    cluster = with_hot_shard({100: 5_000, 200: 5_000})
    lasting = cluster.loads
    for loads in (lasting, {}, lasting):
        cluster.loads = loads
        assert cluster.next_split(minutes=2) is None
    job = cluster.next_split(minutes=2)
    assert (1, True) == (job.spec.shard, 100 < job.spec.at <= 200)
    assert "it gets 10684 of 12048 requests/s, and node n2 uses 90% of a core" == job.origin.reason


@pytest.mark.parametrize(("nodes", "others_percent", "splits"), [(3, 40, False), (3, 15, True), (6, 40, True)])
def test_load_that_followers_share_is_split_only_for_other_nodes(nodes: int, others_percent: int, splits: bool) -> None:
    """If all nodes hold the hot shard, it is split only if nearly all of its work is the leader's."""
    cluster = Cluster(nodes, None)
    cluster.loads = spread(30_000, 0, 4096)
    cluster.nodes = {node: {"cpu_percent": others_percent} for node in cluster.metadata.nodes}
    cluster.nodes[cluster.metadata.shards[ShardId(1)].replicas[0].node] = {"cpu_percent": 95}
    assert (splits, []) == (cluster.next_split() is not None, cluster.plan.notices)


def test_hot_slot_is_reported_and_not_split() -> None:
    """A shard whose requests go to one slot gets a notice, and no split."""
    cluster = with_hot_shard({100: 10_000})
    assert [] == cluster.settle()
    assert ["slot 100 has most of its requests" in notice for notice in cluster.plan.notices] == [True]


@pytest.mark.parametrize(
    ("loads", "cpu_percents"),
    [({}, (10, 90, 10)), ({1: 9_000, 2: 9_000}, (10, 60, 10)), ({1: 9_000, 2: 9_000}, (50, 90, 50))],
)
def test_load_that_a_split_would_not_relieve_causes_none(loads: dict[int, int], cpu_percents: tuple[int, ...]) -> None:
    """No shard is split if the load is even, if its leader has CPU time left, or if no other node has much."""
    cluster = with_hot_shard(loads)
    cluster.nodes = {node: {"cpu_percent": percent} for node, percent in enumerate(cpu_percents, 1)}
    assert ([], []) == (cluster.settle(), cluster.plan.notices)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("seed", "zones", "loaded"), [(0, 0, False), (1, 0, True), (2, 3, False), (3, 3, True), (4, 0, False)]
)
def test_three_nodes_grow_to_six_with_equal_shares_and_no_moves(seed: int, zones: int, loaded: bool) -> None:
    """The shard is halved once, each node holds one half, and the balancer has nothing left to do."""
    cluster = Cluster(shards=None, seed=seed, zones=zones)
    if loaded:
        cluster.sizes, cluster.loads = spread(600 * MIB), spread(30_000)
    assert [] == cluster.settle()
    cluster.join(3)
    assert ["holds no shard" in reason for reason in cluster.settle()] == [True]
    shards = cluster.view().shards[1:]
    assert all(abs(shard.slots - SLOT_COUNT / 2) < 20 for shard in shards)
    assert dict.fromkeys(cluster.metadata.nodes, 1) == Counter(node for shard in shards for node in shard.voters)
    assert 2 == len({frozenset(shard.voters) for shard in shards}), "each node has only two peers"
    assert [] == [decision for decision in plan(cluster.view()) if decision is not None]


def test_new_node_shares_the_busiest_shard_that_can_be_divided() -> None:
    """A shard with one hot slot is passed over without a notice."""
    cluster = Cluster(9)
    cluster.loads = {7: 50_000} | spread(5_120, 6144, 10240) | spread(10_240, 12288)
    cluster.join(1)
    assert (3, []) == (cluster.next_split().spec.shard, cluster.plan.notices)


@pytest.mark.parametrize(("nodes", "joining"), [(1, 1), (1, 2), (3, 0), (4, 2), (7, 1)])
def test_no_shard_is_split_while_there_is_a_replica_for_each_node(nodes: int, joining: int) -> None:
    """A node that leads nothing causes no split, nor does one to which a shard can grow or move."""
    cluster = Cluster(nodes, None)
    cluster.join(joining)
    assert ([], False) == (cluster.settle(), cluster.plan.is_pending)


@pytest.mark.slow
@pytest.mark.parametrize("zones", [0, 3])
@pytest.mark.parametrize(("nodes", "joining"), [(3, 1), (3, 2), (3, 9), (6, 1), (6, 3)])
def test_grown_cluster_has_as_many_shards_as_a_new_one(nodes: int, joining: int, zones: int) -> None:
    """Splits end at the number that `init` would choose, and each node then holds a shard."""
    cluster = Cluster(nodes, None, seed=nodes + joining, zones=zones)
    cluster.join(joining)
    cluster.settle()
    assert len(Cluster(nodes + joining, None).metadata.owners()) == len(cluster.metadata.owners())
    assert set(cluster.metadata.nodes) == {node for shard in cluster.view().shards[1:] for node in shard.voters}


@pytest.mark.parametrize(
    "hindrance", ["balance", "balance.leaders", "no moves", "no zone", "suspect", "small disk", "drained"]
)
def test_node_that_would_get_no_shard_causes_no_split(hindrance: str) -> None:
    """A new node causes no split if shards are placed by hand, or if it should not get one."""
    cluster = Cluster(shards=1, zones=3)
    cluster.join(1)
    if hindrance.startswith("balance"):
        cluster.set(hindrance, "off")
    elif hindrance == "no moves":
        cluster.set("jobs.moves-max", "0")
    elif hindrance == "no zone":
        cluster.metadata = submit_job(cluster.metadata, LabelSpec((NodeId(4),), {"zone": ""}), OPERATOR, 0)
    elif hindrance == "drained":
        drained = submit_job(cluster.metadata, DrainSpec((NodeId(4),)), OPERATOR, 0)
        cluster.metadata = replace(drained, jobs={})
    else:
        cluster.nodes[4] = {"suspect": True} if hindrance == "suspect" else {"spare_bytes": MIB}
    assert ([], False) == (cluster.settle(), cluster.plan.is_pending)


@pytest.mark.parametrize(
    ("trouble", "why"),
    [
        ({"health": NodeHealth.SILENT}, "node n3 does not respond"),
        ({"health": NodeHealth.DEAD}, "node n3 does not respond"),
        ({"spare_bytes": -1}, "node n3 is short of space"),
        ({"accepts_replicas": False}, "node n3 is short of space"),
    ],
)
def test_split_waits_until_all_nodes_have_been_well_for_a_while(trouble: dict[str, object], why: str) -> None:
    """A node that is down or full holds splits up, a notice says so, and they go on `balance.after` later."""
    cluster = too_large()
    cluster.nodes[3] = trouble
    assert (None, False) == (cluster.next_split(), cluster.plan.is_pending)
    assert [f"and is not split: {why}" in notice for notice in cluster.plan.notices] == [True]
    del cluster.nodes[3]
    assert cluster.next_split(minutes=0.7) is None
    assert cluster.next_split(minutes=0.4) is not None


def test_dead_node_without_replicas_holds_nothing_up() -> None:
    """Splits go on once a dead node's replicas have been rebuilt elsewhere."""
    cluster = too_large()
    cluster.join(1)
    cluster.nodes[4] = {"health": NodeHealth.DEAD}
    assert cluster.next_split() is not None


def test_split_without_disk_space_is_reported_and_not_submitted() -> None:
    """No job is left waiting for disk space, and the balancer is not held up."""
    cluster = too_large()
    cluster.nodes[3] = {"spare_bytes": 7 * GIB // 2}
    assert (None, False) == (cluster.next_split(), cluster.plan.is_pending)
    assert ["disk space for a copy" in notice for notice in cluster.plan.notices] == [True]


@pytest.mark.parametrize("spec", [RollingRestartSpec("1.0", 1), RESTORE_AWAITED])
def test_no_split_begins_during_another_job(spec: RollingRestartSpec) -> None:
    """An upgrade or a restore holds splits up."""
    cluster = too_large()
    cluster.metadata = submit_job(cluster.metadata, spec, OPERATOR, 0)
    assert cluster.next_split() is None


def test_wait_doubles_with_each_failure() -> None:
    """Each failure doubles the time until any shard is split, and other shards get their turn."""
    cluster, attempts = too_large(), []
    for _ in range(4):
        cluster.end(job := cluster.next_split(minutes=20), succeeds=False)
        attempts.append((job.spec.shard, (job.submitted_ms - MINUTE_MS) // MINUTE_MS))
    assert [(1, 0), (2, 2), (1, 6), (1, 14)] == attempts


@pytest.mark.parametrize("too_late", [False, True])
def test_cancel_by_an_operator_is_respected(too_late: bool) -> None:
    """After a cancel no shard is split for ten minutes, and that shard not for `balance.pin`."""
    cluster = too_large()
    cluster.set("balance.pin", "20m")
    job = cluster.next_split()
    cluster.metadata = cancel_job(cluster.metadata, job.id, cluster.now_ms)
    cluster.end(job, succeeds=too_late)
    assert (JobState.DONE if too_late else JobState.CANCELLED) is cluster.metadata.jobs[job.id].state
    cluster.metadata = cluster.metadata.with_job(replace(cluster.metadata.jobs[job.id], note="any other wording"))
    assert (None, False) == (cluster.next_split(minutes=9), cluster.plan.is_pending)
    assert 1 == len(cluster.settle())
    assert too_late == (cluster.next_split(minutes=6) is None)


def test_large_shards_that_wait_after_a_cancel_are_reported() -> None:
    """Both the shard whose split was cancelled and the next one have a notice that says why they stay too large."""
    cluster = too_large()
    job = cluster.next_split()
    cluster.metadata = cancel_job(cluster.metadata, job.id, cluster.now_ms)
    cluster.end(job, succeeds=False)
    assert None is cluster.next_split(minutes=1)
    assert ["shard 1", "shard 2"] == [notice[:7] for notice in cluster.plan.notices if "was cancelled" in notice]


def test_decision_by_old_metadata_is_dropped() -> None:
    """A split is not submitted if automatic splits were switched off, or a job was submitted, after it was planned."""
    cluster = too_large()
    seen = cluster.metadata
    cluster.next_split()
    for newer in (with_setting(seen, "split", "off"), cluster.metadata):
        assert newer is with_automatic_split(newer, cluster.plan, seen=seen, now_ms=0)


def test_balancer_sees_only_the_shards_that_serve() -> None:
    """The planner gets the parent of a running split, and its children afterwards."""
    cluster = too_large()
    job = cluster.next_split()
    assert [0, 1, 2, 3] == [shard.shard for shard in cluster.view().shards]
    cluster.end(job)
    assert [0, 2, 3, 4, 5] == [shard.shard for shard in cluster.view().shards]
