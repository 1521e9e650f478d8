"""Everything that a node does for the shards whose replicas it runs. Its components belong to the `core`, or to
the subsystem of storage, repair, caching or topology, and `node.engine` runs their turns.

All code here is synchronous and runs on the event loop. It gets I/O, time and randomness from an `Env`, so the
simulator can run it unchanged. A component takes the `Env` and the other components that it works with, and never the
engine.

Subpackages:
- `replica`: one replica, with the reads and writes that wait on it.
- `raft_groups`: many Raft groups on one node: their shared log, lifecycle, leader transfers and quiescing.
- `routing`: takes each request to its shard's leader, on this node or another.
- `state`: memtable flushes, checkpoints, sending and installing snapshots, and copies for backups.
- `cache`: expiry, eviction, and the removal of dropped namespaces.
- `client_cache`: gives clients copies of keys, and recalls them before a write.
- `watch`: streams the changes of keys to watchers.
- `reconcile`: spreads the cluster metadata, and makes each group's membership match it.
- `split`: splits a shard into two while it serves.
- `repair`: finds and repairs damaged logs and diverged replicas.

Modules:
- `core`: puts together the replicas, their log and the routing, on which the subsystems build.
- `background`: runs the work that no client waits for, within one budget.
- `request`: `Request` and `Reply`, the interface between a gateway and its node.
- `env`: `Env`, the clock, network, scheduler and disk that a node runs on.
- `activity`: the node's counters of hits, misses, evictions and expirations.
- `timers`: the node's count of ticks, and the periodic work that runs by it.
- `settings`: the engine's limits and intervals.
- `observer`: the interface through which events and timings are reported.
- `rpc`: the RPCs between nodes.
"""
