"""Nemeses that corrupt files, or replace a data directory by an old or an empty one.

They damage one node at a time, and the next one only when the cluster is healthy again. So no data may be lost, and no
operator is needed.
"""

from collections.abc import AsyncIterator
from functools import partial

from faults.context import NemesisContext
from faults.incident import SCRUBBING, Incident
from faults.nemeses.nemesis import nemesis
from faults.system.damage import FLIP, WAYS

PLACES_MAX = 10

damaging = partial(nemesis, hold=(0.1, 1.0), nodes_min=3, chaos=False, settings=SCRUBBING)


def _incident(context: NemesisContext) -> Incident:
    return Incident(context, context.random.choice(context.nodes))


def _ways(context: NemesisContext) -> list[str]:
    return context.random.choices(WAYS, k=context.random.randint(1, PLACES_MAX))


def _describe(incident: Incident) -> str:
    return f"{incident.victim.name} {', '.join(map(str, incident.places))}"


@damaging("damage", reaches=("damaged places",))
async def damage_stopped(context: NemesisContext) -> AsyncIterator[str]:
    """Flipped bits, truncations, zeroed pages, swapped chunks and old copies in the files of a node that is down."""
    incident = _incident(context)
    old = await incident.old_files()
    await incident.end_process()
    incident.inject(_ways(context), old=old)
    yield _describe(incident)
    await incident.repaired()


@damaging("damage-running", reaches=("damaged places",))
async def damage_running(context: NemesisContext) -> AsyncIterator[str]:
    """Damages the files of a running node. Half of the time, a leader is killed before the repair."""
    incident, leader = _incident(context), await context.leader()
    incident.inject(_ways(context), old=await incident.old_files())
    if context.random.random() < 0.5:
        context.counts["kills"] += leader.kill()
    yield _describe(incident)
    await incident.repaired()


@damaging("damage-witness", reaches=("damaged places",))
async def damage_witness(context: NemesisContext) -> AsyncIterator[str]:
    """The leader dies, and bits flip on the only other node that has its newest writes."""
    incident = _incident(context)
    await incident.damage_last_witness([FLIP] * PLACES_MAX)
    yield _describe(incident)
    await incident.repaired()


# The damaged node must still have the entries that the third one has missed, as it has with the default setting.
@damaging(
    "damage-state-witness", settings=SCRUBBING | {"storage.trailing_log_bytes": "16MiB"}, reaches=("damaged places",)
)
async def damage_state_witness(context: NemesisContext) -> AsyncIterator[str]:
    """The leader stays dead while the only other node with its newest writes has damaged states."""
    incident = _incident(context)
    await incident.damage_states_beside_dead_node()
    yield _describe(incident)
    await incident.repaired()


@damaging("amnesia", reaches=("lost votes or directories",))
async def amnesia(context: NemesisContext) -> AsyncIterator[str]:
    """A node comes back without its votes, on an old copy of its directory, or on an empty one."""
    incident = _incident(context)
    forget = context.random.choice([incident.lose_votes, incident.restore_directory, incident.lose_directory])
    await forget()
    context.counts["lost votes or directories"] += forget != incident.lose_votes or bool(incident.places)
    yield f"{incident.victim.name}: {forget.__doc__}"
    await incident.repaired()
