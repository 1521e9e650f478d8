"""Runs with more data than memory. They need root.

- `comparison`: the program behind `make bench-cold`, which measures raftcache beside Kvrocks on slow disks.
- `recovery`: the program behind `make bench-recovery`, which takes a large database through failures and a backup.
- `many_keys`: the program behind `make bench-many-keys`, which measures restarts, memory and speed with ten million small keys.
- `repair_cost`: the first program behind `make bench-repair`, which counts the bytes that repairs send.
- `restore_cost`: the second one, which measures the CPU time of a backup, and of both kinds of restore.
- `program`: the options, the results file and the exit status of these programs.
- `servers`: raftcache and Kvrocks with limited memory.
- `relays`: counts the bytes between nodes, and breaks snapshots.
- `phases`: records elections, probes, errors, memory and disk space for each phase of a run.
- `clients`: Redis clients that check every reply.
- `dataset`: the keys and values, and the record of which writes were acknowledged.
- `small_keys`: the keys and values of `many_keys`, and the data directories that it loads once and keeps.
- `peers`: Valkey, Kvrocks and etcd on such directories.
"""
