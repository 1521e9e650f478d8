"""Splits a shard into two while it serves. The leader of that shard, the *parent*, does the work.

1. The catalog lists two new shards, the *children*, and their Raft groups start (`catalog/changes/split.py`).
2. The leader copies the parent's records into the children's logs, and copies again those that change meanwhile.
3. When few changed records are left, it holds back all writes, copies the rest, and compares checksums.
4. One entry in the parent's log closes it for good. That decides the split.
5. The leader opens the children, and then the catalog records that they own the slots.

Modules:
- `splitter`: takes the next step of each split, from the cluster metadata and the parent's state.
- `split_copy`: steps 2 to 4, within one term of the parent's leader.
- `split_point`: finds the slot at which a shard's records, bytes or requests divide most evenly.

`statemachine/operations/internal/split.py` has the commands.

The children continue from the parent's revision and shard time, and both get all its idempotency keys. Sessions stay
with the closed parent, which answers a retry with the saved reply, or with `WrongShard` if no attempt took effect. Only
then may the client repeat the write at a child.

Rejected alternatives:
- TiKV, CockroachDB and YugabyteDB copy nothing: each replica divides its data locally at the same log entry. That
  requires two shards to share their files, which LMDB does not allow.
- Valkey and MemoryDB move slots out of a running shard. Every count, scan, expiry and eviction would then have to tell
  the shard's own keys from keys in transit, and TTLs would have to be translated between two shard clocks.
"""
