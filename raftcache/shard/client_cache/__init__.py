"""The leader's side of the client cache: no write enters the log while a client may answer with the old value.

The terms are those of NFSv4 (RFC 8881 §10.2). A copy may also record a key's absence. The leader *revokes* a delegation
that has run out. It knows the copies only in memory. The log records just the *cached slots*, and a new leader delays
writes to those for a *grace period* of one delegation.

Five rules keep a copy from being stale. D is the duration of a delegation.

1. A copy reflects every write that was in the log when it was requested. Any later write finds the request, and recalls
   it.
2. Every write waits until no client has a copy of a key that it could change, whatever its conditions. Flushing or
   suspending a namespace, and closing the shard for a split, end the delegations concerned.
3. An unreachable client stops before the leader stops waiting for it. The client counts 0.8 D from its request, and the
   leader counts D from the arrival of that request.
4. A client stops before a new leader writes. A delegation is granted only after a majority has confirmed the leader,
   and a copy is sent only when its slot is in the log, so every later leader applies the grace period to that slot.
5. A copy expires before its key can, even by the fastest permitted clock, so expiry needs no recall. A new leader waits
   out the grace period before the shard time jumps. Keys with a lease are never cached, because the entry that ends a
   lease does not list its keys.

A write waits for at most D, because a delegation is not extended while it has unacknowledged recalls, and the slot of a
waiting write gets no new copies. `tests/framework/client/cache_model.py` has a model of the protocol.

- `hub`: the caching clients of this node, and the entry point for the engine and the gateway.
- `leader`: grants the delegations and the copies of one shard, during one term.
- `recall_gate`: the write gate that recalls copies, and sets writes aside until they are dropped.
- `written_keys`: the one place that says which copies an operation would make stale.
- `cached_keys`: which delegation has a copy of which key.
- `cached_slots`: the replicated record of the slots with copies, and the grace period.
- `delegations`: a caching client, its delegations, and the messages that it gets.
"""
