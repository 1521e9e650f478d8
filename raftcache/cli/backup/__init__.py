"""The commands that save, verify and restore backups, and that rescue the data of a lost cluster.

- `commands`: `raftcache backup save`, `list`, `verify` and `restore`.
- `save`: copies every shard of a running cluster into a backup.
- `restore`: verifies a backup and writes its keys into a new cluster.
- `recover`: `raftcache recover`, which builds a backup from the data directories of stopped nodes.
"""
