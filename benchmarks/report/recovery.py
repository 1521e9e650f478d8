"""The tables of `make bench-recovery`, from its committed result files."""

import json
from pathlib import Path
from typing import Any

from benchmarks.report.tables import markdown_table

FOLDER = Path(__file__).resolve().parents[1] / "results"
RESULTS = (FOLDER / "recovery-small-keys.json", FOLDER / "recovery.json")
"""The run with the most keys, and the run with the most bytes."""
STEPS = {
    "full load": "Run under full load",
    "kill -9 of the leader": "Kill the leader, and leave it down for 10 s",
    "its restart": "Restart the killed node",
    "kill -9 and restart of all": "Kill and restart all three nodes",
    "loss of the leader's disk": "Wipe the leader's disk, and leave it down for 10 s",
    "its rebuild": "Rebuild the wiped node",
    "backup": "Save a backup",
}
"""The title of each phase that has clients, by its name in the result file."""
TIMES = {
    "its restart": "Restart of one node after a crash",
    "kill -9 and restart of all": "Restart of all nodes after a crash",
    "its rebuild": "Rebuild of a node that has lost its disk",
    "backup": "Backup",
    "restore on one node": "Restore into a new cluster of one node",
}
"""The phases whose duration an operator must plan for. A restart lasts until the cluster is healthy again."""


def _phases(run: dict[str, Any]) -> dict[str, dict[str, Any]]:
    return {phase["name"]: phase for phase in run["phases"]}


def _size(run: dict[str, Any]) -> str:
    keys = next(each["measured"] for each in run["figures"] if each["figure"] == "keys")
    return f"{round(keys / 1e6, 1):g} million keys"


def tested_sizes_table() -> str:
    """Returns the table of the size of each run's shard, and of how long its recovery took."""
    runs = [json.loads(path.read_text()) for path in RESULTS]
    rows = [
        ("Size of each value", *(f"{run['options']['value_bytes']} bytes" for run in runs)),
        ("Total size of keys and values", *(f"{run['options']['megabytes'] / 1000:.1f} GB" for run in runs)),
        ("Disk space per node", *(f"{_phases(run)['full load']['peak_disk_bytes'] / 1e9:.1f} GB" for run in runs)),
        *((title, *(f"{_phases(run)[name]['seconds']:.0f} s" for run in runs)) for name, title in TIMES.items()),
    ]
    return markdown_table(("One shard with", *map(_size, runs)), rows)


def steps_table() -> str:
    """Returns the table of what clients noticed in each step of the run with the most bytes."""
    run = json.loads(RESULTS[-1].read_text())
    slowest = {each["phase"]: each["slowest, s"] for each in run["workloads"]}
    rows = [
        (
            STEPS[name],
            f"{phase['seconds']:.0f} s",
            str(phase["elections"]),
            f"{sum(phase['errors'].values()):,}",
            f"{slowest[name]:.2f} s",
            f"{phase['peak_memory_bytes'] >> 20} MiB",
        )
        for name, phase in _phases(run).items()
        if name in STEPS
    ]
    head = ("Step", "Duration", "Elections", "Failed requests", "Slowest successful request", "Memory per node")
    return markdown_table(head, rows)
