"""Copies keys between a cluster and Redis, or files: the work of `raftcache import` and `raftcache export`.

A migration takes all databases and the function libraries, or only the one database that the user names. Exit code 0
means that all of that has arrived. A key that is left out, evicted or copied in part fails the command, after all
others are copied.

- `follow`: copies a running server in either direction, and then applies its writes.
- `verify`: compares a running Redis with the cluster.
- `redis_import`: scans a running Redis.
- `preflight`: lists what will not come along from a Redis, before an import.
- `redis_export`: writes into a running Redis.
- `file_import`: recognizes the kind of a file.
- `line_import`: writes JSON lines into a namespace.
- `line_export`: prints JSON lines.
- `rdb_import`: reads an RDB file.
- `rdb_export`: writes one.
- `loader`: writes keys into namespaces, for every plain import.
- `exporter`: reads the keys of namespaces as lines, for every plain export.
- `lines`: the format of the lines.
- `member_ttls`: finds the TTLs of members, which raftcache cannot hold.
- `libraries`: copies the function libraries.
- `databases`: finds and creates the namespaces of Redis databases.
- `markers`: what a running follower keeps in the cluster.
- `remote`: the connection to a Redis.
- `report`: shows the progress, and names what is left out.
- `temporary_files`: writes them without filling the disk.
- `keys`: reads and writes keys of any size, on either side.

Imports point down this list.
"""
