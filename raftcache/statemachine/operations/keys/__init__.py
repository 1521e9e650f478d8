"""The operations on one key. Each of them can also be part of a transaction.

- `get`: reads a key.
- `put`: writes a key, or a batch of independent keys.
- `put_collection`: stores a hash, a list or another collection as the leader has computed it.
- `compare_and_swap`: writes a key if it has the expected value.
- `delete`: deletes a key.
- `increment`: adds to a counter.
- `append`: appends to a value.
- `ttl`: changes or reads a key's TTL.
- `timed_write`: the base class of writes that carry a TTL.
"""
