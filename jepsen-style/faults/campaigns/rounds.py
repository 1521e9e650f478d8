"""The rounds of `make flips` and `make power-cuts`, and how many of each."""

import asyncio
import itertools
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator
from functools import partial
from random import Random

from faults.campaigns.results import FAILED, Results, Round, Trial
from faults.campaigns.runner import Campaign, LoadedCluster, RoundScript
from faults.incident import Incident
from faults.nemeses import NEMESES
from faults.nemeses.damage import PLACES_MAX
from faults.nemeses.disks import FREQUENT_CHECKPOINTS
from faults.system.cluster import LAG_UNDER_LOAD, REPLICAS
from faults.system.damage import FLIP, MIDDLE, OLD, TAIL, WAYS

FLIPS_PER_OTHER = 20
"""Flipped bits for each damage of one other kind. With four other kinds, 1,000 flips come with 200 other damages."""
FLIPS_PER_SPECIAL = 250
"""Flipped bits for each round of a special kind: one damaged segment, lost votes, an old or an empty directory, a lost
manifest, or damaged states beside a dead node.
"""
CLIENT_KEYS = b"D\0\0\0\0"
"""The prefix of the record keys of the default namespace."""
RECORDS_PER_REPLICA = 3
"""The records that each replica loses in a round that damages all of them."""
AMNESIAS = {
    "both copies of the hard state": Incident.lose_votes,
    "whole directory: old copy": Incident.restore_directory,
    "whole directory: empty": Incident.lose_directory,
}
POWER_CUTS = {
    "power cut: all nodes at once": "power-cut-all",
    "power cut: a leader": "power-cut-leader",
    "power cut: one node or all, during a checkpoint": "power-cut-checkpoint",
    "power cut: any node": "power-cut-one",
}


