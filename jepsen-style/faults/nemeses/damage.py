"""Nemeses that corrupt files, or replace a data directory by an old or an empty one.

They damage one node at a time, and the next one only when the cluster is healthy again. So no data may be lost, and no
operator is needed.
"""

from collections.abc import AsyncIterator
from functools import partial

from faults.incident import SCRUBBING, Incident
from faults.nemeses.nemesis import nemesis
from faults.scene import NemesisContext
from faults.system.damage import FLIP, WAYS

PLACES_MAX = 10

damaging = partial(nemesis, hold=(0.1, 1.0), nodes_min=3, chaos=False, settings=SCRUBBING)


def _incident(scene: NemesisContext) -> Incident:
    return Incident(scene, scene.dice.choice(scene.nodes))


def _ways(scene: NemesisContext) -> list[str]:
    return scene.dice.choices(WAYS, k=scene.dice.randint(1, PLACES_MAX))


def _told(incident: Incident) -> str:
    return f"{incident.victim.name} {', '.join(map(str, incident.places))}"


@damaging("damage")
async def damage_stopped(scene: NemesisContext) -> AsyncIterator[str]:
    """Flipped bits, truncations, zeroed pages, swapped chunks and old copies in the files of a node that is down."""
    incident = _incident(scene)
    old = await incident.old_files()
    await incident.end_process()
    incident.strike(_ways(scene), old=old)
    yield _told(incident)
    await incident.repaired()


@damaging("damage-running")
async def damage_running(scene: NemesisContext) -> AsyncIterator[str]:
    """Damages the files of a running node. Half of the time, a leader is killed before the repair."""
    incident, leader = _incident(scene), await scene.leader()
    incident.strike(_ways(scene), old=await incident.old_files())
    if scene.dice.random() < 0.5:
        scene.counts["kills"] += leader.kill()
    yield _told(incident)
    await incident.repaired()


@damaging("damage-witness")
async def damage_witness(scene: NemesisContext) -> AsyncIterator[str]:
    """The leader dies, and bits flip on the only other node that has its newest writes."""
    incident = _incident(scene)
    await incident.strike_last_witness([FLIP] * PLACES_MAX)
    yield _told(incident)
    await incident.repaired()


@damaging("amnesia")
async def amnesia(scene: NemesisContext) -> AsyncIterator[str]:
    """A node comes back without its votes, on an old copy of its directory, or on an empty one."""
    incident = _incident(scene)
    forget = scene.dice.choice([incident.lose_votes, incident.restore_directory, incident.lose_directory])
    await forget()
    yield f"{incident.victim.name}: {forget.__doc__}"
    await incident.repaired()
