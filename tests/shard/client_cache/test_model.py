"""The model of the client cache's protocol holds in all schedules, and finds each deliberate mistake."""

import pytest

from tests.framework.client.cache_model import STALE, STARVED, CacheMistake, CacheModel, CacheViolation, EventLimits

WORLDS = {
    "one put": EventLimits(),
    "two extensions": EventLimits(extensions=2),
    "drop": EventLimits(drops=1, fetches=2),
    "release": EventLimits(releases=1, delegations=2),
    "end": EventLimits(ends=1),
    "reconnect": EventLimits(reconnects=1, disconnects=1),
    "two recalls": EventLimits(other_recalls=1),
    "refused put": EventLimits(refusals=1, puts=2),
    "split": EventLimits(splits=1, puts=0),
    "election": EventLimits(elections=1),
    "cleared slot": EventLimits(elections=1, clears=1),
    "two elections": EventLimits(elections=2, clears=1),
}
"""Small worlds, in each of which some rule of the protocol is needed."""
FOUND_IN = {
    CacheMistake.NO_DRIFT_MARGIN: ("one put", STALE),
    CacheMistake.COUNTS_FROM_GRANT: ("one put", STALE),
    CacheMistake.COUNTS_FROM_LAST_REQUEST: ("two extensions", STALE),
    CacheMistake.SERVES_BEFORE_GRANT: ("election", STALE),
    CacheMistake.COPY_OUTLIVES_DELEGATION: ("release", STALE),
    CacheMistake.NUMBER_IGNORED: ("release", STALE),
    CacheMistake.DROPS_WHILE_FETCHING: ("drop", STALE),
    CacheMistake.SERVES_AFTER_DROP: ("drop", STALE),
    CacheMistake.SERVES_AFTER_RELEASE: ("release", STALE),
    CacheMistake.SERVES_AFTER_RECONNECT: ("reconnect", STALE),
    CacheMistake.REORDERED: ("one put", STALE),
    CacheMistake.UNCONFIRMED_GRANT: ("election", STALE),
    CacheMistake.GRANT_NOT_COUNTED: ("one put", STALE),
    CacheMistake.LAPSED_NUMBER_ACCEPTED: ("one put", STALE),
    CacheMistake.NO_BARRIER: ("one put", STALE),
    CacheMistake.FETCH_NOT_NOTED: ("one put", STALE),
    CacheMistake.RECALL_NOT_AWAITED: ("one put", STALE),
    CacheMistake.ANY_ACKNOWLEDGEMENT: ("two recalls", STALE),
    CacheMistake.REFUSAL_FORGETS_RECALL: ("refused put", STALE),
    CacheMistake.END_FREES_COPIES: ("end", STALE),
    CacheMistake.DISCONNECT_FREES_COPIES: ("reconnect", STALE),
    CacheMistake.SLOT_NOT_RECORDED: ("election", STALE),
    CacheMistake.RECORD_NOT_AWAITED: ("election", STALE),
    CacheMistake.CLEARED_WITH_COPIES: ("cleared slot", STALE),
    CacheMistake.CLEARED_IN_GRACE_PERIOD: ("two elections", STALE),
    CacheMistake.NO_GRACE_PERIOD: ("election", STALE),
    CacheMistake.CLOSED_WITH_COPIES: ("split", STALE),
    CacheMistake.COPY_OF_CLOSED_SHARD: ("split", STALE),
    CacheMistake.COPIES_WHILE_WRITE_WAITS: ("one put", STARVED),
    CacheMistake.GRANT_WHILE_RECALLING: ("one put", STARVED),
    CacheMistake.GRANT_WHILE_ENDING: ("split", STARVED),
}
"""For each mistake, a world that finds it, and the violation."""
LARGE_WORLDS = {
    "copies from two leaders": (EventLimits(elections=1, delegations=2, fetches=2, records=2), 1),
    "slot recorded again": (EventLimits(elections=1, clears=1, records=2), 1),
    "split and election": (EventLimits(elections=1, splits=1, puts=0, ends=1, records=2), 1),
    "second delegation": (EventLimits(delegations=2, extensions=2, fetches=2, releases=1), 1),
    "second stream": (EventLimits(delegations=2, extensions=2, fetches=2, reconnects=1), 1),
    "second copy": (EventLimits(fetches=2, puts=2, drops=1, refusals=1, other_recalls=1), 1),
    "finer time": (EventLimits(extensions=2, elections=1), 2),
}
"""Worlds that combine more events, each with the duration of a delegation in ticks."""


def marks_of(world: str) -> list[pytest.MarkDecorator]:
    """Returns the marks of a test that searches one of `WORLDS`."""
    return [] if world in ("one put", "split") else [pytest.mark.long if WORLDS[world].clears else pytest.mark.slow]


@pytest.mark.parametrize(
    ("limits", "duration_ticks"),
    [
        *(pytest.param(limits, 1, id=name, marks=marks_of(name)) for name, limits in WORLDS.items()),
        *(pytest.param(*world, id=name, marks=pytest.mark.long) for name, world in LARGE_WORLDS.items()),
    ],
)
def test_protocol_holds(limits: EventLimits, duration_ticks: int) -> None:
    """In no schedule is a stale copy served, or does a write wait too long. In some, a copy is served."""
    states, serving = CacheModel(duration_ticks=duration_ticks).search(limits)
    print(f"{states:,} states, of which {serving:,} serve a copy")
    assert serving > 0


@pytest.mark.slow
@pytest.mark.parametrize(
    "mistake", [pytest.param(each, id=each.name.lower(), marks=marks_of(FOUND_IN[each][0])) for each in CacheMistake]
)
def test_mistake_is_found(mistake: CacheMistake) -> None:
    """Each deliberate mistake violates an invariant in a world in which the protocol holds."""
    world, violation = FOUND_IN[mistake]
    with pytest.raises(CacheViolation, match=violation):
        CacheModel(mistake).search(WORLDS[world])
