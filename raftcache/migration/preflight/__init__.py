"""Compares a Redis with the cluster before an import, and lists what will not come along or will behave differently.

The check changes neither side, and never stops an import: what a side does not reveal is listed as not checked. A topic
on which both sides agree is not listed, so the check is clean once its commands have been run.

- `check`: runs the comparisons, and prints the result.
- `commands`: compares the commands and modules.
- `settings`: compares the limits, the keyspace events and the ports.
- `sentinel`: compares Sentinel's master name.
- `users`: compares the users, and whether a login is required.
- `acl`: translates the rules of a Redis user into a role.
- `sides`: asks Redis and the cluster.
- `findings`: what a comparison reports.

Imports point down this list.
"""
