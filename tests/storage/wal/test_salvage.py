"""Salvaging a damaged log: it always opens, invents no entry, and knows how far each replica's log reached."""

import errno
from collections.abc import Callable
from itertools import count
from random import Random

import pytest

from raftcache.errors import Corruption
from raftcache.model.ids import Index, ReplicaId, ShardId, Term
from raftcache.raft.log_repair import OPEN_END
from raftcache.raft.ready import HardState
from raftcache.storage.fs.disk import write_file_atomically
from raftcache.storage.wal.hard_state import hard_state_paths
from raftcache.storage.wal.inspection import inspect_wal
from raftcache.storage.wal.segment import WalDamage
from raftcache.storage.wal.wal import MOVED_BATCH_BYTES_MAX, Wal, WalConfig
from tests.framework.fakes.disk import SimulatedCrash
from tests.framework.storage.damaged_logs import (
    BUSY,
    IDLE,
    append,
    damaged_files,
    evacuate,
    held,
    logged,
    place,
    shape,
    used_bytes,
)
from tests.framework.storage.log_model import CLUSTER, NODE, Machine, disk_of, entries, simulated_machine, write


def checked(wal: Wal) -> list[str]:
    """The files in which the checks of a running log find damage."""
    checks = wal.segment_checks()
    for check in checks:
        while not check.done:
            check.step(700)
    return [check.damage.path for check in checks if check.damage is not None]


def test_a_gap_concerns_only_the_replicas_that_had_entries_in_it() -> None:
    """A gap in the log does not affect an idle replica that had no entries in it."""
    machine, _ = logged()
    machine.flip(*place(machine, 4))
    wal = machine.open()
    assert ([[1, 2, 3], [5, 6, 7, 8, 9]], (1, 9)) == shape(wal)
    assert wal.floor(IDLE) is None


@pytest.mark.slow
def test_floor_and_remnants_survive_a_power_cut_at_each_step_of_the_repair() -> None:
    """The vote floor and the entries behind a gap survive a power cut at any step of moving them out of the damaged
    file.
    """
    for crash_at in count():
        machine, _ = logged()
        machine.flip(*place(machine, 4))
        disk = disk_of(machine)
        disk.crash_at = disk.operations + crash_at
        finished = True
        try:
            evacuate(machine.open())
        except SimulatedCrash:
            finished = False
        disk.crash(Random(crash_at), power_cut=True)
        assert ([[1, 2, 3], [5, 6, 7, 8, 9]], (1, 9)) == shape(machine.open()), crash_at
        if finished:
            assert set() == damaged_files(machine)
            return


def test_entries_behind_a_lost_truncation_do_not_join_the_dead_branch() -> None:
    """If a truncation is lost, later entries are not attached to the overwritten branch, although their indexes would
    fit.
    """
    machine, wal = logged(4)
    append(wal, 4, 8, term=2)
    machine.flip(*place(machine, 4, term=2))
    wal = machine.open()
    wal.reattach_remnants(BUSY)
    assert ([[1, 2, 3, 4], [5, 6, 7]], (2, 7)) == shape(wal)


@pytest.mark.parametrize(
    ("stop", "floor"), [(Wal.close, (1, 9)), (Wal.mark_synced, (3, OPEN_END)), (Wal.sync, (3, OPEN_END))]
)
def test_a_file_cut_short_leaves_the_floor_open_unless_the_log_was_closed(
    stop: Callable[[Wal], None], floor: tuple[int, int]
) -> None:
    """A truncated segment gives an exact vote floor after a clean close, and an open one after a crash."""
    machine, wal = logged()
    stop(wal)
    path, offset = place(machine, 7)
    machine.overwrite(path, machine.read(path)[:offset])
    assert floor == machine.open().floor(BUSY)


