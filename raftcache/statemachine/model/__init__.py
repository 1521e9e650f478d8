"""The data model: plain types, limits and byte formats. Gateways and clients use these too.

- `slots`: maps a key to its hash slot, by Redis Cluster's rule.
- `limits`: size limits of keys, values and transactions, and the functions that check them.
- `ttl`: the kinds of TTL that a write can ask for, and the `Lifetime` that a record stores.
- `results`: what operations return.
- `result_codec`: the format of results and errors.
- `records`: the `Records` interface, which a storage engine implements.
- `layout`: the format and checksum of stored records.
- `long_keys`: how a key that is too long for the storage engine is stored.
- `lease_records`: the format of the records of leases, locks and fences.
- `collection_records`: the format of the records of hashes, lists and the other collections.
- `splices`: how the log describes the change of one page of a collection.
- `requester`: the user on whose behalf an operation uses a lease or a session.
- `footprint`: how many bytes a key counts for in a quota.
- `watch_position`: the token with which a client resumes a watch.
- `restore_revisions`: the revision at which a restored cluster starts.
"""
