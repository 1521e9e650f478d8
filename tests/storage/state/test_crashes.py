"""A replica's state, on real LMDB and on the simulated engine, with a power cut before every operation of its disk."""

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from random import Random

import pytest

from raftcache.errors import Corruption
from raftcache.storage.fs.disk import make_directory
from raftcache.storage.lmdb.records import LmdbConfig
from raftcache.storage.state.manifest import manifest_paths
from raftcache.storage.state.snapshot_file import SnapshotFile
from raftcache.storage.state.state_copies import StateConfig
from raftcache.storage.state.store import StateStore
from tests.framework.fakes.background import DeferredBackground
from tests.framework.fakes.disk import SimulatedDisk
from tests.framework.fakes.state import simulated_state_store
from tests.framework.storage.crashing_state import StoreFactory, lmdb_on_simulated_disk
from tests.framework.storage.state_driver import LMDB, UNPACED, Home, Replica
from tests.simulation.zoo import broken

Outcome = tuple[int, int] | str
"""What a start finds: the index and hash of a state, or "nothing", or "refused"."""


@dataclass(frozen=True)
class Moment:
    """A copy of the disk just before one of its operations, and what a start may find after a crash there."""

    step: str
    operation: str
    disk: SimulatedDisk
    possible: list[Outcome]


class CrashingHome(Home):
    """A data directory on a simulated disk, whose background work runs only when the test waits for it."""

    def __init__(self, create: StoreFactory, disk: SimulatedDisk) -> None:
        make_directory(disk, "data")
        super().__init__("data", disk)
        self._create = create

    def store(self, replica: int, *, lmdb: LmdbConfig = LMDB, config: StateConfig = UNPACED) -> StateStore:
        assert isinstance(self.disk, SimulatedDisk)
        background = DeferredBackground(self.loop.post, lambda name, run: self.loop.post(run))
        self._stores.append(self._create(self.directory(replica), self.disk, self.loop.post, background))
        return self._stores[-1]


class Run:
    """One process of a replica, which records a `Moment` before each operation of its disk."""

    def __init__(self, create: StoreFactory, disk: SimulatedDisk, possible: list[Outcome]) -> None:
        self.home = CrashingHome(create, disk)
        self.possible = possible
        self.step = "start"
        self.moments: list[Moment] = []
        self._disk = disk
        disk.before_step = lambda operation, path: self.record(f"{operation} {path}")

    def record(self, operation: str) -> None:
        self.moments.append(Moment(self.step, operation, self._disk.copy(), self.possible))

    def attempt(self, step: str, outcome: Outcome, work: Callable[[], object]) -> None:
        """Does `work`, during which a start may find `outcome` too, and after which it must."""
        self.step, self.possible = step, [*self.possible, outcome]
        work()
        self.step, self.possible = f"after {step}", [outcome]
        self.home.loop.drain()


def write(replica: Replica, commits: int) -> None:
    """Changes small and large values in so many commits. After three, LMDB has reused every page that is
    not retained.
    """
    for _ in range(commits):
        index = replica.machine.applied_index
        replica.put_many({b"small": b"%d" % index, b"large": b"%04d" % index * 600})
        replica.commit()


def outcome_of(replica: Replica) -> Outcome:
    return replica.machine.applied_index, replica.machine.state_hash


def life(create: StoreFactory) -> list[Moment]:
    """Takes a replica through every transition of its store, with commits between and during them."""
    sender = Replica(CrashingHome(create, SimulatedDisk(Random(0)))).bootstrap()
    first = outcome_of(sender)
    write(sender, 20)
    sender.checkpoint()
    run = Run(create, SimulatedDisk(Random(0)), ["nothing"])
    replica = Replica(run.home)

    def checkpoint() -> None:
        results = replica.begin_checkpoint()
        write(replica, 3)
        run.home.loop.run_until(lambda: bool(results))
        assert [None] == results

    def compact(snapshot: SnapshotFile) -> None:
        replica.store.replace_by(snapshot)
        replica.reopen()

    run.attempt("bootstrap", first, replica.bootstrap)
    write(replica, 1)
    run.attempt("checkpoint", outcome_of(replica), checkpoint)
    run.step = "conversion"
    replica.convert()
    write(replica, 1)
    run.attempt("second checkpoint", older := outcome_of(replica), checkpoint)
    snapshot = replica.compact_copy()
    run.attempt("blocking checkpoint", outcome_of(replica), replica.store.checkpoint_now)
    run.attempt("compaction", older, lambda: compact(snapshot))
    write(replica, 3)
    run.attempt("restart", older, replica.reopen)
    write(replica, 3)
    run.attempt("refusal", "refused", lambda: replica.store.refuse("it differs"))
    run.attempt("install", outcome_of(sender), lambda: replica.install(sender.snapshot()))
    write(replica, 3)
    run.record("the end")
    run.home.close()
    sender.home.close()
    return run.moments


