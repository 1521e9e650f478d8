"""The tables of `make bench-many-keys`, from its committed result file."""

import json
from pathlib import Path
from typing import Any

from benchmarks.report.tables import markdown_table

RESULTS = Path(__file__).resolve().parents[1] / "results/many-keys.json"
RESTARTS = ("a clean restart", "kill -9")
MEMORY_FIGURES = {
    "evictions, from the loading on": "Keys evicted during or after loading",
    "peak memory of a node during the loading, without the page cache, MiB": "Peak memory per node while loading (MiB)",
    "nodes killed by a full SCAN": "Nodes that died during a full SCAN",
    "keys that the SCAN has not returned": "Keys missed by the SCAN",
    "peak memory of a node during the SCAN, without the page cache, MiB": "Peak memory per node during the SCAN (MiB)",
    "keys a second of the SCAN": "Keys scanned per second",
}
"""The title of each row, by the name of its figure in the result file."""


def _load() -> tuple[dict[str, Any], list[dict[str, Any]]]:
    """Returns the measured figures by their names, and the rows of the workloads."""
    results = json.loads(RESULTS.read_text())
    return {each["figure"]: each["measured"] for each in results["figures"]}, results["workloads"]


def restart_table() -> str:
    """Returns the table of the time until three restarted nodes answer a read, with few and with many keys."""
    figures, sizes = _load()[0], ("100,000 keys", "10,000,000 keys")
    rows = [
        (
            f"First read after {how}",
            *(figures[f"seconds to the first read after {how}, {size}"] for size in sizes),
            f"**{figures[f'time to the first read after {how}, over that with {sizes[0]}']}**",
        )
        for how in RESTARTS
    ]
    replays = [figures[f"seconds of log replay, {size}"] for size in sizes]
    return markdown_table(("Time in seconds", *sizes, "Ratio"), [*rows, ("Log replay", *replays, "")])


def peers_table() -> str:
    """Returns the table of the restart time, memory and disk space of one server of each system."""
    figures = _load()[0]
    rows = [
        (
            f"{name} {figures.get(f'{name}: version', '')}".strip(),
            *(f"{figures[f'{name}, one server: seconds to the first read after {how}']} s" for how in RESTARTS),
            f"{figures[f'{name}: further seconds until it is idle']} s",
            f"{figures[f'{name}: memory then, without the page cache, MiB']:,} MiB",
            f"{figures[f'{name}: disk space, MiB']:,} MiB",
        )
        for name in ("raftcache", "Kvrocks", "Valkey", "etcd")
    ]
    head = ("System", *(f"First read after {how}" for how in RESTARTS), "Background work", "Memory", "Disk space")
    return markdown_table(head, rows)


def memory_table() -> str:
    """Returns the table of what loading and scanning all keys does to three nodes."""
    figures = _load()[0]
    rows = [(title, f"{figures[name]:,}") for name, title in MEMORY_FIGURES.items()]
    return markdown_table(("Measurement", "Result"), rows)


def speed_table() -> str:
    """Returns the table that compares the speed of one node with that of release 0.5.0."""
    figures, workloads = _load()
    rows = []
    for old, new in zip(workloads[::2], workloads[1::2], strict=True):
        load = new["load"]
        cells = [f"{each['keys/s']:,} ({each['CPU us/key']} µs)" for each in (old, new)]
        cpu = figures.get(f"CPU time of a {load}, over the old release's", "")
        rows.append((load, *cells, cpu, figures.get(f"{load}s a second, over the old release's", "")))
    return markdown_table(("Keys per second", "0.5.0", "0.6.0", "CPU time ratio", "Throughput ratio"), rows)
