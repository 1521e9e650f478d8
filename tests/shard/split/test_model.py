"""The model of the split protocol holds, and finds each deliberate mistake."""

from collections import Counter

import pytest

from tests.framework.nodes.split_model import Mistake, ModelViolation, SplitModel

FOUND_BY = {
    Mistake.CLOSE_ANYWHERE: (35, "an open shard has a wrong record"),
    Mistake.NOT_COMPARED: (87, "an open shard has a wrong record"),
    Mistake.IMPORT_NOT_NUMBERED: (4, "an open shard has a wrong record"),
    Mistake.OPEN_EARLY: (6, "two shards serve a slot"),
    Mistake.OPEN_AGAIN: (0, "a record is newer than its shard"),
    Mistake.CANCEL_WITHOUT_ABORT: (60, "a needed child was removed"),
    Mistake.RECORDED_EARLY: (13, "nobody can open a child"),
    Mistake.REVISION_OF_RECORDS: (0, "a slot's revision went back"),
    Mistake.IMPORT_KEEPS_REVISION: (0, "a record is newer than its shard"),
    Mistake.TIME_BY_WALL_CLOCK: (0, "shard time ran ahead, so keys and locks expire early"),
    Mistake.TIME_IGNORED: (4, "shard time ran ahead, so keys and locks expire early"),
    Mistake.SESSION_ROUTED_BY_SLOT: (0, "an outcome is unknown while its shard exists"),
    Mistake.REFUSED_FIRST: (4, "a write was applied twice"),
    Mistake.REFUSED_BY_MAP: (4, "a write was applied twice"),
    Mistake.GONE_IS_WRONG_SHARD: (130, "a write was applied twice"),
    Mistake.NEWER_SESSION_EXPIRED: (191, "an outcome is unknown while its shard exists"),
    Mistake.CLOSED_SCANNED: (0, "a scan is stale or incomplete"),
    Mistake.FILLING_SCANNED: (0, "a scan is stale or incomplete"),
    Mistake.WATCH_SKIPS: (4, "a split, a write, a flush or the watcher does not end"),
    Mistake.WATCH_NOT_CUT: (4, "a watcher missed an event, or got one twice"),
    Mistake.FLUSH_SKIPS: (0, "a flushed namespace is served"),
    Mistake.EARLY_NAMESPACES: (0, "a flushed namespace is served"),
    Mistake.WHOLE_SHARE: (0, "the shares exceed the quota"),
    Mistake.BACKUP_SKIPS: (5, "a backup does not have each slot once"),
    Mistake.BACKUP_OVERLAPS: (4, "a backup does not have each slot once"),
}
"""For each mistake, the first seed that finds it, and the violation."""


@pytest.mark.slow
@pytest.mark.parametrize("runs", [200, pytest.param(2_000, marks=pytest.mark.long)])
def test_protocol_holds(runs: int) -> None:
    """No random schedule violates an invariant, although splits are aborted and retried, and children are split."""
    counts: Counter[str] = Counter()
    for seed in range(runs):
        try:
            counts += SplitModel(seed).run()
        except ModelViolation as violation:
            pytest.fail(f"SplitModel({seed}).run(): {violation}")
    assert {"children closed", "splits retried", "maps by a notice", "retries refused by a closed shard"} <= set(counts)


@pytest.mark.slow
@pytest.mark.parametrize("mistake", Mistake, ids=lambda mistake: mistake.name.lower())
def test_mistake_is_found(mistake: Mistake) -> None:
    """Each deliberate mistake violates an invariant in a run that passes without it."""
    seed, violation = FOUND_BY[mistake]
    with pytest.raises(ModelViolation, match=violation):
        SplitModel(seed, mistake).run()
    SplitModel(seed).run()
