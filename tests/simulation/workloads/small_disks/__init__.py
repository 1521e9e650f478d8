"""Workloads that fill small disks through the Redis server, and then delete everything.

- `recovery`: their base class, which checks that the cluster becomes writable again.
- `large_calls`: scattered deletes and overwrites of thousands of keys.
- `caches`: keys that may be evicted, beside keys of a very different size that may not.

The disks have only 12 to 40 MiB. The reserved space, log segments, memtables and parts of a large commit are scaled to
1/64 of their default sizes. The databases are B+trees whose size is within 25% of LMDB's
(`tests/framework/fakes/btree.py`).

The invariants:

- No commit runs out of space, and a replica on a full disk takes a checkpoint within 15 s of applying an entry.
- Within 60 s after the faults end, all keys are deleted and every node accepts writes. The replicas then converge.
- A large DEL removes either all of its keys or none.
- No key is evicted while a recount shows that the data fits.

Constants in the code, such as the size of a flush slice, are not scaled down. If a seed fails by a small margin, check
whether the default reserve would have been sufficient. Seeds with small disks do not split
shards or move replicas.
"""
