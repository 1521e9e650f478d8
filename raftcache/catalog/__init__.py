"""The cluster metadata, as immutable data and pure functions.

Every node keeps a copy of the metadata, which says where to look and what is wanted. It is not the authority: a shard's
state machine decides which slots the shard owns, and a Raft group's log decides who its members are.

- `metadata`: the document itself (`ClusterMetadata`), its encoding, and changes of its nodes and settings.
- `patch`: the difference between two versions of the document, which is what nodes store and send.
- `settings`: the cluster-wide settings that `raftcache cluster set` changes.
- `namespaces`: the list of namespaces, with their limits.
- `libraries`: the Lua functions that Redis clients have loaded, and who may see them.
- `seals`: the namespaces that only a running migration may change.
- `jobs`: the record of one change of the cluster, such as a replica move or a decommission.
- `backup_status`: when the last good backup was made, and when the next one is overdue.
- `restore`: the job that restores a backup, and its stages.
- `shard_change`: the membership change that one shard has in progress.
- `placement`: the rules that choose a node for a replica, by host, zone and rack.
- `node_identity`: what a node reports about itself before it is added to a cluster.
- `changes`: the functions that submit, advance and cancel jobs and membership changes.

Nothing here does I/O or reads a clock. `shard.reconcile` stores and spreads the document, and `controller` runs the
jobs.
"""
