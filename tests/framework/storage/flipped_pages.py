"""Flips single bits in the pages of a live state and reads all of it: `python -m tests.framework.storage.flipped_pages FIRST LAST`.

In a process of its own, because LMDB ends the one that maps a page which makes no sense. Prints the number of each flip and what
came of it.
"""

import os
import random
import shutil
import sys
import tempfile
from mmap import PAGESIZE
from pathlib import Path

from raftcache.config.settings import LimitsSection
from raftcache.errors import RaftCacheError
from raftcache.model.ids import Slot
from raftcache.statemachine.machine import StateMachine
from raftcache.statemachine.model.slots import slot_of
from raftcache.statemachine.operations import Get, GetResult, Put, Scan, ScanResult
from raftcache.statemachine.scrub import LiveStateCheck
from raftcache.storage.lmdb.records import LmdbConfig, LmdbRecords
from raftcache.storage.state.manifest import DATA_FILE
from tests.framework.statemachine.shard import Shard

KEYS = [b"k%04d" % number for number in range(600)]
OFFSETS = range(76)
"""The offsets of a page's header and its first record pointers, which no checksum covers."""


def write(directory: Path, *, stores_tree: bool) -> None:
    """Writes a state with `KEYS` in a random order."""
    directory.mkdir()
    chance = random.Random(1)
    records = LmdbRecords(directory, LmdbConfig())
    shard = Shard(records=records)
    for key in chance.sample(KEYS, len(KEYS)):
        shard.one(Put(key, key * chance.randrange(1, 50)))
    while stores_tree and not shard.machine.table.records.tree.is_stored:
        shard.machine.table.records.tree.convert_some()
    shard.machine.flush()
    records.flush()
    records.close()


def outcome(records: LmdbRecords, file: Path, chance: random.Random) -> str:
    """Flips one bit under a running state machine and reads everything. Returns "refused" if the damage was reported,
    "sound" if it had no effect, or else a description of the wrong result.
    """
    machine = StateMachine(records, LimitsSection())
    said = "sound"
    place = chance.randrange(2, file.stat().st_size // PAGESIZE) * PAGESIZE + chance.choice(OFFSETS)
    with file.open("r+b", buffering=0) as pages:
        pages.seek(place)
        (byte,) = pages.read(1)
        pages.seek(place)
        pages.write(bytes([byte ^ 1 << chance.randrange(8)]))
    for key in KEYS:
        try:
            result = machine.read(Get(key), slot_of(key))
            if not (isinstance(result, GetResult) and result.entry is not None and result.entry.value.startswith(key)):
                return "denied a key"
        except RaftCacheError:
            said = "refused"
    try:
        found = machine.read(Scan(b""), Slot(-1))
        if not (isinstance(found, ScanResult) and [entry.key for entry in found.entries] == KEYS):
            return "denied a key to a scan"
    except RaftCacheError:
        said = "refused"
    try:
        pages_counted = [machine.read(Scan(lo, limit=100, count_only=True), Slot(-1)) for lo in KEYS[::100]]
        ends = [(page.count, page.next_key) for page in pages_counted if isinstance(page, ScanResult)]
        if any(count != 100 or end > lo for (count, end), lo in zip(ends, [*KEYS[100::100], b"\xff"], strict=True)):
            return "denied a key to a count"
    except RaftCacheError:
        said = "refused"
    try:
        scrub = LiveStateCheck(machine.table)
        while not scrub.done:
            scrub.step()
    except RaftCacheError:
        return "refused"
    return "denied damage to the scrub" if said == "refused" else said


def main(first: int, last: int) -> None:
    with tempfile.TemporaryDirectory() as folder:
        sound, damaged = [Path(folder, "tree in memory"), Path(folder, "stored tree")], Path(folder, "damaged")
        write(sound[0], stores_tree=False)
        write(sound[1], stores_tree=True)
        for number in range(first, last):
            damaged.mkdir()
            shutil.copy(sound[number % 2] / DATA_FILE, damaged)
            records = LmdbRecords(damaged, LmdbConfig())
            sys.stdout.write(f"{number} {outcome(records, damaged / DATA_FILE, random.Random(number))}\n")
            sys.stdout.flush()
            records.close()
            shutil.rmtree(damaged)


if __name__ == "__main__":
    if os.environ.get("BELIEVE_MISSES"):
        from raftcache.statemachine.merkle import verified_records

        verified_records.VerifiedRecords.get = lambda self, key, _: self.store.get(key)
    main(int(sys.argv[1]), int(sys.argv[2]))
