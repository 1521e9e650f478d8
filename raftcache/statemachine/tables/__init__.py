"""The replicated state of a shard, table by table. Operations read and change it through these classes.

- `keys`: `KeyTable`, which reads the records of keys, and is the only code that writes them.
- `quotas`: what writes would add to a namespace, and whether that is allowed.
- `eviction`: which keys a policy may choose, and the removal of the chosen ones.
- `write_readiness`: whether a write would have to wait for the disk or for a repair.
- `log_clock`: the shard time that the applied entries have set, by which keys expire.
- `write_set`: buffers the writes of one command, so that a refused command changes nothing.
- `changes`: the list of changed keys that watches and other subscribers receive.
- `pages`: writes and deletes the pages of collections.
- `leases`: the rules of leases, locks and fences.
- `lease_terms`: what a lease was granted with.
- `session_record`: the format in which a client session is stored.
- `sessions`: client sessions, which make retried writes take effect once.
- `namespaces`: the settings, quota shares and counters of namespaces.
- `namespace_table`: the namespaces of the shard, and which writes fit into their quotas.
- `usage`: the keys and bytes that each namespace holds.
- `meta`: the records that hold the applied index, the owned slots and the Raft configuration.
- `state_indexes`: builds the in-memory indexes of a stored state while it is verified.
- `state_hash`: the hash over all keys that replicas compare.

Every log entry carries the shard time of its proposal, and a record carries the shard time at which its key expires. A
key is expired once an entry with that time is applied. So all replicas agree, and no leader can bring a key back.
Removing the record later only frees space.
"""
