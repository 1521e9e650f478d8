"""Golden scripts: each script in `scripts/` must produce the output that is recorded in it.

`RAFTCACHE_REWRITE=1 pytest tests/raft/test_scripts.py` records the actual output; review the diff before you keep it.
The `expect` lines must hold in either case.
"""

import os
from pathlib import Path

import pytest

from tests.framework.raft.script import Script, explanation_of, scripts

REWRITE = os.environ.get("RAFTCACHE_REWRITE") == "1"
SCRIPTS_MIN = 14


@pytest.mark.parametrize("path", scripts(), ids=lambda path: path.stem)
def test_script_matches_its_golden_output(path: Path) -> None:
    """Each script produces the output that is recorded in its file."""
    text = path.read_text()
    told = Script(text).render()
    if REWRITE:
        path.write_text(told)
    else:
        assert told.splitlines() == text.splitlines()


@pytest.mark.parametrize("path", scripts(), ids=lambda path: path.stem)
def test_script_explains_itself_and_expects_something(path: Path) -> None:
    """Each script opens with what it teaches, and ends on an expectation."""
    text = path.read_text()
    assert len(" ".join(explanation_of(text))) > 80, "say what the scene teaches"
    commands = [line for line in text.splitlines() if line.strip() and not line.startswith(("#", " "))]
    assert commands[-1].startswith("expect")


def test_all_scripts_are_there() -> None:
    """The scripts directory holds at least `SCRIPTS_MIN` scripts."""
    assert len(scripts()) >= SCRIPTS_MIN


def test_script_runs_the_same_way_twice() -> None:
    """A script gives the same output when it runs twice."""
    for path in scripts()[:3]:
        assert Script(path.read_text()).render() == Script(path.read_text()).render()


def test_script_notices_a_wrong_expectation() -> None:
    """An `expect` line that does not hold fails the script, and the error quotes it."""
    with pytest.raises(AssertionError, match="at `expect term 1 = 7`"):
        Script("nodes 3\nexpect term 1 = 7\n").render()


def test_script_notices_changed_output() -> None:
    """A script's output shows what really happened, not the recorded lines."""
    told = Script("nodes 3\ncampaign 1\n    1 does something else\n").render()
    assert "1 does something else" not in told
    assert "1 leads term 2" in told
