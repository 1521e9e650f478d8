"""Eviction: the leader chooses the keys to remove from a namespace that is too large, and names them in a log entry.

- `evictor`: proposes victims for namespaces that exceed their quota or their space limit.
- `budget`: creates the policies of a node's replicas, and decides which of them have the memory for an exact order.
- `warmup`: fills a new sketch or order, from another replica or from the stored records.
- `sampling`: finds victims among the stored keys, for a policy without a complete order.

What is known about the use of keys lives in memory on every replica, and is not part of the replicated state. Redis
keeps the time of the last use in each record; here that would turn every read into a write.
"""
