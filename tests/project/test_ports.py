"""Tests that run side by side never get the same port."""

import subprocess
import sys
from pathlib import Path

from raftcache.cli.dev.cluster import RANDOM_PORTS
from tests.framework.processes.ports import FIRST, free_ports


def test_another_process_skips_ports_that_are_reserved_but_not_bound_yet() -> None:
    """It begins to search at the very same port."""
    ours = free_ports(50)
    assert list(range(ours[0], ours[0] + 50)) == ours
    program = f"from tests.framework.processes.ports import Ports; print(*Ports({ours[0]}).take(3))"
    theirs = subprocess.check_output([sys.executable, "-c", program], cwd=Path(__file__).parents[2]).split()
    assert 53 == len({*ours, *map(int, theirs)})


def test_dev_clusters_draw_from_another_range() -> None:
    """They know nothing of reservations."""
    assert RANDOM_PORTS[1] <= FIRST
