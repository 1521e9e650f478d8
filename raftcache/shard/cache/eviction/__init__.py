"""Eviction: the leader chooses the keys to remove from a namespace that is too large, and names them in a log entry.

- `evictor`: proposes victims for namespaces that exceed their quota or their space limit.
- `warmup`: fills a new eviction order, from another replica or from the stored records.
"""
