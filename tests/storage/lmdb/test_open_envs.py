"""Idle live states close their files, and lose nothing by it."""

import os
import resource
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from pathlib import Path

import lmdb
import pytest

from raftcache.statemachine.model.records import RecordAccess
from raftcache.storage.fs.prefetch import Prefetcher
from raftcache.storage.lmdb import open_envs
from raftcache.storage.lmdb.open_envs import FILES_PER_STATE, OpenEnvironments
from raftcache.storage.lmdb.records import LmdbConfig, LmdbRecords
from raftcache.storage.state.engine import StateLost
from raftcache.storage.state.manifest import DATA_FILE
from tests.framework.fakes.clock import ManualClock
from tests.framework.nodes.cluster import Scheduler


@pytest.fixture
def states(tmp_path: Path) -> Iterator[list[LmdbRecords]]:
    """Four states, each with an unflushed write, of which only the last two are open."""
    scheduler = Scheduler()
    prefetcher = Prefetcher(ManualClock(), scheduler.call_soon, scheduler.run_blocking, lambda: 0)
    config = LmdbConfig(map_bytes_min=1 << 20, open_states=OpenEnvironments(2), prefetcher=prefetcher)
    made = []
    for number in range(4):
        made.append(LmdbRecords(tmp_path / str(number), config))
        made[-1].put(b"k", b"%d" % number)
    yield made
    for each in made:
        each.close()


def files_open(directory: Path) -> int:
    return sum(link.resolve().is_relative_to(directory) for link in Path("/proc/self/fd").iterdir())


def test_more_states_than_may_be_open_keep_their_writes(states: list[LmdbRecords], tmp_path: Path) -> None:
    """States that are closed to respect the limit of open files keep their writes, and `live_bytes` reopens none."""
    assert states[3].live_bytes() == states[0].live_bytes()
    assert 0 == files_open(states[0].directory)
    assert [b"0", b"1", b"2", b"3"] * 2 == [each.get(b"k") for each in states * 2]
    assert all(each.request(b"k", RecordAccess.GET) for each in states)
    assert 2 * FILES_PER_STATE == files_open(tmp_path)


def test_sweep_spares_a_state_that_is_used(states: list[LmdbRecords], monkeypatch: pytest.MonkeyPatch) -> None:
    """The sweep closes an idle state and leaves one that is in use open."""
    monkeypatch.setattr(open_envs, "KEPT_OPEN", 0)
    monkeypatch.setattr(open_envs, "SWEEP_STATES", 1)
    queue = states[0]._config.open_states
    assert queue is not None
    for _ in range(6):
        states[2].request(b"k", RecordAccess.GET)
        queue.sweep()
    assert [0, 0, FILES_PER_STATE, 0] == [files_open(each.directory) for each in states]
    assert 0 == states[2].flushes


def test_state_stays_open_while_it_is_copied(states: list[LmdbRecords]) -> None:
    """A state is not closed while anybody besides the owner of the checkpoint holds its retained commit."""
    checkpoint = states[0].retain_commit()
    checkpoint.retain()
    assert [False, False] == [states[0].suspend_if_idle() for _ in range(2)]
    checkpoint.release()
    assert states[0].suspend_if_idle()


def test_file_that_went_meanwhile_is_a_lost_state(states: list[LmdbRecords]) -> None:
    """A state whose file was deleted while it was closed raises `StateLost` on every attempt, and never reopens
    empty.
    """
    (states[0].directory / DATA_FILE).unlink()
    for _ in range(2):
        with pytest.raises(StateLost, match="at commit 0, not 1"):
            states[0].get(b"k")


def test_state_reopens_in_a_process_without_free_descriptors(states: list[LmdbRecords]) -> None:
    """When file descriptors run out, a state closes another one to reopen, instead of counting as lost."""
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    with ExitStack() as stack:
        stack.callback(resource.setrlimit, resource.RLIMIT_NOFILE, limits)
        highest = max(int(link.name) for link in Path("/proc/self/fd").iterdir())
        resource.setrlimit(resource.RLIMIT_NOFILE, (highest + 1, limits[1]))
        with suppress(OSError):
            while True:
                stack.callback(os.close, os.open(os.devnull, os.O_RDONLY))
        assert [b"0", b"1", b"2", b"3"] == [each.get(b"k") for each in states]


def test_failed_commit_is_raised_by_its_own_state(states: list[LmdbRecords]) -> None:
    """A commit that fails while a state is closed for another one raises `StateLost` in the closed state only."""
    with pytest.raises(lmdb.MapFullError):
        states[3]._transaction.put(b"large", bytes(4 << 20))
    assert [b"0", b"1", b"2"] == [each.get(b"k") for each in states[:3]]
    assert 0 == files_open(states[3].directory)
    with pytest.raises(StateLost):
        states[3].get(b"k")


def test_closed_state_is_not_reopened(states: list[LmdbRecords]) -> None:
    """A state that was closed for good is never reopened, because its directory may hold another state by then."""
    states[0].close()
    with pytest.raises(StateLost):
        states[0].get(b"k")
    assert 0 == files_open(states[0].directory)


def test_many_open_states_are_reported_once_and_below_the_limit(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Sweeps close and reopen states from `KEPT_OPEN` on, however many file descriptors the process may have."""
    monkeypatch.setattr(open_envs, "KEPT_OPEN", 2)
    made: list[LmdbRecords] = []
    reported_after: list[int] = []
    queue = OpenEnvironments(100, lambda: reported_after.append(len(made)))
    with ExitStack() as stack:
        for number in range(5):
            made.append(LmdbRecords(tmp_path / str(number), LmdbConfig(map_bytes_min=1 << 20, open_states=queue)))
            stack.callback(made[-1].close)
    assert [2] == reported_after
