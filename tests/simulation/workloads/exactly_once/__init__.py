"""Clients that repeat their writes, and check that each is applied once.

- `counters`: increments that are retried under a session, and must count exactly once.
- `pipelines`: several commands in flight under one session.
- `idempotency`: writes that are repeated with idempotency keys.
- `databases`: Redis pipelines that alternate between two databases.
"""
