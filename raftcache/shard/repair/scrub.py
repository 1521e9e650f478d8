"""The scrub: a node rereads everything that it stores, again and again, so that damage is repaired while the other
nodes are healthy.

    what                                          how damage is repaired
    hard state, small files, manifests            from memory
    segments of the log                           by `LogRepair`
    a database's file on the disk                 by `StateRepair`
    the pages and the free list of a checkpoint   by `StateRepair`
    records, in a checkpoint or live              by `RecordRepair`

Rules of this file:
- the passes are one endless task of the `StepRunner`, whose budget holds even if a pass then ends late. Files are
  read in a thread, checkpoints in a child process, and live records on the event loop;
- the rate is `scrub_bytes_per_second`, or as much more as it takes to end a pass within `scrub_pass_ms`. Each tick
  grants its part. Unused credit lapses, so there are no bursts;
- a pass covers only what existed when it began, so it ends under any load;
- damage counts only if the node still relies on the file, because other files may be deleted while they are read;
- the position is not saved across a restart, because each start is followed by a verification of all states.

Caveat: a checkpoint is verified at full speed, and the rate limit pauses the scrub afterwards.
"""

from collections.abc import Callable
from functools import partial
from typing import Final

from raftcache.clock import NS_PER_MS, NS_PER_SECOND
from raftcache.errors import Corruption, NotCached, RecordLost
from raftcache.flow_control.time_budget import TimeBudget
from raftcache.shard.background import Steps, Until, outcome_of
from raftcache.shard.core import NodeCore
from raftcache.shard.repair.checkpoint_verification import CheckpointVerifier
from raftcache.shard.repair.log_repair import LogRepair
from raftcache.shard.repair.state_repair import StateRepair
from raftcache.shard.replica.replica import Replica
from raftcache.shard.settings import EngineSettings
from raftcache.statemachine.machine import StateMachine
from raftcache.statemachine.scrub import LiveStateCheck
from raftcache.storage.fs.small_files import SmallFiles
from raftcache.storage.state.engine import StateLost
from raftcache.storage.state.file_check import FileCheck
from raftcache.storage.wal.segment_check import SegmentCheck

PIECE_BYTES: Final = 128 << 10
"""The bytes of a file that one step reads. A sync of the log waits behind one such read for about a millisecond (at 100
MB/s).
"""
RECORD_BYTES_MIN: Final = 1536
"""Each record counts as at least this many bytes against the rate limit, because even a small record costs some 5 us of
CPU time. At the default rate, small records then take 0.7 % of a core.
"""
FILE_BYTES: Final = 256 << 10
"""Opening a checkpoint or a live state takes about a millisecond, and counts as this many bytes against the rate limit.
At the default rate, a pass over 1,000 empty shards then takes about ten minutes.
"""
STEP_NS: Final = 2 * NS_PER_MS
"""The time limit of one step of reading live records. It is short, because each uncached page blocks the event loop
until the disk has read it.
"""
VERIFIER_BYTES: Final = 32 << 20
"""The cost of starting a process that verifies a checkpoint, as bytes charged to the scrub's rate limit. A start takes
170 ms, so at the default rate these starts use at most 1 % of a core. A state below 1 MiB needs no process, and is
charged in proportion to its size.
"""
PLANNED_PERCENT: Final = 75
"""The percentage of `scrub_pass_ms` that a pass is planned to take. The rest is for waiting and for data that grows."""
PLAN_EVERY_TICKS: Final = 100
"""The ticks (10 s) between two adjustments of the rate to the amount of data."""
PASS_BYTES_MIN: Final = 64 << 20
"""Each pass counts as at least this many bytes against the rate limit. At the default rate, a node with little data
therefore begins a pass every 32 s.
"""
NOTICE_NS: Final = 24 * 3600 * NS_PER_SECOND
"""For how long `raftcache status` mentions damage that the scrub has found."""