def flips(count: int, random: Random, results: Results) -> Iterator[RoundScript]:
    """Flips COUNT bits in the files of one node at a time, and causes a fifth as much other damage. Then flips COUNT bits
    in the records of all nodes at once.
    """
    wanted = Counter({way: count if way == FLIP else -(-count // FLIPS_PER_OTHER) for way in WAYS})
    situations = itertools.cycle((running, stopped, leader_killed, running, stopped, running, last_witness, stopped))
    while due := wanted - Counter(trial.fault for each in results.rounds for trial in each.trials):
        yield partial(next(situations), random.sample([*due.elements()], min(PLACES_MAX, due.total())))
    for _ in range(-(-count // FLIPS_PER_SPECIAL)):
        yield from (one_segment, lost_manifest, dead_node)
        yield from (partial(amnesia, *each) for each in AMNESIAS.items())
    for stops in itertools.islice(itertools.cycle((False, True)), -(-count // (REPLICAS * RECORDS_PER_REPLICA))):
        yield partial(all_replicas, stops=stops)


def power_cuts(count: int, random: Random, results: Results) -> Iterator[RoundScript]:
    """Cuts the power COUNT times, of one node or of all."""
    for each in itertools.islice(itertools.cycle(POWER_CUTS.items()), count):
        yield partial(power_cut, *each)


CAMPAIGNS = {
    each.name: each
    for each in (
        Campaign("flips", flips, shards=4),
        Campaign("power-cuts", power_cuts, "loop", settings=FREQUENT_CHECKPOINTS),
    )
}


async def running(ways: list[str], loaded: LoadedCluster, round_: Round) -> None:
    """Damages a running node. If it leads, every key is read at once, usually before the scrub finds the damage."""
    incident = _incident(loaded)
    leads = loaded.context.random.random() < 0.7
    round_.situation = f"running {'leader' if leads else 'follower'}"
    other = next(node for node in loaded.context.nodes if node is not incident.victim)
    await loaded.context.cluster.transfer_leaderships(incident.victim if leads else other)
    incident.inject(ways, old=await incident.old_files() if OLD in ways else None)
    await _account(incident, loaded, round_, reading=leads)


async def stopped(ways: list[str], loaded: LoadedCluster, round_: Round) -> None:
    """Damages a node after it was stopped with SIGTERM or SIGKILL."""
    round_.situation = "stopped or killed node"
    incident = _incident(loaded)
    old = await incident.old_files() if OLD in ways else None
    await incident.end_process()
    incident.inject(ways, old=old)
    await _account(incident, loaded, round_)


async def leader_killed(ways: list[str], loaded: LoadedCluster, round_: Round) -> None:
    """Damages a running node and then kills a leader, which may be the same node."""
    round_.situation = "running node, then a leader is killed"
    incident, leader = _incident(loaded), await loaded.context.leader()
    incident.inject(ways, old=await incident.old_files() if OLD in ways else None)
    leader.kill()
    await _account(incident, loaded, round_)


async def last_witness(ways: list[str], loaded: LoadedCluster, round_: Round) -> None:
    """Kills the leader, and damages the only other node that has its newest writes."""
    round_.situation = "only node with a dead leader's last writes"
    incident = _incident(loaded)
    await incident.damage_last_witness(ways)
    await _account(incident, loaded, round_)


async def dead_node(loaded: LoadedCluster, round_: Round) -> None:
    """Damages the states of the only node with a dead leader's last writes, and reads and writes before that returns."""
    round_.situation = "states of that node, while the leader stays dead"
    incident = _incident(loaded)
    await incident.damage_states_beside_dead_node()
    await loaded.audit()
    await loaded.after_writes(len(loaded.writers))
    await _account(incident, loaded, round_)


async def all_replicas(loaded: LoadedCluster, round_: Round, *, stops: bool) -> None:
    """Damages different records of one shard on all its replicas at once. With `stops`, no node is running then."""
    context = loaded.context
    round_.situation = f"records of all replicas, {'stopped or killed' if stops else 'running'}"
    incidents = [Incident(context, node) for node in context.nodes]
    for incident in incidents if stops else ():
        await incident.end_process()
    stored = [(file, key) for file, key in incidents[0].records_with(b"") if key.startswith(CLIENT_KEYS)]
    shard = context.random.choice(stored)[0]
    keys = [key for file, key in stored if file == shard]
    unused = iter(context.random.sample(keys, len(keys)))
    for incident in incidents:
        incident.flip_records(unused, RECORDS_PER_REPLICA)
    for incident in incidents:
        await _account(incident, loaded, round_, reading=not stops)
    if (tried := len(round_.trials)) != REPLICAS * RECORDS_PER_REPLICA:
        context.problems.append(f"only {tried} records could be damaged")


async def lost_manifest(loaded: LoadedCluster, round_: Round) -> None:
    """Damages both copies of one replica's manifest while its node is down."""
    round_.situation = "both copies of a manifest"
    incident = _incident(loaded)
    await incident.lose_manifest()
    await _account(incident, loaded, round_)


async def one_segment(loaded: LoadedCluster, round_: Round) -> None:
    """Damages one log segment of the leader, and checks that no request fails during the repair."""
    round_.situation = "one segment of the leader; no request may fail"
    incident = _incident(loaded)
    await loaded.context.cluster.transfer_leaderships(incident.victim)
    incident.inject([FLIP], [MIDDLE, TAIL])
    await _account(incident, loaded, round_)
    await loaded.audit()  # It waits for the requests that are under way.
    if failed := loaded.context.counts[FAILED]:
        loaded.context.problems.append(f"{failed} requests failed during the repair of one segment")


async def amnesia(
    name: str, forget: Callable[[Incident], Awaitable[None]], loaded: LoadedCluster, round_: Round
) -> None:
    """Makes a node lose its votes or its data by calling `forget`. It counts as detected if the node rejoins as a new
    member.
    """
    cluster, incident = loaded.context.cluster, _incident(loaded)
    round_.trials.append(trial := Trial(name, "", "", detected=False, gone=False))
    before = await cluster.ids()
    await forget(incident)
    round_.seconds = await incident.repaired()
    trial.detected, trial.gone = await cluster.ids() != before, True
    await cluster.transfer_leaderships(incident.victim)


async def power_cut(name: str, nemesis: str, loaded: LoadedCluster, round_: Round) -> None:
    """Cuts the power with the named nemesis during heavy writing. No synced data is damaged, so nothing counts as
    detected.
    """
    context = loaded.context
    round_.trials.append(trial := Trial(name, "", "", detected=False, gone=False))
    loaded.set_full_speed(True)  # The cut is to meet writes on their way to the disk.
    await loaded.after_writes(context.random.randint(20, 100))
    async with NEMESES[nemesis].inject(context) as victims:
        began = time.monotonic()
        loaded.set_full_speed(False)
    await context.cluster.wait_serving(lag_max=LAG_UNDER_LOAD)
    round_.seconds, trial.gone = time.monotonic() - began, True
    await context.cluster.transfer_leaderships(context.cluster.node(context.random.choice(victims.split(", "))))


def _incident(loaded: LoadedCluster) -> Incident:
    return Incident(loaded.context, loaded.context.random.choice(loaded.context.nodes))


async def _account(incident: Incident, loaded: LoadedCluster, round_: Round, *, reading: bool = False) -> None:
    """Waits for the repair, and records for each damaged place whether it was detected and whether it is gone."""
    cluster, victim = loaded.context.cluster, incident.victim
    try:
        async with asyncio.TaskGroup() as tasks:
            if reading:
                tasks.create_task(loaded.audit(), name="audit")
            round_.seconds = await incident.repaired()
    finally:
        for place in incident.places:
            file = f"{victim.name}/{place.file.relative_to(victim.data)}@{place.offset}"
            gone = round_.seconds is not None and not incident.remains(place)
            round_.trials.append(Trial(place.way, place.part, file, incident.reported(place), gone))
    await cluster.transfer_leaderships(victim)
