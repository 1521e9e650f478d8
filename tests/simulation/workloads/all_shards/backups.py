"""An operator who saves one backup after the other, and resumes those that fail.

split: backup slots   a complete backup lacks a slot or has it twice, or the command's own check has found that
split: backup keys    it lacks a key that was acknowledged before it began, or has a record outside its shard's slots
"""

import itertools

from fsspec.implementations.memory import MemoryFileSystem

from raftcache.errors import Corruption, RaftCacheError
from raftcache.statemachine.model.layout import DATA_PREFIX_BYTES, slot_of_record
from raftcache.statemachine.model.slots import SLOT_COUNT
from raftcache.storage.backup.archive import BackupArchive
from raftcache.toolkit.exits import CliError
from tests.simulation.workloads.all_shards.save_command import SimulatedSave
from tests.simulation.workloads.all_shards.sequential import SequentialWorkload, Steps, WrittenKeys

LOCATION = "memory://simulated-backups"


class BackupWorkload(SequentialWorkload):
    """Runs `raftcache backup save` again and again while keys are written, and reads each complete backup."""

    random_stream = "Backups"

    def start(self) -> None:
        files = MemoryFileSystem()
        files.mkdir(LOCATION)
        self.world.cleanup.callback(files.rm, LOCATION, recursive=True)
        self._keys = WrittenKeys(b"saved")
        self._write()
        self.run(self._operator(SimulatedSave(self)))

    def _write(self) -> None:
        self.put_new(self._keys)
        self.later(200 + 4 * len(self._keys.sent), self._write)

    def _operator(self, command: SimulatedSave) -> Steps:
        world = self.world
        for number in itertools.count():
            yield self.pause(2_000 if world.healed else 200)
            archive, start_ns = BackupArchive(LOCATION, str(number)), world.now_ns
            acknowledged, closed = set(self._keys.acknowledged), len(world.splits.closed)
            while not (archive.exists() and archive.manifest().complete):
                try:
                    yield from command.run(archive)
                except Corruption as error:
                    world.fail("split: backup slots", error.message)
                except (CliError, RaftCacheError):
                    world.checker.count("backups interrupted")
                    yield self.pause(1_000)
            world.checker.count("backups" + " across a split" * (closed < len(world.splits.closed)))
            self._check(archive, acknowledged)
            for check in world.on_backup:
                check(archive, start_ns)

    def _check(self, archive: BackupArchive, acknowledged: set[bytes]) -> None:
        shards = archive.manifest().shards.values()
        ranges = sorted(each for shard in shards for each in shard.head.ranges)
        if [0, *[hi for _, hi in ranges]] != [*[lo for lo, _ in ranges], SLOT_COUNT]:
            self.world.fail("split: backup slots", f"backup {archive.name} has {ranges}")
        missing, foreign = set(acknowledged), []
        for shard in shards:
            for key in [key for keys, _ in archive.read_shard(shard) for key in keys]:
                missing.discard(key[DATA_PREFIX_BYTES:])
                if not any(lo <= slot_of_record(key) < hi for lo, hi in shard.head.ranges):
                    foreign.append(key)
        if missing or foreign:
            self.world.fail("split: backup keys", f"backup {archive.name} lacks {sorted(missing)}, and has {foreign}")
