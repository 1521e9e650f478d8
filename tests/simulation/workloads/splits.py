"""An operator who splits shards, and their children again, and clients that make the copy hard or use old shard maps.

split: scan         a shard returned a page that lacks a key which was acknowledged before, or has one of other slots
split: job failed   a split was given up because its copy differed, although no fault changes a replica's records
in the end          no split is queued or running

The invariants, with those of `all_shards`:

- A slot has at most one open shard, and the metadata never drops a shard that is still needed.
- A child opens with exactly the records of its closed parent, and no split is both closed and aborted.
- A slot's revision and time never decrease, and no key or lock expires early.
- A write is applied once, and its outcome is known as long as the parent exists.
- A watcher receives each change once, and a scan of a shard is either complete or rejected.
- A watcher receives `COMPACTED` only if the shard that made the changes was removed, or one of its replicas has loaded
  a later state.
- A paginated count, listing or range delete misses no key, and a range delete spares newer keys.
- After FLUSHDB returns, no shard or node serves the old contents of the database.
- A conversion loses no acknowledged key, and no node serves the original namespace afterwards.
- A backup taken during a conversion contains all keys.
- A flushed database becomes available even if one link remains broken.
- A complete backup contains each slot once, and all keys acknowledged before it began.
- The quota shares of the open shards never exceed the quota, and a dropped namespace never reappears.
- After the faults end, every split finishes and no replica of a removed shard remains.

Healing gets an additional 60 s in these seeds, because a split waits that long for a lost node. Convergence may take 60
s if splits are rate-limited or automatic. Automatic splits wait until all nodes are up, so they encounter fewer faults
than manual ones.

These seeds have the following limitations:

- Backups are read into memory from one node at a time, and are checked without being restored.
- gRPC calls bypass HTTP/2, and no client sends the Redis commands SCAN or FLUSHALL.
- `COMPACTED` is accepted as soon as one replica has lost the changes, because a node also returns it when the other
  replicas do not respond.
- Shards are never split because of their size or load. Automatic splits occur only for nodes that have no shard.

There is also a model of the split protocol without replicas or disks (`tests/framework/nodes/split_model.py`), in which
a random run takes about 15 ms. `tests/shard/split/test_model.py` uses it to check the protocol and to detect 25
deliberate mistakes.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING

from raftcache.catalog.changes.job_submit import submit_job
from raftcache.catalog.jobs import OPERATOR, JobState, SplitSpec
from raftcache.catalog.metadata import ClusterMetadata
from raftcache.catalog.shard_change import Split
from raftcache.errors import RaftCacheError
from raftcache.model.ids import ShardId, Slot
from raftcache.shard.request import Request
from raftcache.statemachine.model.slots import SHARD_WIDE, slot_of
from raftcache.statemachine.operations import Delete, Operation, Put, Scan, ScanResult, WriteResult
from raftcache.statemachine.split import open_commands
from tests.simulation.workloads.clients import KEYS
from tests.simulation.workloads.counters import TIMEOUT_NS, SingleReplySink
from tests.simulation.workloads.feature import Feature, Outcome

if TYPE_CHECKING:
    from tests.simulation.world.nodes import SimulatedNode

SLOTS_MIN = 64
"""The fewest slots of a child. The liveness check must find a key for every shard."""
OPEN_SPLITS_MAX = 2
SHARDS_MAX = 6
"""No split is submitted once so many shards own slots, because each costs CPU time."""
LASTING_KEYS_MAX = 40
BURST_WRITES_MAX = 150
"""The most writes in one burst. So many changed records fill dozens of small batches."""


class SplitWorkload(Feature):
    """Submits splits of random shards. It writes in bursts during their copies, and scans shards by any map that a node
    has ever had. It also sends late duplicates of the splits' own commands.
    """

    random_stream = "Splitting"

    def start(self) -> None:
        self._lasting: list[bytes] = []
        """The acknowledged keys that nobody deletes."""
        self._named: dict[ShardId, tuple[int, int]] = {}
        """The slots that each shard has had, or was to get, according to the cluster metadata."""
        self._first_imports: dict[ShardId, Operation] = {}
        """For each child, the first command that was seen on its way there, if the plan `repeats_imports`."""
        self._written = self._burst_left = 0
        self._burst_writers = self.random.choice([0, 2, 8])
        self.world.splits.on_step.append(self._on_step)
        self.later(300, self._split)
        self.later(100, self._write_lasting)
        self.later(500, self._scan_any)

    def unfinished(self) -> list[str]:
        jobs = [job for job in self._metadata.open_jobs() if isinstance(job.spec, SplitSpec)]
        return [f"job {job.id} ({job.what}) waits for {job.note}" for job in jobs]

    def check(self) -> None:
        for job in self._metadata.jobs.values():
            if isinstance(job.spec, SplitSpec):
                self.world.checker.count(f"split job: {'cancelled too late' if 'late' in job.note else job.state}")
                if job.state is JobState.FAILED and "differs" in job.note:
                    self.world.fail("split: job failed", f"job {job.id}: {job.note}")

    @property
    def _metadata(self) -> ClusterMetadata:
        metadata = self.world.splits.metadata
        assert metadata is not None, "the world has started"
        return metadata

    def _member(self) -> SimulatedNode | None:
        members = [node for node in self.world.reachable() if node.engine is not None]
        return self.random.choice(members) if members else None

    # --- The operator -------------------------------------------------------------------------------------------------

    def _split(self) -> None:
        """Submits the split of a shard of a random node's map: anywhere, or just beside a key that clients use."""
        if self.world.healed or self.world.plan.auto_split:
            return
        self.later(self.world.plan.split_every_ms, self._split)
        through = self._member()
        if through is None or len(self.unfinished()) >= OPEN_SPLITS_MAX or len(self._metadata.owners()) >= SHARDS_MAX:
            return
        slot = slot_of(self.random.choice([*KEYS, b"counter0", b"{pipe0.0}"]))
        shard = through.engine.owner(slot)
        lo, hi = self.world.splits.slots[shard]
        at = self.random.choice([slot, slot + 1, (lo + hi) // 2, self.random.randrange(lo, hi)])
        if lo + SLOTS_MIN <= at <= hi - SLOTS_MIN:
            spec, now_ms = SplitSpec(shard, Slot(at)), through.clock.wall_ms()
            submit = partial(submit_job, spec=spec, origin=OPERATOR, now_ms=now_ms)
            self.world.after(
                0, partial(through.engine.topology.replicated_metadata.update, submit, _ignore), node=through
            )

    def _on_step(self, step: str, node: SimulatedNode) -> None:
        self._duplicate_commands(step)
        if step == "listed":
            for shard in self._metadata.shards.values():
                if isinstance(split := shard.change, Split):
                    ((lo, hi),) = shard.ranges
                    self._named |= zip(
                        (shard.shard, *split.children), [(lo, hi), (lo, split.at), (split.at, hi)], strict=True
                    )
        elif step == "importing" and self._burst_left <= 0:
            self._burst_left = self.random.randrange(BURST_WRITES_MAX)
            for _ in range(self._burst_writers):
                self._write_in_burst(None)

    def _duplicate_commands(self, step: str) -> None:
        """Sends the children the commands that are on their way to them once more, later, as a deposed leader may."""
        commands: list[tuple[ShardId, Operation]] = []
        for engine in [node.engine for node in self.world.nodes.values() if node.engine is not None]:
            commands += [
                each
                for copy in engine.topology.splitter.split_copies.values()
                for each in copy._imports.unconfirmed.items()
            ]
            for shard in engine.topology.splitter._openings if step == "closed" else ():
                replica = engine.local(shard)
                if replica is not None and replica.machine is not None and not replica.is_open:
                    commands += open_commands(replica.machine, 0).items()
        for child, command in commands:
            self.later(self.random.choice([20, 200, 2_000]), partial(self._send, child, command, _ignore))
        if self.world.plan.repeats_imports:
            self._first_imports = dict(commands) | self._first_imports
            for child, command in self._first_imports.items() if step == "comparing" else ():
                self._send(child, command, _ignore)

    def _send(self, shard: ShardId, operation: Operation, done: Callable[[Outcome], None]) -> None:
        """Sends `operation` once to the named shard, through a random node if one runs."""
        if (node := self._member()) is not None:
            request = Request(None, operation, SHARD_WIDE, node.clock.monotonic_ns() + TIMEOUT_NS, shard=shard)
            self.world.submit(node, request, SingleReplySink(node, node.generation, done))

    # --- Writers ------------------------------------------------------------------------------------------------------

    def _write_lasting(self) -> None:
        def on_written(outcome: Outcome) -> None:
            if isinstance(outcome, WriteResult):
                self._lasting.append(key)
            if len(self._lasting) < LASTING_KEYS_MAX:
                self.later(20 * (1 + len(self._lasting)), self._write_lasting)

        self._written += 1
        key = b"lasting%d" % self._written
        self.ask(Put(key, b"v"), on_written)

    def _write_in_burst(self, outcome: Outcome) -> None:
        """Puts or deletes a key as soon as the last write has ended. The keys are the first to be copied."""
        self._burst_left -= 1
        if self._burst_left > 0 and not self.stopped:
            key = b"burst%d" % self.random.randrange(30)
            operation = Delete(key) if self.random.random() < 0.3 else Put(key, b"%d" % self._burst_left)
            self.ask(operation, lambda outcome: self.later(2, partial(self._write_in_burst, outcome)))

    # --- Scans --------------------------------------------------------------------------------------------------------

    def _scan_any(self) -> None:
        """Scans a shard that may be filling, open, closed or gone. The page must be complete, or the scan refused."""
        self.later(300, self._scan_any)
        if self._named:
            shard = self.random.choice(list(self._named)[-self.random.choice([3, 100]) :])
            self._send(shard, Scan(b"lasting", b"lastinh"), partial(self._on_scanned, shard, len(self._lasting)))

    def _on_scanned(self, shard: ShardId, acknowledged: int, outcome: Outcome) -> None:
        if isinstance(outcome, RaftCacheError):
            self.world.checker.count("scans refused")
        elif isinstance(outcome, ScanResult):
            self.world.checker.count("scans checked")
            (lo, hi), found = self._named[shard], {entry.key for entry in outcome.entries}
            missing = [key for key in self._lasting[:acknowledged] if lo <= slot_of(key) < hi and key not in found]
            foreign = sorted(key for key in found if not lo <= slot_of(key) < hi)
            if missing or foreign:
                self.world.fail("split: scan", f"shard {shard} lacks {missing}, and has {foreign}")


def _ignore(outcome: object) -> None:
    pass
