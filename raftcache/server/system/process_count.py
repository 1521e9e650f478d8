"""Decides how many nodes a host runs, from `node.processes`, its cores, its memory and its data directory.

A node that has joined a cluster is never left out. Otherwise its shards would lose a voter because somebody lowered a
CPU limit.
"""

import os
import socket
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from raftcache.config.processes import NODES_DIRECTORY
from raftcache.config.settings import AUTO, MEMORY_BYTES_MIN, PROCESSES_MAX, Config
from raftcache.config.validation import check, memory_needed
from raftcache.errors import ConfigError, RaftCacheError
from raftcache.server.system.memory import cgroups
from raftcache.storage.data_directory import LOG, NO_CLUSTER, read_identity
from raftcache.storage.fs.disk import OsDisk

AUTO_MEMORY_BYTES = 2 * MEMORY_BYTES_MIN
"""The least memory that each node gets with `node.processes = auto`."""


def plan_host(config: Config, *, cores: int, memory_bytes: int) -> Config:
    """Returns the host's settings with its process count, name and memory limit filled in. Raises: `ConfigError`."""
    node = config.node
    if node.processes == AUTO:
        fitting = memory_bytes // max(AUTO_MEMORY_BYTES, memory_needed(config))
        count = max(1, min(cores, fitting, PROCESSES_MAX), *joined_nodes(node.data_dir))
    else:
        count = int(node.processes)
    require_all_members(node.data_dir, count)
    name = node.name or socket.gethostname()
    planned = replace(
        config,
        node=replace(
            node, name=name, host=node.host or name, data_dir=os.path.abspath(node.data_dir), processes=str(count)
        ),
        limits=replace(config.limits, memory_bytes_max=memory_bytes),
    )
    check(planned)
    return planned


def require_all_members(data_dir: str, count: int) -> None:
    """Checks that `count` processes suffice to run every cluster member in `data_dir`. Raises: `ConfigError`."""
    if left_out := [number for number in joined_nodes(data_dir) if number > count]:
        paths = ", ".join(node_directories(data_dir)[number] for number in left_out)
        raise ConfigError(
            f"node.processes is {count}, but {data_dir} holds {max(left_out)} nodes: start with --processes "
            f"{max(left_out)}. To run fewer nodes, remove the last ones with `raftcache node decommission`, stop the "
            f"host, and delete {paths}",
            metadata={"path": "node.processes"},
        )


def node_directories(data_dir: str) -> dict[int, str]:
    """Returns the data directory of each node of a host, by the node's number. Node 1 uses `data_dir` itself."""
    numbers = []
    with suppress(OSError):
        numbers = sorted(int(name) for name in os.listdir(f"{data_dir}/{NODES_DIRECTORY}") if name.isdecimal())
    return {1: data_dir} | {number: f"{data_dir}/{NODES_DIRECTORY}/{number}" for number in numbers}


def joined_nodes(data_dir: str) -> list[int]:
    """Returns the numbers of the nodes in a host's data directory that have joined a cluster."""
    return [number for number, path in node_directories(data_dir).items() if _has_joined(path)]


def _has_joined(path: str) -> bool:
    """Returns whether the node in `path` belongs to a cluster, by its identity file or else by having a log."""
    try:
        return read_identity(OsDisk(), path).cluster != NO_CLUSTER
    except (OSError, RaftCacheError):
        return os.path.exists(f"{path}/{LOG}")


def usable_cores(process: Path = Path("/proc/self")) -> int:
    """Returns the number of cores that the process may use, by its CPU affinity and its cgroups' quota. A quota is
    rounded down, because a throttled node misses heartbeats.
    """
    cores = len(os.sched_getaffinity(0))
    for directory, _ in cgroups(process, "cpu"):
        for names in (("cpu.max",), ("cpu.cfs_quota_us", "cpu.cfs_period_us")):
            with suppress(OSError):
                quota, period = " ".join((directory / name).read_text() for name in names).split()
                if quota.isdecimal():  # "No limit" is `max` in version 2, and -1 in version 1.
                    cores = min(cores, int(quota) // int(period))
    return max(1, cores)
