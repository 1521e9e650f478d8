"""The faults. A nemesis injects one kind of fault and heals it. Each module registers its nemeses in `NEMESES`.

- `nemesis`: the definition of a nemesis, and the decorator that registers one.
- `nodes`: killed, paused and restarted processes.
- `points`: crashes at a failpoint.
- `partitions`: network partitions, made by the proxies.
- `packets`: network partitions, made by the kernel's packet filter.
- `links`: slow, narrow, flaky and refused connections.
- `timing`: slow syncs, stalled event loops and jumping clocks.
- `disks`: power cuts, failing disks and full disks.
- `shortage`: nodes that lack disk space, disk speed or memory, or whose pages are not cached.
- `damage`: corrupted files, and old or empty data directories.
- `membership`: nodes that join and leave, and leader transfers.
- `splits`: shards that are split, also amid crashes, partitions and cancels.
- `operations`: crashes and partitions during healing, decommissioning and upgrades.
- `minority`: a kill, pause, partition or broken link that lasts as long as another nemesis needs it.
- `database_commands`: an administrator's commands on the database of the workload `database`, recorded in the history.
- `database_changes`: flushes, drops, conversions, backups and revocations amid faults.
- `lost_write`: a leader computes writes from records whose last write its disk has lost.
- `small_disks`: a database fills the disks, and deleting its keys must make the cluster writable again.
- `stuck_follower`: the status must not count on a follower that cannot catch up.
"""

from faults.nemeses import (
    damage,
    database_changes,
    disks,
    links,
    lost_write,
    membership,
    minority,
    nodes,
    operations,
    packets,
    partitions,
    points,
    shortage,
    small_disks,
    splits,
    stuck_follower,
    timing,
)
from faults.nemeses.nemesis import NEMESES, Nemesis

__all__ = [
    "NEMESES",
    "Nemesis",
    "damage",
    "database_changes",
    "disks",
    "links",
    "lost_write",
    "membership",
    "minority",
    "nodes",
    "operations",
    "packets",
    "partitions",
    "points",
    "shortage",
    "small_disks",
    "splits",
    "stuck_follower",
    "timing",
]
