"""CPU time of the slices in which a memtable reaches LMDB, commit included: `python -m benchmarks.cpu.slices`.

A million new keys in random order, which is the worst case: hardly two records of a slice share a page.
"""

import random
import time

from benchmarks.measure.statistics import percentile
from benchmarks.run import TOP, say, scratch_directory
from benchmarks.suite.throughput import SEED, VALUE, keys_of
from raftcache.config.settings import LimitsSection
from raftcache.ids import Index, ShardId, Slot, Term
from raftcache.shard.settings import EngineSettings
from raftcache.statemachine.codec import encode_batch
from raftcache.statemachine.machine import StateMachine
from raftcache.statemachine.model.slots import SHARD_WIDE, SLOT_COUNT
from raftcache.statemachine.operations import Command, PutMany
from raftcache.storage.lmdb.records import LmdbConfig, LmdbRecords
from raftcache.version import BUILD

KEYS = 1_000_000
PUTS_PER_ENTRY = 1_000


def slices_us(records: LmdbRecords) -> list[int]:
    """Writes `KEYS` new keys, and returns the CPU time of every flush slice in microseconds, sorted."""
    ranges, term = ((Slot(0), Slot(SLOT_COUNT)),), Term(1)
    StateMachine.create(records, shard=ShardId(1), ranges=ranges, index=Index(1), term=term, configuration=b"")
    machine, keys, taken = StateMachine(records, LimitsSection()), keys_of(KEYS), []
    random.Random(SEED).shuffle(keys)
    for at in range(0, KEYS, PUTS_PER_ENTRY):
        puts = Command(PutMany(keys[at : at + PUTS_PER_ENTRY], [VALUE] * PUTS_PER_ENTRY), SHARD_WIDE)
        machine.apply(Index(machine.applied_index + 1), term, encode_batch([puts], proposed_ms=0))
        if machine.write_back.unstored_bytes >= EngineSettings().storage.memtable_bytes:
            machine.begin_flush()
        while machine.write_back.storing:
            began_ns = time.thread_time_ns()
            machine.write_back.store_some()
            records.flush()
            taken.append((time.thread_time_ns() - began_ns) // 1000)
    return sorted(taken)


if __name__ == "__main__":
    with scratch_directory(TOP / "build") as scratch:
        found = slices_us(LmdbRecords(scratch, LmdbConfig()))
    shown = ", ".join(f"p{100 * share:g} {percentile(found, share):.0f} us" for share in (0.5, 0.99, 0.999, 1.0))
    say(f"{len(found):,} slices, {BUILD}: {shown}")
