"""The operations on many keys of one shard. A gateway combines the results of all shards.

- `scan`: reads a page of a key range.
- `keyspace`: counts the keys of a namespace, or picks a random one.
- `delete_many`: deletes a list of keys, as one step of a range delete.
"""