class _ScrubRate:
    """The scrub's rate limit. Each tick grants bytes, and the scrub pauses unless it has credit."""

    def __init__(self, settings: EngineSettings) -> None:
        self.credit_bytes = -PASS_BYTES_MIN
        """The bytes that the scrub may still count against the limit."""
        self._settings = settings
        self._bytes_per_second = settings.storage.scrub_bytes_per_second
        self._read_bytes = self._counted_bytes = 0
        """The bytes that the current pass has read, and those that it has counted against the limit."""
        self._previous_pass_bytes = 0
        """The bytes that the previous pass has counted against the limit."""

    def plan(self, expected_bytes: int) -> None:
        """Sets the rate to the configured one, or higher if a pass of `expected_bytes` would otherwise end late."""
        storage = self._settings.storage
        # The last pass knows what an estimate cannot, such as a log of many small batches.
        pass_bytes = max(expected_bytes, self._previous_pass_bytes)
        needed = pass_bytes * 1000 * 100 // (storage.scrub_pass_ms * PLANNED_PERCENT)
        self._bytes_per_second = max(storage.scrub_bytes_per_second, needed)

    def grant_tick(self) -> None:
        """Adds the credit of one tick, with the bytes rounded up. Unused credit lapses, and debt stays."""
        tick_ns = self._settings.raft.tick_ns
        tick_bytes = -(-self._bytes_per_second * tick_ns // NS_PER_SECOND)
        self.credit_bytes = min(0, self.credit_bytes) + tick_bytes

    def count_read(self, *, records: int, size: int) -> None:
        """Counts a read against the limit, by its size or by its number of records, whichever counts more."""
        self._read_bytes += size
        self.charge(max(size, max(1, records) * RECORD_BYTES_MIN))

    def charge(self, counted_bytes: int) -> None:
        """Counts `counted_bytes` against the limit."""
        self._counted_bytes += counted_bytes
        self.credit_bytes -= counted_bytes

    def end_pass(self) -> int:
        """Charges what the pass lacks of `PASS_BYTES_MIN`, and returns the bytes that it has read."""
        read_bytes = self._read_bytes
        self._previous_pass_bytes = self._counted_bytes
        self.credit_bytes -= max(0, PASS_BYTES_MIN - self._counted_bytes)
        self._read_bytes = self._counted_bytes = 0
        return read_bytes


class Scrubber:
    """Rereads everything that the node stores, in endless, rate-limited passes, and starts the repair of any damage."""

    def __init__(
        self,
        core: NodeCore,
        log_repair: LogRepair,
        state_repair: StateRepair,
        verifier: CheckpointVerifier,
        files: SmallFiles,
    ) -> None:
        self._env = env = core.env
        self._clock = env.clock
        self._scheduler = env.scheduler
        self._registry = core.registry
        self._log = core.log
        self._lifecycle = core.lifecycle
        self._lane = core.background.add_lane(is_endless=True)
        self._log_repair = log_repair
        self._files = files
        self._state_repair = state_repair
        self._verifier = verifier
        self._rate = _ScrubRate(env.settings)
        self._findings = self._found_ns = 0

    def start(self) -> None:
        """Begins the passes."""
        self._lane.start(self, self._within_rate(self._passes()), None)

    def tick(self) -> None:
        """Grants the bytes that the scrub may read in this tick."""
        if self._env.timers.is_due(PLAN_EVERY_TICKS):
            self._adjust_rate()
        self._rate.grant_tick()

    def notices(self) -> list[str]:
        """Returns a warning for `raftcache status` if the scrub has found damage within the last day."""
        if not self._findings or self._clock.monotonic_ns() - self._found_ns > NOTICE_NS:
            return []
        return [
            f"check its disk: the scrub has found damage ({self._findings} since the node started; its log lists the "
            "files)"
        ]

    def _within_rate(self, steps: Steps[None]) -> Steps[None]:
        """Takes the endless `steps` while the rate limit has credit."""
        while True:
            yield next(steps) if self._rate.credit_bytes > 0 else Until.TICK

    def _passes(self) -> Steps[None]:
        """Runs one pass after another, and emits `scrub_finished` after each."""
        while True:
            began_ns, findings = self._clock.monotonic_ns(), self._findings
            yield from self._check_small_files()
            for check in self._log.wal.segment_checks():
                yield from self._check_segment(check)
            for replica_id in list(self._registry.replicas):
                if replica_id in self._registry.replicas:
                    yield from self._check_database(self._registry.replicas[replica_id])
                if replica_id in self._registry.replicas:
                    yield from self._check_live_records(self._registry.replicas[replica_id])
            seconds = round((self._clock.monotonic_ns() - began_ns) / NS_PER_SECOND, 1)
            self._env.observer.event(
                "scrub_finished", bytes=self._rate.end_pass(), seconds=seconds, damaged=self._findings - findings
            )
            yield Until.TURN

    # --- What is read -------------------------------------------------------------------------------------------------

    def _check_small_files(self) -> Steps[None]:
        """Verifies the hard state and the other small files. Damaged ones are rewritten from memory and reported."""
        repaired: list[str] = []
        suspects: list[str] = []
        yield partial(
            self._log.between_syncs_in_thread, "scrub", partial(_collect, self._log.wal.repair_hard_state, repaired)
        )
        yield partial(self._scheduler.run_blocking, partial(_collect, self._files.suspects, suspects))
        for path in suspects:
            try:
                if self._files.repair(path):
                    repaired.append(path)
            except OSError as error:
                self._report(path, f"it cannot be rewritten: {error}")
        for path in repaired:
            self._report(path, "its content has changed on disk; it was rewritten from memory")

    def _check_database(self, replica: Replica) -> Steps[None]:
        """Checks and repairs what the replica would need after a power cut: its manifest, file and checkpoint."""
        machine, state = replica.machine, replica.state
        if not self._still_uses(replica, machine):
            return
        self._rate.charge(FILE_BYTES)
        yield from outcome_of(state.files.begin_manifest_repair)
        check = state.files.file_check()
        while not check.done and self._still_uses(replica, machine):
            size = yield from self._read_piece(check)
            self._rate.count_read(records=1, size=size)
        if not self._still_uses(replica, machine):
            return
        if check.damage:
            self._report(check.path, check.damage)
            self._state_repair.replace_file(replica)
            return
        self._rate.charge(_verification_bytes(replica))
        outcome = yield from outcome_of(partial(self._verifier.verify, replica))
        if isinstance(outcome, Corruption):
            self._count_finding()

    def _check_segment(self, check: SegmentCheck) -> Steps[None]:
        """Verifies one segment of the log, piece by piece, and starts its repair if it is damaged."""
        while not check.done:
            before = check.batches
            size = yield from self._read_piece(check)
            self._rate.count_read(records=check.batches - before, size=size)
        if self._log_repair.on_segment_checked(check):
            self._count_finding()

    def _check_live_records(self, replica: Replica) -> Steps[None]:
        """Verifies the replica's live records, a few at a time. It waits for the repair of a damaged one."""
        machine = replica.machine
        if machine is None:
            return
        self._rate.charge(FILE_BYTES)
        audit = LiveStateCheck(machine.table)
        while not audit.done and self._still_uses(replica, machine):
            is_cached = True
            try:
                is_cached = machine.table.records.read_intact(partial(self._check_some_records, audit))
            except NotCached as wait:
                is_cached = False
                if isinstance(wait, RecordLost):
                    audit.skip_lost_records()
            except Exception as error:  # noqa: BLE001 - the supervisor of replicas
                if isinstance(error, (Corruption, StateLost)):
                    self._report(replica.state.files.data_path, error.message)
                self._lifecycle.on_error(replica, error)
            yield Until.TURN if is_cached else Until.PAGES
        if not audit.is_complete and self._still_uses(replica, machine):
            # New keys arrived faster than they were read, so only a retained commit can be checked to its end.
            path = replica.state.files.data_path
            self._rate.charge(_verification_bytes(replica))
            outcome = yield from outcome_of(partial(self._state_repair.verify, replica))
            if isinstance(outcome, Corruption):
                self._report(path, outcome.message)

    def _check_some_records(self, audit: LiveStateCheck) -> bool:
        """Verifies the next live records for about `STEP_NS`. Returns False if it has requested their pages instead."""
        is_cached = audit.request_pages()
        if is_cached:
            records, size = audit.step(TimeBudget(self._clock, STEP_NS).spent)
            self._rate.count_read(records=records, size=size)
        return is_cached

    def _read_piece(self, check: SegmentCheck | FileCheck) -> Steps[int]:
        """Verifies the next `PIECE_BYTES` of a file in a thread, and returns the number of bytes that it has read."""
        sizes: list[int] = []
        yield partial(self._scheduler.run_blocking, lambda: sizes.append(check.step(PIECE_BYTES)))
        return sizes[0]

    def _still_uses(self, replica: Replica, machine: StateMachine | None) -> bool:
        """Returns whether `replica` still runs here, with `machine` as its state machine and an open database."""
        return self._registry.has_state(replica) and replica.machine is machine and replica.state.database.is_open

    # --- Rate limit and findings --------------------------------------------------------------------------------------

    def _adjust_rate(self) -> None:
        """Adapts the rate to the amount of data, unless the scrub is turned off."""
        if self._env.settings.storage.scrub_bytes_per_second:
            self._rate.plan(self._log.wal.log_bytes + sum(map(_pass_bytes, self._registry.replicas.values())))

    def _report(self, path: str, reason: str) -> None:
        self._count_finding()
        self._env.observer.event("damage_found", file=path, reason=reason)

    def _count_finding(self) -> None:
        """Records that damaged data was found just now, for the warning in `raftcache status`."""
        self._findings += 1
        self._found_ns = self._clock.monotonic_ns()


def _verification_bytes(replica: Replica) -> int:
    """Returns the bytes that the scrub charges to its rate limit for verifying all pages of the replica's state."""
    size = replica.space.state_bytes
    return size + min(VERIFIER_BYTES, size * (VERIFIER_BYTES >> 20))


def _pass_bytes(replica: Replica) -> int:
    """Estimates the bytes that the scrub charges to its rate limit for one pass over the replica's database."""
    if replica.machine is None:
        return 0
    size = replica.space.state_bytes
    records_bytes = max(
        size + replica.machine.write_back.unstored_bytes, replica.machine.record_count * RECORD_BYTES_MIN
    )
    # The file also has free and retained pages, seldom more than used ones.
    return 2 * FILE_BYTES + 2 * size + _verification_bytes(replica) + records_bytes


def _collect(find: Callable[[], list[str]], found: list[str]) -> None:
    """Appends the result of `find` to `found`, so that the caller can read it after running this in a thread."""
    found.extend(find())
