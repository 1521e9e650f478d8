"""`make zoo` tells a bug that was caught from a patch that has crashed."""

import sys
from concurrent.futures import ThreadPoolExecutor

import pytest

from raftcache.node.engine import Engine
from raftcache.raft.core import Raft
from tests.simulation import zoo_run
from tests.simulation.world.world import Problem
from tests.simulation.zoo import BUGS, Bug


@pytest.mark.slow
@pytest.mark.interpreted
@pytest.mark.parametrize(("owner", "method"), [(Engine, "tick"), (Raft, "has_ready")])
@pytest.mark.parametrize("error", [AttributeError, TypeError, NameError, AssertionError])
def test_patch_that_crashes_fails_the_run(
    owner: type,
    method: str,
    error: type[Exception],
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    """That holds whether its error leaves the engine or only stops a replica, but a failed assertion is a catch."""

    def crash(self: object) -> None:
        raise error("it is gone")

    monkeypatch.setitem(BUGS, "crash", Bug("crash", "", "", lambda patches: patches.set(owner, method, crash)))
    monkeypatch.setattr(zoo_run, "ProcessPoolExecutor", lambda jobs, initializer: ThreadPoolExecutor(jobs))
    monkeypatch.setattr(sys, "argv", ["zoo_run", "crash", "--trials=1", "--first=1", "--jobs=1"])
    is_stale = error is not AssertionError
    assert int(is_stale) == zoo_run.main()
    assert is_stale == (f"{error.__name__}: it is gone" in capsys.readouterr().err)


def test_crash_counts_although_an_invariant_failed_first() -> None:
    """An RPC handler's error, for example, is reported only as an event."""
    violation = Problem("stale read", "of key k", 0)
    assert "stale read" == zoo_run.caught_by([violation])
    with pytest.raises(zoo_run.StalePatch):
        zoo_run.caught_by([violation, Problem("exception", "node 1 failed on RPC 6: TypeError('gone')", 0)])
