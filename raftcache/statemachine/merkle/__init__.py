"""The Merkle tree over a shard's stored keys, against which every read is verified.

Each record has a checksum, but LMDB's pages have none. One flipped bit in a page can hide keys, and a write that the disk
has lost can bring back an older record whose checksum is valid. Both would give a wrong answer, such as a second owner
for a lock. The tree detects them: it lists the current checksum of every key, and each of its nodes is protected by a
digest in its parent. So only the root has to be trusted, and a replica that knows the root can serve without reading its
keys first. ZFS, TigerBeetle and redb protect their own pages in this way. LMDB's pages cannot be changed, so the nodes
here are ordinary records.

The tree is local to a replica. Its shape depends on when records were written back, so it is not part of the state hash
or of backups. Snapshots include it.

- `verified_records`: `VerifiedRecords`, which reads and writes the store through the tree. Start here.
- `tree`: `MerkleTree`, which finds, changes, splits, merges and stores nodes.
- `bulk`: builds or checks all leaves during a full verification.
- `known_damage`: the records that were found damaged, and wait for their repair.
- `node_cache`: the nodes that were read and verified recently, for all shards of a process.
- `node`: leaves and branches, and their stored format.
"""
