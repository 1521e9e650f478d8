"""The rounds of `make flips` and `make power-cuts`, and how many of each."""

import asyncio
import itertools
import random
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator
from functools import partial

from faults.campaigns.conduct import Campaign, Play, Stage
from faults.campaigns.results import FAILED, Results, Round, Trial
from faults.incident import Incident
from faults.nemeses import NEMESES
from faults.nemeses.damage import PLACES_MAX
from faults.system.cluster import LAG_UNDER_LOAD
from faults.system.damage import FLIP, MIDDLE, OLD, TAIL, WAYS

FLIPS_PER_OTHER = 20
"""Flipped bits for each damage of one other kind. With four other kinds, 1,000 flips come with 200 other damages."""
FLIPS_PER_SPECIAL = 250
"""Flipped bits for each round of a special kind: one damaged segment, lost votes, an old or an empty directory."""
AMNESIAS = {
    "both copies of the hard state": Incident.lose_votes,
    "whole directory: old copy": Incident.restore_directory,
    "whole directory: empty": Incident.lose_directory,
}
POWER_CUTS = {
    "power cut: all nodes at once": "power-cut-all",
    "power cut: a leader": "power-cut-leader",
    "power cut: any node": "power-cut-one",
}


def flips(count: int, dice: random.Random, results: Results) -> Iterator[Play]:
    """Flips COUNT bits in the files of nodes, and causes a fifth as much other damage."""
    wanted = Counter({way: count if way == FLIP else -(-count // FLIPS_PER_OTHER) for way in WAYS})
    situations = itertools.cycle((running, stopped, leader_killed, running, stopped, running, last_witness, stopped))
    while due := wanted - Counter(trial.fault for each in results.rounds for trial in each.trials):
        yield partial(next(situations), dice.sample([*due.elements()], min(PLACES_MAX, due.total())))
    for _ in range(-(-count // FLIPS_PER_SPECIAL)):
        yield one_segment
        yield from (partial(amnesia, *each) for each in AMNESIAS.items())


def power_cuts(count: int, dice: random.Random, results: Results) -> Iterator[Play]:
    """Cuts the power COUNT times, of one node or of all."""
    for each in itertools.islice(itertools.cycle(POWER_CUTS.items()), count):
        yield partial(power_cut, *each)


CAMPAIGNS = {each.name: each for each in (Campaign("flips", flips), Campaign("power-cuts", power_cuts, "loop"))}


async def running(ways: list[str], stage: Stage, round_: Round) -> None:
    """Damages a running node. If it leads, every key is read at once, usually before the scrub finds the damage."""
    incident = _incident(stage)
    leads = stage.scene.dice.random() < 0.7
    round_.situation = f"running {'leader' if leads else 'follower'}"
    other = next(node for node in stage.scene.nodes if node is not incident.victim)
    await stage.scene.cluster.lead_from(incident.victim if leads else other)
    incident.strike(ways, old=await incident.old_files() if OLD in ways else None)
    await _account(incident, stage, round_, reading=leads)


async def stopped(ways: list[str], stage: Stage, round_: Round) -> None:
    """Damages a node after it was stopped with SIGTERM or SIGKILL."""
    round_.situation = "stopped or killed node"
    incident = _incident(stage)
    old = await incident.old_files() if OLD in ways else None
    await incident.end_process()
    incident.strike(ways, old=old)
    await _account(incident, stage, round_)


async def leader_killed(ways: list[str], stage: Stage, round_: Round) -> None:
    """Damages a running node and then kills a leader, which may be the same node."""
    round_.situation = "running node, then a leader is killed"
    incident, leader = _incident(stage), await stage.scene.leader()
    incident.strike(ways, old=await incident.old_files() if OLD in ways else None)
    leader.kill()
    await _account(incident, stage, round_)


async def last_witness(ways: list[str], stage: Stage, round_: Round) -> None:
    """Kills the leader, and damages the only other node that has its newest writes."""
    round_.situation = "only node with a dead leader's last writes"
    incident = _incident(stage)
    await incident.strike_last_witness(ways)
    await _account(incident, stage, round_)


async def one_segment(stage: Stage, round_: Round) -> None:
    """Damages one log segment of the leader, and checks that no request fails during the repair."""
    round_.situation = "one segment of the leader; no request may fail"
    incident = _incident(stage)
    await stage.scene.cluster.lead_from(incident.victim)
    incident.strike([FLIP], [MIDDLE, TAIL])
    await _account(incident, stage, round_)
    await stage.audit()  # It waits for the requests that are under way.
    if failed := stage.scene.counts[FAILED]:
        stage.scene.problems.append(f"{failed} requests failed during the repair of one segment")


async def amnesia(name: str, forget: Callable[[Incident], Awaitable[None]], stage: Stage, round_: Round) -> None:
    """Makes a node lose its votes or its data by calling `forget`. It counts as detected if the node rejoins as a new
    member.
    """
    cluster, incident = stage.scene.cluster, _incident(stage)
    round_.trials.append(trial := Trial(name, "", "", detected=False, gone=False))
    before = await cluster.ids()
    await forget(incident)
    round_.seconds = await incident.repaired()
    trial.detected, trial.gone = await cluster.ids() != before, True
    await cluster.lead_from(incident.victim)


async def power_cut(name: str, nemesis: str, stage: Stage, round_: Round) -> None:
    """Cuts the power with the named nemesis during heavy writing. No synced data is damaged, so nothing counts as
    detected.
    """
    scene = stage.scene
    round_.trials.append(trial := Trial(name, "", "", detected=False, gone=False))
    stage.hurry(True)  # The cut is to meet writes on their way to the disk.
    await stage.after_writes(scene.dice.randint(20, 100))
    async with NEMESES[nemesis].strike(scene) as victims:
        began = time.monotonic()
        stage.hurry(False)
    await scene.cluster.wait_serving(lag_max=LAG_UNDER_LOAD)
    round_.seconds, trial.gone = time.monotonic() - began, True
    await scene.cluster.lead_from(scene.cluster.node(scene.dice.choice(victims.split(", "))))


def _incident(stage: Stage) -> Incident:
    return Incident(stage.scene, stage.scene.dice.choice(stage.scene.nodes))


async def _account(incident: Incident, stage: Stage, round_: Round, *, reading: bool = False) -> None:
    """Waits for the repair, and records for each damaged place whether it was detected and whether it is gone."""
    cluster, victim = stage.scene.cluster, incident.victim
    try:
        async with asyncio.TaskGroup() as tasks:
            if reading:
                tasks.create_task(stage.audit(), name="audit")
            round_.seconds = await incident.repaired()
    finally:
        for place in incident.places:
            file = f"{victim.name}/{place.file.relative_to(victim.data)}@{place.offset}"
            gone = round_.seconds is not None and not place.remains()
            round_.trials.append(Trial(place.way, place.part, file, incident.reported(place), gone))
    await cluster.lead_from(victim)
