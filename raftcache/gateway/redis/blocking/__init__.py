"""Makes commands such as BLPOP and XREAD BLOCK wait until one of their keys has something for them.

    the client's node                                          the leader's node

    `BlockedClients` ── attempt: an ordinary leader call ────► `CallExecutor`
          │ nothing found     ▲ woken                                │ keys filled
          ▼                   │                                      ▼
    `WaiterFeed` ─────────────┴─ waiters added and removed ──► `WaiterRegistry`

Only an attempt takes an element. A wake-up is a hint, so neither a lost nor a needless one can lose or repeat an
element. The client's node knows all its waiters, and tells them to each new leader.

- `blocked_clients`: runs a blocking command as a series of attempts, and ends it at its timeout.
- `feed`: keeps one shard's leader informed of this node's waiters, and receives their wake-ups.

The leader's side is in `raftcache.redis.waiters`.
"""
