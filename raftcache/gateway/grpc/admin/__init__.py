"""The gRPC service for operators, `raftcache.admin.v1.AdminService`. It converts messages and calls `node.admin`, which
decides.

- `service`: finds the handler of each method in `admin.proto`, and limits the size and number of calls.
- `cluster`: the methods for the cluster, its nodes and its shards.
- `jobs`: the methods that submit, list and cancel jobs.
- `namespaces`: the methods that manage namespaces.
- `backup`: the methods that save and restore backups.
- `diagnostics`: the methods that list events and examine a node.
"""
