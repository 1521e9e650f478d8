"""The commands that copy keys between a cluster, files and Redis.

- `export_import`: `raftcache export` and `raftcache import`.
- `migration`: copies the databases of a Redis or of an RDB file into the cluster, and back into a Redis.
- `exporter`: reads the keys of a namespace as JSON lines.
- `importer`: writes such lines into a namespace.
- `lines`: the format of the lines.
- `value_writer`: writes plain values in batches.
- `collection_writer`: writes collections so that no client sees a part of one.
- `collection_commands`: the Redis commands that create a collection.
- `collection_reader`: reads collections in parts, from the cluster or from Redis.
- `background`: sends a batch while the next one is prepared.
- `databases`: finds and creates the namespaces of Redis databases.
- `namespace_commands`: runs Redis commands in a namespace, through the admin service.

Imports point down this list.
"""
