"""Checks the data directories of stopped nodes, and rescues their data. Nothing here writes to those directories.

- `verify`: checks one data directory for damage, for `raftcache debug verify`.
- `rescued_backup`: writes the result of a recovery as a backup.
- `unsafe_recovery`: rebuilds each shard from the surviving data directories, for `raftcache debug recover`.
- `split_lineage`: chooses for each slot between a shard that was split and its children.
- `stopped_node`: opens one such directory, and finds whatever is still readable.
- `stored_metadata`: reads the cluster metadata, with the users and roles, out of a rebuilt catalog.
- `salvage`: copies what can be trusted of a possibly damaged checkpoint, and says which keys are lost.
- `verified_replay`: applies the log to such a copy, until an entry needs a lost record.
- `partial_replay`: applies the rest of the log, and leaves out the keys whose values cannot be known.
- `collection_check`: finds the collections in such a copy that lack a page, and the pages that lack a collection.
"""
