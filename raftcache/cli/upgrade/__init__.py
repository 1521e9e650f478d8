"""Rolling restarts and upgrades: one host at a time, so that no request fails.

- `commands`: `raftcache cluster upgrade` and `raftcache cluster restart`.
- `plan`: decides which host may stop next. It does no I/O.
- `runner`: polls the cluster, restarts hosts, and records the progress in a job.

The decisions are made in the command, from `GetCluster` alone, because an upgrade begins among nodes that do not have
this code. A host may stop when all nodes have responded to two polls in a row, every other voter holds what was
committed at the first of them, and each shard keeps its majority. The job shows the progress, and keeps a second
command from running at the same time.
"""
