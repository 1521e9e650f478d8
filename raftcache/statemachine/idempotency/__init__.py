"""Idempotency keys: deduplication for clients that have no session.

As with a session, the shard stores a write's final result, and gives it to every other attempt. But such a client
acknowledges nothing and names no shard. So results end by age, stay on disk, and are copied by a split.

- `table`: decides whether a write is new, and stores its result.
- `index`: finds the record that holds a key.
- `budget`: divides a node's disk and memory among users.
- `records`: the formats of a key in the log, and of the stored results.
"""
