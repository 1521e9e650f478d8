"""The commands that manage access control.

- `switch`: `raftcache auth`, which switches it on and off, and shows its state.
- `user`: `raftcache auth user`.
- `role`: `raftcache auth role`.
- `token`: `raftcache auth token`.
- `rights`: the options that name rights, and their tables and JSON.
- `calls`: sends a change and prints its outcome, or fetches all pages of a list.

A command that makes a secret writes only that to standard output, so that it can be redirected into a file.
"""
