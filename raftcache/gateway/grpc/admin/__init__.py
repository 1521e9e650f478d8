"""The gRPC service for operators, `raftcache.admin.v1.AdminService`. It converts messages and calls `node.admin`, which
decides.

- `service`: the table of all methods, their limits, and the methods for the cluster, its nodes and its shards.
- `jobs`: the methods that submit, list and cancel jobs.
- `namespaces`: the methods that manage namespaces.
- `backup`: the methods that save and restore backups.
- `diagnostics`: the methods that list events and examine a node.
"""
