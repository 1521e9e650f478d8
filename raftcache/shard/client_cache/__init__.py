"""The leader's side of the client cache: no write enters the log while a client may answer with the old value.

The terms are those of NFSv4 (RFC 8881 §10.2). A copy may also record a key's absence. The leader *revokes* a delegation
that has run out. It knows the copies only in memory. The log records just the *cached slots*, and a new leader delays
writes to those for a *grace period* of one delegation. `docs/explanation/cache-internals.md` has the invariants.

- `hub`: the caching clients of this node, and the entry point for the engine and the gateway.
- `leader`: grants the delegations and the copies of one shard, during one term.
- `recall_gate`: the write gate that recalls copies, and sets writes aside until they are dropped.
- `written_keys`: the one place that says which copies an operation would make stale.
- `cached_keys`: which delegation has a copy of which key.
- `cached_slots`: the replicated record of the slots with copies, and the grace period.
- `delegations`: a caching client, its delegations, and the messages that it gets.
"""
