"""Moves data between Redis and raftcache: `raftcache import` of a URL or an RDB file, and `raftcache export` to a URL.

A migration takes all databases and the function libraries, or only the one database that the user names. Exit code 0 means
that all of that has arrived. A key that is left out, evicted or copied in part fails the command, after all others are copied.

- `follow`: copies a running Redis, and then applies its writes.
- `verify`: compares a running Redis with the cluster.
- `markers`: what a running follower keeps in the cluster.
- `redis_import`: scans a running Redis.
- `rdb_import`: reads an RDB file.
- `redis_export`: writes into a running Redis.
- `loader`: writes the keys of both imports into the namespaces of their databases.
- `libraries`: copies the function libraries.
- `remote`: the connection to a Redis.
- `report`: shows the progress, and names what is left out.

Imports point down this list.
"""