def test_a_flipped_bit_in_the_last_batch_of_an_idle_log_leaves_an_exact_floor() -> None:
    """A flipped bit in the last synced batch gives an exact vote floor, and only to the replica that wrote it."""
    machine, wal = logged()
    wal.mark_synced()
    machine.flip(*place(machine, 9))
    wal = machine.open()
    assert ((1, 9), None) == (wal.floor(BUSY), wal.floor(IDLE))


def test_without_any_segment_the_replicas_keep_their_terms_and_floors() -> None:
    """With all segments lost, replicas keep their terms and get vote floors, and the log position does not go back."""
    machine, wal = logged()
    wal.close()
    for path in machine.segment_paths():
        machine.disk.unlink(path)
    again = machine.open()
    assert ([[]], (1, 9)) == shape(again)
    assert (3, 2) == (again.hard_state(IDLE).term, again.shard(IDLE))
    assert again.durable()[0] > wal.durable()[0]


def test_an_unreadable_page_costs_only_its_entries() -> None:
    """A read error on one page of a segment loses only the entries on that page."""
    machine, wal = logged(12)
    wal.close()
    disk_of(machine).inject("pread", errno.EIO, path_part=".wal", times=2)
    assert ([[], [7, 8, 9, 10, 11, 12]], (1, 12)) == shape(machine.open())


def test_a_flipped_bit_in_moved_entries_costs_few_of_them() -> None:
    """A flipped bit in entries that were moved out of a damaged segment loses at most one small batch."""
    machine = simulated_machine(config=WalConfig(segment_bytes=128 << 10))
    wal = machine.open()
    wal.create(BUSY, ShardId(1), None)
    wal.write([write(BUSY, entries(1, 151, 1, 500))])
    wal.mark_damaged(1, WalDamage(machine.segment_paths()[0], 0, "a scrub has found damage"))
    evacuate(wal)
    machine.flip(*place(machine, 70))
    wal = machine.open()
    lost_bytes = 150 * 500 - sum(log.data_bytes for log in (wal.log(BUSY), *wal.remnants(BUSY)))
    assert 0 < lost_bytes <= MOVED_BATCH_BYTES_MAX


def test_a_lost_tombstone_is_set_again() -> None:
    """A removed replica stays removed when its tombstone is damaged, because it would come back without its vote."""
    machine, wal = logged(2)
    path = machine.segment_paths()[-1]
    offset = used_bytes(machine, path)
    wal.remove(IDLE)
    append(wal, 3, 5)
    machine.flip(path, offset)
    wal = machine.open()
    assert ([BUSY], {IDLE}) == (wal.replicas(), wal.removed())


def test_swapped_segments_lose_nothing() -> None:
    """Swapping the contents of two segment files loses no entry."""
    machine, wal = logged(60)
    wal.close()
    first, *_, last = machine.segment_paths()
    for path, content in ((first, machine.read(last)), (last, machine.read(first))):
        machine.overwrite(path, content)
    evacuate(machine.open())
    assert ([list(range(1, 61))], None) == shape(machine.open())


def test_a_running_log_is_cut_at_entries_that_cannot_be_read() -> None:
    """Damage found while the log is open splits it into the readable runs of entries, which a restart finds again."""
    machine, _ = logged()
    wal = machine.open()
    for index in (3, 4, 7):
        machine.flip(*place(machine, index))
    with pytest.raises(Corruption):
        held(wal.log(BUSY))
    wal.cut_at_damage(BUSY)
    evacuate(wal)
    assert ([[1, 2], [5, 6], [8, 9]], (1, 9)) == shape(wal) == shape(machine.open())


def cut_while_running(machine: Machine, wal: Wal, index: int) -> None:
    machine.flip(*place(machine, index))
    with pytest.raises(Corruption):
        held(wal.log(BUSY))
    wal.cut_at_damage(BUSY)


