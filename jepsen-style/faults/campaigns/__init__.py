"""Campaigns inject one kind of fault many times into one cluster and record each outcome: `make flips`, `make
power-cuts`.

- `runner`: starts the cluster and its load, and runs one round after another.
- `rounds`: the kinds of round, and how many of each a campaign has.
- `ledger`: the writers, which check every response against what they wrote.
- `results`: the results file, and the tables that summarize it.

Four writers use the Python client throughout the campaign, and check every response against the values that they
expect. Each round of `make flips` has three steps:

1. Up to ten places on one node are corrupted, all in bytes of the log, the manifests or a database that are in use. The
   last rounds instead flip a bit in three records of every replica of one shard, so that no replica is intact.
2. The harness restarts any process that exits, but does not help in any other way. Within a minute, the cluster must be
   healthy. The corruption must be gone from the log, the hard state and the manifests, and from every database that the
   node reported as corrupted.
3. The affected node is made leader and must serve every key. All replicas must have the same state hash.

`make power-cuts` takes a checkpoint after every 64 KiB of log, so that database pages are reused constantly. Before
each cut, it writes a random subset of the dirty pages to disk. A quarter of the cuts occur in the middle of a
checkpoint, after LMDB has reused all free pages. The round fails if a node then finds its database corrupted, even if
its peers repair it.
"""
