"""Campaigns inject one kind of fault many times into one cluster and record each outcome: `make flips`, `make
power-cuts`.

- `runner`: starts the cluster and its load, and runs one round after another.
- `rounds`: the kinds of round, and how many of each a campaign has.
- `ledger`: the writers, which check every response against what they wrote.
- `results`: the results file, and the tables in `docs/explanation/fault-tolerance.md`.
"""