def test_entries_that_a_running_log_gave_up_may_come_back() -> None:
    """Entries that were cut off as damaged are used again after a restart if their file has become readable."""
    machine, _ = logged()
    wal, where = machine.open(), place(machine, 4)
    cut_while_running(machine, wal, 4)
    evacuate(wal)
    machine.flip(*where)
    wal = machine.open()
    wal.reattach_remnants(BUSY)
    assert entries(1, 10, 1, 500) == held(wal.log(BUSY))


def test_further_damage_never_lowers_a_floor() -> None:
    """The log is cut twice while it runs and once at a start. The floor is saved before a batch states the shorter end."""
    machine, _ = logged()
    wal = machine.open()
    cut_while_running(machine, wal, 7)
    cut_while_running(machine, wal, 5)
    wal.write([write(IDLE, entries(1, 2, 2, 500))])
    machine.flip(*place(machine, 2))
    assert (1, 9) == machine.open().floor(BUSY)


def test_the_loss_of_the_newest_segment_is_noticed() -> None:
    """The loss of the newest segment gives an open vote floor, even if no term or vote has changed since it was
    begun.
    """
    machine, _ = logged(30)
    machine.disk.unlink(place(machine, 30)[0])
    assert (3, OPEN_END) == machine.open().floor(BUSY)


def test_a_lost_tail_does_not_hide_a_new_replica() -> None:
    """A new replica without a hard state gets a vote floor when the segment that created it is lost."""
    machine, wal = logged()
    wal.create(ReplicaId(3), ShardId(3), None)
    wal.sync()
    machine.disk.unlink(place(machine, 9)[0])
    assert (0, OPEN_END) == machine.open().floor(ReplicaId(3))


def test_an_offline_scan_reads_past_damage_and_changes_nothing() -> None:
    """An offline scan of the log needs no hard state, reports the damage, reads the entries around it and writes
    nothing.
    """
    machine, _ = logged()
    path, offset = place(machine, 4)
    machine.flip(path, offset)
    copies = hard_state_paths(machine.log_directory)
    for copy in copies:
        machine.disk.unlink(copy)
    before = machine.disk.listdir(machine.log_directory), machine.read(path)
    found = inspect_wal(machine.disk, machine.log_directory, cluster=CLUSTER, node=NODE)
    assert {path, *copies} == {damage.path for damage in found.damage}
    assert entries(3, 4, 1, 500) == list(found.entries_after(BUSY, Index(2), Term(1)))
    assert entries(5, 10, 1, 500) == list(found.entries_after(BUSY, Index(4), Term(1)))
    assert before == (machine.disk.listdir(machine.log_directory), machine.read(path))


def test_a_running_log_replaces_a_deleted_and_an_old_copy_of_its_hard_state() -> None:
    """`repair_hard_state` rewrites a deleted and an outdated copy, and later saves go to the new files."""
    machine, wal = logged()
    first, second = hard_state_paths(machine.log_directory)
    old = machine.read(second)
    wal.mark_synced()
    machine.disk.unlink(first)
    machine.overwrite(second, old)
    assert [first, second] == wal.repair_hard_state()
    wal.mark_synced(anyway=True)
    assert [] == wal.repair_hard_state()


def write_at_random(wal: Wal, rng: Random, terms: "count[int]") -> None:
    """Appends, truncations and compactions, some of one replica in one batch."""
    for _ in range(25):
        log = wal.log(rng.choice((BUSY, IDLE)))
        term, lo = next(terms), rng.randint(max(log.first_index(), log.last_index() - 1), log.last_index() + 1)
        new = entries(lo, lo + rng.randint(1, 5), term, rng.randrange(900))
        wal.write([write(log.replica, new[:2], hard_state=HardState(Term(term))), write(log.replica, new[2:])])
        if rng.random() < 0.1:
            wal.write([write(log.replica, [], compact_to=rng.randint(log.start_index, log.last_index()))])
            wal.delete_unneeded_segments()
        wal.sync()


