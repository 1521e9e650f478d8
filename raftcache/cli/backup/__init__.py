"""The commands that save, verify and restore backups, and that rescue the data of a lost cluster. The packages
`raftcache.backup` and `raftcache.recovery` do the work.

- `commands`: `raftcache backup save`, `schedule`, `expect`, `list`, `verify` and `restore`.
- `keys`: `raftcache backup keygen`, and the options that name a key file.
- `recover`: `raftcache debug recover`, which builds a backup from the data directories of stopped nodes.
"""
