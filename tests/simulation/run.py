"""Runs one seed from start to verdict: the safety phase, the liveness phase, the final checks, and the tolerance phase."""

from __future__ import annotations

import gc
import hashlib
import traceback
from dataclasses import dataclass, field

from raftcache.clock import NS_PER_MS
from raftcache.controller.job_runner import GIVE_UP_AFTER_NS
from tests.simulation.checkers.convergence import miscounted, not_converged, run_until
from tests.simulation.checkers.history import violations
from tests.simulation.checkers.liveness import heal_a_majority
from tests.simulation.checkers.space_counts import unindexed_keys, wrong_counts
from tests.simulation.checkers.tolerance import check_tolerance
from tests.simulation.faults.inject import inject
from tests.simulation.faults.plan import Plan
from tests.simulation.workloads.client_cache.readers import READER
from tests.simulation.workloads.clients import Client, StaleReader
from tests.simulation.workloads.counters import Counter
from tests.simulation.workloads.features import features_of
from tests.simulation.workloads.jobs import unhealed
from tests.simulation.workloads.operator import Operator
from tests.simulation.workloads.pipelines import Pipeline
from tests.simulation.world.timeline import Timeline
from tests.simulation.world.world import Problem, World

HEAL_MS = 20_000
"""Within this time after all faults have ended, every shard must have a leader, every membership change must be
complete, and all replicas must be equal.
"""
HOPE_MS = 5_000
"""How long clients go on in a cluster that was damaged beyond the budget. It allows for a repair and two elections."""
MOMENT_MS = 1_000
"""How long clients go on in a healed cluster."""


@dataclass(slots=True)
class Verdict:
    """The result of one seed: its violations, its statistics and its trace hash."""

    seed: int
    problems: list[Problem] = field(default_factory=list)
    events: int = 0
    """The number of events, without idle ticks and turns."""
    simulated_ms: int = 0
    acknowledged: int = 0
    """The number of gets and puts that succeeded, without cache hits."""
    increments: int = 0
    """The number of increments that were acknowledged."""
    unknown: int = 0
    retries: int = 0
    live_ms: int = -1
    """How long the healed majority needed until all shards had committed."""
    converged_ms: int = -1
    """How long all replicas took to become equal after everything had healed, or -1."""
    tally: dict[str, int] = field(default_factory=dict)
    """How often each kind of fault, engine event and check occurred."""
    trace_hash: str = ""

    @property
    def commands(self) -> int:
        """The number of client operations that succeeded."""
        return self.acknowledged + self.increments


def run(seed: int, plan: Plan | None = None, lanes: Timeline | None = None) -> Verdict:
    """Runs the seed, or the given part of its plan, and returns the verdict. The same input always gives the same
    verdict and trace hash.
    """
    # Collect garbage between worlds, not during one, where it would take a tenth of the time.
    gc.collect()
    gc.disable()
    try:
        return _run(seed, plan, lanes)
    finally:
        gc.enable()


def _run(seed: int, plan: Plan | None, lanes: Timeline | None) -> Verdict:
    world = World(seed, plan, lanes)
    actors = _Actors(world)
    verdict = Verdict(seed)
    try:
        with world.cleanup:
            _phases(world, actors, verdict)
    except Exception as error:  # noqa: BLE001 - whatever leaves the product's code is a finding
        where = "".join(traceback.format_tb(error.__traceback__)[-3:])
        kind = "assertion" if isinstance(error, AssertionError) else "exception"
        world.fail(kind, f"{type(error).__name__}: {error}\n{where}")
    verdict.problems = world.problems
    verdict.events = world.events
    verdict.simulated_ms = world.now_ns // NS_PER_MS
    verdict.acknowledged = sum(event.client != READER for event in actors.history.acknowledged())
    verdict.unknown = sum(event.status == "unknown" for event in actors.history.events)
    verdict.increments = sum(counter.acknowledged for counter in actors.counters)
    verdict.retries = sum(counter.retries for counter in actors.counters)
    verdict.tally = dict(sorted(world.checker.tally.items()))
    verdict.tally["membership changes"] = actors.operator.changes
    reads = [node.engine.pending.read_counts for node in world.nodes.values() if node.engine is not None]
    verdict.tally["pages prefetched"] = sum(node.server.env.prefetcher.reads for node in world.reachable())
    verdict.tally["reads served by followers"] = sum(each.by_follower for each in reads)
    verdict.tally["reads redirected to the leader"] = sum(each.redirected for each in reads)
    seen = repr((actors.history.events, [counter.values for counter in actors.counters]))
    verdict.trace_hash = hashlib.blake2b((world.trace_hash + seen).encode(), digest_size=8).hexdigest()
    return verdict


