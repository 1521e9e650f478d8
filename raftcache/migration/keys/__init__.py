"""Reads and writes keys of any size, in the cluster or in a Redis.

- `value_writer`: writes plain values in batches.
- `collection_writer`: writes collections so that no client sees a part of one.
- `collection_commands`: the Redis commands that create a collection.
- `collection_reader`: reads collections in parts.
- `background`: sends a batch while the next one is prepared.
- `namespace_commands`: runs Redis commands in a namespace, through the admin service.

Imports point down this list.
"""