def damage_at_random(machine: Machine, rng: Random) -> None:
    path, other = rng.choices(machine.segment_paths(), k=2)
    content, at = machine.read(path), rng.randrange(used_bytes(machine, path))
    changed = rng.choice(
        [
            content[:at] + bytes([content[at] ^ 1]) + content[at + 1 :],
            content[:at] + bytes(512) + content[at + 512 :],
            content[:at].ljust(len(content), b"\0"),
            content[:at],
            machine.read(other),
            b"",
        ]
    )
    if changed:
        machine.overwrite(path, changed)
    else:
        machine.disk.unlink(path)


@pytest.mark.slow
@pytest.mark.parametrize("seeds", [range(25), pytest.param(range(25, 600), marks=pytest.mark.long)])
def test_after_any_damage_a_log_is_whole_or_has_a_floor_that_covers_it(seeds: range) -> None:
    """After random damage and repair, each replica's log is complete or has a vote floor that covers what it lost."""
    for seed in seeds:
        rng, terms = Random(seed), count(4)
        machine, wal = logged(0)
        for _ in range(3):
            write_at_random(wal, rng, terms)
            # Zeros in place of everything behind the watermark cannot be told from a crash.
            wal.mark_synced()
            assert [] == checked(wal), seed
            truth = {replica: (wal.log(replica).end(), held(wal.log(replica))) for replica in wal.replicas()}
            damage_at_random(machine, rng)
            seen, kept = checked(wal), {segment.path for segment in wal._files._kept}
            wal = machine.open()
            assert seen or {damage.path for damage in wal.damage} <= kept, seed
            for replica, (end, whole) in truth.items():
                floor, log = wal.floor(replica), wal.log(replica)
                if floor is None or floor < end:
                    found = held(log)
                    assert (end, whole) == (log.end(), found[len(found) - len(whole) :]), seed
                if rng.random() < 0.7:
                    wal.set_floor(replica, None)
            evacuate(wal)
            assert damaged_files(machine) <= {segment.path for segment in wal._files._kept}, seed


def test_a_spare_does_not_pass_for_the_log_whose_only_segment_is_missing() -> None:
    """If the only used segment is missing, the spare is not taken for an empty log, and replicas and votes remain."""
    machine, wal = logged(2)
    wal.preallocate()
    used, _spare = machine.segment_paths()
    machine.disk.unlink(used)
    wal = machine.open()
    assert HardState(Term(3)) == wal.hard_state(BUSY)
    assert ([[]], (3, OPEN_END)) == shape(wal)


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["unreadable", "second half", "missing"])
@pytest.mark.parametrize("index", [1, 30, 60])
def test_segment_that_comes_back_is_used_again(fault: str, index: int) -> None:
    """A missing segment that reappears is used again, and is kept until the last vote floor is gone."""
    machine, wal = logged(60)
    path, offset = place(machine, index)
    content = machine.read(path)
    if fault == "missing":
        machine.disk.unlink(path)
    files = []
    for _ in range(3):
        if fault == "unreadable":
            disk_of(machine).inject("pread", errno.EIO, path_part=path, times=1000)
        elif fault == "second half":
            machine.overwrite(path, content[: offset + 1])
        evacuate(machine.open())
        files.append(len(machine.segment_paths()))
        assert fault == "missing" or disk_of(machine).size_of(path) > offset
    assert files[2] <= files[1]
    disk_of(machine).clear_faults()
    if fault != "unreadable":
        write_file_atomically(machine.disk, path, content)
    found = inspect_wal(machine.disk, machine.log_directory, cluster=CLUSTER, node=NODE)
    assert entries(1, 61, 1, 500) == list(found.entries_after(BUSY, Index(0), Term(0)))
    wal = machine.open()
    wal.reattach_remnants(BUSY)
    for replica in wal.replicas():
        wal.set_floor(replica, None)
    evacuate(wal)
    wal.delete_unneeded_segments()
    assert not machine.disk.exists(path)
    assert ([list(range(1, 61))], None) == shape(machine.open())
