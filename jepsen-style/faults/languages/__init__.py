"""The conformance scenario of `make languages`: clients in several languages work on one cluster while its nodes fail.

- `programs`: builds the programs in `jepsen-style/drivers`, which make calls for the harness.
- `drivers`: runs them, and defines their protocol.
- `load`: what the clients do, and its history.
- `schedule`: the faults, in their order.
- `verdicts`: gives the history to the checkers.
- `runner`: one run, from the start of the cluster to the report.
"""
