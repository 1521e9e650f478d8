"""Support for the tests of eviction.

- `cache`: uses an evicting namespace of an in-process cluster as a cache.
- `sampled_shard`: one state machine that evicts by sampling.
- `traces`: seeded sequences of requested keys.
- `reference_policies`: textbook LRU, S3-FIFO and W-TinyLFU, to compare hit ratios with.
"""
