"""Checks histories of Redis collections. The simulator uses these checkers too.

- `queues`: each element of a queue is in exactly one of its lists, and elements keep their order.
- `consumer_groups`: each group gets each entry of its stream once, keeps it until its XACK, and misses no wake-up.
- `hashes`: each field of a hash is linearizable, and fields that are written together are read together.
- `replies`: the server sent no reply that a correct one never sends.
"""
