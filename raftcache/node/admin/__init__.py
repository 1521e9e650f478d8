"""The calls of operators. Any node answers them for the whole cluster, and asks the other nodes itself.

The calls:

- `cluster`: status, joining and removing nodes, replica changes, leader transfers, settings and upgrades.
- `bootstrap`: creates a cluster (`raftcache init`).
- `join`: what `raftcache node join` changes in the cluster metadata, and what it reports.
- `jobs`: submits, lists and cancels jobs, and chooses where a shard is split.
- `namespaces`: creates, changes, drops and lists namespaces.
- `changed_keys`: lists the keys that have changed, for a live export.
- `backup`: copies shards for a backup, and restores one.
- `auth`: manages access control: the switch, users, roles and tokens.
- `diagnostics`: lists the cluster's events, and fetches one node's facts for `raftcache doctor`.

What they are built from:

- `model`: the plain data that the calls return.
- `peer_client`: RPCs to other nodes and updates of the cluster metadata, as coroutines.
- `cluster_status`: combines the nodes' status reports into the status of the cluster.
- `health`: finds the cluster's problems in the nodes' status reports.
- `failure_domains`: finds missing labels, and shards that depend on one zone, rack or host.
- `hosts`: finds the nodes that share a machine, whatever their labels say.
- `findings`: the code of each problem, and the advice for it.
- `event_replication`: copies each node's events to a few other nodes.

Every call is idempotent: repeated after a lost response, it reports the state that it finds. With `dry_run`, a change
is checked and described but not made.

A new kind of problem needs a `Finding` in `health`, its advice in `findings`, and an entry in `telemetry.problem_times` for
the time at which it began.
"""
