"""The commands that nodes propose to manage a shard, as opposed to the reads and writes of clients.

- `maintenance`: the base class of commands in which the leader names keys to clean up.
- `expiry`: removes expired keys, and renews sliding TTLs.
- `eviction`: evicts keys from a namespace that exceeds its quota.
- `garbage`: deletes the pages that no collection uses any more.
- `namespaces`: sets the shard's namespaces and quotas, and removes the keys of dropped namespaces.
- `cached_slots`: records the slots whose keys clients may have in their caches.
- `load`: copies the records of a backup into a namespace.
- `restore`: ends the restore of a cluster, and applies the restored keys in a log of release 0.5.
- `split`: copies a shard into two new ones, closes it, and opens them.
- `system`: opens and closes client sessions.
"""
