"""The gRPC services for operators, `AdminService` and `AuthService` of `raftcache.admin.v1`. They check the caller's
right, convert messages, and call `node.admin`, which decides.

- `service`: finds the handler of each method, and limits the size and number of calls.
- `rules`: the right that each method needs, and whether it is audited.
- `audit`: records changes in the audit log.
- `messages`: copies fields between dataclasses and protobuf messages.
- `auth`: the methods that manage access control.
- `cluster`: the methods for the cluster, its nodes and its shards.
- `jobs`: the methods that submit, list and cancel jobs.
- `namespaces`: the methods that manage namespaces.
- `redis_commands`: the method that runs Redis commands, for exports and imports.
- `changed_keys`: the method that lists changed keys, for a live export.
- `backup`: the methods that save and restore backups.
- `diagnostics`: the methods that list events and examine a node.
"""