def start(home: Home) -> tuple[Replica, Outcome]:
    """Opens the replica, which verifies all of its state, and returns it with what it has found."""
    replica = Replica(home)
    try:
        records = replica.store.open()
    except Corruption as error:
        return replica, "refused" if "it differs" in error.message else error.message
    if records is None:
        return replica, "nothing"
    replica.adopt(records)
    return replica, outcome_of(replica)


def check(create: StoreFactory, moment: Moment, draw: Random) -> None:
    """Asserts that a start finds a permitted state after a power cut at `moment` that spares random writes.

    Half of the time, one copy of the manifest is lost as well.
    """
    disk = moment.disk.copy()
    disk.crash(draw)
    home = CrashingHome(create, disk)
    lost = draw.choice([*manifest_paths(home.directory(1)), "", ""])
    if lost in disk.paths():
        disk.damage(lost, None)
    found = start(home)[1]
    home.close()
    assert found in moment.possible, f"a power cut in '{moment.step}', before {moment.operation}"


def after_kills(create: StoreFactory, moments: list[Moment]) -> Iterator[Moment]:
    """Kills the process wherever a name is not yet durable, and yields the moments of the process that follows."""
    for moment in moments:
        if moment.operation.startswith("fsync_directory"):
            disk = moment.disk.copy()
            run = Run(create, disk, moment.possible)
            run.step = f"a start after a kill in '{moment.step}' before {moment.operation}"
            replica, found = start(run.home)
            assert found in moment.possible, run.step
            # A node acts on what it has found, so no power cut may undo that.
            run.possible, disk.before_step = [found], None
            if not isinstance(found, str):
                write(replica, 3)
            run.record("the end")
            run.home.close()
            yield from run.moments


@pytest.fixture(params=["lmdb", "simulated"])
def create(request: pytest.FixtureRequest, tmp_path: Path) -> StoreFactory:
    if request.param == "lmdb":
        return lmdb_on_simulated_disk(tmp_path)
    return lambda directory, disk, post, background: simulated_state_store(
        directory, disk=disk, post=post, background=background
    )


@pytest.mark.parametrize("cuts", [pytest.param(1, marks=pytest.mark.slow), pytest.param(5, marks=pytest.mark.long)])
def test_power_cut_at_any_operation_reopens_as_old_or_as_new(create: StoreFactory, cuts: int) -> None:
    """Whatever part of the unsynced pages and names survives, a start finds an intact state, and no older one."""
    draw = Random(cuts)
    for moment in life(create) * cuts:
        check(create, moment, draw)


@pytest.mark.parametrize("stride", [pytest.param(3, marks=pytest.mark.slow), pytest.param(1, marks=pytest.mark.long)])
def test_power_cut_after_a_kill_and_a_start_loses_nothing_either(create: StoreFactory, stride: int) -> None:
    """A start that follows a kill makes durable what it finds before it writes, and may be cut off at any point."""
    draw = Random(stride)
    for moment in list(after_kills(create, life(create)))[::stride]:
        check(create, moment, draw)


def test_crash_between_the_sync_and_its_manifest_keeps_the_old_checkpoint(create: StoreFactory) -> None:
    """When all pages of newer commits are durable but no manifest names one, a start finds the old checkpoint."""
    run = Run(create, SimulatedDisk(Random(0)), [])
    replica = Replica(run.home).bootstrap()
    write(replica, 1)
    replica.checkpoint()
    old = outcome_of(replica)
    write(replica, 4)
    run.moments.clear()
    replica.checkpoint()
    run.home.close()
    synced = next(at for at, moment in enumerate(run.moments) if moment.operation.startswith("fdatasync"))
    assert run.moments[synced].operation.endswith("data.mdb")
    home = CrashingHome(create, run.moments[synced + 1].disk.survivor())

    assert old == start(home)[1]
    home.close()


@pytest.mark.slow
@pytest.mark.interpreted
@pytest.mark.parametrize(
    "bug",
    [
        "checkpoint_not_synced",
        "manifest_not_synced",
        "old_checkpoint_released_early",
        "opened_without_retaining",
        "root_read_after_the_sync",
        "directory_not_synced_at_start",
        "refusal_not_stored",
    ],
)
def test_broken_store_is_caught_on_lmdb(tmp_path: Path, bug: str) -> None:
    """Power cuts on real LMDB reveal each deliberate bug of the store."""
    create, draw = lmdb_on_simulated_disk(tmp_path), Random(1)
    with broken(bug), pytest.raises((AssertionError, Corruption), match=r"a power cut in|cannot be used"):
        moments = life(create)
        if bug == "directory_not_synced_at_start":
            moments = [each for each in after_kills(create, moments) if each.operation == "the end"]
        for moment in draw.sample(moments, len(moments)) * 20:
            check(create, moment, draw)
