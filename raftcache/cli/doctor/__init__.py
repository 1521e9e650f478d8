"""The commands that diagnose a cluster or a machine.

- `commands`: `raftcache doctor`.
- `collect`: gathers facts from the nodes of a cluster, or from this machine.
- `checks`: pure functions that turn those facts into warnings and failures.
- `access_checks`: the checks of access control.
- `refusal_checks`: the check for calls that were too large.
- `support`: `raftcache debug bundle`.
- `support_bundle`: writes the ZIP file of a support bundle.

Nodes only report facts (`NodeFacts`); all checks run in the command. A node removes secrets before it responds.
"""