class _Actors:
    """All clients of a world, and its operator."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.history = world.history
        self.clients = [Client(world, number) for number in range(world.plan.clients)]
        self.counters = [Counter(world, number) for number in range(world.plan.counters)]
        if world.plan.split_every_ms:
            self.counters += [Counter(world, len(self.counters) + each, loses_replies=True) for each in range(2)]
        self.pipelines = [Pipeline(world, number) for number in range(world.plan.pipelines)]
        self.stale_reader = StaleReader(world)
        self.features = [kind(world) for kind in features_of(world.plan)]
        self.operator = Operator(world)

    def start(self) -> None:
        for client in (*self.clients, *self.counters, *self.pipelines, self.stale_reader, *self.features):
            client.start()
        self.operator.start()

    def stop(self) -> None:
        for client in (*self.clients, *self.counters, *self.pipelines, self.stale_reader, *self.features):
            client.stopped = True

    def unfinished(self) -> list[str]:
        """Returns what the cluster has still to do before it counts as converged."""
        return not_converged(self.world) or [each for feature in self.features for each in feature.unfinished()]

    def check_features(self) -> None:
        """Lets each feature workload judge what its clients have recorded."""
        for feature in self.features:
            feature.check()

    def miscounted(self) -> list[str]:
        """Returns the differences between what clients with sessions were told and what the cluster holds."""
        return miscounted(self.world, self.counters) + [each for pipe in self.pipelines for each in pipe.problems()]


def _phases(world: World, actors: _Actors, verdict: Verdict) -> None:
    world.start()
    actors.start()
    inject(world)
    world.run_until(world.plan.safety_ms * NS_PER_MS)
    for feature in () if world.problems else actors.features:
        feature.recover()
    if world.problems:
        return
    if world.plan.budget == "beyond":
        _hope(world, actors)
        return
    verdict.live_ms = heal_a_majority(world)
    # A split that waits for a lost node is given up after a minute, and only then can its shard be healed.
    heal_ms = HEAL_MS + (GIVE_UP_AFTER_NS // NS_PER_MS if world.plan.split_every_ms else 0)
    if (
        world.plan.planner
        and run_until(world, lambda: not unhealed(world), bound_ms=heal_ms) < 0
        and not world.problems
    ):
        world.fail("healing", "; ".join(unhealed(world)))
    world.run_until(world.now_ns + MOMENT_MS * NS_PER_MS)
    if world.problems:
        return
    world.ends = True
    world.heal(frozenset(node.node for node in world.nodes.values() if not node.condemned))
    if world.plan.restless:
        _catch_up(world)
    else:
        world.run_until(world.now_ns + MOMENT_MS * NS_PER_MS)
    actors.stop()
    # Automatic splits wait until all nodes are up, and then run one after the other. A rate limit stretches one
    # attempt of a split to some 15 s, and a new leader begins it again. A call on thousands of keys may be logged one
    # key at a time, and each key may then wait for its pages.
    is_slow = world.plan.auto_split or world.plan.copy_bytes_per_second or world.plan.cached_pages
    converge_ms = 3 * HEAL_MS if is_slow else HEAL_MS
    verdict.converged_ms = run_until(
        world, lambda: not actors.unfinished() and not actors.miscounted(), bound_ms=converge_ms
    )
    if verdict.converged_ms < 0 and not world.problems:
        left = actors.unfinished()
        if left:
            world.fail("convergence", "; ".join(left))
    for kind, found in (
        ("linearizability", violations(actors.history)),
        ("exactly once", actors.miscounted()),
        ("space counts", [] if world.problems else wrong_counts(world)),
        ("expiry index", [] if world.problems else unindexed_keys(world)),
    ):
        if found:
            world.fail(kind, f"{found[0]} ({len(found)} in all)")
    actors.check_features()
    world.checker.compare()
    if world.plan.lasting_fault and not world.problems:
        check_tolerance(world)


def _hope(world: World, actors: _Actors) -> None:
    """Finishes a run whose damage exceeded the budget. Nothing has to heal, but every reply must be correct."""
    world.ends = True
    world.heal(frozenset(world.nodes))
    world.run_until(world.now_ns + HOPE_MS * NS_PER_MS)
    engines = [node.engine for node in world.nodes.values() if node.engine is not None]
    led = {replica.shard for engine in engines for replica in engine.replicas.values() if replica.is_leader}
    if not led.issuperset([0, *world.splits.owners()]):
        world.checker.count("worlds with a stopped shard")
    actors.stop()
    world.run_until(world.now_ns + world.plan.client_timeout_ms * NS_PER_MS)
    if not world.problems and (found := violations(actors.history)):
        world.fail("linearizability", f"{found[0]} ({len(found)} in all)")
    actors.check_features()
    world.checker.compare()


def _catch_up(world: World) -> None:
    """Checks that, while clients go on, every replica applies what was committed when the faults ended."""
    shards = {
        replica.shard for node in world.nodes.values() if node.engine for replica in node.engine.replicas.values()
    }
    goals = {shard: world.checker.log(shard).top for shard in shards}

    def behind() -> list[str]:
        return [
            f"replica {replica.replica_id} of shard {replica.shard} is at {replica.raft.applied}, not {goals[replica.shard]}"
            for node in world.nodes.values()
            if node.engine is not None
            for replica in node.engine.replicas.values()
            if replica.raft.applied < goals.get(replica.shard, 0)
        ]

    if run_until(world, lambda: not behind(), bound_ms=HEAL_MS) < 0 and not world.problems:
        world.fail("catching up under load", "; ".join(behind()))
