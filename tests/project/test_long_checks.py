"""`make check-long`, and the workflow that calls it."""

import re
import subprocess
from pathlib import Path

import yaml

from tests.framework.sources import TOP


def test_a_failed_target_fails_the_run_and_stops_no_other(tmp_path: Path) -> None:
    """Each target gets its variables, a log, and a line in the summary."""
    (tmp_path / "Makefile").write_text("bad:\n\t@false\ngood:\n\t@echo got $(WORD)\n")
    script = [TOP / "scripts" / "run_targets.sh", "logs"]
    ended = subprocess.run(
        [*script, "bad", "good WORD=this"], cwd=tmp_path, capture_output=True, text=True, check=False
    )
    assert 1 == ended.returncode
    assert [("FAILED", "bad"), ("passed", "good")] == re.findall(r"(\w+) +\d+ min  make (\w+)", ended.stdout)
    assert "got this" in (tmp_path / "logs" / "good.log").read_text()
    assert subprocess.check_output([*script, "good"], cwd=tmp_path, text=True).endswith("0 of 1 targets failed\n")


def test_the_workflow_runs_every_long_check() -> None:
    """Each check of the Makefile belongs to exactly one job."""
    [checks] = re.findall(r"^CHECKS := (.*)", (TOP / "Makefile").read_text(), flags=re.MULTILINE)
    workflow = yaml.safe_load((TOP / ".github" / "workflows" / "long.yml").read_text())
    jobs = workflow["jobs"]["check-long"]["strategy"]["matrix"]["checks"]
    assert sorted(checks.split()) == sorted(" ".join(jobs).split())
