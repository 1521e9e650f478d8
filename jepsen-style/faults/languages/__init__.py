"""The conformance scenario of `make languages`: clients in several languages work on one cluster while its nodes fail.

- `programs`: builds the programs in `jepsen-style/drivers`, which make calls for the harness.
- `drivers`: runs them, and defines their protocol.
- `load`: what the clients do, and its history.
- `schedule`: the faults, in their order.
- `verdicts`: gives the history to the checkers.
- `runner`: one run, from the start of the cluster to the report.

The leader is killed ten times, partitioned twice, paused once and shut down once. In addition, one node becomes
unreachable for clients, and a shard is split. Responses are dropped before the split and before every second kill,
which forces the clients to retry writes that were already applied. A fault is healed only after every client has made
progress despite it.

- All four: No call fails, 10,000 increments add up to exactly 10,000, and the shared registers are linearizable.
- Python, Node.js and Go: A watch delivers each event once and in order. The shared lock has one holder at a time, and
  outdated fencing tokens are rejected.
- The Ruby stub without idempotency keys, as a control: The checker detects duplicate increments. Otherwise, the verdict
  is unknown.
"""
