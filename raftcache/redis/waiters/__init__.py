"""The leader's side of blocking commands: which clients wait for which keys, and which of them to wake.

The other side is `raftcache.gateway.redis.blocking`, which shows how the two work together.

- `registry`: the waiters of all nodes at a leader, which wakes them for the executor.
- `queues`: the order of the waiters of each key, and the choice of which to wake.
- `handoff`: the waiters that one batch has woken, and for whose attempts it waits.
- `messages`: what a client's node and a leader send each other.
"""
