"""The workloads of the client cache. `checkers.client_cache` judges every hit.

- `readers`: caching clients, which read the keys of all workloads, and their faults.
- `writers`: keys that change rarely enough to be cached, in each way in which a key can change.
"""
