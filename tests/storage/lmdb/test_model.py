"""The simulator's B+tree must take about as much space as LMDB, or its small disks would prove nothing."""

from contextlib import closing
from pathlib import Path
from random import Random

import pytest

from raftcache.statemachine.write_back import STORE_RECORDS
from raftcache.storage.lmdb.records import LmdbConfig
from raftcache.storage.lmdb.state import LmdbEngine
from raftcache.storage.state.engine import StateEngine
from tests.framework.fakes.btree import TreeDatabase
from tests.framework.fakes.disk import SimulatedDisk
from tests.framework.fakes.state import EngineProfile, PagedEngine


def measure(engine: StateEngine, directory: str, value_sizes: list[int]) -> list[int]:
    """Returns the live, replaced and unused bytes after a fill, an overwrite, a scattered and an adjacent delete."""
    draw, sizes = Random(1), []
    keys = [b"key:%016x" % draw.getrandbits(64) for _ in range(4_000)]
    phases = [(keys, True), (sorted(keys[:500]), True), (sorted(keys[:800]), False), (sorted(keys)[:2_000], False)]
    records = engine.open(directory, None)
    records.put(b"first", b"")
    engine.flush()
    for chosen, is_put in phases:
        checkpoint, replaced = engine.retain_commit(), engine.replaced_bytes()
        for start in range(0, len(chosen), STORE_RECORDS):
            for key in chosen[start : start + STORE_RECORDS]:
                if is_put:
                    records.put(key, bytes(draw.choice(value_sizes)))
                else:
                    records.delete(key)
            engine.flush()
        sizes += [engine.space()[0], engine.replaced_bytes() - replaced, engine.unused_bytes()]
        checkpoint.release()
    return sizes


@pytest.mark.slow
@pytest.mark.parametrize("value_sizes", [[100], [700], [10] * 10 + [400] * 9 + [9_000]])
def test_the_model_takes_as_much_space_as_lmdb(tmp_path: Path, value_sizes: list[int]) -> None:
    """Under the same writes and checkpoints, each size that the model reports is within a quarter of LMDB's."""
    model = PagedEngine(SimulatedDisk(Random(1)), EngineProfile(database=TreeDatabase))
    with closing(LmdbEngine(LmdbConfig())) as real:
        assert pytest.approx(measure(real, str(tmp_path), value_sizes), rel=0.25) == measure(model, ".", value_sizes)
